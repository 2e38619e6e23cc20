// What the lists of the Market view show, and when they are read.

import assert from "node:assert/strict";
import { test } from "node:test";

import { START_MS, TRADER, failure, hold, line, open, order, pending, stock } from "./page.js";

const rowsOf = (page, list) => page.all(`#${list} tbody tr`).map(({ dataset }) => dataset.key).join(" ");

test("a stock offers the sides on which it can be traded", async () => {
  const limited = { max_per_account: 3 };
  const owned = { sellers: "owners" };
  // The buttons without an account, with all positions of one, and with only their first page.
  const cases = [
    ["Closed", { open: false }, "", "", ""],
    ["Gone", { quantity: 0 }, "sell add", "sell add", "sell add"],
    ["Last", { quantity: 1, sellers: "nobody" }, "buy add", "buy add", "buy add"],
    ["Full", { max_quantity: 9, quantity: 8 }, "buy add", "buy add", "buy add"],
    ["Room", { max_quantity: 10 }, "buy sell add", "buy sell add", "buy sell add"],
    ["AtLimit", limited, "", "sell add", "sell add"],
    ["Below", { ...limited, ...owned }, "", "buy sell add", "buy sell add"],
    ["Held", owned, "", "buy add", "buy add"],
    ["Other", owned, "", "buy add", "buy sell add"],
  ];
  const position = (name, quantity, held) => ({ name, quantity, held });
  const data = { positions: [position("AtLimit", 2, 1), position("Below", 1, 1), position("Held", 0, 1)] };
  const page = await open({ "/stocks": { data: cases.map(([name, more]) => stock(name, more)) } });
  for (const [index, positions] of [undefined, { data }, { data, next_after: "Held" }].entries()) {
    page.routes["/accounts/a%2Fb"] = positions;
    if (positions) await page.type("#account", "a/b");
    await page.pass(200);
    const offered = cases.map(([name]) => `${name}: ${page.actions(`#stocks [data-key=${name}]`)}`);
    assert.deepEqual(offered, cases.map((it) => `${it[0]}: ${it[index + 2]}`));
  }
  // The last page does not have all positions either.
  page.routes["/accounts/a%2Fb"] = { data };
  await page.click("#positions [data-action=next]");
  assert.equal(page.actions("#stocks [data-key=Other]"), "buy sell add");
});

test("rows show exact amounts, and offer only the changes that the token may make", async () => {
  const inSeconds = (seconds) => ({ expires: new Date(START_MS + seconds * 1000).toISOString() });
  const large = line("A", { price: 999_999_999.99, quantity: 999_999_999 });
  const page = await open({
    "/stocks": { data: [stock("Mug", { price: 1234.05, quantity: 0, on_hand: 2, held: 3, sellers: "nobody" })] },
    "/orders": {
      data: [
        order(4, { key: "hidden:1", basket: 9, account: "ada" }),
        order(3, { type: "sell", returns: 2, restock: false }),
        order(2, { returned: 2 }),
        order(1, { returned: 1 }),
      ],
    },
    "/baskets": {
      data: [
        hold(1, { lines: [large, line("B"), line("C"), line("D")], ...inSeconds(3601) }),
        hold(2, { key: "hidden:2", account: "ada", ...inSeconds(3600) }),
        hold(3, inSeconds(2)),
      ],
    },
    "/events": {
      data: [{ number: 1, time: "2020-01-02T03:04:05Z", type: "hold_expired", changes: [{ name: "Pen" }, { name: "Mug", on_hand: 1, held: -2 }] }],
    },
  });
  await page.click("[data-action=history]");
  const time = "2020-01-02 03:04:05 UTC";
  // The page takes the end of the second that the `Date` header names.
  assert.deepEqual(page.all("tbody tr").map((row) => page.text(`#${row.closest("section").id} [data-key="${row.dataset.key}"]`)), [
    "Mug no resale 1,234.05 sold out 3 held · only 2 exist",
    `bought 2 Mug order 4 · ${time} · ada · basket 9 1.15`,
    `returned 2 Mug order 3 · ${time} · from order 2 · not restocked 1.15`,
    `bought 2 Mug order 2 · ${time} · 2 returned 1.15`,
    `bought 2 Mug order 1 · ${time} · 1 returned 1.15 Return`,
    `Mug: hold expired ${time} +1 −2`,
    "999,999,999 × A 2 × B 2 × C and 1 more · basket 1 · total 999,999,998,990,000,006.91 1:00:00 Confirm Change Cancel",
    "2 × Mug basket 2 · ada · total 2.30 59:59",
    "2 × Mug basket 3 · total 2.30 0:01 Confirm Change Cancel",
  ]);
  assert.deepEqual(page.sent("/events")[0].query, { name: "Mug", limit: "10" });
  await page.skip(1000);
  assert.equal(page.text('#holds [data-key="3"]'), "2 × Mug basket 3 · total 2.30 expired");

  for (const [scopes, actions] of [[["read"], ""], [[...TRADER.scopes, "admin"], "return return"]]) {
    page.routes["/token"] = { data: { scopes } };
    await page.setHidden(false);
    assert.equal(page.actions("#orders"), actions);
  }
});

test("each list turns its pages, and leaves one that has become empty", async () => {
  const position = (name) => ({ name, quantity: 1, held: 0 });
  const page = await open();
  for (const [list, path, item, cursor, query] of [
    ["stocks", "/stocks", stock, "after", { limit: "10" }],
    ["holds", "/baskets", hold, "after", { account: "ada", limit: "5" }],
    ["orders", "/orders", order, "before", { order: "desc", account: "ada", limit: "8" }],
    ["positions", "/accounts/ada", position, "after", { limit: "10" }],
  ]) {
    let count = 3;
    page.routes[path] = (request) => {
      const number = Number(request.query[cursor] ?? 0) + 1;
      return { data: number <= count ? [item(String(number))] : [], [`next_${cursor}`]: number < count ? number : null };
    };
    const shown = () => `${rowsOf(page, list)} ${page.actions(`#${list} [data-key=pages]`)}`;
    const turn = async (action) => (await page.click(`#${list} [data-action=${action}]`, { detail: 2 }), shown());
    await page.type("#account", "ada");
    await page.skip(1000);
    assert.equal(page.find(`#${list} [data-action=next]`).ariaLabel, `Next ${list}`);
    const seen = [shown(), await turn("next"), await turn("next"), await turn("previous"), await turn("next")];
    assert.deepEqual(seen, ["1 next", "2 previous next", "3 previous", "2 previous next", "3 previous"]);
    assert.deepEqual(page.sent(path).at(-1).query, { ...query, [cursor]: "2" });
    assert.equal(page.find(`#${list} [data-action=previous]`).ariaLabel, `Previous ${list}`);
    count = 2;
    for (const ms of [1000, 200]) await page.skip(ms);
    assert.equal(shown(), "2 previous");
    delete page.routes[path];
  }
});

test("a list keeps its rows after an error, but not those of another page or account", async () => {
  const error = failure(503, "no_leader", undefined, { message: "no leader; retry" });
  const page = await open({ "/orders": { data: [order(2)], next_before: 2 }, "/baskets": { data: [hold(1)] } });
  page.routes["/orders"] = error;
  for (const ms of [1000, 4800]) await page.skip(ms);
  assert.equal(page.sent("/orders").length, 2);
  assert.deepEqual([rowsOf(page, "orders"), page.text("#orders .bad")], ["2", "Cannot update the orders: no leader"]);

  const turned = (page.routes["/orders"] = pending());
  for (let count = 0; count < 2; count++) await page.click("#orders [data-action=next]");
  turned.resolve(error);
  await page.pass(0);
  assert.equal(rowsOf(page, "orders"), "");
  page.routes["/orders"] = { data: [], next_before: 1 };
  await page.click("#orders [data-action=previous]");
  assert.equal(page.text("#orders-list"), "No orders on this page. Next");

  const late = (page.routes["/baskets"] = pending());
  page.requests.length = 0;
  for (const ms of [1000, 2000]) await page.skip(ms);
  assert.equal(page.sent("/baskets").length, 1);
  await page.type("#account", "bob");
  late.resolve({ data: [hold(1)] });
  await page.pass(0);
  assert.equal(page.text("#holds-list"), "Loading …");
});

test("a search starts on the first page, and tries the usual spellings", async () => {
  const page = await open({ "/stocks": { data: [stock("Mug")], next_after: "Mug" } });
  await page.click("#stocks [data-action=next]");
  await page.type("#quantity", "2");
  await page.skip(1000);
  await page.type("#search", "m");
  // Nothing is read while the next letter may come.
  await page.skip(149);
  await page.click("#stocks [data-action=add]");
  assert.deepEqual(page.sent("/stocks").at(-1).query, { after: "Mug", limit: "10" });
  await page.pass(51);
  for (const [response, prefixes, note] of [
    [{ data: [] }, ["mUg", "MUg", "MUG", "mug"], /^No name starts with/],
    [{ data: [stock("mUg")] }, ["mUg"], /^$/],
    [failure(400, "invalid_request"), ["mUg"], /^No name starts with/],
    [failure(503, "no_leader"), ["mUg"], /^Cannot update/],
  ]) {
    page.routes["/stocks"] = response;
    page.requests.length = 0;
    await page.type("#search", " mUg ");
    await page.pass(200);
    assert.deepEqual(page.sent("/stocks").map(({ query }) => query), prefixes.map((prefix) => ({ prefix, limit: "10" })));
    assert.match(page.text("#stocks [data-key=note]"), note);
  }
});

test("a new hold is shown although the first page is full", async () => {
  const page = await open({ "/baskets": { data: [1, 2, 3, 4, 5].map((id) => hold(id)) }, "POST /baskets": { data: hold(9) } });
  await page.click("[data-action=add]");
  await page.click("[data-action=hold]");
  assert.equal(page.sent("/baskets").at(-1).query.after, "8");
});

test("the order with the focus stays in the list, unless the cluster was restored", async () => {
  const page = await open({ "/orders": { data: [order(2), order(1)] } });
  page.find('[data-key="1"] button').focus();
  page.routes["/orders"] = { data: [order(3), order(2)] };
  await page.skip(1000);
  assert.deepEqual([rowsOf(page, "orders"), page.document.activeElement.ariaLabel], ["3 2 1", "Return order 1"]);
  page.cluster = "restored";
  await page.skip(1000);
  assert.deepEqual([rowsOf(page, "orders"), page.document.activeElement.id], ["3 2", "orders"]);
});

test("an empty list says so, and a row leaves out the account that was entered", async () => {
  const none = { data: [] };
  const page = await open({ "/stocks": none, "/baskets": none, "/orders": none, "/accounts/ada": { data: { positions: [] } } });
  const texts = () => ["stocks", "holds", "orders", "positions"].map((list) => page.text(`#${list}-list`));
  assert.deepEqual(texts(), ["No stocks yet.", "No open holds.", "No orders yet.", "Enter an account to see what it owns."]);
  assert.match(page.text("#basket-list"), /^Add stocks/);
  await page.type("#account", "ada");
  assert.deepEqual(texts().slice(1), ["Loading …", "Loading …", "Loading …"]);
  await page.pass(200);
  assert.deepEqual(texts().slice(1), ["No open holds of ada.", "No orders of ada yet.", "ada has no positions."]);

  Object.assign(page.routes, {
    "/stocks": { data: [stock("Mug", { sellers: "owners", max_per_account: 1000, quantity: 1, on_hand: 1, held: 1 })] },
    "/baskets": { data: [hold(1, { account: "ada" })] },
    "/orders": { data: [order(1, { account: "ada", type: "sell" })] },
  });
  await page.skip(1000);
  assert.deepEqual(texts().slice(0, 3), [
    "Stock Price Available Actions Mug 1,000 per account · only owners sell 1.15 1 1 held Buy Add",
    "Basket Time left Actions 2 × Mug basket 1 · total 2.30 9:58 Confirm Change Cancel",
    "Order Price Actions sold 2 Mug order 1 · 2020-01-02 03:04:05 UTC 1.15",
  ]);
});

test("a history shows only the events of the stock that was chosen last", async () => {
  const changes = [{ name: "Mug", on_hand: -1, held: 0 }];
  const event = { number: 1, time: "2020-01-02T03:04:05Z", type: "order", token: "till", reference: "gift", changes };
  const page = await open({ "/events": { data: [event], next_after: 1 } });
  assert.deepEqual([page.find("#history").hidden, page.sent("/events")], [true, []]);
  assert.equal(await page.click("[data-key=Mug] a"), false);
  assert.equal(page.find("#history").hidden, false);
  assert.equal(page.text("#events tbody"), "Mug: order 2020-01-02 03:04:05 UTC · till · gift −1");
  await page.click("#events [data-action=next]");
  page.routes["/events"] = { data: [] };
  await page.click("[data-key=Pen] a");
  assert.deepEqual(page.sent("/events").map(({ query }) => [query.name, query.after]), [["Mug", undefined], ["Mug", "1"], ["Pen", undefined]]);
  assert.equal(page.text("#events-list"), "No events.");
});

test("an account that a URL cannot name is reported as invalid", async () => {
  const page = await open();
  for (const account of [".", ".."]) {
    await page.type("#account", account);
    await page.pass(200);
    assert.equal(page.text("#positions-list"), "Cannot update the positions: account must have a letter or a digit");
  }
});
