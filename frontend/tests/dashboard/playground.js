// The slow trades and the commands of a local cluster.

import assert from "node:assert/strict";
import { test } from "node:test";

import { failure, open, order, pending, stock } from "./page.js";

// Only the page of a local cluster has these.
const markup = `<div id="controls"></div><p id="playground-result"></p><p id="slow-trades-result"></p>
  <input id="slow-trades" type="checkbox" data-stocks="Closed Owned Gone Limited Sample">
  <details id="experiments" open><li data-experiment="election"></li><li data-experiment="replay"></li></details>`;
const UNSUITABLE = [
  stock("Own"),
  stock("Closed", { open: false }),
  stock("Owned", { sellers: "owners" }),
  stock("Gone", { quantity: 0 }),
  stock("Limited", { max_per_account: 9 }),
];

const openPlayground = (routes) => open({ "POST /ui/control": { data: {} }, ...routes }, { hash: "#token=t", markup });

test("slow trades use only a sample stock, and each keeps its key until it is decided", async () => {
  const page = await openPlayground({ "/stocks": { data: UNSUITABLE }, "POST /orders": { data: order(1) } });
  assert.equal(page.window.location.hash, "#/cluster");
  /** Each trade as its type and the number of its key. */
  const keys = [];
  async function tradesIn(ms) {
    page.requests.length = 0;
    await page.pass(ms);
    const described = page.sent("/orders").map(({ body, headers: { "Idempotency-Key": key } }) => {
      assert.deepEqual(body, { name: "Sample", type: body.type, quantity: 1 });
      return body.type + (keys.indexOf(key) + 1 || keys.push(key));
    });
    return described.join(" ");
  }
  await page.click("#slow-trades");
  assert.deepEqual([await tradesIn(200), page.find("#slow-trades").checked], ["", false]);

  page.routes["/stocks"] = { data: [...UNSUITABLE, stock("Sample", { quantity: 1 })] };
  await page.click("#slow-trades");
  assert.equal(await tradesIn(400), "buy1 sell2");
  page.routes["POST /orders"] = failure(409, "insufficient_quantity");
  assert.equal(await tradesIn(400), "buy3 sell4");
  page.routes["POST /orders"] = failure(500, "internal");
  assert.equal(await tradesIn(1600), "buy5 sell6 buy7 buy5 sell6 buy7");

  // The cluster may have been reset, until the frontend accepts the token again.
  const accepted = (page.routes["POST /ui/control"] = pending());
  page.routes["POST /orders"] = { data: order(1) };
  page.events.close();
  assert.equal(await tradesIn(2000), "");
  accepted.resolve({ data: {} });
  assert.match(await tradesIn(1000), /^buy5 .*sell6 .*buy7/);
  await page.setHidden(true);
  assert.equal(await tradesIn(400), "");
  await page.setHidden(false);
  page.routes["POST /orders"] = failure(503, "no_leader");
  assert.notEqual(await tradesIn(200), "");
  await page.click("#slow-trades");
  // A retry that is already waiting is still sent.
  await page.pass(1000);
  assert.equal(await tradesIn(1000), "");
});

test("a command may take a minute, and its error is shown", async () => {
  const page = await openPlayground();
  const node = (id, verbs, look) => `<p data-node="${id}" data-verbs="${verbs}" class="${look}"><b class="name">r${id}</b></p>`;
  await page.push("state", '<p id="banner"></p>');
  await page.push("cluster", node(1, "kill pause restart") + node(2, "kill pause restart", "leader"));
  assert.deepEqual([page.text("#controls span"), page.all("#controls .primary").length], ["r2", 0]);
  await page.fire('[data-node="1"]', "keydown", { key: "Tab" });
  await page.click("[data-verb=isolate]");
  const result = (page.routes["POST /ui/control"] = pending());
  await page.click("[data-verb=restart]");
  await page.pass(60_000);
  result.resolve(failure(500, "it has failed"));
  await page.pass(5000);
  assert.equal(page.text("#playground-result.bad"), "it has failed");
  assert.deepEqual(page.posts.map(({ body }) => body), [{}, { verb: "restart", name: "2" }]);

  for (const [completed, isOpen] of [["election", true], ["replay", false]]) {
    await page.push("failovers", `<p data-completes="other ${completed}"></p>`);
    assert.equal(page.find("#experiments").open, isOpen);
  }
});
