"""Client for the stock bazaar. Requests and responses are dictionaries, described in `stock_bazaar.types`."""

from typing import TYPE_CHECKING

from .client import Bazaar
from .errors import BazaarError, FeedReset, Rejected, UnknownOutcome
from .response import ResponseInfo, response_info

if TYPE_CHECKING:
    from .async_client import AsyncBazaar
else:

    def __getattr__(name: str) -> object:
        # Importing aiohttp takes longer than all the rest, and a blocking program does not need it.
        if name != "AsyncBazaar":
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        from .async_client import AsyncBazaar

        return AsyncBazaar


__all__ = [
    "AsyncBazaar",
    "Bazaar",
    "BazaarError",
    "FeedReset",
    "Rejected",
    "ResponseInfo",
    "UnknownOutcome",
    "response_info",
]
