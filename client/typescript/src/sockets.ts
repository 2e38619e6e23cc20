// Opens the socket to a frontend, directly or through a proxy. Each step has a time limit.

import dns, { type LookupAddress } from "node:dns";
import { once } from "node:events";
import { request, type IncomingMessage } from "node:http";
import { connect, isIP, type Socket } from "node:net";
import { unescape } from "node:querystring";
import { setTimeout as sleep } from "node:timers/promises";
import tls, { type SecureContext } from "node:tls";
import { promisify } from "node:util";

/** For the name lookup together with TCP, and again for each TLS handshake. */
const CONNECT_MS_MAX = 2_000;
/** The proxy has to look up the frontend and connect to it. */
const TUNNEL_MS_MAX = 5_000;
/** How long an address is tried alone; see RFC 8305. */
const HEAD_START_MS = 250;
const STEP_MS = 500;

/** No connection was made, so nothing was sent. */
export class NotConnected extends Error {
  declare readonly cause: NodeJS.ErrnoException;

  constructor(cause: NodeJS.ErrnoException, place: string) {
    super(place + (cause.message.trim() || cause.code), { cause });
  }
}

/** The proxy will not connect to this frontend, however long we wait. */
export class ProxyRefusal extends Error {}

/** Returns a function that opens a connection to `frontend`. It fails only with `NotConnected`. */
export function connector(frontend: URL, ca?: string, proxy?: URL): (signal?: AbortSignal) => Promise<Socket> {
  const [frontendTls, proxyTls] = [tlsFor(frontend, ca), proxy && tlsFor(proxy)];
  return async (signal) => {
    let socket!: Socket;
    let place = proxy ? `proxy ${proxy.host}: ` : "";
    try {
      socket = await within(CONNECT_MS_MAX, "connection", signal, (ended) => connectToAny(proxy ?? frontend, ended));
      if (proxyTls) socket = await within(CONNECT_MS_MAX, "TLS handshake", signal, () => proxyTls(socket));
      if (proxy) await within(TUNNEL_MS_MAX, "tunnel", signal, () => openTunnel(socket, proxy, frontend));
      place = "";
      if (frontendTls) socket = await within(CONNECT_MS_MAX, "TLS handshake", signal, () => frontendTls(socket));
      return socket;
    } catch (error) {
      socket?.destroy();
      throw new NotConnected(error as Error, place);
    }
  };
}

/** Waits for `work`, unless the time or `signal` ends first. The signal of `work` aborts afterwards in any case. */
async function within<T>(
  ms: number,
  wanted: string,
  signal: AbortSignal | undefined,
  work: (ended: AbortSignal) => Promise<T>,
): Promise<T> {
  const ended = new AbortController();
  async function limit(): Promise<never> {
    // In steps, so that a program that blocks its event loop loses at most one of them.
    for (let left = ms; left > 0; left -= STEP_MS) await sleep(STEP_MS, undefined, { signal: ended.signal });
    throw new Error(`no ${wanted} after ${ms / 1_000} s`);
  }
  const end = () => ended.abort();
  if (signal?.aborted) end();
  signal?.addEventListener("abort", end);
  try {
    return await Promise.race([work(ended.signal), limit()]);
  } finally {
    signal?.removeEventListener("abort", end);
    end();
  }
}

/**
 * Tries the addresses of a host in turn, and keeps the earlier attempts running. Node's `autoSelectFamily` ends them,
 * so with any setting it either never reaches a distant host or takes too long to get past dead addresses.
 */
async function connectToAny(url: URL, ended: AbortSignal): Promise<Socket> {
  // As in `net.connect`. With this flag, Windows finds no localhost while it is offline.
  const hints = process.platform === "win32" ? 0 : dns.ADDRCONFIG;
  const addresses = await promisify(dns.lookup)(hostOf(url), { all: true, hints });
  const attempts: Promise<Socket>[] = [];
  const sockets: Socket[] = [];
  let winner: Socket | undefined;
  ended.addEventListener("abort", () => {
    for (const socket of sockets) if (socket !== winner) socket.destroy();
  });
  for (const { address } of alternatingFamilies(addresses)) {
    if (winner || ended.aborted) break;
    const socket = connect({ host: address, port: portOf(url), noDelay: true });
    // Whoever uses the socket next sees its errors too, but may begin to listen a moment later.
    socket.on("error", () => {});
    sockets.push(socket);
    const attempt = once(socket, "connect").then(() => (winner ??= socket));
    attempts.push(attempt);
    // The next one starts early if this one fails.
    const headStart = sleep(HEAD_START_MS, undefined, { ref: false });
    await Promise.race([attempt, Promise.any(attempts), headStart]).catch(() => {});
  }
  return Promise.any(attempts).catch(({ errors }: { errors: Error[] }) => {
    throw new Error(errors.map((error) => error.message).join(", "));
  });
}

/** If one family is broken, its addresses must not use up the time of the other. */
function alternatingFamilies(addresses: LookupAddress[]): LookupAddress[] {
  const preferred = addresses.filter(({ family }) => family === addresses[0].family);
  const others = addresses.filter(({ family }) => family !== addresses[0].family);
  return addresses.flatMap((_, index) => [preferred[index], others[index]]).filter(Boolean);
}

async function openTunnel(socket: Socket, { username, password }: URL, frontend: URL): Promise<void> {
  const host = `${frontend.hostname}:${portOf(frontend)}`;
  const credentials = Buffer.from(unescape(`${username}:${password}`)).toString("base64");
  const headers = { host, ...((username || password) && { "proxy-authorization": `Basic ${credentials}` }) };
  const asking = request({ method: "CONNECT", path: host, headers, createConnection: () => socket }).end();
  const [{ statusCode = 0 }] = (await once(asking, "connect")) as [IncomingMessage];
  if (statusCode >= 200 && statusCode < 300) return;
  const isRefusal = statusCode < 500 && ![408, 429].includes(statusCode);
  throw new (isRefusal ? ProxyRefusal : Error)(`no tunnel, status ${statusCode}`);
}

/** If `url` asks for TLS, returns a function that adds it to a socket. Its connections resume each other's sessions. */
function tlsFor(url: URL, ca?: string): ((socket: Socket) => Promise<Socket>) | undefined {
  if (url.protocol !== "https:") return undefined;
  const host = hostOf(url);
  let secureContext: SecureContext | undefined;
  let session: Buffer | undefined;
  return async (socket) => {
    secureContext ??= tls.createSecureContext({ ca });
    const secured = tls.connect({ socket, host, servername: isIP(host) ? undefined : host, secureContext, session });
    secured.on("session", (newer: Buffer) => (session = newer)).on("error", () => (session = undefined));
    await once(secured, "secureConnect");
    return secured;
  };
}

/** Without the brackets of an IPv6 address. */
export function hostOf(url: URL): string {
  return url.hostname.replace(/^\[|\]$/g, "");
}

export function portOf(url: URL): number {
  return Number(url.port || (url.protocol === "https:" ? 443 : 80));
}
