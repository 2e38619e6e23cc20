import type { ResponseInfo } from "./response.js";
import type { ApiError, ErrorKind } from "./types.js";

/**
 * A request failed. `error` is the last error that the service sent, if any. No message contains the token.
 *
 * Unless this is one of the subclasses, this call changed nothing; an earlier one with the same key may have.
 * Fix the request and keep its key.
 */
export class BazaarError extends Error {
  readonly kind?: ErrorKind;
  readonly requestId: string;
  readonly replayed: boolean;

  constructor(
    reason: string,
    info: ResponseInfo,
    readonly error?: ApiError,
  ) {
    super(`${reason} (request ${info.requestId})`);
    this.kind = error?.kind;
    this.requestId = info.requestId;
    this.replayed = info.replayed;
  }
}

/** The request has not happened, and never will with its key. `kind` says why; for a basket, see `error.lines`. */
export class Rejected extends BazaarError {
  declare readonly kind: ErrorKind;
  declare readonly error: ApiError;
}

/**
 * The request may have happened, or still may. Send it again with `key`, never with another one.
 *
 * For a batch, `key` is that of its first trade. Send the same batch again.
 */
export class UnknownOutcome extends BazaarError {
  constructor(
    readonly key: string,
    reason: string,
    info: ResponseInfo,
    error?: ApiError,
  ) {
    super(`outcome unknown: ${reason}; retry safely with the key ${key}`, info, error);
  }
}

/** The cluster was restored or replaced. Discard what you have read, and follow the feed from `cursor`. */
export class FeedReset extends BazaarError {
  constructor(
    readonly cursor: string,
    info: ResponseInfo,
  ) {
    super(`the cursor does not belong to this cluster; start again from ${cursor}`, info);
  }
}

// A bundler shortens class names, and may include several copies of this package, as Next.js does. So each class gets its
// name from a string, and `instanceof` looks for a symbol that all copies share.
for (const [name, type] of Object.entries({ BazaarError, Rejected, UnknownOutcome, FeedReset })) {
  const brand = Symbol.for(`stock-bazaar.${name}`);
  Object.defineProperties(type.prototype, {
    name: { value: name, writable: true, configurable: true },
    [brand]: { value: true },
  });
  Object.defineProperty(type, Symbol.hasInstance, {
    value(this: Function, value: unknown) {
      // An application's subclass inherits this method, but must match only its own instances.
      return this === type ? brand in Object(value) : this.prototype.isPrototypeOf(value);
    },
  });
}
