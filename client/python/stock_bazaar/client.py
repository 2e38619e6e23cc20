"""One method for each operation of the HTTP API."""

import json
import os
import uuid
from collections.abc import Generator, Iterator, Mapping
from decimal import Decimal
from enum import Enum
from typing import Any, Literal, Self, cast, overload
from urllib.parse import quote

from . import types
from ._connections import Frontend
from ._transport import Request, Transport
from .response import with_info


class Default(Enum):
    """Defaults that are not None. So a variable that is None by mistake is an error, and does not buy a second time, or
    list the orders of all customers."""

    NEW_KEY = "a new key"
    ANY_ACCOUNT = "any account"
    ANY_VERSION = "any version"


NEW_KEY: Any = Default.NEW_KEY
ANY_ACCOUNT: Any = Default.ANY_ACCOUNT
ANY_VERSION: Any = Default.ANY_VERSION


class Bazaar:
    """A client of the frontends at `urls`. Threads, forked processes and process pools can share it.

    `authority` is the path of `authority.pem`, for TLS. A call tries each frontend, and goes on for `retry_seconds`.
    The token goes to other machines only with TLS, unless you set `token_over_http`.

    These arguments mean the same in all methods:

    - `key`: a change happens at most once for it. Without one, each call gets its own. Pass a key that you have saved
      if your program may repeat the call, for example after a crash.
    - `timeout`: the seconds for all attempts together, in place of `retry_seconds`. A list has them for each page.
      If a response stalls halfway, the call can take up to twice as long.
    - `cluster_id`: the cluster from which you have an order number or a version; see `response_info`.
    - `after`: a list begins after the item with this number, id or name, and goes on through all pages.
    """

    def __init__(
        self,
        *urls: str,
        token: str | None = None,
        authority: str | os.PathLike[str] | None = None,
        retry_seconds: float = 30,
        token_over_http: bool = False,
    ):
        if not urls:
            raise ValueError("expected the URLs of frontends, such as http://127.0.0.1:8080")
        if authority is not None and not os.path.isfile(authority):
            raise ValueError("authority: expected the path of an existing file, such as certs/authority.pem")
        path = None if authority is None else os.path.abspath(authority)
        frontends = [Frontend(url, path) for url in urls]
        for frontend in frontends:
            if token is not None and token_over_http is not True and frontend.is_exposed():
                raise ValueError(f"{frontend.url} would get the token unencrypted; use https, or token_over_http=True")
        self._transport = Transport(frontends, token, retry_seconds)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Closes the idle connections."""
        for frontend in self._transport.frontends:
            frontend.close()

    # Stocks

    @overload
    def get_stock(
        self, name: str, *, consistency: Literal["stale"] | None = None, timeout: float | None = None
    ) -> types.Stock: ...

    @overload
    def get_stock(
        self,
        name: str,
        *,
        if_none_match: str | None,
        consistency: Literal["stale"] | None = None,
        timeout: float | None = None,
    ) -> types.Stock | None: ...

    def get_stock(
        self,
        name: str,
        *,
        if_none_match: str | None = None,
        consistency: Literal["stale"] | None = None,
        timeout: float | None = None,
    ) -> types.Stock | None:
        """Returns None only if the stock still has the ETag in `if_none_match`."""
        headers = {"If-None-Match": if_none_match}
        request = Request(f"/stocks/{_segment(name)}", {"consistency": consistency}, headers, timeout)
        return cast(types.Stock | None, self._data(request))

    def list_stocks(
        self,
        *,
        prefix: str | None = None,
        after: str | None = None,
        consistency: Literal["stale"] | None = None,
        page_size: int = 1000,
        timeout: float | None = None,
    ) -> Iterator[types.Stock]:
        return self._items(
            "/stocks", None, timeout, prefix=prefix, after=after, consistency=consistency, limit=page_size
        )

    def change_stock(
        self,
        body: types.StockChangeBody,
        *,
        key: str = NEW_KEY,
        cluster_id: str | None = None,
        timeout: float | None = None,
    ) -> types.StockChange:
        """Lists, counts, reprices or closes a stock. Needs a token with the scope `manage`."""
        if "key" in body and key is NEW_KEY:
            key = cast(str, body["key"])
        return cast(types.StockChange, self._post("/admin/stocks", body, key, timeout, cluster_id))

    # Orders

    def create_order(
        self,
        body: types.TradeBody,
        *,
        key: str = NEW_KEY,
        if_match: str | None = ANY_VERSION,
        cluster_id: str | None = None,
        timeout: float | None = None,
    ) -> types.Order:
        """With the ETag of a stock in `if_match`, trades only if the stock has not changed."""
        if if_match is None:
            raise TypeError("if_match: expected the ETag from get_stock; leave it out to trade at any version")
        etag = None if if_match is ANY_VERSION else if_match
        return cast(types.Order, self._post("/orders", body, key, timeout, cluster_id, etag))

    def create_orders(
        self, body: types.TradeBatchBody, *, cluster_id: str | None = None, timeout: float | None = None
    ) -> list[types.BatchResult]:
        """Each trade has its own key and its own result. That of a failed one has the field `error`."""
        keys = [_checked_key(order.get("key")) for order in body["orders"]]
        if not keys:
            return []
        headers = {"Content-Type": "application/json", "X-Cluster-Id": cluster_id}
        return list(self._data(Request("/orders/batch", {}, headers, timeout, keys[0], _encode(body))))

    def get_order(self, number: int, *, cluster_id: str | None = None, timeout: float | None = None) -> types.Order:
        return cast(types.Order, self._data(Request(f"/orders/{number:d}", {}, {"X-Cluster-Id": cluster_id}, timeout)))

    def get_order_by_key(self, key: str, *, timeout: float | None = None) -> types.KeyResult:
        """What has become of any change. After the error `key_not_found`, a request that is under way can still happen."""
        return cast(types.KeyResult, self._data(Request(f"/orders/by-key/{_segment(key)}", timeout=timeout)))

    def list_orders(
        self,
        *,
        name: str | None = None,
        account: str = ANY_ACCOUNT,
        after: int | None = None,
        before: int | None = None,
        order: Literal["asc", "desc"] = "asc",
        cluster_id: str | None = None,
        page_size: int = 100,
        timeout: float | None = None,
    ) -> Iterator[types.Order]:
        query = {"name": name, "account": _account(account), "after": after, "before": before, "order": order}
        return self._items("/orders", cluster_id, timeout, **query, limit=page_size)

    def return_order(
        self,
        number: int,
        body: types.ReturnBody = {},
        *,
        key: str = NEW_KEY,
        cluster_id: str | None = None,
        timeout: float | None = None,
    ) -> types.Order:
        return cast(types.Order, self._post(f"/orders/{number:d}/returns", body, key, timeout, cluster_id))

    def stream_orders(
        self,
        after: str | int = "0",
        *,
        account: str = ANY_ACCOUNT,
        cluster_id: str | None = None,
        timeout: float | None = None,
    ) -> Generator[tuple[str, types.Order], None, None]:
        """Like `stream_events`. Orders have their own cursors."""
        return self._stream("/orders/stream", after, account, cluster_id, timeout)

    # Baskets and accounts

    def create_basket(
        self, body: types.BasketBody, *, key: str = NEW_KEY, timeout: float | None = None
    ) -> types.Basket:
        """Trades all lines or none, or holds them. A repeated call returns the basket as it is now."""
        return cast(types.Basket, self._post("/baskets", body, key, timeout))

    def get_basket(self, id: int, *, timeout: float | None = None) -> types.Basket:
        return cast(types.Basket, self._data(Request(f"/baskets/{id:d}", timeout=timeout)))

    def list_baskets(
        self,
        *,
        account: str = ANY_ACCOUNT,
        made_by: str | None = None,
        after: int | None = None,
        page_size: int = 100,
        timeout: float | None = None,
    ) -> Iterator[types.Basket]:
        """The open holds. `made_by` is the name of a token, and needs the scope `admin`."""
        return self._items(
            "/baskets", None, timeout, account=_account(account), token=made_by, after=after, limit=page_size
        )

    def confirm_basket(
        self, id: int, body: types.ConfirmBody = {}, *, key: str = NEW_KEY, timeout: float | None = None
    ) -> types.Basket:
        """Pass the `total` that the hold had when the payment began. Do not use the key that made the basket."""
        return cast(types.Basket, self._post(f"/baskets/{id:d}/confirm", body, key, timeout))

    def cancel_basket(self, id: int, *, key: str = NEW_KEY, timeout: float | None = None) -> types.Basket:
        """Safe to repeat without a key, because a hold ends only once."""
        return cast(types.Basket, self._post(f"/baskets/{id:d}/cancel", {}, key, timeout))

    def change_basket(
        self, id: int, body: types.BasketChangeBody, *, key: str = NEW_KEY, timeout: float | None = None
    ) -> types.Basket:
        return cast(types.Basket, self._post(f"/baskets/{id:d}/change", body, key, timeout))

    def return_basket(
        self, id: int, body: types.BasketReturnBody = {}, *, key: str = NEW_KEY, timeout: float | None = None
    ) -> types.BasketReturn:
        """The `total` of the result is negative. A repeated call returns it again, so give the refund a key too."""
        return cast(types.BasketReturn, self._post(f"/baskets/{id:d}/returns", body, key, timeout))

    def list_positions(
        self, account: str, *, after: str | None = None, page_size: int = 100, timeout: float | None = None
    ) -> Iterator[types.Position]:
        return self._items(f"/accounts/{_segment(account)}", None, timeout, after=after, limit=page_size)

    # Events

    def list_events(
        self,
        *,
        name: str | None = None,
        account: str = ANY_ACCOUNT,
        after: int | None = None,
        since: str | None = None,
        cluster_id: str | None = None,
        page_size: int = 100,
        timeout: float | None = None,
    ) -> Iterator[types.Event]:
        """`since` is a time, such as "2026-03-01T09:30:00Z"."""
        query = {"name": name, "account": _account(account), "after": after, "since": since}
        return self._items("/events", cluster_id, timeout, **query, limit=page_size)

    def stream_events(
        self,
        after: str | int = "0",
        *,
        account: str = ANY_ACCOUNT,
        cluster_id: str | None = None,
        timeout: float | None = None,
    ) -> Generator[tuple[str, types.Event], None, None]:
        """Yields each event after a cursor once, with its own cursor. Save that to continue later.

        "0" is the beginning, and "now" is the moment at which you start to iterate. Once the stream has connected, it
        waits through any outage. It raises `BazaarError` after `timeout`, and `FeedReset` if the cluster was restored.
        """
        return self._stream("/events/stream", after, account, cluster_id, timeout)

    # The service

    def get_token(self, *, timeout: float | None = None) -> types.Token:
        """What this client's token permits."""
        return cast(types.Token, self._data(Request("/token", timeout=timeout)))

    def get_leader(self, *, timeout: float | None = None) -> types.Leader:
        return cast(types.Leader, self._data(Request("/leader", timeout=timeout)))

    def get_readiness(self, *, replica: int | None = None, timeout: float | None = None) -> None:
        """Returns as soon as a frontend takes trades, or reaches this replica."""
        self._transport.send(Request("/readyz", {"replica": replica}, timeout=timeout, accept="text/plain"))

    def get_liveness(self, *, timeout: float | None = None) -> None:
        """Returns as soon as a frontend runs."""
        self._transport.send(Request("/livez", timeout=timeout, accept="text/plain"))

    def get_description(self, *, timeout: float | None = None) -> dict[str, Any]:
        """The OpenAPI description."""
        return dict(self._transport.send(Request("/openapi.json", timeout=timeout))[0])

    def _data(self, request: Request) -> Any:
        body, info = self._transport.send(request)
        return None if body is None else with_info(body["data"], info)

    def _post(
        self,
        path: str,
        body: object,
        key: str,
        timeout: float | None,
        cluster_id: str | None = None,
        if_match: str | None = None,
    ) -> Any:
        if not isinstance(body, Mapping):
            raise TypeError(f"expected a dictionary as the body, got {body!r}")
        key = str(uuid.uuid4()) if key is NEW_KEY else _checked_key(key)
        headers = {
            "Content-Type": "application/json",
            "Idempotency-Key": key,
            "X-Cluster-Id": cluster_id,
            "If-Match": if_match,
        }
        return self._data(Request(path, {}, headers, timeout, key, _encode(body)))

    def _items(self, path: str, cluster_id: str | None, timeout: float | None, /, **query: object) -> Iterator[Any]:
        cursor = "before" if query.get("order") == "desc" else "after"
        while True:
            page, info = self._transport.send(Request(path, query, {"X-Cluster-Id": cluster_id}, timeout))
            items = page["data"]
            yield from with_info(items if isinstance(items, list) else items["positions"], info)
            # After a restore, the next page must fail, and not continue in another history.
            query[cursor], cluster_id = page.get(f"next_{cursor}"), info.cluster_id
            if query[cursor] is None:
                return

    def _stream(
        self, path: str, after: str | int, account: str, cluster_id: str | None, timeout: float | None
    ) -> Generator[tuple[str, Any], None, None]:
        if not isinstance(after, (str, int)):
            raise TypeError(f'after: expected a cursor, "0" or "now", got {after!r}')
        query = {"after": None if after == "now" else after, "account": _account(account)}
        return self._transport.stream(
            Request(path, query, {"X-Cluster-Id": cluster_id}, timeout, accept="text/event-stream")
        )


def _encode(value: object) -> str:
    """The module json cannot write a Decimal, and a float would round large totals."""
    if isinstance(value, Decimal):
        if not value.is_finite() or value != round(value, 2):
            raise ValueError(f"expected an amount with at most two decimals, got {value!r}")
        return f"{value:.2f}"
    if isinstance(value, Mapping):
        return "{" + ",".join(f"{json.dumps(name)}:{_encode(item)}" for name, item in value.items()) + "}"
    if isinstance(value, (list, tuple)):
        return "[" + ",".join(map(_encode, value)) + "]"
    return json.dumps(value, allow_nan=False)


def _checked_key(key: object) -> str:
    if not (isinstance(key, str) and key.strip() and key.isascii() and key.strip().isprintable()):
        raise ValueError(f"key: expected a string of printable ASCII characters, got {key!r}")
    return key.strip()


def _account(account: str) -> str | None:
    if account is None:
        raise TypeError("account: expected a string; leave it out for all accounts")
    return None if account is ANY_ACCOUNT else account


def _segment(name: str) -> str:
    # HTTP clients remove these from a path, which then names something else.
    if name in ("", ".", ".."):
        raise ValueError(f"invalid name {name!r}")
    return quote(name, safe="")
