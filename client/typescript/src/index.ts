// One method for each operation of the HTTP API.

import { randomUUID } from "node:crypto";
import { readFileSync } from "node:fs";
import { inspect } from "node:util";

import { Frontend } from "./connections.js";
import { encode } from "./json.js";
import { withInfo } from "./response.js";
import { Transport, type Request } from "./transport.js";
import type * as types from "./types.js";

export * from "./errors.js";
export { responseInfo, type ResponseInfo } from "./response.js";
export type * from "./types.js";

/** The largest page that the service sends. */
const PAGE_ITEMS_MAX = 1_000;

export interface Settings {
  /** The frontends. */
  urls: string[];
  token?: string | undefined;
  /** Send the token to other machines even without TLS, where anybody on the network can read it. */
  tokenOverHttp?: boolean;
  /** The path of `ca.pem`, for TLS. */
  ca?: string | undefined;
  /** A call tries each frontend and keeps retrying for this long. The default is 30. */
  retrySeconds?: number;
  /** Gets a warning for each retry. The default is `console`. */
  logger?: { warn(message: string): void };
}

/** Each method takes some of these. Any other option is an error. */
export interface AllOptions<Cursor> {
  /** Ends the call, for example `AbortSignal.timeout(5_000)`. A change then throws `UnknownOutcome`. */
  signal?: AbortSignal;
  /**
   * A change happens at most once for its key. Without one, each call gets its own. Pass a key that you have saved if
   * you may retry the call, for example after a crash.
   */
  key?: string;
  /** The cluster from which you have an order number or a version; see `responseInfo`. */
  clusterId?: string | undefined;
  /** Trade only if the stock still has this ETag. */
  ifMatch?: string;
  /** Return nothing if the stock still has this ETag. */
  ifNoneMatch?: string | undefined;
  /** Accept a stale value while there is no leader. */
  consistency?: "stale";
  /** Start after the item with this number, id, name or cursor. */
  after?: Cursor | undefined;
  before?: number;
  order?: "asc" | "desc";
  /** Page size, by default 1,000. A list always continues through all pages. */
  pageSize?: number;
  /** The name of a stock. */
  name?: string;
  prefix?: string;
  /** List the removed stocks instead. */
  removed?: boolean;
  account?: string;
  /** The name of a token. It needs the `admin` scope. */
  madeBy?: string;
  /** A time, such as `"2026-03-01T09:30:00Z"`. */
  since?: string;
}

type Name = keyof AllOptions<never>;
export type Options<Names extends Name = never, Cursor = number> = Pick<AllOptions<Cursor>, Names | "signal">;
export type ListOptions<Names extends Name = never, Cursor = number> = Options<Names | "after" | "pageSize", Cursor>;
export type StreamOptions = Options<"after" | "account" | "clusterId", string | number>;
type AnyOptions = AllOptions<string | number>;

/**
 * A client of a cluster. Money is a string such as `"15.99"`, in requests and in responses.
 *
 * At most 64 calls are in flight. Further calls wait, and only their `signal` ends that wait. Streams
 * do not count.
 */
export class Bazaar {
  readonly #transport: Transport;

  constructor(settings: Settings) {
    checkOptions(settings, ["urls", "token", "tokenOverHttp", "ca", "retrySeconds", "logger"]);
    const { urls, token, tokenOverHttp, ca, retrySeconds = 30, logger = console } = settings;
    if (!Array.isArray(urls) || urls.length === 0)
      throw new TypeError('urls: expected a list such as ["http://127.0.0.1:8080"]');
    // A token from a file ends with a newline.
    if (token !== undefined && !(typeof token === "string" && /^[!-~]+$/.test(token.trim()))) {
      throw new TypeError("the token is not a string, is empty, or has invalid characters");
    }
    if (!(retrySeconds >= 0)) throw new TypeError(`retrySeconds: expected 0 or more, got ${retrySeconds}`);
    const caPem = ca === undefined ? undefined : readFileSync(ca, "utf8");
    const frontends = urls.map((url) => new Frontend(url, caPem));
    const exposed = frontends.find((frontend) => frontend.isExposed);
    if (exposed && token !== undefined && tokenOverHttp !== true) {
      throw new TypeError(
        `refusing to send the token unencrypted to ${exposed.url}; use https, or tokenOverHttp: true`,
      );
    }
    const warn = (message: string) => logger.warn(`stock-bazaar: ${message}`);
    this.#transport = new Transport(frontends, token && `Bearer ${token.trim()}`, retrySeconds * 1_000, warn);
  }

  // Stocks

  getStock(name: string, options?: Options<"consistency">): Promise<types.Stock>;
  getStock(name: string, options: Options<"consistency" | "ifNoneMatch">): Promise<types.Stock | undefined>;
  async getStock(name: string, options?: AnyOptions) {
    return this.#data(request(`/stocks/${segment(name)}`, options, "consistency", "ifNoneMatch"));
  }

  listStocks(options?: ListOptions<"prefix" | "removed" | "consistency", string>): AsyncGenerator<types.Stock> {
    return this.#items("/stocks", options, "prefix", "removed", "consistency");
  }

  /** Lists, counts, reprices or closes a stock. Needs a token with the `manage` scope. */
  async changeStock(
    body: types.StockChangeBody,
    options?: Options<"key" | "clusterId">,
    ...surplus: never[]
  ): Promise<types.StockChange> {
    return this.#post(
      "/admin/stocks",
      body,
      "key" in body ? { key: body.key!, ...options } : options,
      surplus,
      "clusterId",
    );
  }

  /**
   * Up to 1,000 changes, each with its own result. A failed change's result has an `error` field.
   *
   * A change without a key of its own gets `KEY/INDEX`, so a retry needs the same changes in the same order.
   */
  async changeStocks(
    body: types.StockBatchBody,
    options?: Options<"key" | "clusterId">,
    ...surplus: never[]
  ): Promise<types.StockBatchResult[]> {
    checkSurplus(surplus);
    const wanted = request("/admin/stocks/batch", options, "key", "clusterId");
    const key = checkedKey(options?.key ?? newKey());
    const changes = body.changes.map((change, index) => ({
      ...change,
      key: checkedKey("key" in change ? change.key : `${key}/${index}`),
    }));
    return changes.length > 0 ? this.#data(withBody(wanted, key, { ...body, changes })) : [];
  }

  // Orders

  async createOrder(
    body: types.TradeBody,
    options?: Options<"key" | "ifMatch" | "clusterId">,
    ...surplus: never[]
  ): Promise<types.Order> {
    return this.#post("/orders", body, options, surplus, "ifMatch", "clusterId");
  }

  /** Each trade has its own key and its own result. A failed trade's result has an `error` field. */
  async createOrders(body: types.TradeBatchBody, options?: Options<"clusterId">): Promise<types.BatchResult[]> {
    const [key] = body.orders.map((order) => checkedKey(order.key));
    return key ? this.#data(withBody(request("/orders/batch", options, "clusterId"), key, body)) : [];
  }

  async getOrder(number: number, options?: Options<"clusterId">): Promise<types.Order> {
    return this.#data(request(`/orders/${digits(number)}`, options, "clusterId"));
  }

  /**
   * The outcome of any change. The `type` of the result says which form it has.
   *
   * After the error `key_not_found`, a request in flight can still happen.
   */
  async getOrderByKey(key: string, options?: Options): Promise<types.KeyResult> {
    return this.#data(request(`/orders/by-key/${segment(key)}`, options));
  }

  listOrders(
    options?: ListOptions<"name" | "account" | "before" | "order" | "clusterId">,
  ): AsyncGenerator<types.Order> {
    return this.#items("/orders", options, "name", "account", "before", "order", "clusterId");
  }

  async returnOrder(
    number: number,
    body: types.ReturnBody = {},
    options?: Options<"key" | "clusterId">,
    ...surplus: never[]
  ): Promise<types.Order> {
    return this.#post(`/orders/${digits(number)}/returns`, body, options, surplus, "clusterId");
  }

  /** Like `streamEvents`. Orders have their own cursors. */
  streamOrders(options?: StreamOptions): AsyncGenerator<{ cursor: string; order: types.Order }> {
    return this.#stream("/orders/stream", options, (cursor, order) => ({ cursor, order }));
  }

  // Baskets and accounts

  /** Trades all lines or none, or holds them. A retry returns the basket as it is now. */
  async createBasket(body: types.BasketBody, options?: Options<"key">, ...surplus: never[]): Promise<types.Basket> {
    return this.#post("/baskets", body, options, surplus);
  }

  async getBasket(id: number, options?: Options): Promise<types.Basket> {
    return this.#data(request(`/baskets/${digits(id)}`, options));
  }

  /** The open holds. */
  listBaskets(options?: ListOptions<"account" | "madeBy">): AsyncGenerator<types.Basket> {
    return this.#items("/baskets", options, "account", "madeBy");
  }

  /** Pass the `version` that the hold had when the payment began, and one key per payment. At most one succeeds. */
  async confirmBasket(
    id: number,
    body: types.ConfirmBody = {},
    options?: Options<"key" | "clusterId">,
    ...surplus: never[]
  ): Promise<types.Basket> {
    return this.#post(`/baskets/${digits(id)}/confirm`, body, options, surplus, "clusterId");
  }

  /** Safe to retry without a key, because a hold ends only once. */
  async cancelBasket(id: number, options?: Options<"key">, ...surplus: never[]): Promise<types.Basket> {
    return this.#post(`/baskets/${digits(id)}/cancel`, {}, options, surplus);
  }

  async changeBasket(
    id: number,
    body: types.BasketChangeBody,
    options?: Options<"key">,
    ...surplus: never[]
  ): Promise<types.Basket> {
    return this.#post(`/baskets/${digits(id)}/change`, body, options, surplus);
  }

  /** The `total` of the result is negative. A retry returns it again, so give the refund a key too. */
  async returnBasket(
    id: number,
    body: types.BasketReturnBody = {},
    options?: Options<"key" | "clusterId">,
    ...surplus: never[]
  ): Promise<types.BasketReturn> {
    return this.#post(`/baskets/${digits(id)}/returns`, body, options, surplus, "clusterId");
  }

  listPositions(account: string, options?: ListOptions<never, string>): AsyncGenerator<types.Position> {
    return this.#items(`/accounts/${segment(account)}`, options);
  }

  // Events

  listEvents(options?: ListOptions<"name" | "account" | "since" | "clusterId">): AsyncGenerator<types.Event> {
    return this.#items("/events", options, "name", "account", "since", "clusterId");
  }

  /**
   * Yields each event after a cursor once, with its own cursor. Save that to resume later.
   *
   * The default `"0"` is the beginning, and `"now"` is the moment at which you start to iterate. Once the stream has
   * connected, it waits through any outage. It throws when `signal` aborts, and `FeedReset` if the cluster was restored.
   */
  streamEvents(options?: StreamOptions): AsyncGenerator<{ cursor: string; event: types.Event }> {
    return this.#stream("/events/stream", options, (cursor, event) => ({ cursor, event }));
  }

  // The service

  /** What this client's token permits. */
  async getToken(options?: Options): Promise<types.Token> {
    return this.#data(request("/token", options));
  }

  async getLeader(options?: Options): Promise<types.Leader> {
    return this.#data(request("/leader", options));
  }

  /** Returns as soon as a frontend accepts trades. */
  async getReadiness(options?: Options): Promise<void> {
    await this.#transport.send({ ...request("/readyz", options), query: { trading: "true" }, accept: "text/plain" });
  }

  /** Returns as soon as a frontend is up. */
  async getLiveness(options?: Options): Promise<void> {
    await this.#transport.send({ ...request("/livez", options), accept: "text/plain" });
  }

  /** The OpenAPI description. */
  async getDescription(options?: Options): Promise<Record<string, unknown>> {
    return (await this.#transport.send(request("/openapi.json", options))).body;
  }

  async #data(wanted: Request) {
    const { body, info } = await this.#transport.send(wanted);
    return body && withInfo(body.data, info);
  }

  #post(path: string, body: object, options: AnyOptions | undefined, surplus: unknown[], ...names: Name[]) {
    checkSurplus(surplus);
    const wanted = request(path, options, "key", ...names);
    const key = checkedKey(options?.key ?? newKey());
    wanted.headers["Idempotency-Key"] = key;
    return this.#data(withBody(wanted, key, body));
  }

  async *#items(path: string, options?: AnyOptions, ...names: Name[]) {
    const wanted = request(path, options, "after", "pageSize", ...names);
    const cursor = options?.order === "desc" ? "before" : "after";
    wanted.query.limit ??= PAGE_ITEMS_MAX;
    do {
      const { body, info } = await this.#transport.send(wanted);
      for (const item of body.data.positions ?? body.data) {
        wanted.signal?.throwIfAborted();
        yield withInfo(item, info);
      }
      // After a restore, the next page must fail, and not continue in another history.
      wanted.headers["X-Cluster-Id"] = info.clusterId;
      wanted.query[cursor] = body[`next_${cursor}`] ?? undefined;
    } while (wanted.query[cursor] !== undefined);
  }

  async *#stream<T>(path: string, options: StreamOptions | undefined, entry: (cursor: string, item: any) => T) {
    const wanted = request(path, options, "after", "account", "clusterId");
    wanted.query.after = options?.after === "now" ? undefined : (options?.after ?? "0");
    for await (const items of this.#transport.stream({ ...wanted, accept: "text/event-stream" })) {
      for (const { cursor, item } of items) {
        wanted.signal?.throwIfAborted();
        yield entry(cursor, item);
      }
    }
  }
}

/** `names` are the options that the operation has. */
function request(path: string, options: AnyOptions = {}, ...names: Name[]): Request {
  checkOptions(options, [...names, "signal"]);
  const { signal, key, clusterId, ifMatch, ifNoneMatch, pageSize, madeBy, ...query } = options;
  const headers = { "X-Cluster-Id": clusterId, "If-Match": ifMatch, "If-None-Match": ifNoneMatch };
  return { path, query: { ...query, limit: pageSize, token: madeBy }, headers, signal };
}

function withBody(wanted: Request, key: string, body: object): Request {
  return { ...wanted, headers: { ...wanted.headers, "Content-Type": "application/json" }, key, body: encode(body) };
}

/** Plain JavaScript has no compiler to find a misspelt `key`, and ignoring it would buy twice. */
function checkOptions(options: object, names: string[]) {
  const expected = `expected an object with any of: ${names.join(", ")}`;
  if (Object.prototype.toString.call(options) !== "[object Object]")
    throw new TypeError(`invalid options; ${expected}`);
  for (const [name, value] of Object.entries(options)) {
    if (!names.includes(name)) throw new TypeError(`unknown option ${name}; ${expected}`);
    // These would buy a second time, buy at any price, or list the orders of all customers.
    if (value === null || (value === undefined && ["key", "ifMatch", "account"].includes(name))) {
      throw new TypeError(`${name} is ${value}; pass a value or omit it`);
    }
  }
}

function checkSurplus(surplus: unknown[]) {
  if (surplus.length > 0) throw new TypeError("too many arguments; a key among them would be ignored");
}

/** Generates a UUIDv7, because the service stores time-ordered keys faster. A UUIDv4 supplies the variant and the random bits. */
function newKey() {
  const time = Date.now().toString(16).padStart(12, "0");
  return `${time.slice(0, 8)}-${time.slice(8)}-7${randomUUID().slice(15)}`;
}

function checkedKey(key: unknown) {
  if (typeof key === "string" && /^[ -~]+$/.test(key.trim())) return key.trim();
  throw new TypeError(`key: expected a string of printable ASCII characters, got ${JSON.stringify(key)}`);
}

function segment(name: string) {
  if (typeof name !== "string") throw new TypeError(`expected a string, got ${inspect(name)}`);
  // HTTP clients remove these from a path, which then names something else.
  if (["", ".", ".."].includes(name)) throw new TypeError(`invalid name "${name}"`);
  return encodeURIComponent(name);
}

/** Without types, an id can be any text from a visitor, such as `7/cancel?`. */
function digits(id: number) {
  if (!/^\d+$/.test(String(id))) throw new TypeError(`expected a whole number, got "${id}"`);
  return id;
}
