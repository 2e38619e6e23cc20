// What the Market view tells the user about an operation.

import assert from "node:assert/strict";
import { test } from "node:test";

import { TRADER, failure, hold, line, open, order, pending, stock } from "./page.js";

const BUY = "[data-key=Mug] [data-action=buy]";
const resultOf = (page) => `${page.find("#result").className}: ${page.text("#trade-result")}`;

test("a result is put into words, and only a failure or a shortfall looks bad", async () => {
  const page = await open();
  page.routes["/stocks"] = pending();
  const lines = [{ index: 0, message: "dearer" }];
  const syntax = "invalid request body: quantity: too large at line 1 column 20";
  for (const [response, expected] of [
    [{ data: order(1, { account: "ada" }) }, "good: order 1: bought 2 Mug at 1.15, for ada"],
    [{ data: hold(5) }, "good: basket 5 held: total 2.30, without an account"],
    [{ data: hold(5, { state: "confirmed", lines: [line("Mug", { type: "sell" })] }) }, "good: basket 5 confirmed: total −2.30, without an account"],
    [{ data: hold(5, { lines: [line("Mug", { price: 0 })] }) }, "good: basket 5 held: total 0.00, without an account"],
    [{ data: { name: "Mug", shortfall: 0 } }, "good: changed Mug"],
    [{ data: { name: "Mug", shortfall: 1 } }, "bad: changed Mug; 1 more are held than exist"],
    [failure(400, "invalid_request", "unknown", { message: syntax }), "bad: too large"],
    [failure(409, "later", "not_applied", { message: syntax }), `bad: ${syntax}`],
  ]) {
    page.routes["POST /orders"] = response;
    await page.click(BUY);
    assert.equal(resultOf(page), expected);
  }

  await page.click("[data-action=add]");
  assert.equal(resultOf(page), "good: added 1 Mug to the basket");
  const rejection = failure(409, "basket_rejected", "not_applied", { lines });
  for (const [button, path, response, expected] of [
    [BUY, "/orders", rejection, /^bad: basket_rejected$/],
    ["[data-action=order]", "/baskets", failure(403, "forbidden", "not_applied"), /^bad: forbidden$/],
    ["[data-action=order]", "/baskets", rejection, /^bad: the basket was rejected, .* check the marked lines$/],
  ]) {
    page.routes[`POST ${path}`] = response;
    await page.click(button);
    assert.match(resultOf(page), expected);
  }
  assert.equal(page.text("#basket th[scope=row]"), "Mug at 1.15 dearer");
  await page.type("#basket input", "2");
  assert.equal(page.text("#basket th[scope=row]"), "Mug at 1.15");

  const late = (page.routes["POST /baskets"] = pending());
  await page.click("[data-action=order]");
  await page.click("[data-action=remove]");
  late.resolve(rejection);
  await page.pass(0);
  assert.equal(resultOf(page), "bad: basket_rejected");
});

test("an operation from an earlier visit is shown, and repeated only under the name that sent it", async () => {
  for (const [owner, other, hint] of [
    ["till", undefined, /sign in as till to try again$/],
    [null, "till", /it was sent without a token; look for it among the orders$/],
  ]) {
    const saved = { doing: "buying 1 Mug", path: "/orders", body: {}, key: "k", owner };
    const signedIn = (name) => ({ data: { ...TRADER, name } });
    const page = await open({ "/token": signedIn(other) }, { local: { "undecided-trade:k": JSON.stringify(saved) } });
    assert.equal(resultOf(page), "bad: outcome of buying 1 Mug unknown (key k): try again; it happens at most once");
    await page.click("#trade-again");
    assert.match(resultOf(page), hint);
    assert.deepEqual(page.posts, []);

    page.routes["/token"] = signedIn(owner ?? undefined);
    await page.setHidden(false);
    const response = (page.routes["POST /orders"] = pending());
    await page.click("#trade-again");
    assert.equal(resultOf(page), "good: buying 1 Mug …");
    response.resolve({});
    await page.pass(0);
    assert.match(resultOf(page), /unknown .* no response from the frontend$/);
    await page.click("#trade-forget");
    assert.equal(resultOf(page), "bad: buying 1 Mug may have happened (key k); the next click makes a new trade");
  }
});

test("a dialog shows what it is about, and any result makes the page read its lists at once", async () => {
  const page = await open({
    "/token": { data: { scopes: [...TRADER.scopes, "manage"] } },
    "/stocks": { data: [stock("Mug", { on_hand: 7, open: false })] },
    "/orders": { data: [order(7, { quantity: 5, returned: 1 })] },
    "/baskets": { data: [hold(5)] },
    "POST /baskets/5/cancel": { data: hold(5, { state: "cancelled" }) },
  });
  for (const action of ["return", "manage", "change"]) await page.click(`[data-action=${action}]`);
  assert.deepEqual(page.all("dialog h2").map((it) => it.textContent), ["Return order 7: 4 Mug at 1.15", "Manage Mug", "Change basket 5"]);
  assert.deepEqual(page.all("#manage [type=number]").map((it) => it.placeholder), ["7", "1.15"]);
  assert.deepEqual([page.find("#return-quantity").max, page.find("#manage-open").checked], ["4", false]);
  page.requests.length = 0;
  await page.click("[data-action=cancel]");
  assert.deepEqual(page.requests.map(({ path }) => path), ["/baskets/5/cancel", "/stocks", "/baskets", "/orders"]);
});
