// The same steps as in client/python/tests. tests/e2e/api/packages.rs runs them, and kills processes.

import assert from "node:assert/strict";
import { existsSync } from "node:fs";
import { Bazaar, BazaarError, FeedReset, Rejected, UnknownOutcome, type Line } from "stock-bazaar";

const urls = process.argv.slice(2);
const bazaar = new Bazaar({ urls, token: "test" });

async function failure<E extends BazaarError>(expected: new (...words: any[]) => E, call: Promise<unknown>): Promise<E> {
  const error = await call.then(() => assert.fail(`no ${expected.name}`), (error) => error);
  assert.equal(error.constructor, expected, error);
  return error;
}

async function all<T>(items: AsyncIterable<T>) {
  const found = [];
  for await (const item of items) found.push(item);
  return found;
}

const buy = (name: string, quantity: number): Line => ({ name, type: "buy", quantity });

// A float cannot hold this total.
await bazaar.changeStock({ action: "list", name: "A/B +", price: "999999999.99", quantity: 1e9 });
const hold = await bazaar.createBasket({ lines: [buy("A/B +", 1e9 - 1)], hold_seconds: 600, account: "a/b" }, { key: "cart" });
assert.equal(hold.total, "999999998990000000.01");
assert.equal((await bazaar.getStock("A/B +")).quantity, 1);
assert.deepEqual(await bazaar.confirmBasket(hold.id), await bazaar.confirmBasket(hold.id));
assert.deepEqual((await all(bazaar.listPositions("a/b"))).map((position) => position.quantity), [1e9 - 1]);
assert.equal((await bazaar.returnBasket(hold.id)).total, "-999999998990000000.01");

assert.equal((await failure(Rejected, bazaar.createOrder(buy("S1", 1e9)))).kind, "insufficient_quantity");
assert.equal((await failure(BazaarError, bazaar.createOrder(buy("S1", 0)))).kind, "invalid_request");
assert.equal((await failure(BazaarError, bazaar.getStock("Nobody"))).kind, "stock_not_found");
assert.equal((await failure(BazaarError, new Bazaar({ urls }).getStock("S1"))).kind, "unauthenticated");
const unreachable = new Bazaar({ urls: ["https://127.0.0.1:2"], retrySeconds: 0 });
const { key } = await failure(UnknownOutcome, unreachable.createOrder(buy("S1", 1)));
assert.equal((await bazaar.createOrder(buy("S1", 1), { key })).number, (await bazaar.createOrder(buy("S1", 1), { key })).number);
assert.equal((await failure(BazaarError, bazaar.createOrder(buy("S1", 2), { key }))).kind, "key_reused");
await assert.rejects(bazaar.changeStock({ action: "set", name: "S1", max_per_account: NaN }), TypeError);
// A refusal says nothing about the attempt before it.
const revoked = new Bazaar({ urls: ["https://127.0.0.1:2", urls[0]], token: "revoked" });
assert.equal((await failure(UnknownOutcome, revoked.createOrder(buy("S1", 1)))).kind, "unauthenticated");
await failure(FeedReset, bazaar.streamEvents({ after: "1@another-cluster" }).next());

async function follow() {
  for await (const { event } of bazaar.streamEvents()) {
    if (event.type === "stock_changed" && event.reference === "end") return;
    if (event.order?.name === "S2") console.log(`followed ${event.order.number}`);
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
