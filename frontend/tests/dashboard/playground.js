// The slow trades and the commands of a local cluster.

import assert from "node:assert/strict";
import { test } from "node:test";

import { failure, open, order, pending, stock } from "./page.js";

// Only the page of a local cluster has these.
const markup = `<div id="controls"></div><p id="playground-result"></p><p id="slow-trades-result"></p>
  <button id="stop-trading"></button>
  <input id="slow-trades" type="checkbox" data-stocks="Closed Owned Gone Limited Sample">
  <details id="experiments" open><li data-experiment="election"></li><li data-experiment="replay"></li></details>`;
const UNSUITABLE = [
  stock("Own"),
  stock("Samples"),
  stock("Closed", { open: false }),
  stock("Owned", { sellers: "owners" }),
  stock("Gone", { quantity: 0 }),
  stock("Limited", { max_per_account: 9 }),
];

/** Responds like `GET /stocks`. */
const listing = (stocks) => ({ query: { prefix = "", limit } }) => ({
  data: stocks.filter(({ name }) => name.startsWith(prefix)).sort((a, b) => (a.name < b.name ? -1 : 1)).slice(0, limit),
});

const node = (id, verbs, look) => `<p data-node="${id}" data-verbs="${verbs}" class="${look}"><b class="name">r${id}</b></p>`;
const openPlayground = (routes) => open({ "POST /ui/control": { data: {} }, ...routes }, { hash: "#token=t", markup });

test("slow trades use only a sample stock, and each keeps its key until it is decided", async () => {
  const page = await openPlayground({ "/stocks": listing(UNSUITABLE), "POST /orders": { data: order(1) } });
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
  const note = () => page.text("#slow-trades-result");
  assert.match(page.text("#playground-result.bad"), /no sample stock/);
  page.routes["/stocks"] = failure(503, "no_leader");
  await page.click("#slow-trades");
  assert.equal(page.text("#playground-result.bad"), "cannot read the stocks");

  // More stocks than fit on a page come before the sample.
  const numbered = Array.from({ length: 1000 }, (_, index) => stock(String(index)));
  page.routes["/stocks"] = listing([...numbered, ...UNSUITABLE, stock("Sample", { quantity: 1 })]);
  await page.click("#slow-trades");
  assert.deepEqual([await tradesIn(400), note()], ["buy1 sell2", "order 1: sell 1 Sample"]);
  page.routes["POST /orders"] = failure(409, "insufficient_quantity");
  assert.deepEqual([await tradesIn(400), note()], ["buy3 sell4", "insufficient_quantity"]);
  page.routes["POST /orders"] = failure(500, "internal");
  assert.deepEqual([await tradesIn(1600), note()], ["buy5 sell6 buy7 buy5 sell6 buy7", "no response; retrying"]);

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
  assert.deepEqual([await tradesIn(1000), note()], ["", ""]);

  // The switch is turned on twice before the stocks arrive.
  const stocks = (page.routes["/stocks"] = pending());
  page.routes["POST /orders"] = { data: order(1) };
  for (let count = 0; count < 3; count++) await page.click("#slow-trades");
  stocks.resolve({ data: [stock("Sample")] });
  assert.match(await tradesIn(400), /^buy\d+ sell\d+$/);
  await page.click("#stop-trading");
  assert.equal(await tradesIn(400), "");
});

test("a command may take a minute, and its error is shown", async () => {
  const page = await openPlayground();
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

test("the buttons follow a fault or the user's choice, and else invite to kill the leader", async () => {
  const page = await openPlayground();
  const RUNNING = "kill pause restart isolate";
  const diagram = (first, third = RUNNING) => () =>
    page.push("cluster", node(1, first) + node(2, RUNNING, "leader") + node(3, third));
  const key = (id, key) => async () => assert.equal(await page.fire(`[data-node="${id}"]`, "keydown", { key }), false);
  await page.push("state", '<p id="banner" data-can-spare-leader></p>');
  // The selected process, its primary button, and the first word of the note.
  for (const [index, [act, expected]] of [
    [diagram(RUNNING), "r2 kill Kill"],
    [() => page.push("next", '<p id="next-step"></p>'), "r2"],
    [() => page.push("next", ""), "r2 kill Kill"],
    [key(3, " "), "r3"],
    [diagram(RUNNING), "r3"],
    [diagram("restart"), "r1 restart"],
    [key(3, "Enter"), "r3"],
    [diagram("restart", "kill resume restart"), "r3 resume"],
    [diagram("kill pause restart heal"), "r1 heal"],
    [diagram(RUNNING), "r2 kill Kill"],
    [() => page.push("state", '<p id="banner"></p>'), "r2"],
  ].entries()) {
    await act();
    const words = page.all("#controls span, #controls .primary, #playground-result").map((it) => it.textContent.split(" ")[0]);
    assert.equal(words.join(" ").trim(), expected, `action ${index}`);
    assert.deepEqual(page.all("[data-node]").filter((it) => it.ariaPressed === "true").map((it) => it.textContent), [words[0]]);
  }
});

test("the buttons rest after a command, and its result stays for a while", async () => {
  const page = await openPlayground();
  await page.push("state", '<p id="banner"></p>');
  await page.push("cluster", node(1, "kill pause restart", "leader"));
  const shown = () => [page.text("#playground-result"), page.find("#playground-result").className, !page.find("#controls button").ariaDisabled];
  const output = "killed 1\n  a detail\n12 ms a step\n2 leads after 12 ms now";
  for (const [response, text, look, shownMs] of [
    [failure(500, "it has failed"), "it has failed", "bad", 10_000],
    [failure(500, "it has failed"), "it has failed", "bad"],
    [{ data: { output } }, "killed 1; 2 leads after 12 ms now", "", 2000],
  ]) {
    const result = (page.routes["POST /ui/control"] = pending());
    await page.click("#controls [data-verb=kill]");
    await page.skip(10_000);
    await page.push("state", '<p id="banner"></p>');
    assert.deepEqual(shown(), ["Running: bazaar cluster kill …", "", false]);
    result.resolve(response);
    await page.skip(1499);
    assert.deepEqual(shown(), [text, look, false]);
    await page.skip(1);
    assert.deepEqual(shown(), [text, look, true]);
    if (!shownMs) continue;
    await page.skip(shownMs - 1501);
    assert.deepEqual(shown(), [text, look, true]);
    await page.skip(1);
    assert.deepEqual(shown(), ["", "", true]);
  }
  // Between a kill and the next health check, a process has no commands.
  await page.push("cluster", '<p data-node="1"><b class="name">r1</b></p>' + node(2, "kill", "leader"));
  assert.deepEqual([page.text("#controls span"), page.all("#controls .unusable").length], ["r1", 4]);
});

test("a page says why it cannot control the cluster, but not if the frontend is only silent", async () => {
  const page = await openPlayground();
  const shown = () => [page.document.body.classList.contains("playground"), !page.find("#locked").hidden && page.text("#locked")];
  for (const [response, expected] of [
    [{}, [true, false]],
    [failure(403, "only from this machine"), [false, "This page cannot control the cluster: only from this machine."]],
    [{ data: {} }, [true, false]],
  ]) {
    page.routes["POST /ui/control"] = response;
    await page.setHidden(false);
    assert.deepEqual(shown(), expected);
  }
  for (const [scopes, token] of [[["read"], "t"], [["read", "trade"], ""]]) {
    page.routes["/token"] = { data: { scopes } };
    page.window.sessionStorage.setItem("playground-token", token);
    page.requests.length = 0;
    await page.setHidden(false);
    assert.deepEqual(page.posts, []);
  }
});
