"""The requests, and the rules for repeating them."""

import itertools
import json
import random
import ssl
import time
import uuid
from collections.abc import Iterator
from decimal import Decimal
from typing import Any, Self
from urllib.parse import quote

import httpx

from . import types
from .errors import BazaarError, FeedReset, Rejected, UnknownOutcome

# A frontend itself retries for 10 seconds.
ATTEMPT_TIMEOUT = httpx.Timeout(15, connect=3)
PAUSE_SECONDS_MIN, PAUSE_SECONDS_MAX = 0.05, 1.0


class Bazaar:
    """A client of the frontends at `urls`. Threads can share it.

    `authority` is the path of `authority.pem`, for TLS. A call tries each frontend, and goes on for `retry_seconds`.

    Each change takes a `key`, and happens at most once for it. Without one, each call gets its own. Pass a key that
    you have saved if your program may repeat the call, for example after a crash.
    """

    def __init__(self, *urls: str, token: str | None = None, authority: str | None = None, retry_seconds: float = 30):
        if not urls or not all(url.startswith(("http://", "https://")) for url in urls):
            raise ValueError("expected the URLs of frontends, such as http://127.0.0.1:8080")
        self._urls = [url.rstrip("/") for url in urls]
        self._current = 0
        self._retry_seconds = retry_seconds
        self._http = httpx.Client(
            headers={"Authorization": f"Bearer {token}"} if token else {},
            verify=ssl.create_default_context(cafile=authority),
            timeout=ATTEMPT_TIMEOUT,
        )
        self.cluster_id: str | None = None
        """The cluster of the last response. Save it with order numbers: a restore can use them again."""

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        self._http.close()

    def get_stock(self, name: str) -> types.Stock:
        return self._get(f"/stocks/{_segment(name)}")

    def list_stocks(self, *, prefix: str | None = None) -> Iterator[types.Stock]:
        return self._items("/stocks", prefix=prefix, limit=1000)

    def change_stock(self, body: types.StockChangeBody, *, key: str | None = None) -> types.StockChange:
        """Lists, counts, reprices or closes a stock. Needs a token with the scope `manage`."""
        return self._post("/admin/stocks", body, body.get("key") if key is None else key)

    def create_order(self, body: types.TradeBody, *, key: str | None = None) -> types.Order:
        return self._post("/orders", body, key)

    def get_order(self, number: int, *, cluster_id: str | None = None) -> types.Order:
        return self._get(f"/orders/{number:d}", cluster_id)

    def list_orders(self, *, name: str | None = None, account: str | None = None) -> Iterator[types.Order]:
        return self._items("/orders", name=name, account=account)

    def return_order(
        self, number: int, body: types.ReturnBody | None = None, *, key: str | None = None, cluster_id: str | None = None
    ) -> types.Order:
        return self._post(f"/orders/{number:d}/returns", body or {}, key, cluster_id)

    def create_basket(self, body: types.BasketBody, *, key: str | None = None) -> types.Basket:
        """Trades all lines or none, or holds them. A repeated call returns the basket as it is now."""
        return self._post("/baskets", body, key)

    def get_basket(self, id: int) -> types.Basket:
        return self._get(f"/baskets/{id:d}")

    def list_baskets(self, *, account: str | None = None) -> Iterator[types.Basket]:
        """The open holds."""
        return self._items("/baskets", account=account)

    def confirm_basket(self, id: int, *, key: str | None = None) -> types.Basket:
        """Safe to repeat without a key, because a hold ends only once. Never pass the key that made the basket."""
        return self._post(f"/baskets/{id:d}/confirm", {}, key)

    def cancel_basket(self, id: int, *, key: str | None = None) -> types.Basket:
        """Safe to repeat without a key, like `confirm_basket`."""
        return self._post(f"/baskets/{id:d}/cancel", {}, key)

    def change_basket(self, id: int, body: types.BasketChangeBody, *, key: str | None = None) -> types.Basket:
        return self._post(f"/baskets/{id:d}/change", body, key)

    def return_basket(
        self, id: int, body: types.BasketReturnBody | None = None, *, key: str | None = None
    ) -> types.BasketReturn:
        return self._post(f"/baskets/{id:d}/returns", body or {}, key)

    def list_positions(self, account: str) -> Iterator[types.Position]:
        for page in self._pages(f"/accounts/{_segment(account)}", {}):
            yield from page["positions"]

    def list_events(self, *, name: str | None = None, account: str | None = None) -> Iterator[types.Event]:
        return self._items("/events", name=name, account=account)

    def stream_events(self, after: str = "0", *, account: str | None = None) -> Iterator[tuple[str, types.Event]]:
        """Yields each event after a position once, with its own position, and waits for new ones through any outage.

        The default is the beginning. Save the position to continue later. Raises `FeedReset` if the cluster was restored since.
        """
        for attempt in self._attempts(float("inf")):
            query = _given({"after": after, "account": account})
            try:
                with self._http.stream("GET", attempt + "/events/stream", params=query) as response:
                    if response.status_code != 200:
                        response.read()
                        if _is_temporary(response):
                            continue
                        raise BazaarError(*_failure(response))
                    for event in _server_sent_events(response):
                        after = event["id"]
                        if event["event"] == "reset":
                            raise FeedReset(after)
                        if event["event"] != "start":
                            yield after, _parse(event["data"])
            except httpx.TransportError:
                continue

    def _get(self, path: str, cluster_id: str | None = None) -> Any:
        return self._send(path, cluster_id)["data"]

    def _post(self, path: str, body: object, key: str | None = None, cluster_id: str | None = None) -> Any:
        content = json.dumps(body, default=_price, allow_nan=False)
        key = str(uuid.uuid4()) if key is None else key.strip()
        if not (key and key.isascii() and key.isprintable()):
            raise ValueError(f"expected a key of printable ASCII characters, got {key!r}")
        return self._send(path, cluster_id, key=key, content=content)["data"]

    def _items(self, path: str, **query: object) -> Iterator[Any]:
        for page in self._pages(path, query):
            yield from page

    def _pages(self, path: str, query: dict[str, object]) -> Iterator[Any]:
        cluster_id = None
        while True:
            page = self._send(path, cluster_id, query=_given(query))
            yield page["data"]
            if page["next_after"] is None:
                return
            query["after"], cluster_id = page["next_after"], page["cluster_id"]

    def _send(
        self, path: str, cluster_id: str | None, *, query: Any = None, key: str | None = None, content: str | None = None
    ) -> dict[str, Any]:
        """Returns the body of the response, with its `cluster_id`."""
        headers = _given({"X-Cluster-Id": cluster_id, "Idempotency-Key": key, "Content-Type": key and "application/json"})
        method = "GET" if key is None else "POST"
        reason, error = "", None
        for number, url in enumerate(self._attempts(self._retry_seconds)):
            try:
                response = self._http.request(method, url + path, params=query, headers=headers, content=content)
                if response.status_code == 200:
                    cluster = response.headers.get("X-Cluster-Id")
                    self.cluster_id = cluster or self.cluster_id
                    return {**_parse(response.text), "cluster_id": cluster}
            except (httpx.RequestError, json.JSONDecodeError) as failure:
                reason, error = f"{url}: {failure!r}", None
                continue
            reason, error = _failure(response)
            if _is_temporary(response):
                continue
            # A reused key is a mistake of the caller, whose other request may well have succeeded.
            if key and error and error.get("outcome") == "not_applied" and error["kind"] != "key_reused":
                raise Rejected(reason, error)
            # A proxy may have passed the request on. And a token can be revoked after an attempt that has succeeded.
            if error is None or number > 0:
                break
            raise BazaarError(reason, error)
        raise BazaarError(reason, error) if key is None else UnknownOutcome(key, reason, error)

    def _attempts(self, seconds: float) -> Iterator[str]:
        """Yields the frontend for each attempt. Later calls start with the one that has worked."""
        deadline, pause = time.monotonic() + seconds, PAUSE_SECONDS_MIN
        current = self._current
        for attempts in itertools.count(1):
            yield self._urls[current]
            current = self._current = (current + 1) % len(self._urls)
            if time.monotonic() >= deadline and attempts >= len(self._urls):
                return
            time.sleep(random.uniform(pause / 2, pause))
            pause = min(2 * pause, PAUSE_SECONDS_MAX)


def _parse(text: str) -> Any:
    return json.loads(text, parse_float=Decimal)


def _price(value: object) -> float:
    """A valid price has at most 12 digits, so its float is written with exactly those."""
    if not isinstance(value, Decimal) or not value.is_finite() or value != round(value, 2):
        raise ValueError(f"expected a price with at most two decimals, got {value!r}")
    return float(value)


def _segment(name: str) -> str:
    # HTTP clients remove these from a path, which then names something else.
    if name in ("", ".", ".."):
        raise ValueError(f"invalid name {name!r}")
    return quote(name, safe="")


def _given(fields: dict[str, Any]) -> dict[str, Any]:
    return {name: value for name, value in fields.items() if value is not None}


def _is_temporary(response: httpx.Response) -> bool:
    return response.status_code >= 500 or response.status_code in (408, 429)


def _failure(response: httpx.Response) -> tuple[str, types.ApiError | None]:
    try:
        error = _parse(response.text)["error"]
        return error["message"], error if "kind" in error else None
    except (ValueError, KeyError, TypeError):
        # It comes from a proxy.
        return f"{response.url}: status {response.status_code}", None


def _server_sent_events(response: httpx.Response) -> Iterator[dict[str, str]]:
    """Only an empty line ends an event, so a broken connection cannot yield half of one."""
    rest = b""
    for chunk in response.iter_bytes():
        *events, rest = (rest + chunk).split(b"\n\n")
        for event in events:
            fields = {name: value.strip() for name, _, value in (line.partition(":") for line in event.decode().split("\n"))}
            if "id" in fields:
                yield fields
