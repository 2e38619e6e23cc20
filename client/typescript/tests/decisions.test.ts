// What the client sends, and when it tries again, with scripted servers and a fake clock. Most cases are in the tables of
// client/tests.

import assert from "node:assert/strict";
import { getEventListeners, once } from "node:events";
import { readFileSync } from "node:fs";
import { createServer, type IncomingMessage, type ServerResponse } from "node:http";
import { syncBuiltinESMExports } from "node:module";
import { connect } from "node:net";
import { text } from "node:stream/consumers";
import { test } from "node:test";
import timers from "node:timers/promises";
import { Bazaar, BazaarError, responseInfo } from "stock-bazaar";

import { BUY, listen } from "./mocks.js";

// The clock stands still, except in the pause that follows a warning. No other time limit ever ends.
let nowMs = 0;
let isPauseNext = false;
const warnings: string[] = [];
const logger = { warn: (message: string) => (isPauseNext = warnings.push(message) > 0) };
performance.now = () => nowMs;
timers.setTimeout = (async (ms: number) => {
  if (!isPauseNext) return new Promise(() => {});
  isPauseNext = false;
  nowMs += ms;
}) as any;
syncBuiltinESMExports();

function rows(table: string) {
  const lines = readFileSync(table, "utf8").split("\n");
  return lines.filter((line) => /^[^#]/.test(line)).map((line) => line.split("|").map((cell) => cell.trim()));
}

type Reply = (response: ServerResponse, request: IncomingMessage) => unknown;

/** Gives each request the next reply, and repeats the last one. */
async function frontend(...replies: Reply[]) {
  const requests: { request: IncomingMessage; url: URL; body: string }[] = [];
  const server = createServer(async (request, response) => {
    requests.push({ request, url: new URL(request.url!, url), body: await text(request) });
    (replies.length > 1 ? replies.shift()! : replies[0])(response, request);
  });
  const url = `http://127.0.0.1:${await listen(server)}`;
  return { url, requests, bazaar: new Bazaar({ urls: [url], logger }) };
}

/** The port of an outgoing connection refuses others, and no other test can take it. */
async function downUrl() {
  const socket = connect({ port: await listen(createServer()), host: "127.0.0.1", localAddress: "127.0.0.1" });
  await once(socket, "connect");
  return `http://127.0.0.1:${socket.unref().localPort}`;
}

function json(body: object, status = 200, headers = {}): Reply {
  return (response) => response.writeHead(status, { "Content-Type": "application/json", ...headers }).end(JSON.stringify(body));
}

function typed(type: string, body = "text", status = 200): Reply {
  return (response) => response.writeHead(status, { "Content-Type": type }).end(body);
}

/** A reply of attempts.txt. */
function replyOf(reply: string): Reply {
  if (reply === "ok") return json({ data: [] });
  if (reply === "cut") return (response) => response.destroy();
  const [status, kind, outcome, seconds] = reply.split(" ");
  if (Number(status) && !kind) return typed("text/html", "text", Number(status));
  if (Number(status)) return json({ error: { kind, message: "no", outcome } }, Number(status), seconds && { "Retry-After": seconds });
  const message = ([kind, cursor]: string[]) =>
    cursor ? `event: ${kind}\nid: ${cursor}\ndata: ${kind === "garbage" ? "{" : "{}"}\n\n` : ": comment\n\n";
  return typed("text/event-stream", reply.split(" ").map((word) => message(word.split(":"))).join(""));
}

/** Waits for a call. A list or a stream is read to its end, into `items`. */
async function finish(result: any, items: any[] = []) {
  if (!result.next) return result;
  for await (const item of result) items.push(item);
  return items;
}

/** The columns of requests.txt. */
function described({ request, url, body }: { request: IncomingMessage; url: URL; body: string }) {
  const common = ["x-request-id", "host", "connection", "content-length", "content-type"];
  const headers = Object.entries(request.headers).filter(([name]) => !common.includes(name));
  assert.equal(request.headers["content-type"], body ? "application/json" : undefined);
  url.searchParams.sort();
  const own = headers.map((header) => header.join("=")).sort().join(" ");
  return [`${request.method} ${url.pathname}${url.search}`, own, body ? JSON.parse(body) : undefined];
}

const camelCase = (name: string) => name.replace(/_(.)/g, (_, letter) => letter.toUpperCase());

for (const [name, argumentsText, optionsText, line, headers, body] of rows("requests.txt")) {
  test(`${name}(${argumentsText}, {${optionsText}}) gives ${line}`, async () => {
    const values = JSON.parse(`[${argumentsText}]`);
    const options = JSON.parse(`{${optionsText.replace(/"\w+":/g, camelCase)}}`);
    const cursor = options.order === "desc" ? "before" : "after";
    const page = (items: object[], next: number | null) =>
      json({ data: name === "list_positions" ? { positions: items } : items, [`next_${cursor}`]: next }, 200, { "X-Cluster-Id": "first" });
    const [isList, isStream] = [name.startsWith("list_"), name.startsWith("stream_")];
    const single = /readyz|livez/.test(line) ? typed("text/plain") : replyOf(isStream ? "reset:0@d" : "ok");
    // The middle page is empty, as it can be under a filter.
    const pages = [page([{ n: 1 }, { n: 2 }], 20), page([], 30), page([{ n: 3 }], null)];
    const { bazaar, requests } = await frontend(...(isList ? pages : [single]));
    const call = async (options: object) => finish((bazaar as any)[camelCase(name)](...values, options));
    const result = call(options);
    if (!/^(GET|POST)/.test(line)) {
      await assert.rejects(result, { name: "TypeError", message: new RegExp(line, "i") });
      return assert.deepEqual(requests, []);
    }
    await (isStream ? assert.rejects(result, { name: "FeedReset" }) : result);
    const unknown = { name: "UnknownOutcome", message: /sent nothing; Error: enough/, ...(options.key && { key: options.key.trim() }) };
    const aborted = call({ ...options, signal: AbortSignal.abort(new Error("enough")) });
    await assert.rejects(aborted, line.startsWith("POST") ? unknown : /^Error: enough$/);
    assert.equal(requests.length, isList ? 3 : 1);
    const [first, ...later] = requests;
    const sent = body ? JSON.parse(body) : values.find((value: unknown) => typeof value === "object");
    assert.deepEqual(described(first), [line, headers, sent]);
    if (!isList) return;
    assert.deepEqual(await result, [{ n: 1 }, { n: 2 }, { n: 3 }]);
    assert.deepEqual(
      later.map(({ url, request }) => [Object.fromEntries(url.searchParams), request.headers["x-cluster-id"]]),
      ["20", "30"].map((next) => [{ ...Object.fromEntries(first.url.searchParams), [cursor]: next }, "first"]),
    );
  });
}

for (const [name, seconds, replies, ...expected] of rows("attempts.txt")) {
  test(`${name} with ${replies} gives ${expected[1]}`, async (context) => {
    context.mock.method(Math, "random", () => (name.includes("hasty") ? 0 : 1));
    const [attempts, ids, items]: [string[], Set<unknown>, { cursor: string }[]] = [[], new Set(), []];
    const scripts = replies.split("; ").map((script) => script.split(", "));
    const urls = scripts.map(async (script, index) => {
      if (script[0] === "down") return downUrl();
      const reply: Reply = (response, request) => {
        const after = new URLSearchParams(request.url!.split("?")[1]).get("after");
        assert.ok(attempts.push(`${"abc"[index]}${nowMs}${after ? `>${after}` : ""}`) < 100);
        ids.add(request.headers["x-request-id"]);
        replyOf(script.length > 1 ? script.shift()! : script[0])(response, request);
      };
      return (await frontend(reply)).url;
    });
    const bazaar = new Bazaar({ urls: await Promise.all(urls), logger, ...(seconds && { retrySeconds: Number(seconds) }) });
    const calls: Record<string, () => unknown> = {
      buy: () => bazaar.createOrder(BUY, { key: "k" }),
      batch: () => bazaar.createOrders({ orders: ["k", "second"].map((key) => ({ ...BUY, key })) }),
      read: () => bazaar.getStock("Mug"),
      stream: () => bazaar.streamOrders(),
    };
    nowMs = warnings.length = 0;
    const { name: outcome, kind, cursor, key = "k", requestId } = await finish(calls[name.split(" ")[0]](), items).then(
      (result) => ({ name: "ok", ...responseInfo(result) }),
      (error) => error,
    );
    assert.equal(key, "k");
    assert.equal(ids.add(requestId).size, 1);
    assert.equal(warnings.length, attempts.length + Number(replies.includes("down")) - 1);
    assert.ok(warnings.every((warning) => warning.includes(requestId)));
    const shown = attempts.length <= 9 ? [...attempts] : [...attempts.slice(0, 7), "…", attempts.at(-1)];
    attempts.length = 0;
    for (const script of scripts) script.splice(0, Infinity, "401 unauthenticated");
    await assert.rejects(bazaar.getStock("Mug"), BazaarError);
    const results = [...items.map((item) => item.cursor), outcome, kind, cursor].filter(Boolean);
    assert.deepEqual([shown.join(" "), results.join(" "), attempts.join("").slice(0, 1)], expected);
  });
}

test("a URL decides on the proxy and the token", () => {
  for (const [index, [url, direct, way]] of rows("urls.txt").entries()) {
    // A client refuses this proxy if it would use it.
    const [proxy, noProxy] = index % 2 ? ["HTTPS_PROXY", "NO_PROXY"] : ["https_proxy", "no_proxy"];
    const unset = { HTTPS_PROXY: "", https_proxy: "", NO_PROXY: "", no_proxy: "" };
    Object.assign(process.env, unset, { [proxy]: "socks5://proxy.test", [noProxy]: direct });
    const create = () => new Bazaar({ urls: [url], token: "t", tokenOverHttp: "no" as any });
    if (way === "direct") assert.doesNotThrow(create, url);
    else assert.throws(create, way === "proxy" ? /HTTPS_PROXY/ : /unencrypted/, url);
  }
});

test("invalid settings, numbers and options are refused", async () => {
  const { url, bazaar, requests } = await frontend(replyOf("ok"));
  const refusals: [string, unknown[], RegExp][] = [
    ["urls", [[], url], /urls: expected a list/],
    ["urls", [[`${url}?a`], [`${url}#a`], ["ftp://shop.test"], ["shop"]], /expected a frontend URL/],
    ["token", ["", " ", "a b", "é", 7], /the token is/],
    ["retrySeconds", [-1, NaN], /retrySeconds: expected/],
    ["retry_seconds", [1], /unknown option/],
  ];
  for (const [name, values, message] of refusals) {
    for (const value of values) assert.throws(() => new Bazaar({ urls: [url], [name]: value }), message);
  }
  const untyped: any = bazaar;
  for (const name of ["getOrder", "getBasket", "cancelBasket", "returnOrder", "confirmBasket", "changeBasket", "returnBasket"]) {
    for (const id of ["7/cancel?", "../7", ""]) await assert.rejects(untyped[name](id, {}), /expected a whole number/);
  }
  for (const name of ["returnOrder", "confirmBasket", "changeBasket", "returnBasket"]) {
    await assert.rejects(untyped[name](7, {}, {}, { key: "k" }), /too many arguments/);
  }
  for (const name of ["createBasket", "changeStock"]) await assert.rejects(untyped[name]({}, {}, "k"), /too many arguments/);
  await assert.rejects(untyped.cancelBasket(7, {}, { key: "k" }), /too many arguments/);
  await assert.rejects(untyped.createOrder(BUY, { ifMatch: undefined }), /ifMatch is undefined/);
  await assert.rejects(untyped.listOrders({ account: undefined }).next(), /account is undefined/);
  for (const options of [7, Promise.resolve({ key: "k" }), new Map([["key", "k"]])]) {
    await assert.rejects(untyped.createOrder(BUY, options), /invalid options; .* key, ifMatch, clusterId, signal$/);
  }
  await assert.rejects(untyped.createOrder(Promise.resolve(BUY)), /body: expected plain data, got a Promise$/);
  await assert.rejects(untyped.getStock(undefined), /expected a string, got undefined/);
  assert.deepEqual(await bazaar.createOrders({ orders: [] }), []);
  assert.deepEqual(requests, []);
});

test("results and errors describe their response", async () => {
  const error = { kind: "basket_rejected", message: "sold out", outcome: "not_applied", lines: [{ index: 1 }] };
  for (const [headers, replayed, clusterId, etag] of [
    [{}, false],
    [{ "Idempotency-Replayed": "false" }, false],
    [{ "Idempotency-Replayed": "true", "X-Cluster-Id": "c", ETag: '"e"' }, true, "c", '"e"'],
  ] as const) {
    const { bazaar, url } = await frontend(json({ data: {} }, 200, headers), json({ error }, 409, headers));
    const info = responseInfo(await bazaar.createOrder(BUY));
    assert.deepEqual([info.replayed, info.clusterId, info.etag], [replayed, clusterId, etag]);
    assert.deepEqual(JSON.parse(JSON.stringify(info)), info);
    const message = new RegExp(`^${url}: sold out`);
    await assert.rejects(bazaar.createBasket({ lines: [] }), { name: "Rejected", message, error, replayed });
    // Error reporters rename the errors that they wrap.
    assert.equal(Object.assign(new BazaarError("", info), { name: "Other" }).name, "Other");
  }
});

test("calls get a slot in their order, and neither a failure nor a signal loses or adds one", async () => {
  const held: ServerResponse[] = [];
  const [first, second] = [await frontend((response) => held.push(response)), await frontend((response) => held.push(response))];
  const bazaar = new Bazaar({ urls: [first.url, second.url], logger });
  const until = async (count: number) => {
    while (held.length < count) await timers.setImmediate();
  };
  const refuse = (response: ServerResponse) => replyOf("404 stock_not_found")(response, response.req);
  for (const round of [1, 2]) {
    const [running, waiting] = [new AbortController(), new AbortController()];
    const read = (name: string, signal?: AbortSignal) => bazaar.getStock(name, { signal }).catch(() => {});
    const calls = [read("running", running.signal), ...Array.from({ length: 63 }, () => read("running"))];
    const aborted = bazaar.createOrder(BUY, { key: "k", signal: waiting.signal });
    calls.push(read("early"), read("late"));
    await until(64);
    waiting.abort();
    await assert.rejects(aborted, { name: "UnknownOutcome", key: "k", message: /too many other calls/ });
    // A call that gives up leaves its frontend, so the waiting ones go to the other.
    running.abort();
    await until(65);
    const other = round === 1 ? second : first;
    assert.deepEqual([held.length, held[64].req.url, other.requests.at(-1)!.request.url], [65, "/stocks/early", "/stocks/early"]);
    held.forEach(refuse);
    await until(66);
    refuse(held[65]);
    await Promise.all(calls);
    assert.deepEqual(getEventListeners(waiting.signal, "abort"), []);
    held.length = 0;
  }
});

test("any number of calls and streams can share a signal, without a warning or a leak", async (context) => {
  const { mock } = context.mock.method(process, "emitWarning");
  const { signal } = new AbortController();
  const reads = await frontend(replyOf("ok"));
  const streams = await frontend(replyOf("reset:0@d"));
  // More than there are slots.
  const calls = Array.from({ length: 80 }, () => reads.bazaar.getStock("Mug", { signal }));
  const resets = Array.from({ length: 12 }, () => assert.rejects(streams.bazaar.streamOrders({ signal }).next(), { name: "FeedReset" }));
  await Promise.all([...calls, ...resets]);
  assert.deepEqual(mock.calls.map((call) => String(call.arguments[0])), []);
  // A request keeps its listener until it has closed.
  for (let turn = 0; turn < 100 && getEventListeners(signal, "abort").length > 0; turn++) await timers.setImmediate();
  assert.deepEqual(getEventListeners(signal, "abort"), []);
});

test("a signal may come from a polyfill", async () => {
  const signal: any = { aborted: false, throwIfAborted() {}, addEventListener() {}, removeEventListener() {} };
  assert.deepEqual(await (await frontend(replyOf("ok"))).bazaar.getStock("Mug", { signal }), []);
});
