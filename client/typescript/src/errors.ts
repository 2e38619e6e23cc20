import type { ApiError, ErrorKind } from "./types.js";

/**
 * A request has failed. `error` is the last error that the service sent, if any.
 *
 * Unless this is one of the subclasses, this call has changed nothing; an earlier one with the same key may have.
 * Correct the request, and keep its key.
 */
export class BazaarError extends Error {
  readonly kind?: ErrorKind;

  constructor(message: string, readonly error?: ApiError) {
    super(message);
    this.name = new.target.name;
    this.kind = error?.kind;
  }
}

/** The request has not happened, and never will with its key. `kind` says why; for a basket, see `error.lines`. */
export class Rejected extends BazaarError {}

/** The request may have happened, or still may. Send it again with `key`, never with another one. */
export class UnknownOutcome extends BazaarError {
  constructor(readonly key: string, reason: string, error?: ApiError) {
    super(`outcome unknown (${reason}); send the request again with the key ${key}`, error);
  }
}

/** The cluster was restored or replaced. Discard what you have read, and follow the feed from `position`. */
export class FeedReset extends BazaarError {
  constructor(readonly position: string) {
    super(`the position belongs to another cluster; start again from ${position}`);
  }
}
