"""Metadata from the response headers."""

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from typing import Any


@dataclass(frozen=True)
class ResponseInfo:
    request_id: str
    """The servers log slow and failed requests with this id."""
    headers: Mapping[str, str]
    """With names in lower case. Empty if there was no response."""

    @property
    def replayed(self) -> bool:
        """Whether an earlier request with this key decided the outcome. That can be an attempt of the same call."""
        return self.headers.get("idempotency-replayed") == "true"

    @property
    def cluster_id(self) -> str | None:
        """Save it with order numbers and versions, and send it back with them. A restored cluster reuses them."""
        return self.headers.get("x-cluster-id")

    @property
    def etag(self) -> str | None:
        """The stock's ETag, for `if_match` and `if_none_match`."""
        return self.headers.get("etag")


class _Result(dict[str, Any]):
    # A `__dict__` for each item of a long list or batch would keep the garbage collector busy.
    __slots__ = ("info",)
    info: ResponseInfo

    def __getstate__(self) -> dict[str, ResponseInfo]:
        return {"info": self.info}

    def __setstate__(self, state: dict[str, ResponseInfo]) -> None:
        self.info = state["info"]


def with_info(data: Any, info: ResponseInfo) -> Any:
    result = _Result(data)
    result.info = info
    return result


def each_with_info(items: Iterable[Any], info: ResponseInfo) -> Iterator[Any]:
    for result in map(_Result, items):
        result.info = info
        yield result


def response_info(result: Mapping[str, object]) -> ResponseInfo:
    """Describes the response that returned this result or list item."""
    if not isinstance(result, _Result):
        raise TypeError("expected the result of a call, not a copy or part of it")
    return result.info
