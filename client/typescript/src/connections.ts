// Connections to the frontends, by the same rules as the `bazaar` CLI.

import { BlockList, isIP } from "node:net";

import { sender, type Send } from "./http.js";
import { hostOf } from "./sockets.js";

const CALLS_IN_FLIGHT_MAX = 64;

/** Limits the calls in flight. Each has a connection, so without a limit they could exhaust file descriptors. */
export class Slots {
  #free = CALLS_IN_FLIGHT_MAX;
  /** In arrival order. */
  readonly #waiting = new Set<() => void>();

  /** Waits for a free slot. Returns false, and takes none, if the signal aborts first. */
  async take(signal?: AbortSignal) {
    if (this.#free > 0) {
      this.#free--;
      return true;
    }
    return new Promise<boolean>((resolve) => {
      const finish = (hasSlot: boolean) => {
        this.#waiting.delete(admit);
        signal?.removeEventListener("abort", abort);
        resolve(hasSlot);
      };
      const admit = () => finish(true);
      const abort = () => finish(false);
      this.#waiting.add(admit);
      signal?.addEventListener("abort", abort);
    });
  }

  release() {
    const [admit] = this.#waiting;
    if (admit) admit();
    else this.#free++;
  }
}

export class Frontend {
  readonly url: string;
  readonly send: Send;
  /** Whether requests could be read on the network: they have no TLS, and leave this machine. */
  readonly isExposed: boolean;
  hasResponded = false;

  constructor(url: string, ca?: string) {
    const parsed = URL.canParse(url) ? new URL(url) : undefined;
    if (!parsed || !/^https?:$/.test(parsed.protocol) || parsed.href !== parsed.origin + parsed.pathname) {
      // Without the value, which may contain a password.
      throw new TypeError(
        "expected a frontend URL, such as http://127.0.0.1:8080, without a user name or a query",
      );
    }
    this.url = parsed.href.replace(/\/+$/, "");
    // The parser has normalized addresses.
    this.isExposed = parsed.protocol === "http:" && !/^(localhost|127(\.\d+){3}|\[::1])$/.test(parsed.hostname);
    this.send = sender(parsed, ca, proxyFor(parsed));
  }
}

/** Only requests with TLS use a proxy, and never those for this machine. */
function proxyFor(frontend: URL) {
  const proxy = process.env.HTTPS_PROXY || process.env.https_proxy;
  const direct = process.env.NO_PROXY || process.env.no_proxy || "";
  const patterns = ["localhost", "127.0.0.0/8", "::1", ...direct.toLowerCase().split(/[ ,]+/).filter(Boolean)];
  const host = hostOf(frontend);
  if (!proxy || frontend.protocol !== "https:" || patterns.some((pattern) => matches(host, pattern))) return undefined;
  const url = proxy.includes("://") ? proxy : `http://${proxy}`;
  if (!/^https?:/i.test(url)) throw new TypeError("HTTPS_PROXY must start with http:// or https://");
  if (URL.canParse(url)) return new URL(url);
  throw new TypeError("HTTPS_PROXY is not a URL; special characters in its password must be percent-encoded");
}

function matches(host: string, pattern: string) {
  const [address, bits] = pattern.split("/");
  if (!bits || !isIP(address)) return pattern === "*" || `.${host}`.endsWith(pattern.replace(/^\.?/, "."));
  const family = isIP(address) === 4 ? "ipv4" : "ipv6";
  const network = new BlockList();
  network.addSubnet(address, Number(bits), family);
  return network.check(host, family);
}
