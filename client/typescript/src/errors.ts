import type { ResponseInfo } from "./response.js";
import type { ApiError, ErrorKind } from "./types.js";

/**
 * A request has failed. `error` is the last error that the service sent, if any. No message contains the token.
 *
 * Unless this is one of the subclasses, this call has changed nothing; an earlier one with the same key may have.
 * Correct the request, and keep its key.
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
    this.name = new.target.name;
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
    super(`outcome unknown: ${reason}; send the request again with the key ${key}`, info, error);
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
