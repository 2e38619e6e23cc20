"""Plain HTTP access to the frontend that scripts/measure/interfaces names in the environment."""

import http.client
import os
import re
import ssl
import time
from collections.abc import Iterator

URL = os.environ["INTERFACES_URL"]
CA = os.environ["INTERFACES_CA"] or None
TLS = ssl.create_default_context(cafile=CA) if CA else None
RESPONSE_MAX_S = 60
PAGE_ITEMS = 1000


def connect() -> http.client.HTTPConnection:
    address = URL.partition("://")[2]
    if TLS:
        return http.client.HTTPSConnection(address, timeout=RESPONSE_MAX_S, context=TLS)
    return http.client.HTTPConnection(address, timeout=RESPONSE_MAX_S)


def pages(path: str) -> Iterator[bytes]:
    """Yields the pages of a list without parsing them."""
    connection, after = connect(), ""
    while after != "&after=null":
        connection.request("GET", f"{path}?limit={PAGE_ITEMS}{after}")
        page = connection.getresponse().read()
        cursor = re.search(rb'"next_after":"?([^",}]*)', page[-200:])
        if cursor is None:
            raise RuntimeError(f"GET {path} returned no page: {page[:300]!r}")
        after = f"&after={cursor[1].decode()}"
        yield page


def new_key() -> str:
    """Returns an idempotency key that starts with the time: a UUID of version 7."""
    now, noise = f"{time.time_ns() // 10**6:012x}", os.urandom(9).hex()
    return f"{now[:8]}-{now[8:]}-7{noise[:3]}-8{noise[3:6]}-{noise[6:]}"
