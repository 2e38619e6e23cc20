// Slow and dead addresses, and proxies that misbehave. Every packet stays on 127.0.0.1.

import assert from "node:assert/strict";
import { execFile } from "node:child_process";
import dns from "node:dns";
import { getEventListeners, once } from "node:events";
import { readFileSync } from "node:fs";
import { createServer, type IncomingMessage, type RequestListener, type Server } from "node:http";
import { createServer as createSecureServer } from "node:https";
import { connect, isIP } from "node:net";
import type { Duplex } from "node:stream";
import { describe, it } from "node:test";
import { setImmediate } from "node:timers/promises";
import { promisify } from "node:util";
import { Bazaar, type Settings } from "stock-bazaar";

import { BUY, listen, recorder } from "./mocks.js";

const ca = "certs/ca.pem";
const identity = { cert: readFileSync("certs/frontend.pem"), key: readFileSync("certs/frontend.key") };
/** Every frontend has this name in its certificate. */
const NAME = "frontend.bazaar.internal";
const sell: RequestListener = (_, response) =>
  response.writeHead(200, { "Content-Type": "application/json" }).end('{"data":{"number":1}}');
const plainServer = createServer(sell);
const [plainPort, securePort] = [await listen(plainServer), await listen(createSecureServer(identity, sell))];
const ALIVE = `https://${NAME}:${securePort}`;
const DEAD = `https://${NAME}:1`;

// A made-up network. A name such as `silent-far.test` has one address for each of its words.
const ADDRESSES: Record<string, (index: number) => string> = {
  near: () => "127.0.0.1",
  far: (index) => `127.1.0.${index}`,
  silent: (index) => `127.2.0.${index}`,
  silent6: (index) => `2001:db8::${index}`,
  refusing: (index) => `127.3.0.${index}`,
};
const vanished = new Set<string>();
const realLookup = dns.lookup;
dns.lookup = ((name: string, options: any, callback: any) => {
  if (isIP(name)) return realLookup(name, options, callback);
  if (name === "hanging.test") return;
  if (!name.endsWith(".test") || vanished.has(name)) return process.nextTick(callback, Object.assign(new Error(name), { code: "ENOTFOUND" }));
  const addresses = name.slice(0, -".test".length).split("-").map((word, index) => ADDRESSES[word](index + 1));
  process.nextTick(callback, null, addresses.map((address) => ({ address, family: isIP(address) })));
}) as any;
// Only the handle under a socket can delay a connection without root.
const tcp = Object.getPrototypeOf((plainServer as any)._handle);
const realConnect = tcp.connect;
const openFarHandles = new Set();
tcp.connect6 = () => 0;
tcp.connect = function (request: unknown, address: string, port: number) {
  const reach = (port: number) => realConnect.call(this, request, "127.0.0.1", port);
  if (address === "127.0.0.1") return reach(port);
  if (address.startsWith("127.3.")) return reach(1);
  if (address.startsWith("127.1.")) {
    openFarHandles.add(this);
    this.close = (done: unknown) => {
      openFarHandles.delete(this);
      tcp.close.call(this, done);
    };
    // Node alone gives up an address after 250 or 500 ms.
    setTimeout(() => openFarHandles.has(this) && reach(port), 600);
  }
  return 0;
};

/** The client reads the variable when it is created. */
function client(settings: Settings, proxy = "") {
  Object.assign(process.env, { HTTPS_PROXY: proxy, https_proxy: "", NO_PROXY: "", no_proxy: "" });
  const logger = recorder();
  return { bazaar: new Bazaar({ ca, logger, ...settings }), warnings: logger.warnings };
}

/** Starts a proxy that reaches `ALIVE`, and leaves other requests to `fail`. Returns its port and what it was asked. */
async function proxy(fail: (socket: Duplex) => unknown = () => {}, server: Server = createServer()) {
  const asked: IncomingMessage[] = [];
  server.on("connect", (request, socket) => {
    asked.push(request);
    if (`https://${request.url}` !== ALIVE) return fail(socket);
    socket.write("HTTP/1.1 200 OK\r\n\r\n");
    socket.pipe(connect(securePort, "127.0.0.1").unref().on("error", () => {})).pipe(socket);
  });
  return { port: await listen(server), asked };
}

const status = (code: number) => (socket: Duplex) => socket.end(`HTTP/1.1 ${code} No\r\n\r\n`);

// Most tests wait for a time limit of the client.
describe("connections", { concurrency: true }, () => {
  const brokenFamily = `${"silent6-".repeat(8)}near`;
  for (const name of ["far-refusing", "far-silent6", "silent6-far", "silent-silent-silent-near", brokenFamily]) {
    it(`reach the frontend at ${name}`, async () => {
      const { bazaar } = client({ urls: [`http://${name}.test:${plainPort}`] });
      assert.deepEqual(await bazaar.createOrder(BUY), { number: 1 });
    });
  }

  it("reach a distant proxy", async () => {
    const { bazaar } = client({ urls: [ALIVE] }, `far-refusing.test:${(await proxy()).port}`);
    assert.deepEqual(await bazaar.createOrder(BUY), { number: 1 });
  });

  // The second frontend refuses the token. Only if the first has got nothing is the outcome known.
  const refusing = createSecureServer(identity, (_, response) =>
    response.writeHead(401).end('{"error":{"kind":"unauthenticated","message":"no token"}}'),
  );
  const refusingPort = listen(refusing);
  async function leaves(url: string, reason: RegExp, proxy?: string) {
    const { bazaar, warnings } = client({ urls: [url, `https://127.0.0.1:${await refusingPort}`] }, proxy);
    await assert.rejects(bazaar.createOrder(BUY), { name: "BazaarError", kind: "unauthenticated" });
    assert.match(warnings[0], reason);
  }

  it("give up silent addresses", () => leaves("http://silent-silent6.test", /no connection after 2 s/));
  it("give up a name lookup", () => leaves("http://hanging.test", /no connection after 2 s/));
  it("name each address that refuses", () => leaves("http://refusing-refusing.test", /REFUSED 127.3.0.1:80\b.*127.3.0.2/));
  it("give up a silent proxy address", () => leaves(DEAD, /proxy silent.test: no connection/, "http://silent.test"));

  const failures: [string, (socket: Duplex) => unknown, RegExp][] = [
    ["does not respond", () => {}, /proxy 127.0.0.1:\d+: no tunnel after 5 s/],
    ["hangs up", (socket) => socket.destroy(), /proxy .*(hang up|ECONNRESET)/],
    ["reports a dead frontend", status(502), /proxy .*status 502/],
    ["opens a tunnel to nowhere", (socket) => socket.write("HTTP/1.1 200 OK\r\n\r\n"), /orders: no TLS handshake after 2 s/],
  ];
  for (const [name, fail, reason] of failures) {
    it(`go to the next frontend if the proxy ${name}`, async () => {
      const { port, asked } = await proxy(fail);
      await leaves(DEAD, reason, `127.0.0.1:${port}`);
      assert.equal(asked.filter(({ url }) => url === `${NAME}:1`).length, 1);
    });
  }

  it("of a stream get past a dead frontend too", async () => {
    const { port } = await proxy();
    const { bazaar, warnings } = client({ urls: [DEAD, ALIVE], retrySeconds: 0 }, `127.0.0.1:${port}`);
    await assert.rejects(bazaar.streamEvents().next(), /status 200 is not from a frontend/);
    assert.match(warnings[0], /no tunnel after 5 s/);
  });

  it("are tried again only if the proxy may change its mind", async () => {
    const codes = [429, 503, 407];
    const { port, asked } = await proxy((socket) => status(codes.shift() ?? 407)(socket));
    const { bazaar } = client({ urls: [DEAD] }, `127.0.0.1:${port}`);
    await assert.rejects(bazaar.createOrder(BUY), { name: "BazaarError", message: /status 407/ });
    assert.deepEqual(asked.map(({ headers }) => headers["proxy-authorization"]), [undefined, undefined, undefined]);
  });

  it("give the proxy its own credentials, but not the token", async () => {
    const { port, asked } = await proxy(status(403));
    for (const [given, sent] of [["ada:p%40ss", "ada:p@ss"], ["key", "key:"], [":pass", ":pass"]]) {
      const { bazaar } = client({ urls: [`https://${NAME}`], token: "secret" }, `http://${given}@127.0.0.1:${port}`);
      await assert.rejects(bazaar.getStock("Mug"), ({ message }) => !message.includes(given) && /403/.test(message));
      const { url, headers } = asked.at(-1)!;
      assert.deepEqual([url, headers["proxy-authorization"]], [`${NAME}:443`, `Basic ${btoa(sent)}`]);
      assert.deepEqual([headers.host, headers.authorization], [url, undefined]);
    }
    assert.throws(() => client({ urls: [ALIVE] }, "socks5://127.0.0.1:1"), { name: "TypeError", message: /http:/ });
    assert.throws(() => client({ urls: [ALIVE] }, "http://ada:p/ss@127.0.0.1"), /must be percent-encoded$/);
  });

  it("fail at once for a wrong name or certificate", async () => {
    const [plain, secure] = [await proxy(), await proxy(undefined, createSecureServer(identity))];
    for (const [settings, through, message] of [
      [{ urls: ["http://unknown.invalid"] }, "", /check the URL/],
      [{ urls: [`https://near.test:${securePort}`] }, "", /altnames.*check the URL and the CA/],
      [{ urls: [`https://127.1.0.1:${securePort}`] }, "", /altnames: IP: 127.1.0.1 /],
      [{ urls: [`https://127.0.0.1:${plainPort}`] }, "", /check the URL and the CA/],
      [{ urls: [ALIVE], ca: undefined }, `127.0.0.1:${plain.port}`, /check the URL and the CA/],
      [{ urls: [ALIVE] }, `https://127.0.0.1:${secure.port}`, /proxy .*certificate/],
    ] satisfies [Settings, string, RegExp][]) {
      const { bazaar, warnings } = client(settings, through);
      await assert.rejects(bazaar.createOrder(BUY), { name: "BazaarError", message });
      assert.deepEqual(warnings.filter((warning) => !/after \d s/.test(warning)), []);
    }
  });

  it("are tried again if a name that has worked vanishes", async () => {
    const closing = createServer((request, response) => sell(request, response.setHeader("Connection", "close")));
    const { bazaar } = client({ urls: [`http://near-near.test:${await listen(closing)}`], retrySeconds: 0 });
    await bazaar.createOrder(BUY);
    vanished.add("near-near.test");
    await assert.rejects(bazaar.createOrder(BUY), { name: "UnknownOutcome", message: /: near-near.test; retry safely/ });
  });

  it("name their host in the handshake", async () => {
    const names: string[] = [];
    const server = createSecureServer({ ...identity, SNICallback: (name, done) => (names.push(name), done(null)) }, sell);
    const port = await listen(server);
    await client({ urls: [`https://127.0.0.1:${port}`] }).bazaar.getOrder(1);
    await assert.rejects(client({ urls: [`https://near.test:${port}`] }).bazaar.getOrder(1), /altnames/);
    assert.deepEqual([...new Set(names)], ["near.test"]);
  });

  it("leave no listener on a signal that outlives its calls", async () => {
    const { signal } = new AbortController();
    const { bazaar } = client({ urls: [`https://127.0.0.1:${securePort}`] });
    await Promise.all(Array.from({ length: 2 }, () => bazaar.getOrder(1, { signal })));
    await setImmediate();
    assert.deepEqual(getEventListeners(signal, "abort"), []);
  });

  it("end with the signal of their call", async () => {
    const controller = new AbortController();
    const { port } = await proxy(() => controller.abort());
    const { bazaar, warnings } = client({ urls: [DEAD] }, `127.0.0.1:${port}`);
    const call = bazaar.createOrder(BUY, { signal: controller.signal });
    await once(controller.signal, "abort");
    // No timer can fire before the next turn of the event loop.
    assert.equal(await Promise.race([call.catch(({ name }) => name), setImmediate("still waiting")]), "UnknownOutcome");
    assert.deepEqual(warnings, []);
  });

  it("are reused, and resume a TLS session", async () => {
    const resumed: boolean[] = [];
    const server = createSecureServer(identity, sell);
    server.on("secureConnection", (socket) => resumed.push(socket.isSessionReused()));
    const { bazaar } = client({ urls: [`https://127.0.0.1:${await listen(server)}`] });
    for (let count = 0; count < 3; count++) await bazaar.getOrder(1);
    await Promise.all([bazaar.getOrder(1), bazaar.getOrder(1)]);
    assert.deepEqual(resumed, [false, true]);
  });

  it("keep the host and the path of a frontend's URL", async () => {
    const server = createServer(sell);
    const host = `near.test:${await listen(server)}`;
    const { bazaar } = client({ urls: [`http://${host}/my shop/`] });
    const [[{ url, headers }]] = await Promise.all([once(server, "request"), bazaar.getStock("A/B", { consistency: "stale" })]);
    assert.deepEqual([headers.host, url], [host, "/my%20shop/stocks/A%2FB?consistency=stale"]);
  });

  it("pass through a proxy with TLS, and let the program exit", async () => {
    const { port } = await proxy(undefined, createSecureServer(identity));
    const env = { HTTPS_PROXY: `https://127.0.0.1:${port}`, NODE_EXTRA_CA_CERTS: ca };
    const program = `import { Bazaar } from "stock-bazaar";
      console.log((await new Bazaar({ urls: ["${ALIVE}"] }).getOrder(1)).number)`;
    const { stdout } = await promisify(execFile)(process.execPath, ["--input-type=module", "-e", program], { env });
    assert.equal(stdout, "1\n");
  });
});

it("closes the attempts that have lost", async () => {
  openFarHandles.clear();
  await client({ urls: [`http://far-far.test:${plainPort}`] }).bazaar.getOrder(1);
  assert.equal(openFarHandles.size, 1);
});
