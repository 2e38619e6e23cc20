// What the client sends and returns, against servers that respond with fixed text.

import assert from "node:assert/strict";
import { createServer, type ServerResponse } from "node:http";
import { Socket } from "node:net";
import { Readable } from "node:stream";
import { text } from "node:stream/consumers";
import { test } from "node:test";
import { setImmediate, setTimeout as sleep } from "node:timers/promises";
import { Bazaar, BazaarError, FeedReset, responseInfo } from "stock-bazaar";

import { BUY, listen, recorder } from "./mocks.js";

/** A client of a server that gives its nth request the nth response. */
async function serving(...responses: ((response: ServerResponse) => unknown)[]) {
  const requests: { query: URLSearchParams; body: string }[] = [];
  const server = createServer(async (request, response) => {
    const query = new URLSearchParams(request.url!.split("?")[1]);
    responses[requests.push({ query, body: await text(request) }) - 1](response);
  });
  const logger = recorder();
  return { bazaar: new Bazaar({ urls: [`http://127.0.0.1:${await listen(server)}`], logger }), requests, logger };
}

const json = (body: string) => (response: ServerResponse) =>
  response.writeHead(200, { "Content-Type": "application/json" }).end(body);
const opened = (response: ServerResponse) => response.writeHead(200, { "Content-Type": "text/event-stream" });
const events = (body: string) => (response: ServerResponse) => opened(response).end(body);
const order = (number: number) => `event: order\nid: ${number}@c\ndata: {"number":${number},"price":1.50}\n\n`;

test("money keeps its digits, and text that looks like money stays text", async () => {
  const reference = String.raw`{"price":1.50,\"total": 2 \\`;
  const { bazaar } = await serving(
    json(`{"data":{"total" : -2047999999979520000000.10,"lines":[{"price":0.10},{"limit_price":\n42.00}],
      "reference":${JSON.stringify(reference)},"a\\"price":1,"unit_price":2,"totals":3,"later":{"price":null},
      "quantity":1000000000000000}}`),
  );
  assert.deepEqual(await bazaar.getBasket(1), {
    total: "-2047999999979520000000.10",
    lines: [{ price: "0.10" }, { limit_price: "42.00" }],
    reference,
    'a"price': 1,
    unit_price: 2,
    totals: 3,
    later: { price: null },
    quantity: 1e15,
  });
});

test("a request has money and big integers as numbers with all their digits", async () => {
  const { bazaar, requests } = await serving(json('{"data":{}}'));
  const lines = [{ price: "999999998990000000.10", limit_price: "0.07" }, { quantity: 2n ** 63n + 1n, price: 1.5 }];
  lines.forEach(Object.freeze);
  const body: any = { lines, account: '"price":"1.00"', reference: undefined };
  await bazaar.createBasket(Object.freeze(body));
  const sent = '[{"price":999999998990000000.10,"limit_price":0.07},{"quantity":9223372036854775809,"price":1.5}]';
  assert.equal(requests[0].body, String.raw`{"lines":${sent},"account":"\"price\":\"1.00\""}`);
});

test("a value that JSON would change or drop is refused, wherever it is", async () => {
  const { bazaar, requests } = await serving();
  const refused = (lines: any, message: RegExp) =>
    assert.rejects(bazaar.createBasket({ lines }), { name: "TypeError", message });
  for (const price of ["1.999", "1e3", "", " 1", "01.50", '1,"quantity":9', "1\n"]) {
    await refused([BUY, { ...BUY, price }], /^price: .*two decimals/);
  }
  for (const quantity of [NaN, Infinity]) await refused([{ ...BUY, quantity }], /^quantity: expected a number/);
  for (const limit_price of [() => 1, Symbol(), new Map(), new Date(), Promise.resolve("1")]) {
    await refused([{ ...BUY, limit_price }], /^limit_price: expected plain data/);
  }
  await refused([{ ...BUY, limit_price: undefined }], /^limit_price is undefined/);
  await refused(new Array(1), /^0 is undefined/);
  assert.equal(requests.length, 0);
});

test("a list asks for the largest pages, and each item knows its response", async () => {
  const pages = ['{"data":[{"number":1},{"number":2}],"next_after":2}', '{"data":[{"number":3}],"next_after":null}'];
  const { bazaar, requests } = await serving(...pages.map(json));
  const orders = await Readable.from(bazaar.listOrders()).toArray();
  assert.deepEqual(orders, [{ number: 1 }, { number: 2 }, { number: 3 }]);
  assert.deepEqual(requests.map(({ query }) => String(query)), ["limit=1000", "limit=1000&after=2"]);
  const [first, second, third] = orders.map((it) => responseInfo(it).requestId);
  assert.ok(first === second && second !== third);
  for (const copy of [{ ...orders[0] }, structuredClone(orders[0]), Object.create(orders[0])]) {
    assert.throws(() => responseInfo(copy), /not a copy/);
  }
});

test("a batch and each of its results know their response", async () => {
  const { bazaar } = await serving(json('{"data":[{"transaction_number":1},{"transaction_number":2}]}'));
  const results = await bazaar.createOrders({ orders: [{ ...BUY, key: "a" }, { ...BUY, key: "b" }] });
  for (const result of results) assert.equal(responseInfo(result), responseInfo(results));
});

test("a signal ends a list and a stream although more items have arrived", async () => {
  const { bazaar } = await serving(json('{"data":[{},{}],"next_after":null}'), events(order(1) + order(2)));
  for (const method of ["listOrders", "streamOrders"] as const) {
    const controller = new AbortController();
    const items = bazaar[method]({ signal: controller.signal });
    await items.next();
    controller.abort(new Error("enough"));
    await assert.rejects(items.next(), /enough/);
  }
});

test("a stream may arrive byte by byte, and resumes after its last complete event", async () => {
  const first = ': hello\n\ndata: no id\n\nid:1@c\nevent:order\n: note\ndata:{"reference":"€😀 id: 9"}\n\n';
  const trickle = async (response: ServerResponse) => {
    opened(response);
    for (const byte of Buffer.from(first + order(2).slice(0, -1))) {
      response.write(Buffer.of(byte));
      await setImmediate();
      await setImmediate();
    }
    response.end();
  };
  const { bazaar, requests } = await serving(trickle, events(order(2) + order(3)), events(order(4)));
  const seen = [];
  for await (const entry of bazaar.streamOrders()) if (seen.push(entry) === 4) break;
  const later = [2, 3, 4].map((number) => ({ cursor: `${number}@c`, order: { number, price: "1.50" } }));
  assert.deepEqual(seen, [{ cursor: "1@c", order: { reference: "€😀 id: 9" } }, ...later]);
  assert.deepEqual(requests.map(({ query }) => query.get("after")), ["0", "1@c", "3@c"]);
});

test("a stream yields the events before a reset or an invalid event, and none after it", async () => {
  for (const [last, expected] of [["event: reset\nid: 0@d", FeedReset], ["id: 2@c\ndata: {", BazaarError]] as const) {
    const { bazaar } = await serving(events(`${order(1)}${last}\n\n${order(3)}`));
    const stream = bazaar.streamEvents();
    assert.equal((await stream.next()).value.cursor, "1@c");
    await assert.rejects(stream.next(), { name: expected.name });
  }
});

test("an error of the consumer closes the stream, and is not retried", async () => {
  let closed: Promise<unknown> | undefined;
  const { bazaar, logger } = await serving((response) => {
    closed = new Promise((resolve) => response.on("close", resolve));
    opened(response).write(order(1));
    response.socket!.ref();
  });
  const stream = bazaar.streamOrders();
  await stream.next();
  await assert.rejects(stream.throw(new Error("disk full")), /disk full/);
  await closed;
  assert.deepEqual(logger.warnings, []);
});

test("a signal ends a stream and a call that wait for more of their body", async () => {
  const controller = new AbortController();
  const { signal } = controller;
  const { bazaar, requests } = await serving(
    (response) => opened(response).write(order(1)),
    (response) => response.writeHead(200, { "Content-Type": "application/json" }).write("{"),
  );
  const stream = bazaar.streamOrders({ signal });
  await stream.next();
  const ends = [
    assert.rejects(stream.next(), /^Error: enough$/),
    assert.rejects(bazaar.createOrder(BUY, { signal }), { name: "UnknownOutcome" }),
  ];
  while (requests.length < 2) await sleep(10);
  controller.abort(new Error("enough"));
  await Promise.all(ends);
});

test("a response that is cut short is retried, but an invalid header is not", async () => {
  const { bazaar, logger } = await serving((response) => {
    response.writeHead(200, { "Content-Type": "application/json" }).write('{"data":{}}', () => response.destroy());
  }, json('{"data":{"number":1}}'));
  assert.deepEqual(await bazaar.createOrder(BUY), { number: 1 });
  await assert.rejects(bazaar.createOrder(BUY, { ifMatch: "a\nb" }), { name: "BazaarError", message: /If-Match/ });
  assert.match(logger.warnings.join("\n"), /^[^\n]*the connection was closed[^\n]*$/);
});

test("a stream reconnects if the frontend is silent, but not if its consumer is slow", async (context) => {
  // The test decides when 15 seconds have passed.
  const { mock } = context.mock.method(Socket.prototype, "setTimeout");
  const timers = () => mock.calls.filter((call) => call.arguments[0] === 15_000);
  let first!: ServerResponse;
  const { bazaar, logger } = await serving((response) => opened((first = response)).write(order(1)), events(order(3)));
  const stream = bazaar.streamOrders();
  await stream.next();
  const socket = timers()[0].this as Socket;
  const before = socket.bytesRead;
  first.write(order(2));
  while (socket.bytesRead === before) await sleep(10);
  const armed = timers().length;
  socket.emit("timeout");
  assert.equal(timers().length, armed + 1);
  assert.equal((await stream.next()).value.cursor, "2@c");
  assert.deepEqual(logger.warnings, []);
  const next = stream.next();
  socket.emit("timeout");
  assert.equal((await next).value.cursor, "3@c");
  assert.match(logger.warnings[0], /nothing was received for 15 s/);
  await stream.return(undefined);
});
