"""What a call can raise. No message contains the token."""

from typing import Any

from .response import ResponseInfo
from .types import ApiError, ErrorKind


class BazaarError(Exception):
    """A request failed. `error` is the last error that the service sent, if any.

    Unless this is one of the subclasses, this call changed nothing; an earlier one with the same key may have.
    Fix the request and keep its key.
    """

    def __init__(self, reason: str, info: ResponseInfo, error: ApiError | None = None):
        super().__init__(f"{reason} (request {info.request_id})")
        self.error = error
        self.kind: ErrorKind | None = error["kind"] if error else None
        self.request_id = info.request_id
        self.replayed = info.replayed

    def __reduce__(self) -> tuple[Any, ...]:
        # Process pools pickle errors. By default that calls __init__ with the message alone, which breaks the pool.
        return _unpickle, (type(self), self.args), self.__dict__


def _unpickle(kind: type[BazaarError], args: tuple[object, ...]) -> BazaarError:
    return kind.__new__(kind, *args)


class Rejected(BazaarError):
    """The request has not happened, and never will with its key. `kind` says why, or `.error["lines"]` for a basket."""

    error: ApiError
    kind: ErrorKind


class UnknownOutcome(BazaarError):
    """The request may have happened, or still may. Send it again with `key`, never with another one.

    For a batch, `key` is that of its first trade. Send the same batch again.
    """

    def __init__(self, key: str, reason: str, info: ResponseInfo, error: ApiError | None = None):
        super().__init__(f"outcome unknown: {reason}; retry safely with the key {key}", info, error)
        self.key = key


class FeedReset(BazaarError):
    """The cluster was restored or replaced. Discard what you have read, and follow the feed from `cursor`."""

    def __init__(self, cursor: str, info: ResponseInfo):
        super().__init__(f"the cursor does not belong to this cluster; start again from {cursor}", info)
        self.cursor = cursor
