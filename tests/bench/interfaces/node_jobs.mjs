// Times one job in Node.js. Arguments: URL_OF_THE_LIBRARY library|plain JOB AMOUNT

import { randomUUID } from "node:crypto";
import { setTimeout as sleep } from "node:timers/promises";

import { Plain } from "./plain_client.mjs";

const AT_ONCE = 64;
// How many batches or baskets a job sends.
const REQUESTS = 3;
// Node compiles in the background after the first request, which is not the cost of a call.
const WARM_UP_MS = 250;
const TRADE = { name: "GameStart", type: "buy", quantity: 1 };

const newKey = () => `${Date.now().toString(16)}-${randomUUID().slice(12)}`;

/** @param {() => Promise<unknown>} call @param {number} times */
async function inTurn(call, times) {
  for (let done = 0; done < times; done++) await call();
}

/** @param {() => Promise<unknown>} call @param {number} times */
async function inParallel(call, times) {
  await Promise.all(Array.from({ length: AT_ONCE }, () => inTurn(call, times / AT_ONCE)));
}

/** @param {AsyncIterable<unknown>} items @param {number} amount */
async function read(items, amount) {
  let seen = 0;
  for await (const item of items) if (item && ++seen === amount) return;
  throw new Error(`got only ${seen} of ${amount} items`);
}

/** @param {Plain} client @param {string} job @param {number} amount */
async function run(client, job, amount) {
  const lookup = () => client.getStock("GameStart");
  const trade = () => client.createOrder(TRADE, { key: newKey() });
  const length = ["batch", "basket"].includes(job) ? amount : 0;
  const lines = Array.from({ length }, (_, index) => ({ ...TRADE, name: `SKU-${String(index).padStart(6, "0")}` }));
  const batches = Array.from({ length: REQUESTS }, () => lines.map((line) => ({ ...line, key: newKey() })));
  /** @type {Record<string, () => Promise<void>>} */
  const jobs = {
    lookups: () => inTurn(lookup, amount),
    trades: () => inTurn(trade, amount),
    "parallel-lookups": () => inParallel(lookup, amount),
    "parallel-trades": () => inParallel(trade, amount),
    batch: () => inTurn(() => client.createOrders({ orders: batches.pop() }), REQUESTS),
    basket: () => inTurn(() => client.createBasket({ lines }, { key: newKey() }), REQUESTS),
    list: () => read(client.listOrders(), amount),
    stream: () => read(client.streamEvents(), amount),
  };
  await lookup();
  await sleep(WARM_UP_MS);
  const start = performance.now();
  await jobs[job]();
  // For timing.py.
  console.error(`seconds=${(performance.now() - start) / 1000}`);
}

const [library, kind, job, amount] = process.argv.slice(2);
const Client = kind === "library" ? (await import(library)).Bazaar : Plain;
const { INTERFACES_URL, INTERFACES_CA } = process.env;
await run(new Client({ urls: [INTERFACES_URL], ca: INTERFACES_CA || undefined }), job, Number(amount));
// Open connections would keep the process alive.
process.exit();
