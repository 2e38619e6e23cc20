# Generated from async_client.py by scripts/build/client-types. Do not edit.

import os
from collections.abc import Generator, Iterator, Mapping
from typing import Any, Literal, Self, cast, overload

from . import types
from ._arguments import ANY_ACCOUNT, ANY_VERSION, NEW_KEY, account_filter, checked_key, new_key, path_number, path_segment
from ._transport import Transport
from ._calls import Request
from ._json import encode
from .response import each_with_info, with_info


class Bazaar:
    """A client of the frontends at `urls`. Create one and share it, because creating it loads certificates.

    `Bazaar` blocks. Threads, forked processes and process pools can share it. `AsyncBazaar` has the same methods for
    asyncio, and tasks can share it.

    `ca` is the path of `ca.pem`, for TLS. A call tries each frontend and keeps retrying for `retry_seconds`.
    The token goes to other machines only with TLS, unless you set `token_over_http`.

    At most 64 calls are in flight. Further calls wait, and only their `timeout` ends that wait. Streams
    do not count.

    These arguments mean the same in all methods:

    - `key`: a change happens at most once for it. Pass a key that you have saved if you may retry the call,
      for example after a crash. `AsyncBazaar` requires it, because a cancelled task cannot return a key. `Bazaar` makes
      one for each call that has none. If `KeyboardInterrupt` ends that call, its `__cause__` has the `key`.
    - `timeout`: total seconds for all attempts, instead of `retry_seconds`. For a list, it applies per page.
      If a response stalls within its headers, a blocking call can take up to twice as long.
    - `cluster_id`: the cluster from which you have an order number or a version; see `response_info`.
    - `after`: a list starts after the item with this number, id or name, and continues through all pages.
    """

    def __init__(
        self,
        *urls: str,
        token: str | None = None,
        ca: str | os.PathLike[str] | None = None,
        retry_seconds: float = 30,
        token_over_http: bool = False,
    ):
        self._transport = Transport(urls, token, ca, retry_seconds, token_over_http)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Ends all streams, including those in other threads or tasks. Later calls raise `BazaarError`.

        A call in flight still gets its pending response, but does not retry. This does not wait for it.
        """
        self._transport.close()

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
        request = Request(f"/stocks/{path_segment(name)}", {"consistency": consistency}, headers, timeout)
        return cast(types.Stock | None, self._data(request))

    def list_stocks(
        self,
        *,
        prefix: str | None = None,
        removed: bool = False,
        after: str | None = None,
        consistency: Literal["stale"] | None = None,
        page_size: int = 1000,
        timeout: float | None = None,
    ) -> Iterator[types.Stock]:
        """With `removed`, lists the removed stocks instead."""
        query = {"prefix": prefix, "removed": "true" if removed else None, "after": after, "consistency": consistency}
        return self._items("/stocks", None, timeout, **query, limit=page_size)

    def change_stock(
        self,
        body: types.StockChangeBody,
        *,
        key: str = NEW_KEY,
        cluster_id: str | None = None,
        timeout: float | None = None,
    ) -> types.StockChange:
        """Lists, counts, reprices or closes a stock. Needs a token with the `manage` scope."""
        if "key" in body and key is NEW_KEY:
            key = cast(str, body["key"])
        return cast(types.StockChange, self._post("/admin/stocks", body, key, timeout, cluster_id))

    def change_stocks(
        self,
        body: types.StockBatchBody,
        *,
        key: str = NEW_KEY,
        cluster_id: str | None = None,
        timeout: float | None = None,
    ) -> list[types.StockBatchResult]:
        """Up to 1,000 changes, each with its own result. A failed change's result has an `error` field.

        A change without a key of its own gets "KEY/INDEX", so a retry needs the same changes in the same order.
        """
        key = new_key() if key is NEW_KEY else checked_key(key)
        changes = [
            {**change, "key": checked_key(change.get("key", f"{key}/{index}"))}
            for index, change in enumerate(body["changes"])
        ]
        if not changes:
            return []
        return self._batch("/admin/stocks/batch", {**body, "changes": changes}, key, timeout, cluster_id)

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
        """Each trade has its own key and its own result. A failed trade's result has an `error` field."""
        keys = [checked_key(order.get("key")) for order in body["orders"]]
        if not keys:
            return []
        return self._batch("/orders/batch", body, keys[0], timeout, cluster_id)

    def get_order(
        self, number: int, *, cluster_id: str | None = None, timeout: float | None = None
    ) -> types.Order:
        request = Request(f"/orders/{path_number(number)}", {}, {"X-Cluster-Id": cluster_id}, timeout)
        return cast(types.Order, self._data(request))

    def get_order_by_key(self, key: str, *, timeout: float | None = None) -> types.KeyResult:
        """The outcome of any change. The `type` of the result says which form it has.

        After the error `key_not_found`, a request in flight can still happen.
        """
        return cast(types.KeyResult, self._data(Request(f"/orders/by-key/{path_segment(key)}", timeout=timeout)))

    def list_orders(
        self,
        *,
        name: str | None = None,
        account: str = ANY_ACCOUNT,
        after: int | None = None,
        before: int | None = None,
        order: Literal["asc", "desc"] = "asc",
        cluster_id: str | None = None,
        page_size: int = 1000,
        timeout: float | None = None,
    ) -> Iterator[types.Order]:
        query = {"name": name, "account": account_filter(account), "after": after, "before": before, "order": order}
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
        path = f"/orders/{path_number(number)}/returns"
        return cast(types.Order, self._post(path, body, key, timeout, cluster_id))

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
        """Trades all lines or none, or holds them. A retry returns the basket as it is now."""
        return cast(types.Basket, self._post("/baskets", body, key, timeout))

    def get_basket(self, id: int, *, timeout: float | None = None) -> types.Basket:
        return cast(types.Basket, self._data(Request(f"/baskets/{path_number(id)}", timeout=timeout)))

    def list_baskets(
        self,
        *,
        account: str = ANY_ACCOUNT,
        made_by: str | None = None,
        after: int | None = None,
        page_size: int = 1000,
        timeout: float | None = None,
    ) -> Iterator[types.Basket]:
        """The open holds. `made_by` is the name of a token, and needs the `admin` scope."""
        return self._items(
            "/baskets", None, timeout, account=account_filter(account), token=made_by, after=after, limit=page_size
        )

    def confirm_basket(
        self,
        id: int,
        body: types.ConfirmBody = {},
        *,
        key: str = NEW_KEY,
        cluster_id: str | None = None,
        timeout: float | None = None,
    ) -> types.Basket:
        """Pass the `version` that the hold had when the payment began, and one key per payment. At most one succeeds."""
        path = f"/baskets/{path_number(id)}/confirm"
        return cast(types.Basket, self._post(path, body, key, timeout, cluster_id))

    def cancel_basket(self, id: int, *, key: str = NEW_KEY, timeout: float | None = None) -> types.Basket:
        """Safe to retry without a key, because a hold ends only once."""
        return cast(types.Basket, self._post(f"/baskets/{path_number(id)}/cancel", {}, key, timeout))

    def change_basket(
        self, id: int, body: types.BasketChangeBody, *, key: str = NEW_KEY, timeout: float | None = None
    ) -> types.Basket:
        return cast(types.Basket, self._post(f"/baskets/{path_number(id)}/change", body, key, timeout))

    def return_basket(
        self,
        id: int,
        body: types.BasketReturnBody = {},
        *,
        key: str = NEW_KEY,
        cluster_id: str | None = None,
        timeout: float | None = None,
    ) -> types.BasketReturn:
        """The `total` of the result is negative. A retry returns it again, so give the refund a key too."""
        path = f"/baskets/{path_number(id)}/returns"
        return cast(types.BasketReturn, self._post(path, body, key, timeout, cluster_id))

    def list_positions(
        self, account: str, *, after: str | None = None, page_size: int = 1000, timeout: float | None = None
    ) -> Iterator[types.Position]:
        return self._items(f"/accounts/{path_segment(account)}", None, timeout, after=after, limit=page_size)

    # Events

    def list_events(
        self,
        *,
        name: str | None = None,
        account: str = ANY_ACCOUNT,
        after: int | None = None,
        since: str | None = None,
        cluster_id: str | None = None,
        page_size: int = 1000,
        timeout: float | None = None,
    ) -> Iterator[types.Event]:
        """`since` is a time, such as "2026-03-01T09:30:00Z"."""
        query = {"name": name, "account": account_filter(account), "after": after, "since": since}
        return self._items("/events", cluster_id, timeout, **query, limit=page_size)

    def stream_events(
        self,
        after: str | int = "0",
        *,
        account: str = ANY_ACCOUNT,
        cluster_id: str | None = None,
        timeout: float | None = None,
    ) -> Generator[tuple[str, types.Event], None, None]:
        """Yields each event after a cursor once, with its own cursor. Save that to resume later.

        "0" is the beginning, and "now" is the moment at which you start to iterate. Once the stream has connected, it
        waits through any outage. It raises `BazaarError` after `timeout`, and `FeedReset` if the cluster was restored.
        It ends when the client is closed.
        """
        return self._stream("/events/stream", after, account, cluster_id, timeout)

    # The service

    def get_token(self, *, timeout: float | None = None) -> types.Token:
        """What this client's token permits."""
        return cast(types.Token, self._data(Request("/token", timeout=timeout)))

    def get_leader(self, *, timeout: float | None = None) -> types.Leader:
        return cast(types.Leader, self._data(Request("/leader", timeout=timeout)))

    def get_readiness(self, *, timeout: float | None = None) -> None:
        """Returns as soon as a frontend accepts trades."""
        self._transport.send(Request("/readyz", {"trading": "true"}, timeout=timeout, accept="text/plain"))

    def get_liveness(self, *, timeout: float | None = None) -> None:
        """Returns as soon as a frontend is up."""
        self._transport.send(Request("/livez", timeout=timeout, accept="text/plain"))

    def get_description(self, *, timeout: float | None = None) -> dict[str, Any]:
        """The OpenAPI description."""
        return dict((self._transport.send(Request("/openapi.json", timeout=timeout)))[0])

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
        key = new_key() if key is NEW_KEY else checked_key(key)
        headers = {
            "Content-Type": "application/json",
            "Idempotency-Key": key,
            "X-Cluster-Id": cluster_id,
            "If-Match": if_match,
        }
        return self._data(Request(path, {}, headers, timeout, key, encode(body)))

    def _batch(
        self, path: str, body: object, key: str, timeout: float | None, cluster_id: str | None
    ) -> list[Any]:
        """The keys are in the body. `key` only goes into `UnknownOutcome`."""
        headers = {"Content-Type": "application/json", "X-Cluster-Id": cluster_id}
        results, info = self._transport.send(Request(path, {}, headers, timeout, key, encode(body)))
        return list(each_with_info(results["data"], info))

    def _items(
        self, path: str, cluster_id: str | None, timeout: float | None, /, **query: object
    ) -> Iterator[Any]:
        cursor = "before" if query.get("order") == "desc" else "after"
        while True:
            page, info = self._transport.send(Request(path, query, {"X-Cluster-Id": cluster_id}, timeout))
            items = page["data"]
            for item in each_with_info(items if isinstance(items, list) else items["positions"], info):
                yield item
            # After a restore, the next page must fail, and not continue in another history.
            query[cursor], cluster_id = page.get(f"next_{cursor}"), info.cluster_id
            if query[cursor] is None:
                return

    def _stream(
        self, path: str, after: str | int, account: str, cluster_id: str | None, timeout: float | None
    ) -> Generator[tuple[str, Any], None, None]:
        if not isinstance(after, (str, int)):
            raise TypeError(f'after: expected a cursor, "0" or "now", got {after!r}')
        query = {"after": None if after == "now" else after, "account": account_filter(account)}
        # An error, because a loop that reopens its stream whenever it ends would otherwise spin.
        self._transport.refuse_if_closed()
        return self._transport.run(
            Request(path, query, {"X-Cluster-Id": cluster_id}, timeout, accept="text/event-stream", is_stream=True)
        )
