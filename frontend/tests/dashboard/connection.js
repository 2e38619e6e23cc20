// Signing in, the two views, and the stream that updates the Cluster view.

import assert from "node:assert/strict";
import { test } from "node:test";

import { TRADER, failure, open, pending } from "./page.js";

const REFUSAL = failure(401, "unauthenticated");

test("a token is sent without TLS only if the user allows it, and a refused one is forgotten", async () => {
  const page = await open({ "/token": REFUSAL }, { session: { token: "old" }, isSecureContext: false });
  await page.pass(2000);
  assert.deepEqual(page.requests.map(({ headers }) => headers.Authorization), ["Bearer old", undefined]);
  assert.deepEqual(["#main", "#sign-in", "#over-http"].map((css) => page.find(css).hidden), [true, false, false]);
  assert.equal(page.text("#sign-in-error"), "unauthenticated");
  await page.type("#token", "new");
  await page.fire("#sign-in", "submit");
  assert.match(page.text("#sign-in-error"), /unencrypted to shop.test/);
  assert.equal(page.window.sessionStorage.getItem("token"), null);
  await page.click("#token-over-http");
  await page.fire("#sign-in", "submit");
  assert.equal(page.window.sessionStorage.getItem("token"), "new");
});

test("a page that reconnects keeps its lists, unless the token has changed", async () => {
  const bound = { data: { ...TRADER, account: "ada" } };
  const page = await open({ "/token": bound }, { session: { account: "bob" } });
  assert.deepEqual([page.find("#account").value, page.find("#account").readOnly], ["ada", true]);
  page.routes["/stocks"] = pending();
  page.events.close();
  for (const [response, rows] of [[failure(503, "overloaded"), 2], [bound, 2], [{ data: TRADER }, 0]]) {
    page.routes["/token"] = response;
    await page.skip(1000);
    assert.equal(page.all("#stocks tbody tr").length, rows);
    if (!response.error) page.events.close();
  }
  assert.deepEqual([page.find("#account").value, page.find("#account").readOnly], ["bob", false]);
});

test("a page reads only what is visible", async () => {
  const page = await open({ "/baskets": { data: [] }, "/orders": { data: [] } }, { hash: "" });
  const polls = async () => {
    page.requests.length = 0;
    await page.skip(1000);
    return page.requests.map(({ path }) => path).sort().join(" ");
  };
  const [{ signal }] = page.sent("/ui/events");
  assert.equal(await polls(), "");
  for (const hash of ["#/market", "#main"]) {
    page.window.history.replaceState(null, "", hash);
    page.window.dispatchEvent(new page.window.HashChangeEvent("hashchange"));
    assert.deepEqual([await polls(), page.text("#views [aria-current]")], ["/baskets /orders /stocks", "Market"]);
  }
  await page.setHidden(true);
  assert.deepEqual([await polls(), signal.aborted], ["", true]);
});

test("a page says after four seconds without an event how old its state is", async () => {
  const page = await open({}, { hash: "" });
  await page.pass(2000);
  await page.push("later", "a part of a newer frontend");
  await page.push("traffic", "€");
  assert.equal(page.text("#part-traffic"), "€");
  page.routes["/ui/events"] = () => new Promise((done) => page.window.setTimeout(() => done(failure(503, "full")), 1));
  page.events.close();
  await page.pass(4000);
  assert.equal(page.find("#disconnected").hidden, true);
  await page.pass(1000);
  assert.match(page.text("#disconnected"), /^Disconnected: full\. .* from 2020-01-01 00:00:02 UTC/);
});

test("an update changes the elements that stay, and escapes what the API returns", async () => {
  const page = await open({ "/stocks": failure(500, `<b title="'">&amp;`) });
  assert.equal(page.find("#stocks .bad").textContent, `Cannot update the stocks: <b title="'">&amp`);
  const item = (key, attributes = "") => `<p data-key="${key}" ${attributes}>${key}</p>`;
  await page.push("traffic", `${item("a")}${item("b", 'title="old"')}${item("c")}<details></details>old<i></i>`);
  const [b, details] = [page.find("[data-key=b]"), page.find("#part-traffic details")];
  details.open = true;
  const fresh = `${item("c")}${item("d")}${item("b", 'class="new"')}<details></details>new`;
  await page.push("traffic", fresh);
  assert.equal(page.find("#part-traffic").innerHTML, fresh.replaceAll(" >", ">").replace("<details", '$& open=""'));
  assert.equal(page.find("[data-key=b]"), b);
  await page.push("traffic", '<i id="kept"></i>');
  const kept = page.find("#kept");
  await page.push("traffic", '<i></i><i id="kept"></i>');
  assert.equal(page.find("#kept"), kept);
});

test("the selected log entry is read again until it is committed", async () => {
  const entry = (term, attributes = "") => `<article data-term="${term}" ${attributes}>term ${term}.</article>`;
  const slow = pending();
  const page = await open({ "/ui/log/1/1": slow, "/ui/log/1/2": entry(3) }, { hash: "" });
  const cell = (index, attributes = "") => `<td ${attributes}><a class="cell" href="/ui/log/1/${index}"></a></td>`;
  await page.push("log", `<table><tr>${cell(1)}<td></td>${cell(9, "hidden")}${cell(2)}</tr></table>`);
  assert.equal(await page.fire("a.cell", "keydown", { key: "Tab" }), true);
  assert.equal(await page.fire("a.cell", "keydown", { key: "ArrowRight" }), false);
  assert.match(page.document.activeElement.href, /1\/2$/);
  await page.click("a.cell");
  await page.push("state", "");
  await page.click("td:last-child a");
  slow.resolve(entry(1));
  await page.pass(0);
  assert.deepEqual([page.text("#entry"), page.sent("/ui/log/1/1").length], ["term 3.", 1]);
  page.routes["/ui/log/1/2"] = "compacted";
  await page.push("state", "");
  assert.equal(page.text("#entry"), "Cannot load this entry.");
  page.routes["/ui/log/1/2"] = entry(4, "data-committed");
  for (let count = 0; count < 2; count++) await page.push("state", "");
  assert.equal(page.text("#entry"), "term 4.This overwrote the entry of term 3 that you selected.");
  assert.equal(page.sent("/ui/log/1/2").length, 3);
});

test("the header says who is signed in, and offers a visitor who cannot trade to sign in", async () => {
  const page = await open();
  for (const [data, shown, mayTrade] of [
    [{ scopes: ["read"] }, "Sign in", false],
    [{ scopes: TRADER.scopes }, "", true],
    [{ name: "clerk", scopes: ["read"] }, "clerk (cannot trade)", false],
    [TRADER, "till", true],
    [undefined, "Sign in", true],
  ]) {
    page.routes["/token"] = data ? { data } : REFUSAL;
    await page.setHidden(false);
    const visible = page.all("#sender, #sign-in button").filter((it) => it.checkVisibility());
    assert.deepEqual([visible.map((it) => it.textContent).join(), page.find("#views").hidden], [shown, !data]);
    if (data) assert.equal(page.document.body.classList.contains("may-trade"), mayTrade);
  }
  assert.equal(page.document.activeElement.id, "token");
  assert.deepEqual(page.sent("/ui/events").map(({ signal }) => signal.aborted), [true, true, true, true, true]);
  page.requests.length = 0;
  await page.skip(5000);
  assert.deepEqual([page.requests, page.find("#disconnected").hidden], [[], true]);
});

test("a page reconnects once a second, and is stale only until its next event", async () => {
  const page = await open({}, { hash: "" });
  const state = () => [page.document.body.className, page.text("#disconnected").split(".")[0]];
  page.routes["/token"] = failure(503, "overloaded");
  page.events.close();
  await page.pass(5000);
  assert.deepEqual([page.sent("/token").length, page.sent("/ui/events").length], [6, 1]);
  assert.deepEqual(state(), ["may-trade stale", "Disconnected: no connection to the frontend"]);
  page.routes["/token"] = { data: TRADER };
  await page.pass(1000);
  await page.push("traffic", "");
  assert.deepEqual(state(), ["may-trade", ""]);
  await page.pass(1000);
  assert.deepEqual(state(), ["may-trade", ""]);
});

test("logs that are held still keep their entry, while the rest of the page goes on", async () => {
  const page = await open({ "/ui/log/1/1": "no article" }, { hash: "" });
  const log = (text) => page.push("log", `<a class="cell" href="/ui/log/1/1">${text}</a>`);
  const shown = () => [page.text("#part-log"), page.text("#part-state"), page.sent("/ui/log/1/1").length];
  await log("first");
  // These keys open the entry in another tab or window.
  for (const key of ["ctrlKey", "metaKey", "shiftKey"]) assert.equal(await page.click("a.cell", { [key]: true }), true);
  assert.deepEqual([await page.click("a.cell"), page.text("#entry")], [false, "Cannot load this entry."]);
  await page.click("#hold");
  await log("second");
  await page.push("state", "fresh");
  assert.deepEqual(shown(), ["first", "fresh", 1]);
  await page.click("#hold");
  assert.deepEqual(shown(), ["second", "fresh", 1]);
  await log("third");
  await page.click("#hold");
  await page.click("#hold");
  await page.push("state", "fresh");
  assert.deepEqual(shown(), ["third", "fresh", 2]);

  page.events.close();
  await page.pass(1000);
  await page.push("state", "reset");
  assert.deepEqual([page.text("#entry"), ...shown()], ["", "third", "reset", 2]);
});
