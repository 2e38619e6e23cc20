// Opens the dashboard in jsdom. The test responds to its requests, and moves its clock.

import assert from "node:assert/strict";
import { argv } from "node:process";
import { setImmediate } from "node:timers/promises";
import { SourceTextModule } from "node:vm";
import { JSDOM, VirtualConsole } from "jsdom";

/** The server's time when a page opens. The browser's clock is years ahead of it. */
export const START_MS = Date.parse("2020-01-01T00:00:00Z");
export const TRADER = { name: "till", scopes: ["read", "trade"] };

export const stock = (name, more) => ({
  ...{ name, price: 1.15, quantity: 9, on_hand: 9, held: 0, open: true, sellers: "anyone", version: 4 },
  ...more,
});
export const line = (name, more) => ({ name, type: "buy", quantity: 2, price: 1.15, ...more });
export const order = (number, more) => ({
  ...line("Mug", { number, key: "k", time: "2020-01-02T03:04:05.678Z", returned: 0 }),
  ...more,
});
export const hold = (id, more) => ({
  ...{ id, key: "k", state: "held", version: 1, lines: [line("Mug")], expires: "2020-01-01T00:10:00Z" },
  ...more,
});
export const failure = (code, kind, outcome, more) => ({ error: { code, kind, outcome, message: kind, ...more } });

/** A response that arrives when the test calls its `resolve`. */
export function pending() {
  let resolve;
  return Object.assign(new Promise((done) => (resolve = done)), { resolve });
}

const files = new Map();

function served(path) {
  if (!files.has(path)) files.set(path, fetch(argv[2] + path).then((response) => response.text()));
  return files.get(path);
}

class Page {
  requests = [];
  errors = [];
  nowMs = 0;
  cluster = "first";
  timers = new Map();

  find(css) {
    return this.document.querySelector(css) ?? assert.fail(`the page has no ${css}`);
  }

  all(css) {
    return [...this.document.querySelectorAll(css)];
  }

  /** With a space wherever a tag was. */
  text(css) {
    const markup = this.find(css).innerHTML.replace(/<[^>]*>|&nbsp;/g, " ");
    return markup.replace(/\s+/g, " ").trim();
  }

  actions(css) {
    return this.all(`${css} button`).map(({ dataset }) => dataset.action).join(" ");
  }

  sent(path) {
    return this.requests.filter((request) => request.path === path);
  }

  get posts() {
    return this.requests.filter(({ body }) => body);
  }

  /** Returns whether the browser may do what the event does by default. */
  async fire(css, type, options) {
    const Event = { click: this.window.MouseEvent, keydown: this.window.KeyboardEvent }[type] ?? this.window.Event;
    const isAllowed = this.find(css).dispatchEvent(new Event(type, { bubbles: true, cancelable: true, ...options }));
    await this.pass(0);
    return isAllowed;
  }

  click(css, options) {
    return this.fire(css, "click", options);
  }

  type(css, value) {
    this.find(css).value = value;
    return this.fire(css, "input");
  }

  setHidden(isHidden) {
    Object.defineProperty(this.document, "hidden", { value: isHidden, configurable: true });
    return this.fire("body", "visibilitychange");
  }

  /** Sends a part of the Cluster view in two chunks. */
  async push(name, html) {
    const bytes = new TextEncoder().encode(`: comment\n\ndata: ${JSON.stringify({ name, html })}\n\n`);
    for (const chunk of [bytes.slice(0, -5), bytes.slice(-5)]) this.events.enqueue(chunk);
    await this.pass(0);
  }

  /** Moves the clock, and lets the page finish all that does not wait for the test. */
  async pass(ms) {
    for (const endMs = this.nowMs + ms; ; ) {
      await setImmediate();
      assert.deepEqual(this.errors, []);
      const [due] = [...this.timers].filter(([, { atMs }]) => atMs <= endMs).sort(([, a], [, b]) => a.atMs - b.atMs);
      if (!due) return void (this.nowMs = endMs);
      const [id, timer] = due;
      this.nowMs = timer.atMs;
      if (timer.everyMs) timer.atMs += timer.everyMs;
      else this.timers.delete(id);
      timer.run();
    }
  }

  /** Like `pass`, but an interval fires only at the end. Each tick of the Market view is slow in jsdom. */
  skip(ms) {
    for (const timer of this.timers.values()) if (timer.everyMs) timer.atMs = Math.max(timer.atMs, this.nowMs + ms);
    return this.pass(ms);
  }

  /** A route is the body of a response, or a function of the request that returns it. Other paths never respond. */
  async fetch(address, { method = "GET", body, headers, signal }) {
    const { pathname: path, searchParams } = new URL(address, this.window.location);
    assert.equal(method, body ? "POST" : "GET");
    const request = { path, query: Object.fromEntries(searchParams), headers, signal, body: body && JSON.parse(body) };
    this.requests.push(request);
    const route = this.routes[body ? `POST ${path}` : path] ?? pending();
    const result = await new Promise((resolve, reject) => {
      signal?.addEventListener("abort", reject);
      Promise.resolve(typeof route === "function" ? route(request) : route).then(resolve);
    });
    const head = { Date: new Date(START_MS + this.nowMs).toUTCString(), "X-Cluster-Id": this.cluster };
    const isStream = result instanceof ReadableStream;
    return {
      ok: !result.error,
      headers: new Headers(head),
      body: isStream && result,
      text: async () => result,
      json: async () => structuredClone(result),
    };
  }
}

/** Replaces the network and the clock, and adds what jsdom lacks. */
function equip(window, page) {
  let lastId = 0;
  const start = (run, ms, everyMs) => page.timers.set(++lastId, { run, atMs: page.nowMs + ms, everyMs }) && lastId;
  const stop = (id) => void page.timers.delete(id);
  Object.assign(window, {
    fetch: (address, options) => page.fetch(address, options),
    setTimeout: (run, ms) => start(run, ms),
    setInterval: (run, ms) => start(run, ms, ms),
    clearTimeout: stop,
    clearInterval: stop,
    TextDecoderStream,
  });
  window.performance.now = () => page.nowMs;
  window.Element.prototype.scrollIntoView = () => {};
  window.Element.prototype.checkVisibility = function () {
    return !this.closest("[hidden]");
  };
  window.HTMLDialogElement.prototype.showModal = function () {
    this.open = true;
  };
  window.HTMLDialogElement.prototype.close = function () {
    this.open = false;
    this.dispatchEvent(new window.Event("close"));
  };
  window.addEventListener("submit", (event) => event.preventDefault());
}

/** `markup` is added to the page. `session` and `local` fill its storages. */
export async function open(routes, { hash = "#/market", markup = "", session, local, isSecureContext = true } = {}) {
  const page = new Page();
  // jsdom cannot reload a page.
  const virtualConsole = new VirtualConsole().on("jsdomError", ({ message, stack }) => {
    if (!message.includes("navigation")) page.errors.push(stack);
  });
  const settings = { url: `http://shop.test/ui${hash}`, runScripts: "outside-only", pretendToBeVisual: true };
  const dom = new JSDOM(await served("/ui"), { ...settings, virtualConsole });
  const { window } = dom;
  Object.assign(page, { window, document: window.document });
  page.routes = {
    "/token": { data: TRADER },
    "/stocks": { data: [stock("Mug"), stock("Pen")] },
    "/ui/events": () => new ReadableStream({ start: (events) => void (page.events = events) }),
    ...routes,
  };
  for (const part of page.all("[id^=part-]")) part.replaceChildren();
  page.find("#cluster-view").insertAdjacentHTML("beforeend", markup);
  Object.assign(window.sessionStorage, session);
  Object.assign(window.localStorage, local);
  equip(Object.assign(window, { isSecureContext }), page);

  const modules = new Map();
  const compile = async (name) =>
    new SourceTextModule(await served(`/ui/${name}`), { identifier: name, context: dom.getInternalVMContext() });
  const load = (name) => modules.get(name) ?? modules.set(name, compile(name)).get(name);
  const entry = await load("page.js");
  await entry.link((specifier) => load(specifier.replace("./", "")));
  await entry.evaluate();
  await page.pass(0);
  return page;
}
