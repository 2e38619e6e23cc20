// Sends requests and retries transient failures.

import { randomUUID } from "node:crypto";
import { setTimeout as sleep } from "node:timers/promises";
import { request as open } from "undici";

import { Slots, type Frontend } from "./connections.js";
import { BazaarError, FeedReset, Rejected, UnknownOutcome } from "./errors.js";
import { decode } from "./json.js";
import { infoOf } from "./response.js";
import type { ApiError } from "./types.js";

const PAUSE_MS_MIN = 50;
const PAUSE_MS_MAX = 1_000;
const TEMPORARY_STATUSES = [408, 429, 502, 503, 504];
/** TLS handshake error codes. */
const UNTRUSTED = /CERT|^UNABLE_TO_|^INVALID_(CA|PURPOSE)|^ERR_SSL_.*(VERSION|PACKET_LENGTH|HANDSHAKE)/;
const NOT_CONNECTED = ["ECONNREFUSED", "ENOTFOUND", "EAI_AGAIN", "UND_ERR_CONNECT_TIMEOUT"];

type Fields = Record<string, string | number | undefined>;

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
          const text = await body.text();
          return { body: statusCode === 200 && !request.accept ? decode(text) : undefined, info };
        } catch (error) {
          await call.retryOrThrow(error);
        }
      }
    } finally {
      this.#slots.release();
    }
  }

  async *stream(request: Request) {
    const call = new Call(this, request);
    for (;;) {
      try {
        const { body, info } = await call.attempt();
        for await (const { id, event, data } of serverSentEvents(body)) {
          request.signal?.throwIfAborted();
          call.noteStreamWorks(event !== "start");
          if (!id) continue;
          if (event === "reset") throw new FeedReset(id, info);
          if (event !== "start") yield { cursor: id, item: decodeEvent(data) };
          request.query.after = id;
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
    request.signal?.throwIfAborted();
    this.#frontend = transport.preferred;
    this.#retryUntil = performance.now() + transport.retryMs;
  }

  /** Chooses the frontend. Other calls may have abandoned one while this call waited for its slot. */
  begin() {
    this.#frontend = this.transport.preferred;
  }

  /** The settings are right, so from now on the stream waits through any outage. */
  noteStreamWorks(hasNews: boolean) {
    this.#retryUntil = Infinity;
    this.#failures.clear();
    if (hasNews) this.#pause = PAUSE_MS_MIN;
  }

  /** Returns a successful response, before its body has arrived. */
  async attempt() {
    const { path, query, headers, signal, key, body, accept = "application/json" } = this.request;
    const frontend = this.#frontend;
    const opening = open(`${frontend.url}${path}?${new URLSearchParams(given(query))}`, {
      method: key ? "POST" : "GET",
      headers: given({ ...headers, Authorization: this.transport.authorization, "X-Request-Id": this.#id }),
      dispatcher: accept === "text/event-stream" ? frontend.streams : frontend.calls,
      body,
      signal,
    });
    const response = await untilAborted(opening, signal);
    frontend.hasResponded = true;
    const { statusCode } = response;
    const info = infoOf(this.#id, given(response.headers));
    if (statusCode !== 304 && !(statusCode === 200 && info.headers["content-type"]?.startsWith(accept))) {
      throw responseFailure(statusCode, await response.body.text(), info.headers);
    }
    this.transport.preferred = frontend;
    return { statusCode, body: response.body, info };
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

  /** Aborting does not undo a change, so its caller needs the key. */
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

/** undici notices a signal only once it has a connection. */
function untilAborted<T>(work: Promise<T>, signal?: AbortSignal) {
  return new Promise<T>((resolve, reject) => {
    const abort = () => reject(signal?.reason);
    if (signal?.aborted) abort();
    signal?.addEventListener("abort", abort);
    work.then(resolve, reject).finally(() => signal?.removeEventListener("abort", abort));
  });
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
  const { code = "", message = "" } = Object(error) as NodeJS.ErrnoException;
  const reason = message.trim() || code;
  if (code === "UND_ERR_INVALID_ARG") return new Failure(reason, "nothing", false);
  if (message.startsWith("Proxy response (4")) return new Failure(reason, "another frontend", false);
  if (UNTRUSTED.test(code)) return new Failure(`${reason}; check the URL and the CA`, "another frontend", false);
  // A name that has worked can vanish for a moment, for example while its container restarts.
  if (code === "ENOTFOUND" && !frontend.hasResponded)
    return new Failure(`${reason}; check the URL`, "another frontend", false);
  return new Failure(reason, "time", !NOT_CONNECTED.includes(code));
}

function decodeEvent(text: string) {
  try {
    return decode(text);
  } catch {
    throw new Failure("an event is not JSON", "nothing", false);
  }
}

function given(fields: object): Record<string, string> {
  const entries = Object.entries(fields).filter(([, value]) => value !== undefined);
  return Object.fromEntries(entries.map(([name, value]) => [name, String(value)]));
}

/** Only an empty line ends an event, so a broken connection cannot yield half of one. */
async function* serverSentEvents(chunks: AsyncIterable<Uint8Array>): AsyncGenerator<Record<string, string>> {
  const decoder = new TextDecoder();
  let rest = "";
  for await (const chunk of chunks) {
    const events = (rest + decoder.decode(chunk, { stream: true })).split("\n\n");
    rest = events.pop()!;
    for (const event of events) {
      yield Object.fromEntries(event.split("\n").map((line) => /^([^:]*):? ?(.*)/s.exec(line)!.slice(1)));
    }
  }
}
