// Attacks the checkout of the README, as client/python/tests/purchases.py does.
//
// tests/e2e/api/packages.rs appends this to the README's functions, and runs it with the URL of a frontend. The tokens
// "web" and "worker" have one name, and "stranger" has another.

import assert from "node:assert/strict";
import { setTimeout as sleep } from "node:timers/promises";

const [owner, web, worker, stranger] = ["test", "web", "worker", "stranger"].map(
  (token) => new Bazaar({ urls: [process.argv[2]], token, authority: "certs/authority.pem" }),
);
// Like those of Stripe, Adyen, PayPal and Mollie.
const IDS = ["cs_test_" + "a1B2".repeat(15), "8815658961765250", "5O190127TN364715T", "tr_7UhSN1zuXS"];
const payments = new Map<string | null, Payment & { cents: bigint }>();
const charged = new Map<string, bigint>();
const refunded = new Set<string>();

provider.createPayment = async (key, cents, metadata) => {
  assert(key.length <= 45);
  const id = IDS[payments.size % IDS.length] + payments.size;
  if (!payments.has(key)) payments.set(key, { id, paid: true, metadata, cents });
  return key;
};
provider.refund = async ({ id }) => {
  assert(charged.has(id));
  refunded.add(id);
};

const lines = (quantity: number): Line[] => [{ name: "Mug", type: "buy", quantity }];
const basket = (payment: Payment) => Number(payment.metadata.basket);
const failed = (payment: Payment) => ({ ...payment, paid: false });
const setStock = (fields: object) => owner.changeStock({ action: "set", name: "Mug", ...fields });

async function start(attempt = randomBytes(12).toString("hex"), client = web) {
  bazaar = client;
  return payments.get(await startPurchase(attempt, { Mug: 2 }))!;
}

function pay(payment: Payment & { cents: bigint }) {
  charged.set(payment.id, payment.cents);
  return payment;
}

function finish(payment: Payment, client = worker) {
  bazaar = client;
  return finishPurchase(payment);
}

async function assertRefunded(payment: Payment, client = worker) {
  assert.deepEqual([await finish(payment, client), await finish(payment, client)], [[], []]);
  assert(refunded.has(payment.id));
}

async function orders() {
  const all = [];
  for await (const order of owner.listOrders({ name: "Mug" })) all.push(order);
  return all;
}

await owner.changeStock({ action: "list", name: "Mug", price: "49.00", quantity: 1000 });

// Tokens of one name share the hold and its payment, which includes shipping. Notices come in parallel and late.
const sold = pay(await start());
assert.equal(sold.cents, 9800n + 490n);
assert.equal(await start(sold.metadata.attempt, worker), sold);
const [first, ...others] = await Promise.all([finish(sold), finish(sold), finish(sold)]);
assert.equal(first.length, 1);
assert.deepEqual([...others, await finish(failed(sold)), await finish(sold, stranger)], Array(4).fill(first));
assert.equal(await start(sold.metadata.attempt), undefined);

// A token with another name gets its own hold, which the first payment does not pay for.
const unpaid = await start(sold.metadata.attempt, stranger);
assert.notEqual(unpaid, sold);
assert.deepEqual(await finish(failed(unpaid), stranger), []);

// It cannot end the hold of the shop. That hold expires and the price rises: the customer only gets a refund.
const late = pay(await start());
await assert.rejects(finish(late, stranger), /the same name/);
assert(!refunded.has(late.id));
await web.changeBasket(basket(late), { hold_seconds: 1 });
const signal = AbortSignal.timeout(120_000);
while ((await web.getBasket(basket(late), { signal })).state === "held") await sleep(50);
await setStock({ price: "79.00" });
assert.equal(await start(late.metadata.attempt), undefined);
await assertRefunded(late, stranger);

// A payment fails, and then succeeds after all.
let payment = await start();
assert.deepEqual(await finish(failed(payment)), []);
await assertRefunded(pay(payment));

// Both notices arrive at once.
for (let round = 0; round < 10; round++) {
  payment = pay(await start());
  await Promise.all([finish(payment), finish(failed(payment)), finish(payment)]);
}

// The hold is changed in another tab.
payment = pay(await start());
await web.changeBasket(basket(payment), { lines: lines(5) });
await assertRefunded(payment);

// A count leaves too few.
payment = pay(await start());
await setStock({ on_hand: 1 });
await assertRefunded(payment);
await setStock({ on_hand: 1000 });

// After a restore or in a new cluster, the basket is missing or belongs to another purchase.
payment = pay(await start());
await assert.rejects(finish({ ...payment, metadata: { ...payment.metadata, basket: "999999" } }), /not found/);
await assert.rejects(finish({ ...payment, metadata: { ...payment.metadata, attempt: "earlier" } }), /another purchase/);
assert.equal((await finish(payment)).length, 1);

const bought = await orders();
const kept = [...charged].reduce((sum, [id, cents]) => (refunded.has(id) ? sum : sum + cents), 0n);
const worth = bought.map((order) => BigInt(order.price.replace(".", "")) * BigInt(order.quantity) + 490n);
assert.equal(kept, worth.reduce((sum, cents) => sum + cents));

// A notice that comes after a return buys nothing.
await web.returnBasket(basket(sold));
assert.deepEqual(await finish(sold), first);
assert.equal((await orders()).length, bought.length + 1);

// Somebody else changes and confirms the hold.
payment = pay(await start());
await web.changeBasket(basket(payment), { lines: lines(5) });
await web.confirmBasket(basket(payment));
await assert.rejects(finish(payment), /another total/);
assert(!refunded.has(payment.id));
console.log(`${charged.size} payments, ${refunded.size} refunds`);
