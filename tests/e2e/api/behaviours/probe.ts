// usage: node probe.js FRONTEND_URL STAND_IN_URL
//
// Prints the lines of table.txt, as it observes them for the TypeScript client. The cluster must have no orders yet.

import { setTimeout as sleep } from "node:timers/promises";
import { isDeepStrictEqual } from "node:util";
import { Bazaar, BazaarError, Rejected, UnknownOutcome, responseInfo, type Basket, type Order } from "stock-bazaar";

const [FRONTEND, STAND_IN] = process.argv.slice(2);
const WRONG_PORT = "http://127.0.0.1:1";
const BUY = { name: "S1", type: "buy", quantity: 1 } as const;
const HOLD = { lines: [BUY], hold_seconds: 600, account: "ada" };

const client = (url: string, retrySeconds?: number) => new Bazaar({ urls: [url], retrySeconds, logger: { warn() {} } });
const stored = <T>(value: T): T => JSON.parse(JSON.stringify(value));
const bazaar = client(FRONTEND);
const later = client(STAND_IN);

async function take<T>(count: number, items: AsyncIterable<T>) {
  const taken: T[] = [];
  for await (const item of items) if (taken.push(item) === count) return taken;
  throw new Error(`expected ${count} items, got ${taken.length}`);
}

async function startOf(feed: AsyncIterable<{ order: Order }>) {
  const [{ order }] = await take(1, feed);
  return `order ${order.number}`;
}

async function outcome(call: Promise<unknown>) {
  try {
    await call;
    return "succeeds";
  } catch (error) {
    if (error instanceof Rejected) return `rejected as ${error.kind}`;
    if (error instanceof UnknownOutcome) return "unknown outcome";
    throw error;
  }
}

/** Performs each kind of read. Returns the names of those that fail or return the wrong result. */
async function wrongReads(bazaar: Bazaar, basket: Basket, isRight: (result: unknown) => boolean) {
  const reads = {
    stock: () => bazaar.getStock("S1"),
    stocks: () => take(1, bazaar.listStocks()),
    order: () => bazaar.getOrder(1),
    orders: () => take(3, bazaar.listOrders()),
    key: () => bazaar.getOrderByKey(basket.key),
    basket: () => bazaar.getBasket(basket.id),
    positions: () => take(1, bazaar.listPositions("ada")),
    events: () => take(5, bazaar.listEvents()),
    leader: () => bazaar.getLeader(),
    headers: async () => responseInfo(await bazaar.getStock("S1")),
  };
  const wrong = [];
  for (const [name, read] of Object.entries(reads)) if (!(await read().then(isRight, () => false))) wrong.push(name);
  return wrong.join(", ") || "none";
}

async function feeds() {
  console.log("a feed without a cursor starts at:", await startOf(bazaar.streamOrders()));
  console.log("a feed from the beginning starts at:", await startOf(bazaar.streamOrders({ after: "0" })));
  // Nothing signals when the feed has connected, so trade until it yields an order.
  let first: Order | undefined;
  take(1, bazaar.streamOrders({ after: "now" })).then(([{ order }]) => (first = order));
  while (!first) await bazaar.createOrder(BUY);
  console.log("a feed from now starts at:", first.number > 3 ? "a new order" : "an old order");
  const [, { cursor }] = await take(2, bazaar.streamOrders());
  const continued = bazaar.streamOrders({ after: stored(cursor) });
  console.log("a feed from the stored cursor of order 2 starts at:", await startOf(continued));
}

async function storage() {
  const hold = await bazaar.createBasket(HOLD);
  const different = await wrongReads(bazaar, hold, (result) => isDeepStrictEqual(result, stored(result)));
  console.log("results that differ after they were stored as JSON:", different);
  const buy = bazaar.createOrder({ ...BUY, limit_price: stored(await bazaar.getStock("S1")).price });
  console.log("a buy with the stored price as its limit:", await outcome(buy));
  const confirm = bazaar.confirmBasket(hold.id, { version: stored(hold).version });
  console.log("a confirmation with the stored version:", await outcome(confirm));
}

async function wrongPort() {
  try {
    await client(WRONG_PORT, 0).getStock("S1");
  } catch (error) {
    const { message, requestId } = error as BazaarError;
    const parts = Object.entries({ URL: WRONG_PORT, cause: "REFUSED", "request id": requestId });
    const named = parts.filter(([, text]) => message.includes(text)).map(([name]) => name);
    console.log("an error for a wrong port names:", named.join(", "));
  }
}

async function limits() {
  const overloaded = later.createOrder(BUY, { key: "overloaded-1", signal: AbortSignal.timeout(1_000) });
  const lines = [`a trade that gets only 503 until its time limit: ${await outcome(overloaded)}`];
  const count = async (name: string) => (await later.getStock(name)).quantity;

  const busy = client(STAND_IN);
  await Promise.all(Array.from({ length: 200 }, () => busy.getStock("Slow-1")));
  lines.push(`calls in flight, of 200 at once: ${await count("Calls-Slow-1")}`);
  lines.push(`these calls reuse their connections: ${(await count("Connections-Slow-1")) === 64}`);

  const silent = Array.from({ length: 64 }, () => new AbortController());
  for (const { signal } of silent) busy.getStock("Silent-1", { signal }).catch(() => {});
  while ((await count("Calls-Silent-1")) < 64) await sleep(50);
  const waiting = busy.createOrder(BUY, { signal: AbortSignal.timeout(1_000) });
  lines.push(`a trade with a time limit behind 64 calls that get no response: ${await outcome(waiting)}`);
  lines.push(`a feed behind 64 calls that get no response starts at: ${await startOf(busy.streamOrders())}`);
  for (const call of silent) call.abort();
  return lines;
}

async function laterServer() {
  const hold = await later.createBasket(HOLD);
  console.log("reads that fail because of a later field:", await wrongReads(later, hold, () => true));
  const [listed, followed] = [await take(3, later.listEvents()), await take(3, later.streamEvents())];
  console.log("the type of event 2 in a list that goes on to event 3:", listed[1].type);
  console.log("the type of event 2 in a feed that goes on to event 3:", followed[1].event.type);
  const cheap = later.createOrder({ ...BUY, limit_price: "0.01" });
  console.log("a trade with a later kind of rejection:", await outcome(cheap));
  console.log("a later state of a basket:", (await later.cancelBasket(hold.id)).state);
}

for (let count = 0; count < 3; count++) await bazaar.createOrder(BUY);
await feeds();
await storage();
await wrongPort();
// An attempt times out after 15 seconds, so these run concurrently.
const [patient, impatient, lines] = await Promise.all([
  outcome(later.createOrder(BUY, { key: "silent-once-1" })),
  outcome(client(STAND_IN, 1).createOrder(BUY, { key: "silent-once-2" })),
  limits(),
]);
console.log("a trade whose first attempt gets no response:", patient);
console.log("the same trade with a retry time of 1 second:", impatient);
console.log(lines.join("\n"));
await laterServer();
const restored = take(2, later.listOrders({ name: "Restored" })).then(
  () => "succeeds",
  (error: BazaarError) => error.kind,
);
console.log("the second page of a list after a restore:", await restored);
