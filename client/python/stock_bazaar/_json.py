"""Reads and writes JSON with the json module's C code. Money never passes through a float."""

import json
import os
import re
from collections.abc import Mapping
from decimal import Decimal
from functools import lru_cache

# The json module cannot write a Decimal as a number. So it writes a string between two marks, and `encode` removes the
# marks with the quotes. The mark is random and never sent, so no other string has it.
_MARK = os.urandom(16).hex()
# Quotes inside a string are escaped, so this matches only real fields.
_MONEY_STRING = re.compile(r'([{,]"(price|limit_price)":)"((?:[^"\\]|\\.)*)"')
_DIGITS_MAX = 26


def _amount(value: Decimal) -> str:
    if value.is_finite() and value.adjusted() < _DIGITS_MAX and Decimal(text := f"{value:.2f}") == value:
        return text
    raise ValueError(f"expected an amount with at most two decimals, got {value!r}")


def _encodable(value: object) -> object:
    if isinstance(value, Decimal):
        # A database driver can return a quantity as a Decimal too. Only an integer is valid for both that and money.
        return f"{_MARK}{_amount(value).removesuffix('.00')}{_MARK}"
    if isinstance(value, Mapping):
        return dict(value)
    raise TypeError(f"Object of type {type(value).__name__} is not JSON serializable")


def _unquoted(found: re.Match[str]) -> str:
    start, field, value = found.groups()
    if not re.fullmatch(r"-?[0-9]+(\.[0-9]+)?", value):
        raise ValueError(f'{field}: expected an amount such as "15.99", got {value!r}')
    return start + _amount(Decimal(value))


_write = json.JSONEncoder(separators=(",", ":"), allow_nan=False, check_circular=False, default=_encodable).encode
# Prices repeat in a list, and finding a Decimal is faster than making one.
decode = json.JSONDecoder(parse_float=lru_cache(maxsize=4096)(Decimal)).decode


def encode(body: object) -> bytes:
    text = _write(body)
    if _MARK in text:
        text = text.replace(f'"{_MARK}', "").replace(f'{_MARK}"', "")
    # Money is a string after an application stores it as JSON.
    if 'price":"' in text:
        text = _MONEY_STRING.sub(_unquoted, text)
    return text.encode()
