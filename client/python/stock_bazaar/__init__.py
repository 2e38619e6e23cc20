"""Client for the stock bazaar. Requests and responses are dictionaries, described in `stock_bazaar.types`."""

from .client import Bazaar
from .errors import BazaarError, FeedReset, Rejected, UnknownOutcome
from .response import ResponseInfo, response_info

__all__ = ["Bazaar", "BazaarError", "FeedReset", "Rejected", "ResponseInfo", "UnknownOutcome", "response_info"]
