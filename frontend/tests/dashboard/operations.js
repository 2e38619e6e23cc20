// What the Market view sends for a click, and that it happens at most once.

import assert from "node:assert/strict";
import { test } from "node:test";

import { failure, hold, line, open, order, pending, stock } from "./page.js";

const button = (key, action) => `[data-key="${key}"] [data-action=${action}]`;
const BUY = button("Mug", "buy");
const keysOf = (page) => page.posts.map(({ headers }) => headers["Idempotency-Key"]);
const wanted = (name, quantity, type = "buy", price = 1.15) => ({ name, type, quantity, limit_price: price });

test("an operation keeps its key until a response decides it", async () => {
  const page = await open({ "/token": { data: { scopes: ["read", "trade"] } } });
  page.window.Date.now = () => 0x0123_4567_89ab;
  page.routes["/stocks"] = pending();
  const LOST = { error: "from a proxy" };
  const refusals = ["invalid_request", "forbidden", "wrong_cluster", "upgrading"].map((it) => failure(400, it, "unknown"));
  for (const [isDecided, ...responses] of [
    [true, LOST, { data: order(1) }],
    ...[403, 404, 409, 412, 422].map((code) => [true, LOST, failure(code, "later", "not_applied")]),
    ...refusals.map((refusal) => [true, refusal]),
    [false, LOST, ...refusals],
    [false, failure(409, "later", "unknown"), failure(503, "overloaded", "not_applied"), failure(401, "later")],
  ]) {
    page.requests.length = 0;
    for (const response of responses) {
      page.routes["POST /orders"] = response;
      await page.click(BUY);
    }
    const keys = keysOf(page);
    const situation = JSON.stringify(responses);
    assert.deepEqual(keys, responses.map(() => keys[0]), situation);
    assert.match(keys[0], /^01234567-89ab-7[\da-f]{3}-[89ab][\da-f]{3}-[\da-f]{12}$/);
    assert.equal(page.find("#trade-again").hidden, isDecided, situation);
    if (!isDecided) await page.click("#trade-forget");
    assert.equal(page.window.localStorage.length, 0);
  }
});

test("an operation is saved before it is sent, and other tabs repeat it unchanged", async () => {
  const routes = { "/orders": { data: [order(7)] }, "POST /orders/7/returns": pending() };
  const page = await open(routes, { local: { other: "not an operation" } });
  await page.click(button(7, "return"));
  await page.click("#return .primary");
  await page.click(BUY);
  await page.skip(14_999);
  assert.deepEqual([page.text("#trade-result"), page.find("#trade-forget").hidden], ["returning order 7 …", true]);

  const other = await open({ "POST /orders/7/returns": failure(503, "no_leader") });
  Object.assign(other.window.localStorage, { ...page.window.localStorage });
  await other.click(BUY);
  await other.click(button("Mug", "add"));
  assert.match(other.text("#result.bad"), /returning order 7 unknown .* before you make another trade/);
  await other.click("#trade-again");
  const essence = ({ path, headers, body }) => [path, { ...headers }, body];
  assert.deepEqual(other.posts.map(essence), page.posts.map(essence));

  await page.pass(1);
  assert.match(page.text("#trade-result"), /unknown .* no response from the frontend/);
});

test("only a deliberate click with a valid quantity trades", async () => {
  const page = await open({ "POST /orders": { data: order(1) } });
  await page.click(BUY, { detail: 2 });
  await page.type("#quantity", "0");
  await page.click(BUY);
  await page.type("#quantity", "3");
  await page.type("#account", " ada ");
  assert.equal(page.window.sessionStorage.getItem("account"), " ada ");
  await page.click(button("Pen", "sell"), { detail: 1 });
  for (const detail of [1, 2]) await page.click(button("Pen", "add"), { detail });
  assert.equal(page.text("#basket strong"), "Total 6.90");
  page.find("#basket input").focus();
  await page.type("#basket input", "1.5");
  assert.deepEqual([page.find("#basket input").value, page.text("#basket strong")], ["1.5", "Total 0.00"]);
  await page.click("[data-action=order]");
  assert.deepEqual(page.posts.map(({ body }) => body), [{ ...wanted("Pen", 3, "sell"), account: "ada" }]);
  page.find("#basket input").blur();
  await page.click(button("Pen", "add"));
  assert.equal(page.find("#basket input").value, "3");
});

test("a basket can be held only if all its lines are buys", async () => {
  const page = await open({ "/stocks": { data: [stock("Mug"), stock("Pen")] } }, { session: { account: "ada" } });
  for (const name of ["Mug", "Pen"]) await page.click(button(name, "add"));
  for (const [type, buttons] of [["sell", 0], ["buy", 1]]) {
    await page.type('#basket [data-key="Pen"] select', type);
    assert.equal(page.all("[data-action=hold]").length, buttons, type);
  }
});

test("a basket loses only the units that were ordered, and takes the price of a rejection", async () => {
  const lines = [{ index: 1, message: "dearer", price: 2 }];
  const stocks = { data: [stock("Mug"), stock("Pen", { sellers: "nobody" }), stock("Cap", { quantity: 0 })] };
  const routes = { "/stocks": stocks, "POST /baskets": failure(409, "basket_rejected", "not_applied", { lines }) };
  const page = await open(routes, { session: { account: "ada" } });
  for (const name of ["Mug", "Pen", "Cap"]) await page.click(button(name, "add"));
  assert.deepEqual(page.all("#basket td select").map(({ length }) => length), [2, 1, 2]);
  await page.click(button("Cap", "remove"));
  await page.click("[data-action=order]");
  assert.deepEqual(page.all("#basket .bad").map((it) => it.textContent), ["", "dearer"]);

  const response = (page.routes["POST /baskets"] = pending());
  page.find("#hold-seconds").value = "3600";
  await page.click("[data-action=hold]");
  const sent = [wanted("Mug", 1), wanted("Pen", 1, "buy", 2)];
  assert.deepEqual(page.posts[1].body, { lines: sent, account: "ada", hold_seconds: 3600 });
  for (let count = 0; count < 2; count++) await page.click(button("Mug", "add"));
  response.resolve({ data: hold(5) });
  await page.pass(0);
  assert.deepEqual(page.all("#basket input").map((it) => [it.ariaLabel, it.value]), [["Quantity of Mug", "2"]]);
});

test("a dialog sends what the user has changed, for the cluster and the version that it showed", async () => {
  const done = failure(409, "later", "not_applied");
  const page = await open({
    "/token": { data: { scopes: ["read", "trade", "manage"] } },
    "/stocks": { data: [stock("Mug"), stock("Pen", { quantity: 6, held: 3 })] },
    "/orders": { data: [order(8), order(7, { quantity: 5, returned: 1 })] },
    "/baskets": { data: [hold(4), hold(5, { version: 2, lines: [line("Mug"), line("Pen", { price: 3 })] })] },
  });
  const { routes } = page;
  page.routes = { "/baskets/5": { data: routes["/baskets"].data[1] }, "/stocks/Pen": { data: stock("Pen", { price: 3 }) } };
  const set = { action: "set", name: "Pen" };
  const [manage, change] = [button("Pen", "manage"), button(5, "change")];
  const pens = wanted("Pen", 2, "buy", 3);
  const since = { version: 4, on_hand: 9 };
  // Each dialog opens again after it was filled in, and must have forgotten that.
  for (const [opener, fields, path, body, cluster] of [
    [button(7, "return"), { "#return-quantity": "3", "#return-broken": true }, "/orders/7/returns", { quantity: 3, restock: false }, "first"],
    [button(7, "return"), {}, "/orders/7/returns", { restock: true }, "first"],
    [manage, { "#manage-count": "0", "#manage-counted": true }, "/admin/stocks", { ...set, on_hand: 0, since }, "first"],
    [manage, { "#manage-price": "2.5", "#manage-open": false }, "/admin/stocks", { ...set, price: 2.5, open: false }, "first"],
    [manage, {}],
    [change, { "#change-lines input": "0", "#change-minutes": "2" }, "/baskets/5/change", { lines: [pens], hold_seconds: 120 }],
    [change, {}],
    [change, { "#change-lines input": "0", "#change-lines label + label input": "0" }],
    [button(4, "confirm"), null, "/baskets/4/confirm", {}],
    [button(5, "confirm"), null, "/baskets/5/confirm", { version: 2 }],
    [button(5, "cancel"), null, "/baskets/5/cancel", {}],
  ]) {
    page.requests.length = 0;
    page.routes[`POST ${path}`] = done;
    await page.click(opener);
    for (const [css, value] of Object.entries(fields ?? {})) {
      if (typeof value === "string") await page.type(css, value);
      else page.find(css).checked = value;
    }
    if (fields) {
      await page.click("dialog[open] [formnovalidate]");
      assert.deepEqual(page.posts, []);
      await page.click("dialog[open] .primary");
      page.all("dialog[open]")[0]?.close();
    }
    const sent = page.posts.map(({ path, body, headers }) => [path, body, headers["X-Cluster-Id"]]);
    assert.deepEqual(sent, path ? [[path, body, cluster]] : []);
  }

  await page.click(button(7, "return"));
  // A result makes the page read its lists again.
  Object.assign(page, { routes, cluster: "restored" });
  routes["POST /baskets/5/cancel"] = done;
  await page.click(button(5, "cancel"));
  await page.click("#return .primary");
  assert.deepEqual([page.posts.length, page.posts.at(-1).headers["X-Cluster-Id"]], [3, "first"]);
});

test("a trade shows in the stock at once, unless the list has it already", async () => {
  const page = await open();
  page.routes["/stocks"] = pending();
  for (const [result, available] of [
    [{ stock_version: 4 }, "9"],
    [{ stock_version: 5 }, "7"],
    [{ stock_version: 6, type: "sell", quantity: 1 }, "8"],
    [{ stock_version: 7, type: "sell", restock: false }, "8"],
  ]) {
    page.routes["POST /orders"] = { data: order(1, result) };
    await page.click(BUY);
    assert.equal(page.text("[data-key=Mug] td + td"), available);
  }
  assert.equal(new Set(keysOf(page)).size, 4);
});

test("a count is saved only if the user says that it was taken after the dialog opened", async () => {
  const page = await open({ "/token": { data: { scopes: ["read", "manage"] } }, "POST /admin/stocks": failure(412, "stock_changed", "not_applied") });
  for (const sent of [0, 1]) {
    await page.click(button("Mug", "manage"));
    await page.type("#manage-count", "99");
    await page.click("#manage .primary");
    assert.equal(page.posts.length, sent);
    await page.click("#manage-counted");
    await page.click("#manage .primary");
    assert.deepEqual([page.posts.length, page.posts[sent].body.on_hand], [sent + 1, 99]);
  }
});

test("a dialog stays open and says so if another operation keeps it from sending", async () => {
  for (const [id, css, path] of [
    ["manage", "#manage-price", "/admin/stocks"],
    ["return", "#return-quantity", "/orders/7/returns"],
    ["change", "#change-minutes", "/baskets/5/change"],
    ["change", "#change-lines input", "/baskets/5/change"],
  ]) {
    const first = pending();
    const page = await open({
      "/token": { data: { scopes: ["read", "trade", "manage"] } },
      "/orders": { data: [order(7)] },
      "/baskets": { data: [hold(5)] },
      "/baskets/5": { data: hold(5) },
      "/stocks/Mug": { data: stock("Mug") },
      "POST /orders": first,
    });
    await page.click(BUY);
    await page.click(`[data-action=${id}]`);
    await page.type(css, "1");
    for (const reason of [/^Nothing was sent: .* buying 1 Mug\. Try/, /^Nothing was sent: .* buying 1 Mug is unknown/]) {
      await page.click(`#${id} .primary`);
      assert.deepEqual([page.find(`#${id}`).open, page.posts.length], [true, 1]);
      assert.match(page.text(`#${id}-note`), reason);
      first.resolve(failure(503, "no_leader"));
      await page.pass(0);
    }
    await page.click("#trade-forget");
    await page.click(`#${id} .primary`);
    assert.deepEqual([page.find(`#${id}`).open, page.posts.at(-1).path], [false, path]);
  }
});
