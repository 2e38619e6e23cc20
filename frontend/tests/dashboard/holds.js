// What the dialog that changes a hold sends, and what it asks first.

import assert from "node:assert/strict";
import { test } from "node:test";

import { TRADER, failure, hold, line, open, pending, stock } from "./page.js";

const CHANGE = "POST /baskets/5/change";
const MANAGER = [...TRADER.scopes, "manage"];
const held = (name, quantity, price) => line(name, { quantity, price });
const atMost = (name, quantity, price) => ({ name, type: "buy", quantity, limit_price: price });
const exactly = (name, quantity, price) => ({ ...atMost(name, quantity, price), price });
const tooDear = (index, price) => failure(409, "basket_rejected", "not_applied", { lines: [{ index, kind: "price_limit", price }] });
const bodies = (page) => page.posts.map(({ body }) => body);
const noteOf = (page) => page.find("#change").open && page.text("#change-note");

/** Opens the dialog for a hold with these lines. All stocks are listed at 50. */
async function openDialog(lines, scopes = TRADER.scopes) {
  const data = hold(5, { lines });
  const page = await open({
    "/token": { data: { scopes } },
    "/baskets": { data: [data] },
    "/baskets/5": { data },
    ...Object.fromEntries(lines.map(({ name }) => [`/stocks/${encodeURIComponent(name)}`, { data: stock(name, { price: 50 }) }])),
    [CHANGE]: { data },
  });
  await page.click("[data-action=change]");
  return page;
}

/** Enters the quantities of the first stocks, and saves. */
async function save(page, ...quantities) {
  for (const [index, quantity] of quantities.entries()) await page.type(`#change-lines label:nth-of-type(${index + 1}) input`, quantity);
  await page.click("#change .primary");
}

test("a new deadline is sent without the lines, and no change is not sent", async () => {
  for (const [minutes, expected] of [["30", [{ hold_seconds: 1800 }]], ["", []]]) {
    const page = await openDialog([held("Mug", 2, 80)]);
    await page.type("#change-minutes", minutes);
    await save(page);
    assert.deepEqual([bodies(page), noteOf(page)], [expected, false]);
  }
});

test("the units that stay keep their prices, by a limit where that is enough", async () => {
  for (const [lines, quantities, expected] of [
    [[held("A/B", 2, 40), held("Pen", 2, 50)], [1, 3], [atMost("A/B", 1, 40), atMost("Pen", 3, 50)]],
    [[held("Mug", 2, 80), held("Pen", 2, 50)], [2, 1], [exactly("Mug", 2, 80), atMost("Pen", 1, 50)]],
    [[held("Mug", 1, 40), held("Pen", 1, 80), held("Mug", 2, 45)], [2, 0], [atMost("Mug", 1, 40), atMost("Mug", 1, 45)]],
    [[held("Mug", 1, 45), held("Mug", 1, 40)], [1], [exactly("Mug", 1, 45)]],
  ]) {
    const page = await openDialog(lines, MANAGER);
    await save(page, ...quantities);
    assert.deepEqual(bodies(page), [{ lines: expected }]);
  }
});

test("a discount is sent again if the rejection reveals it, and the token may set prices", async () => {
  const limited = { lines: [atMost("Pen", 1, 45), atMost("Mug", 2, 40)] };
  for (const [scopes, price, expected, result] of [
    [MANAGER, 50, [limited, { lines: [atMost("Pen", 1, 45), exactly("Mug", 2, 40)] }], /^basket 5 held/],
    [TRADER.scopes, 50, [limited], /^basket 5 is unchanged: a manager has set the price of Mug, .* 'manage'/],
    // The price has risen since the page read it.
    [MANAGER, 51, [limited], /^basket_rejected$/],
  ]) {
    const page = await openDialog([held("Pen", 2, 45), held("Mug", 2, 40)], scopes);
    page.routes[CHANGE] = ({ body }) => (body.lines[1].price ? { data: hold(5) } : tooDear(1, price));
    await save(page, 1);
    assert.deepEqual(bodies(page), expected);
    assert.match(page.text("#trade-result"), result);
  }
});

test("a token that cannot set prices is warned before it may lower one", async () => {
  const page = await openDialog([held("Mug", 2, 80)]);
  await save(page, 1);
  assert.match(noteOf(page), /^If a manager has set the price of Mug, it can fall as low as 50.00\. Save again/);
  await page.click("#change .primary", { detail: 2 });
  assert.deepEqual(bodies(page), []);
  await save(page);
  assert.deepEqual(bodies(page), [{ lines: [atMost("Mug", 1, 80)] }]);
});

test("a hold that another client has changed is shown again instead of overwritten", async () => {
  const page = await openDialog([held("Mug", 2, 50)]);
  page.routes["/baskets/5"] = { data: hold(5, { version: 2, lines: [held("Mug", 5, 50), held("Pen", 1, 50)] }) };
  page.routes["/stocks/Pen"] = page.routes["/stocks/Mug"];
  await page.type("#change-minutes", "1");
  await save(page, 1);
  assert.match(noteOf(page), /^Someone else has changed this hold/);
  assert.deepEqual([bodies(page), page.all("#change-lines input").map(({ value }) => value)], [[], ["5", "1"]]);
  await save(page, 4);
  assert.deepEqual(bodies(page), [{ lines: [atMost("Mug", 4, 50), atMost("Pen", 1, 50)], hold_seconds: 60 }]);
});

test("quantities are not sent if their check fails, or is overtaken by the user", async () => {
  for (const path of ["/stocks/Mug", "/baskets/5"]) {
    const page = await openDialog([held("Mug", 2, 50)]);
    page.routes[path] = failure(503, "no_leader");
    await save(page, 1);
    assert.deepEqual([bodies(page), noteOf(page)], [[], "Cannot check the hold: no_leader"]);
  }
  for (const [act, expected] of [
    [(page) => page.find("#change").close(), []],
    [(page) => page.type("#change-lines input", "3"), []],
    [(page) => save(page), [{ lines: [atMost("Mug", 1, 50)] }]],
  ]) {
    const page = await openDialog([held("Mug", 2, 50)]);
    const response = page.routes["/baskets/5"];
    const late = pending();
    page.routes["/baskets/5"] = late;
    await save(page, 1);
    await act(page);
    late.resolve(response);
    await page.pass(0);
    assert.deepEqual(bodies(page), expected);
  }
});

test("added units cost the listed price, once the user has seen it", async () => {
  for (const [price, scopes, expected] of [
    [40, TRADER.scopes, [atMost("Mug", 2, 40), atMost("Mug", 1, 60)]],
    [80, MANAGER, [exactly("Mug", 2, 80), atMost("Mug", 1, 60)]],
  ]) {
    const page = await openDialog([held("Mug", 2, price)], scopes);
    for (const listed of [50, 60]) {
      page.routes["/stocks/Mug"] = { data: stock("Mug", { price: listed }) };
      await save(page, 3);
      assert.deepEqual([bodies(page), noteOf(page)], [[], `Each added Mug costs ${listed}.00. Save again to accept.`]);
    }
    await save(page);
    assert.deepEqual([bodies(page), noteOf(page)], [[{ lines: expected }], false]);
  }
});

/** Prices the lines of a change like `keep_units` in the service. A line of `lines` with `isOwn` has a manager's price. */
function service(lines, { body }) {
  const reserved = lines.filter(({ isOwn }) => !isOwn).flatMap((it) => Array(it.quantity).fill(it));
  const take = (name) => {
    const index = reserved.findIndex((it) => it.name === name);
    return index < 0 ? 50 : reserved.splice(index, 1)[0].price;
  };
  const failed = body.lines.flatMap(({ name, quantity, price: own, limit_price: limit }, index) => {
    const price = Array.from({ length: quantity }, () => own ?? take(name)).find((it) => it > limit);
    return price ? [{ index, kind: "price_limit", price }] : [];
  });
  return failed.length > 0 ? failure(409, "basket_rejected", "not_applied", { lines: failed }) : { data: hold(5) };
}

test("a manager's price that equals the listed one is kept before a dearer reserved line", async () => {
  const lines = [{ ...held("Mug", 1, 50), isOwn: true }, held("Mug", 1, 60)];
  const page = await openDialog(lines, MANAGER);
  page.routes[CHANGE] = (request) => service(lines, request);
  await save(page, 1);
  assert.deepEqual(bodies(page).at(-1).lines, [exactly("Mug", 1, 50)]);
});

test("a manager's change sets no price on reserved lines beside a manager's, nor on added units", async () => {
  const reserved = (quantity, price) => held("Mug", quantity, price);
  const own = (quantity, price) => ({ ...reserved(quantity, price), isOwn: true });
  for (const mugs of [
    [reserved(2, 40), own(1, 0)],
    [reserved(1, 50), own(1, 0)],
    [own(1, 0), reserved(2, 40)],
    [own(1, 45), reserved(1, 40)],
    [reserved(1, 45), reserved(1, 40)],
    [own(1, 50), reserved(1, 40), own(1, 0)],
  ]) {
    for (const added of [0, 1]) {
      const lines = [held("Pen", 2, 50), ...mugs];
      const page = await openDialog(lines, MANAGER);
      page.routes[CHANGE] = (request) => service(lines, request);
      await save(page, 1, mugs.reduce((sum, { quantity }) => sum + quantity, added));
      if (added) await save(page);
      const kept = mugs.map(({ quantity, price, isOwn }) => (isOwn ? exactly : atMost)("Mug", quantity, price));
      assert.deepEqual(bodies(page).at(-1).lines, [atMost("Pen", 1, 50), ...kept, ...(added ? [atMost("Mug", 1, 50)] : [])]);
      assert.match(page.text("#trade-result"), /^basket 5 held/);
    }
  }
});

test("a note takes the focus, so that a second Enter does not save before it is read", async () => {
  for (const version of [1, 2]) {
    const page = await openDialog([held("Mug", 2, 40)]);
    page.routes["/baskets/5"] = { data: hold(5, { version }) };
    page.find("#change-lines input").focus();
    await save(page, 3);
    assert.deepEqual([page.document.activeElement.id, bodies(page)], ["change-note", []]);
  }
});

test("the warning names the price of a later line if the units that stay can get it", async () => {
  const page = await openDialog([held("Mug", 1, 8), held("Mug", 1, 5)]);
  await save(page, 1);
  assert.match(noteOf(page), /price of Mug, it can fall as low as 5\.00\./);
});
