"""What a call can raise."""

from .types import ApiError


class BazaarError(Exception):
    """A request has failed. `error` is the last error that the service sent, if any.

    Unless this is one of the subclasses, this call has changed nothing; an earlier one with the same key may have.
    Correct the request, and keep its key.
    """

    def __init__(self, message: str, error: ApiError | None = None):
        super().__init__(message)
        self.error = error
        self.kind = error["kind"] if error else None


class Rejected(BazaarError):
    """The request has not happened, and never will with its key. `kind` says why, or `.error["lines"]` for a basket."""


class UnknownOutcome(BazaarError):
    """The request may have happened, or still may. Send it again with `key`, never with another one."""

    def __init__(self, key: str, reason: str, error: ApiError | None = None):
        super().__init__(f"outcome unknown ({reason}); send the request again with the key {key}", error)
        self.key = key


class FeedReset(BazaarError):
    """The cluster was restored or replaced. Discard what you have read, and follow the feed from `position`."""

    def __init__(self, position: str):
        super().__init__(f"the position belongs to another cluster; start again from {position}")
        self.position = position
