"""Client for the stock bazaar. Requests and responses are dictionaries, described in `stock_bazaar.types`."""

from .async_client import AsyncBazaar
from .client import Bazaar
from .errors import BazaarError, FeedReset, Rejected, UnknownOutcome
from .response import ResponseInfo, response_info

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
