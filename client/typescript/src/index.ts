import { randomUUID } from "node:crypto";
import { LosslessNumber, parse, stringify } from "lossless-json";

import { BazaarError, FeedReset, Rejected, UnknownOutcome } from "./errors.js";
import type * as types from "./types.js";

export * from "./errors.js";
export type * from "./types.js";

/** A frontend itself retries for 10 seconds, and a stream sends something every 2. */
const ATTEMPT_MS = 15_000;
const PAUSE_MS_MIN = 50;
const PAUSE_MS_MAX = 1_000;
const MONEY = new Set(["price", "limit_price", "total"]);

export interface Options {
  /** The frontends. */
  urls: string[];
  token?: string;
  /** A call tries each frontend, and goes on for this long. The default is 30. */
  retrySeconds?: number;
}

/**
 * A change happens at most once for its key. Without one, each call gets its own. Pass a key that you have saved if
 * your program may repeat the call, for example after a crash.
 */
export interface Keyed {
  key?: string;
}

/** The `clusterId` from the time of an order. A restored cluster can use its number for another one. */
export interface InCluster {
  clusterId?: string;
}

type Query = Record<string, string | number | undefined>;
type Failure = [reason: string, error?: types.ApiError];

/** A client of a cluster. Money is a string such as `"15.99"`, in requests and in responses. */
export class Bazaar {
  /** The cluster of the last response. */
  clusterId?: string;
  readonly #urls: string[];
  readonly #headers: Headers;
  readonly #retryMs: number;
  #current = 0;

  constructor({ urls, token, retrySeconds = 30 }: Options) {
    if (urls.length === 0 || !urls.every((url) => /^https?:\/\//.test(url))) {
      throw new TypeError("expected the URLs of frontends, such as http://127.0.0.1:8080");
    }
    this.#urls = urls.map((url) => url.replace(/\/+$/, ""));
    this.#headers = new Headers(token ? { Authorization: `Bearer ${token}` } : {});
    this.#retryMs = retrySeconds * 1_000;
  }

  getStock(name: string): Promise<types.Stock> {
    return this.#get(`/stocks/${segment(name)}`);
  }

  listStocks(query: { prefix?: string } = {}): AsyncGenerator<types.Stock> {
    return this.#items("/stocks", { ...query, limit: 1_000 });
  }

  /** Lists, counts, reprices or closes a stock. Needs a token with the scope `manage`. */
  changeStock(body: types.StockChangeBody, { key }: Keyed = {}): Promise<types.StockChange> {
    return this.#post("/admin/stocks", body, { key: key ?? body.key ?? undefined });
  }

  createOrder(body: types.TradeBody, options?: Keyed): Promise<types.Order> {
    return this.#post("/orders", body, options);
  }

  getOrder(number: number, options?: InCluster): Promise<types.Order> {
    return this.#get(`/orders/${segment(number)}`, options);
  }

  listOrders(query: { name?: string; account?: string } = {}): AsyncGenerator<types.Order> {
    return this.#items("/orders", query);
  }

  returnOrder(number: number, body: types.ReturnBody = {}, options?: Keyed & InCluster): Promise<types.Order> {
    return this.#post(`/orders/${segment(number)}/returns`, body, options);
  }

  /** Trades all lines or none, or holds them. A repeated call returns the basket as it is now. */
  createBasket(body: types.BasketBody, options?: Keyed): Promise<types.Basket> {
    return this.#post("/baskets", body, options);
  }

  getBasket(id: number): Promise<types.Basket> {
    return this.#get(`/baskets/${segment(id)}`);
  }

  /** The open holds. */
  listBaskets(query: { account?: string } = {}): AsyncGenerator<types.Basket> {
    return this.#items("/baskets", query);
  }

  /** Safe to repeat without a key, because a hold ends only once. Never pass the key that made the basket. */
  confirmBasket(id: number, options?: Keyed): Promise<types.Basket> {
    return this.#post(`/baskets/${segment(id)}/confirm`, {}, options);
  }

  /** Safe to repeat without a key, like `confirmBasket`. */
  cancelBasket(id: number, options?: Keyed): Promise<types.Basket> {
    return this.#post(`/baskets/${segment(id)}/cancel`, {}, options);
  }

  changeBasket(id: number, body: types.BasketChangeBody, options?: Keyed): Promise<types.Basket> {
    return this.#post(`/baskets/${segment(id)}/change`, body, options);
  }

  returnBasket(id: number, body: types.BasketReturnBody = {}, options?: Keyed): Promise<types.BasketReturn> {
    return this.#post(`/baskets/${segment(id)}/returns`, body, options);
  }

  listPositions(account: string): AsyncGenerator<types.Position> {
    return this.#items(`/accounts/${segment(account)}`, {}, (data) => data.positions);
  }

  listEvents(query: { name?: string; account?: string } = {}): AsyncGenerator<types.Event> {
    return this.#items("/events", query);
  }

  /**
   * Yields each event after a position once, with its own position, and waits for new ones through any outage, until
   * `signal` aborts. The default is the beginning. Save the position to continue later.
   * Throws `FeedReset` if the cluster was restored since.
   */
  async *streamEvents(
    { after = "0", account, signal }: { after?: string; account?: string; signal?: AbortSignal } = {},
  ): AsyncGenerator<{ position: string; event: types.Event }> {
    for await (const url of this.#attempts(Infinity)) {
      signal?.throwIfAborted();
      const stream = url + withQuery("/events/stream", { after, account });
      for await (const { id, event, data } of serverSentEvents(stream, this.#headers, signal)) {
        after = id;
        if (event === "reset") throw new FeedReset(id);
        if (event !== "start") yield { position: id, event: decode(data) };
      }
    }
  }

  async #get(path: string, options?: InCluster) {
    return (await this.#send(path, { clusterId: options?.clusterId })).data;
  }

  async #post(path: string, body: object, { key = randomUUID(), clusterId }: Keyed & InCluster = {}) {
    if (!/^[ -~]+$/.test(key.trim())) throw new TypeError(`expected a key of printable ASCII characters, got "${key}"`);
    return (await this.#send(path, { key, clusterId, body: stringify(body, exact) })).data;
  }

  async *#items(path: string, query: Query, items = (data: any) => data) {
    let page: any = {};
    do {
      page = await this.#send(withQuery(path, { ...query, after: page.next_after }), { clusterId: page.clusterId });
      yield* items(page.data);
    } while (page.next_after !== null);
  }

  /** Returns the body of the response, with its `clusterId`. */
  async #send(path: string, { key, clusterId, body }: Keyed & InCluster & { body?: string }): Promise<any> {
    const headers = new Headers(this.#headers);
    if (clusterId) headers.set("X-Cluster-Id", clusterId);
    if (key) {
      headers.set("Idempotency-Key", key);
      headers.set("Content-Type", "application/json");
    }
    const request = { method: key ? "POST" : "GET", headers, body, redirect: "manual" } as const;
    let failure: Failure = [""];
    let attempts = 0;
    for await (const url of this.#attempts(this.#retryMs)) {
      attempts += 1;
      let response, text;
      try {
        response = await fetch(url + path, { ...request, signal: AbortSignal.timeout(ATTEMPT_MS) });
        text = await response.text();
        if (response.status === 200) {
          const clusterId = response.headers.get("X-Cluster-Id") ?? undefined;
          this.clusterId = clusterId ?? this.clusterId;
          return { ...decode(text), clusterId };
        }
      } catch (error) {
        failure = [`${url}: ${(error as Error).cause ?? error}`];
        continue;
      }
      failure = failureOf(response, text);
      if (isTemporary(response)) continue;
      const [, error] = failure;
      // A reused key is a mistake of the caller, whose other request may well have succeeded.
      if (key && error?.outcome === "not_applied" && error.kind !== "key_reused") throw new Rejected(...failure);
      // A proxy may have passed the request on. And a token can be revoked after an attempt that has succeeded.
      if (!error || attempts > 1) break;
      throw new BazaarError(...failure);
    }
    throw key ? new UnknownOutcome(key, ...failure) : new BazaarError(...failure);
  }

  /** Yields the frontend for each attempt. Later calls start with the one that has worked. */
  async *#attempts(ms: number) {
    const deadline = performance.now() + ms;
    let current = this.#current;
    for (let attempts = 1, pause = PAUSE_MS_MIN; ; attempts++, pause = Math.min(2 * pause, PAUSE_MS_MAX)) {
      yield this.#urls[current];
      current = this.#current = (current + 1) % this.#urls.length;
      if (performance.now() >= deadline && attempts >= this.#urls.length) return;
      await new Promise((resolve) => setTimeout(resolve, (pause * (1 + Math.random())) / 2));
    }
  }
}

function decode(text: string): any {
  return parse(text, (name, value) => {
    if (!(value instanceof LosslessNumber)) return value;
    return MONEY.has(name) ? value.value : Number(value.value);
  });
}

function exact(name: string, value: unknown) {
  // JSON has null in place of NaN, and null removes a limit.
  if (typeof value === "number" && !Number.isFinite(value)) throw new TypeError(`${name}: expected a number, got ${value}`);
  if (!MONEY.has(name) || typeof value !== "string") return value;
  if (!/^\d+(\.\d\d?)?$/.test(value)) throw new TypeError(`${name}: expected at most two decimals, got "${value}"`);
  return new LosslessNumber(value);
}

/** Also for ids, because without types they can be any text from a visitor, such as `7/cancel?`. */
function segment(name: string | number) {
  // HTTP clients remove these from a path, which then names something else.
  if (["", ".", ".."].includes(String(name))) throw new TypeError(`invalid name "${name}"`);
  return encodeURIComponent(name);
}

function withQuery(path: string, query: Query) {
  const given = Object.entries(query).filter(([, value]) => value !== undefined && value !== null);
  return `${path}?${new URLSearchParams(given.map(([name, value]) => [name, String(value)]))}`;
}

function isTemporary({ status }: Response) {
  return status >= 500 || status === 408 || status === 429;
}

function failureOf(response: Response, text: string): Failure {
  try {
    const { error } = decode(text);
    if (error.kind) return [error.message, error];
  } catch {
    // It comes from a proxy.
  }
  return [`${response.url}: status ${response.status}`];
}

/** The events of one connection. Only an empty line ends one, so a broken connection cannot yield half of it. */
async function* serverSentEvents(url: string, headers: Headers, signal?: AbortSignal) {
  const connection = new AbortController();
  const unlessSilent = <T>(step: Promise<T>) => {
    const timer = setTimeout(() => connection.abort(), ATTEMPT_MS);
    return step.finally(() => clearTimeout(timer));
  };
  try {
    signal?.addEventListener("abort", () => connection.abort(), { signal: connection.signal });
    const response = await unlessSilent(fetch(url, { headers, signal: connection.signal }));
    if (isTemporary(response)) return;
    if (response.status !== 200) throw new BazaarError(...failureOf(response, await unlessSilent(response.text())));
    const reader = response.body!.pipeThrough(new TextDecoderStream()).getReader();
    for (let rest = "", chunk; !(chunk = await unlessSilent(reader.read())).done; ) {
      const events = (rest + chunk.value).split("\n\n");
      rest = events.pop()!;
      for (const event of events) {
        const fields = event.split("\n").map((line) => /^([^:]*):? ?(.*)/s.exec(line)!.slice(1));
        const parsed: Record<string, string> = Object.fromEntries(fields);
        if (parsed.id) yield parsed;
      }
    }
  } catch (error) {
    // Anything else is a failure of the connection.
    if (error instanceof BazaarError) throw error;
  } finally {
    connection.abort();
  }
}
