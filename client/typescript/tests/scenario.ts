// The same steps as in client/python/tests. tests/e2e/api/packages.rs runs them and kills processes.

import assert from "node:assert/strict";
import { existsSync, readFileSync } from "node:fs";
import { once } from "node:events";
import { createServer as createHttpServer } from "node:http";
import { createRequire } from "node:module";
import { createServer, type AddressInfo } from "node:net";
import { Bazaar, BazaarError, FeedReset, Rejected, UnknownOutcome, responseInfo } from "stock-bazaar";
import type { Line, StockChangeBody } from "stock-bazaar";

const urls = process.argv.slice(2);
const ca = "certs/ca.pem";
const bazaar = new Bazaar({ urls, ca, token: "test\n" });

async function failure<E extends BazaarError>(expected: new (...words: any[]) => E, call: Promise<unknown>): Promise<E> {
  const error = await call.then(() => assert.fail(`no ${expected.name}`), (error) => error);
  assert.equal(error.constructor, expected, error);
  assert.ok(error.message.includes(error.requestId));
  return error;
}

async function all<T>(items: AsyncIterable<T>) {
  const found = [];
  for await (const item of items) found.push(item);
  return found;
}

const buy = (name: string, quantity: number): Line => ({ name, type: "buy", quantity });

// A float cannot represent this total.
await bazaar.changeStock({ action: "list", name: "A/B +", price: "999999999.99", quantity: 1e9 });
const hold = await bazaar.createBasket({ lines: [buy("A/B +", 1e9 - 1)], hold_seconds: 600, account: "a/b" }, { key: "cart" });
assert.equal(hold.total, "999999998990000000.01");
assert.equal((await bazaar.getStock("A/B +")).quantity, 1);
assert.equal((await failure(Rejected, bazaar.confirmBasket(hold.id, { version: 2 }))).kind, "basket_changed");
const paid = { version: hold.version };
assert.equal((await failure(BazaarError, bazaar.confirmBasket(hold.id, paid, { clusterId: "other" }))).kind, "wrong_cluster");
assert.deepEqual(await bazaar.confirmBasket(hold.id, paid), await bazaar.confirmBasket(hold.id));
assert.equal((await failure(Rejected, bazaar.confirmBasket(hold.id, paid))).kind, "basket_confirmed");
assert.deepEqual((await all(bazaar.listPositions("a/b"))).map((position) => position.quantity), [1e9 - 1]);
assert.equal((await bazaar.returnBasket(hold.id)).total, "-999999998990000000.01");

assert.equal((await failure(Rejected, bazaar.createOrder(buy("S1", 1e9)))).kind, "insufficient_quantity");
assert.equal((await failure(BazaarError, bazaar.createOrder(buy("S1", 0)))).kind, "invalid_request");
assert.equal((await failure(BazaarError, bazaar.getStock("Nobody"))).kind, "stock_not_found");
assert.equal((await failure(BazaarError, new Bazaar({ urls, ca }).getStock("S1"))).kind, "unauthenticated");
const unreachable = new Bazaar({ urls: ["https://127.0.0.1:2"], retrySeconds: 0 });
const { key } = await failure(UnknownOutcome, unreachable.createOrder(buy("S1", 1)));
assert.equal((await bazaar.createOrder(buy("S1", 1), { key })).number, (await bazaar.createOrder(buy("S1", 1), { key })).number);
assert.equal((await failure(BazaarError, bazaar.createOrder(buy("S1", 2), { key }))).kind, "key_reused");
assert.ok(responseInfo(await bazaar.createOrder(buy("S1", 1), { key })).replayed);
assert.match(key, /^[\da-f]{8}-[\da-f]{4}-7[\da-f]{3}-[89ab][\da-f]{3}-[\da-f]{12}$/);
assert.ok(Math.abs(parseInt(key.replace("-", "").slice(0, 12), 16) - Date.now()) < 600_000);
const [ofOrder, ofBasket] = [await bazaar.getOrderByKey(key), await bazaar.getOrderByKey("cart")];
assert.ok(ofOrder.type === "buy" && ofOrder.name === "S1" && ofBasket.type === "basket" && ofBasket.basket.id === hold.id);
const batch = await bazaar.createOrders({ orders: [{ ...buy("S1", 1), key: "b1" }, { ...buy("Nobody", 1), key: "b2" }] });
assert.deepEqual(batch.map((result) => "error" in result), [false, true]);
assert.deepEqual((await all(bazaar.listOrders({ order: "desc", after: 1, pageSize: 1 }))).map((it) => it.number), [4, 3, 2]);
const names = ["P1", "P2", "P3"];
const holds = [];
for (const name of names) {
  await bazaar.changeStock({ action: "list", name, price: "1", quantity: 1 });
  holds.push((await bazaar.createBasket({ lines: [buy(name, 1)], hold_seconds: 600, account: "p" })).id);
}
assert.deepEqual((await all(bazaar.listStocks({ prefix: "P", pageSize: 1 }))).map((it) => it.name), names);
assert.deepEqual((await all(bazaar.listPositions("p", { pageSize: 1 }))).map((it) => it.name), names);
assert.deepEqual((await all(bazaar.listBaskets({ account: "p", pageSize: 1 }))).map((it) => it.id), holds);
assert.deepEqual((await all(bazaar.listEvents({ account: "p", pageSize: 1 }))).map((it) => it.changes[0]?.name), names);
const stock = await bazaar.getStock("S1");
assert.equal(await bazaar.getStock("S1", { ifNoneMatch: responseInfo(stock).etag }), undefined);
const count = { action: "set", name: "S1", on_hand: 5000, since: { version: stock.version, on_hand: stock.on_hand } } as const;
assert.equal((await failure(Rejected, bazaar.changeStock(count, { clusterId: "another" }))).kind, "stock_changed");
await bazaar.changeStock(count, { clusterId: responseInfo(stock).clusterId });
const changes: StockChangeBody[] = [
  { action: "list", name: "Batch", price: "999999999.99", quantity: 1 },
  { action: "restock", name: "Batch", quantity: 10, key: "delivery" },
  { action: "restock", name: "Nobody", quantity: 1 },
  { action: "restock", name: "Batch", quantity: 100 },
];
const { key: batchKey } = await failure(UnknownOutcome, unreachable.changeStocks({ changes }));
const results = await bazaar.changeStocks({ changes }, { key: batchKey });
assert.deepEqual(results.map((it) => "error" in it && it.error.kind), [false, false, "stock_not_found", false]);
assert.deepEqual(await bazaar.changeStocks({ changes }, { key: batchKey }), results);
for (const it of ["delivery", `${batchKey}/3`]) assert.equal((await bazaar.getOrderByKey(it)).type, "stock_change");
// A new call repeats only the change that has no key.
await bazaar.changeStocks({ changes: changes.slice(1) });
const { price, quantity } = await bazaar.getStock("Batch");
assert.deepEqual([price, quantity], ["999999999.99", 211]);
assert.deepEqual(await bazaar.changeStocks({ changes: [] }), []);
await bazaar.changeStock({ action: "remove", name: "Batch" });
assert.deepEqual((await all(bazaar.listStocks({ removed: true }))).map((it) => it.name), ["Batch"]);
await Promise.all([bazaar.getReadiness(), bazaar.getLiveness()]);

// A bundler duplicates the library and renames its classes.
function bundled(file: string, copy: string) {
  const source = readFileSync(createRequire(import.meta.url).resolve("stock-bazaar").replace(/index\.js$/, file), "utf8");
  const renamed = source.replace(/^export class (\w+)/gm, `export const $1 = class ${copy}`);
  return import(`data:text/javascript,${encodeURIComponent(renamed)}`);
}
const [page, handler] = [await bundled("errors.js", "P"), await bundled("errors.js", "H")];
for (const name of Object.keys(page)) {
  const error = new page[name]("", {}, {});
  assert.equal(error.name, name);
  for (const other of Object.keys(handler)) assert.equal(error instanceof handler[other], [name, "BazaarError"].includes(other));
  assert.ok(!(error instanceof class extends page[name] {}));
  for (const value of [null, name, new Error()] as any[]) assert.ok(!(value instanceof handler[name]));
}
assert.equal((await bundled("response.js", "H")).responseInfo(stock), responseInfo(stock));

const untyped: any = bazaar;
for (const mistake of [
  () => untyped.createOrder(buy("S1", 1), { idempotencyKey: "k" }),
  () => untyped.createOrder(buy("S1", 1), { key: undefined }),
  () => untyped.createOrder(buy("S1", 1), "k"),
  () => untyped.createOrder(buy("S1", 1), {}, { key: "k" }),
  () => untyped.returnBasket(hold.id, Promise.resolve({})),
  () => untyped.createBasket({ lines: [buy("S1", 1)], hold_seconds: undefined }),
  () => untyped.changeStock({ action: "set", name: "S1", max_per_account: NaN }),
  () => untyped.changeStocks({ changes }, {}, { key: "k" }),
  () => untyped.changeStocks({ changes: [{ ...changes[3], key: undefined }] }),
  () => untyped.changeStocks({ changes: [{ ...changes[0], price: "1.005" }] }),
  () => untyped.streamEvents({ after: null }).next(),
  async () => new Bazaar({ urls, token: "secret\nword" }),
  async () => new Bazaar({ urls: ["https://user:secret@127.0.0.1"] }),
  async () => new Bazaar({ urls: [...urls, "http://10.0.0.1"], token: "secret" }),
  async () => new Bazaar({ urls: ["HTTP://127.0.0.1.example"], token: "secret" }),
]) {
  await assert.rejects(mistake, (error) => error instanceof TypeError && !error.message.includes("secret"));
}
new Bazaar({ urls: ["http://localhost", "http://127.0.0.2", "http://[::1]", "https://shop.example"], token: "secret" });
new Bazaar({ urls: ["http://shop.example"], token: "secret", tokenOverHttp: true });
new Bazaar({ urls: ["http://shop.example"] });

// Only transient errors are retried, and each retry is logged.
const retries: string[] = [];
const logger = { warn: (message: string) => retries.push(message) };
await failure(BazaarError, new Bazaar({ urls: [urls[0]], logger }).createOrder(buy("S1", 1)));
await failure(BazaarError, new Bazaar({ urls: [urls[0]], logger }).streamEvents().next());
assert.equal(retries.length, 0);
const server = createServer((socket) => socket.on("error", () => {}).once("data", () => socket.destroy()));
await once(server.listen(0, "127.0.0.1").unref(), "listening");
const url = `http://127.0.0.1:${(server.address() as AddressInfo).port}`;
// A rejection says nothing about the previous attempt.
const revoked = new Bazaar({ urls: [url, urls[0]], ca, token: "revoked", logger });
assert.equal((await failure(UnknownOutcome, revoked.createOrder(buy("S1", 1)))).kind, "unauthenticated");
assert.equal(retries.length, 1);
// A stream from "now" that disconnects before its first event resumes where it started.
const asked: (string | undefined)[] = [];
const brief = createHttpServer((request, response) => {
  const event = asked.push(request.url) === 1 ? "start\nid: 7@c" : "order\nid: 8@c";
  response.writeHead(200, { "Content-Type": "text/event-stream" }).end(`event: ${event}\ndata: {}\n\n`);
});
await once(brief.listen(0, "127.0.0.1").unref(), "listening");
const briefUrl = `http://127.0.0.1:${(brief.address() as AddressInfo).port}`;
for await (const _ of new Bazaar({ urls: [briefUrl], logger }).streamOrders({ after: "now" })) break;
assert.deepEqual(asked.map((path) => new URL(path!, briefUrl).searchParams.get("after")), [null, "7@c"]);
const patient = new Bazaar({ urls: [url], retrySeconds: 3600, logger });
await failure(UnknownOutcome, patient.createOrder(buy("S1", 1), { signal: AbortSignal.timeout(100) }));

const streams = Array.from({ length: 110 }, () => bazaar.streamOrders({ after: 3 }));
for (const stream of streams) assert.equal((await stream.next()).value.order.number, 4);
await bazaar.getStock("S1");
for (const stream of streams) await stream.return(undefined);
await failure(FeedReset, bazaar.streamEvents({ after: "1@another-cluster" }).next());

async function follow() {
  for await (const { event } of bazaar.streamEvents()) {
    if (event.type === "stock_changed" && event.reference === "end") return;
    if (event.type === "order" && event.order.name === "S2") console.log(`followed ${event.order.number}`);
  }
}

const follower = follow();
const traded = [];
while (!existsSync("stop")) {
  traded.push((await bazaar.createOrder(buy("S2", 1))).number);
  console.log(`traded ${traded.at(-1)}`);
}
assert.deepEqual((await all(bazaar.listOrders({ name: "S2" }))).map((order) => order.number), traded);
await bazaar.changeStock({ action: "set", name: "S2", open: false, reference: "end" });
await follower;
