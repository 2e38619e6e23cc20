"""Client for the stock bazaar. Requests and responses are dictionaries, described in `stock_bazaar.types`."""

from .client import Bazaar
from .errors import BazaarError, FeedReset, Rejected, UnknownOutcome

__all__ = ["Bazaar", "BazaarError", "FeedReset", "Rejected", "UnknownOutcome"]
