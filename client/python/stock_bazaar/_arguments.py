"""Checks the arguments of a call, and converts them for its request."""

import time
import uuid
from decimal import Decimal
from enum import Enum
from typing import Any
from urllib.parse import quote


class Default(Enum):
    """Defaults that are not None. So a variable that is None by mistake is an error, and does not buy a second time, or
    list the orders of all customers."""

    NEW_KEY = "a new key"
    ANY_ACCOUNT = "any account"
    ANY_VERSION = "any version"


NEW_KEY: Any = Default.NEW_KEY
ANY_ACCOUNT: Any = Default.ANY_ACCOUNT
ANY_VERSION: Any = Default.ANY_VERSION


def new_key() -> str:
    """Generates a UUIDv7, because the service stores time-ordered keys faster. Python has `uuid7` only since 3.14, so a
    UUIDv4 supplies the variant and the random bits."""
    return str(uuid.UUID(f"{time.time_ns() // 1_000_000:012x}7{uuid.uuid4().hex[13:]}"))


def checked_key(key: object) -> str:
    if not (isinstance(key, str) and (stripped := key.strip()) and key.isascii() and stripped.isprintable()):
        raise ValueError(f"key: expected a string of printable ASCII characters, got {key!r}")
    return stripped


def account_filter(account: str) -> str | None:
    if account is None:
        raise TypeError("account: expected a string; omit it for all accounts")
    return None if account is ANY_ACCOUNT else account


def path_number(number: int | Decimal) -> str:
    """A database driver can return an id as a Decimal. Text is refused, because "7/cancel?" would change the route."""
    if not isinstance(number, Decimal):
        return f"{number:d}"
    if number.is_finite() and number == number.to_integral_value():
        return f"{number:.0f}"
    raise ValueError(f"expected a whole number, got {number!r}")


def path_segment(name: str) -> str:
    if not isinstance(name, str):
        raise TypeError(f"expected a string, got {name!r}")
    # HTTP clients remove these from a path, which then names something else.
    if name in ("", ".", ".."):
        raise ValueError(f"invalid name {name!r}")
    return quote(name, safe="")
