// Sends requests and retries transient failures.

import { randomUUID } from "node:crypto";
import { setMaxListeners } from "node:events";
import { setTimeout as sleep } from "node:timers/promises";

import { Slots, type Frontend } from "./connections.js";
import { BazaarError, FeedReset, Rejected, UnknownOutcome } from "./errors.js";
import { textOf } from "./http.js";
import { decode } from "./json.js";
import { infoOf, type ResponseInfo } from "./response.js";
import { MessageReader, type Message } from "./server-sent-events.js";
import { NotConnected, ProxyRefusal } from "./sockets.js";
import type { ApiError } from "./types.js";

const PAUSE_MS_MIN = 50;
const PAUSE_MS_MAX = 1_000;
const TEMPORARY_STATUSES = [408, 429, 502, 503, 504];
/** TLS handshake error codes. */
const UNTRUSTED = /CERT|^UNABLE_TO_|^INVALID_(CA|PURPOSE)|^ERR_SSL_.*(VERSION|PACKET_LENGTH|HANDSHAKE)/;

type Fields = Record<string, string | number | boolean | undefined>;

/** Values of `query` and `headers` that are undefined are left out. A request with a `key` is a change. */
export interface Request {
  path: string;
  query: Fields;
  headers: Fields;
  signal?: AbortSignal;
  key?: string;
  body?: string;
  accept?: string;
}

interface StreamItem {
  cursor: string;
  item: any;
}

/** A failed attempt. */
class Failure {
  constructor(
    readonly reason: string,
    readonly cure: "time" | "another frontend" | "nothing",
    readonly mayHaveHappened: boolean,
    readonly error?: ApiError,
    readonly headers?: Record<string, string>,
  ) {}
}

export class Transport {
  readonly #slots = new Slots();
  preferred: Frontend;

  constructor(
    readonly frontends: Frontend[],
    readonly authorization: string | undefined,
    readonly retryMs: number,
    readonly warn: (message: string) => void,
  ) {
    this.preferred = frontends[0];
  }

  /** The body is undefined if a successful response has no JSON. */
  async send(request: Request) {
    const call = new Call(this, request);
    if (!(await this.#slots.take(request.signal))) call.throwIfAborted("too many other calls were in flight");
    call.begin();
    try {
      for (;;) {
        try {
          const { statusCode, body, info } = await call.attempt();
          const text = await textOf(body);
          return { body: statusCode === 200 && !request.accept ? decode(text) : undefined, info };
        } catch (error) {
          await call.retryOrThrow(error);
        }
      }
    } finally {
      this.#slots.release();
    }
  }

  /** Yields the items in the groups in which they arrive, because each step of an async generator is expensive. */
  async *stream(request: Request) {
    const call = new Call(this, request);
    for (;;) {
      try {
        const { body, info } = await call.attempt();
        const reader = new MessageReader();
        for await (const chunk of body) {
          const items: StreamItem[] = [];
          try {
            reader.read(chunk).forEach((message) => call.receive(message, info, items));
          } finally {
            // The items before an error come first.
            yield items;
          }
        }
        throw new Failure("the stream ended", "time", false);
      } catch (error) {
        if (error instanceof FeedReset) throw error;
        await call.retryOrThrow(error);
      }
    }
  }
}

/** The attempts of one request. They share its id and its key. */
class Call {
  readonly #id = randomUUID();
  readonly #failures = new Map<Frontend, Failure>();
  #frontend: Frontend;
  #mayHaveHappened = false;
  #pause = PAUSE_MS_MIN;
  #retryUntil: number;

  constructor(
    readonly transport: Transport,
    readonly request: Request,
  ) {
    this.#frontend = transport.preferred;
    this.#retryUntil = performance.now() + transport.retryMs;
    this.throwIfAborted("this call sent nothing");
    if (request.signal) allowSharing(request.signal);
  }

  /** Chooses the frontend. Other calls may have abandoned one while this call waited for its slot. */
  begin() {
    this.#frontend = this.transport.preferred;
  }

  /** Adds the item of a stream's message to `items`, if it has one, and moves the cursor of the next attempt. */
  receive({ id, event, data }: Message, info: ResponseInfo, items: StreamItem[]) {
    // The settings are right, so from now on the stream waits through any outage.
    this.#retryUntil = Infinity;
    if (this.#failures.size > 0) this.#failures.clear();
    if (event !== "start") this.#pause = PAUSE_MS_MIN;
    if (!id) return;
    if (event === "reset") throw new FeedReset(id, info);
    if (event !== "start") items.push({ cursor: id, item: decodeEvent(data) });
    this.request.query.after = id;
  }

  /** Returns a successful response, before its body has arrived. */
  async attempt() {
    const { path, query, headers, signal, body, accept = "application/json" } = this.request;
    const frontend = this.#frontend;
    const search = String(new URLSearchParams(given(query)));
    const response = await frontend.send({
      path: search ? `${path}?${search}` : path,
      headers: given({ ...headers, Authorization: this.transport.authorization, "X-Request-Id": this.#id }),
      body,
      signal,
    });
    frontend.hasResponded = true;
    const { statusCode = 0 } = response;
    const info = infoOf(this.#id, given(response.headers));
    if (statusCode !== 304 && !(statusCode === 200 && info.headers["content-type"]?.startsWith(accept))) {
      throw responseFailure(statusCode, await textOf(response), info.headers);
    }
    this.transport.preferred = frontend;
    return { statusCode, body: response, info };
  }

  /** Chooses the frontend for the next attempt and waits, or ends the call with its error. */
  async retryOrThrow(error: unknown) {
    const failure = error instanceof Failure ? error : connectionFailure(error, this.#frontend);
    if (failure.cure === "nothing") throw this.#error(failure);
    this.#failures.set(this.#frontend, failure);
    this.#mayHaveHappened ||= failure.mayHaveHappened;
    const { frontends, warn } = this.transport;
    const start = frontends.indexOf(this.#frontend) + 1;
    const inTurn = [...frontends.slice(start), ...frontends.slice(0, start)];
    // Even if this call gives up: with short timeouts, no call would otherwise get past a silent frontend.
    this.transport.preferred = inTurn[0];
    this.throwIfAborted("no response was received");
    const untried = inTurn.find((frontend) => !this.#failures.has(frontend));
    const next = untried ?? inTurn.find((frontend) => this.#failures.get(frontend)?.cure === "time");
    const askedMs = untried ? 0 : 1_000 * (Number(failure.headers?.["retry-after"]) || 0);
    const pause = askedMs + (this.#pause * (1 + Math.random())) / 2;
    if (!next || (!untried && performance.now() + pause > this.#retryUntil)) throw this.#error(failure);
    warn(`${this.#frontend.url}${this.request.path}: ${failure.reason}; retrying (request ${this.#id})`);
    this.#frontend = next;
    await sleep(pause, undefined, { signal: this.request.signal }).catch(() => this.throwIfAborted(failure.reason));
    this.#pause = Math.min(2 * this.#pause, PAUSE_MS_MAX);
  }

  /** Aborting does not undo a change, or an earlier call with the same key, so its caller needs the key. */
  throwIfAborted(situation: string) {
    const { signal, key } = this.request;
    if (!signal?.aborted) return;
    if (!key) throw signal.reason;
    throw new UnknownOutcome(key, `${this.#frontend.url}: ${situation}; ${signal.reason}`, infoOf(this.#id));
  }

  #error({ reason, cure, mayHaveHappened, error, headers }: Failure) {
    const { key } = this.request;
    const details = [`${this.#frontend.url}: ${reason}`, infoOf(this.#id, headers), error] as const;
    // A reused key is a bug in the caller, whose other request may well have succeeded.
    if (!key || error?.kind === "key_reused") return new BazaarError(...details);
    if (error?.outcome === "not_applied" && cure === "nothing") return new Rejected(...details);
    // A refusal says nothing about earlier attempts: a token can be revoked after one that has succeeded.
    if (this.#mayHaveHappened || mayHaveHappened || cure === "time") return new UnknownOutcome(key, ...details);
    return new BazaarError(...details);
  }
}

/** Each call listens to its signal until it ends, and Node.js 20 reports more than ten listeners as a leak. */
function allowSharing(signal: AbortSignal) {
  try {
    setMaxListeners(Infinity, signal);
  } catch {
    // A polyfill's signal has no such limit.
  }
}

function responseFailure(status: number, text: string, headers: Record<string, string>) {
  const isTemporary = TEMPORARY_STATUSES.includes(status);
  const isRefusal = status >= 300 && status < 500;
  try {
    const { error } = decode(text);
    // These statuses come from the leader, so only the outcome says that nothing has happened.
    const isOpen = [404, 409, 412, 422].includes(status) && error.kind !== "not_found" && error.outcome !== "not_applied";
    if (error.kind) return new Failure(error.message, isTemporary ? "time" : "nothing", isOpen || !isRefusal, error, headers);
  } catch {
    // It comes from a proxy, or from another service.
  }
  const reason = `the response with status ${status} is not from a frontend`;
  return new Failure(reason, isTemporary ? "time" : "another frontend", !isRefusal);
}

function connectionFailure(error: unknown, frontend: Frontend) {
  const wasConnected = !(error instanceof NotConnected);
  const cause = wasConnected ? error : error.cause;
  const { code = "" } = Object(cause) as NodeJS.ErrnoException;
  // Node.js calls this "aborted", as if the caller had done it.
  const wasClosed = wasConnected && code === "ECONNRESET";
  const reason = wasClosed ? "the connection was closed" : Object(error).message?.trim() || code;
  if (code === "ERR_INVALID_CHAR") return new Failure(reason, "nothing", false);
  if (cause instanceof ProxyRefusal) return new Failure(reason, "another frontend", false);
  if (UNTRUSTED.test(code)) return new Failure(`${reason}; check the URL and the CA`, "another frontend", false);
  // A name that has worked can vanish for a moment, for example while its container restarts.
  if (code === "ENOTFOUND" && !frontend.hasResponded)
    return new Failure(`${reason}; check the URL`, "another frontend", false);
  return new Failure(reason, "time", wasConnected);
}

function decodeEvent(text: string) {
  try {
    return decode(text);
  } catch {
    throw new Failure("an event is not JSON", "nothing", false);
  }
}

function given(fields: Record<string, unknown>) {
  const texts: Record<string, string> = {};
  for (const name of Object.keys(fields)) if (fields[name] !== undefined) texts[name] = String(fields[name]);
  return texts;
}
