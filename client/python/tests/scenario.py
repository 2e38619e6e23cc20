"""The same steps as in client/typescript/tests. tests/e2e/api/packages.rs runs them and kills processes."""

import logging
import multiprocessing
import os
import socket
import sys
import threading
import time
from decimal import Decimal
from uuid import UUID

from stock_bazaar import Bazaar, BazaarError, FeedReset, Rejected, UnknownOutcome, response_info

URLS, CA = sys.argv[1:], "certs/ca.pem"
bazaar = Bazaar(*URLS, token="test\n", ca=CA)


def failure(expected, call):
    try:
        call()
    except BazaarError as error:
        assert type(error) is expected, repr(error)
        assert error.request_id in str(error)
        return error
    raise AssertionError(f"no {expected}")


def buy(name, quantity):
    return {"name": name, "type": "buy", "quantity": quantity}


# A float cannot represent this total.
bazaar.change_stock({"action": "list", "name": "A/B +", "price": Decimal("999999999.99"), "quantity": 10**9})
hold = bazaar.create_basket({"lines": [buy("A/B +", 10**9 - 1)], "hold_seconds": 600, "account": "a/b"}, key="cart")
assert hold["total"] == Decimal("999999998990000000.01")
assert bazaar.get_stock("A/B +")["quantity"] == 1
assert failure(Rejected, lambda: bazaar.confirm_basket(hold["id"], {"version": 2})).kind == "basket_changed"
paid = {"version": hold["version"]}
assert failure(BazaarError, lambda: bazaar.confirm_basket(hold["id"], paid, cluster_id="other")).kind == "wrong_cluster"
assert bazaar.confirm_basket(hold["id"], paid) == bazaar.confirm_basket(hold["id"])
assert failure(Rejected, lambda: bazaar.confirm_basket(hold["id"], paid)).kind == "basket_confirmed"
assert [position["quantity"] for position in bazaar.list_positions("a/b")] == [10**9 - 1]
assert bazaar.return_basket(hold["id"])["total"] == Decimal("-999999998990000000.01")

assert failure(Rejected, lambda: bazaar.create_order(buy("S1", 10**9))).kind == "insufficient_quantity"
assert failure(BazaarError, lambda: bazaar.create_order(buy("S1", 0))).kind == "invalid_request"
assert failure(BazaarError, lambda: bazaar.get_stock("Nobody")).kind == "stock_not_found"
assert failure(BazaarError, lambda: Bazaar(*URLS, ca=CA).get_stock("S1")).kind == "unauthenticated"
unreachable = Bazaar("https://127.0.0.1:1", retry_seconds=0)
key = failure(UnknownOutcome, lambda: unreachable.create_order(buy("S1", 1))).key
assert bazaar.create_order(buy("S1", 1), key=key)["number"] == bazaar.create_order(buy("S1", 1), key=key)["number"]
assert failure(BazaarError, lambda: bazaar.create_order(buy("S1", 2), key=key)).kind == "key_reused"
assert response_info(bazaar.create_order(buy("S1", 1), key=key)).replayed
assert str(UUID(key)) == key and UUID(key).version == 7
assert abs((UUID(key).int >> 80) / 1000 - time.time()) < 600
assert bazaar.get_order_by_key(key)["name"] == "S1"
assert bazaar.get_order_by_key("cart")["type"] == "basket"
batch = bazaar.create_orders({"orders": [{**buy("S1", 1), "key": "b1"}, {**buy("Nobody", 1), "key": "b2"}]})
assert ["error" in result for result in batch] == [False, True]
assert [order["number"] for order in bazaar.list_orders(order="desc", after=1, page_size=1)] == [4, 3, 2]
names = ["P1", "P2", "P3"]
holds = []
for name in names:
    bazaar.change_stock({"action": "list", "name": name, "price": Decimal(1), "quantity": 1})
    holds.append(bazaar.create_basket({"lines": [buy(name, 1)], "hold_seconds": 600, "account": "p"})["id"])
assert [stock["name"] for stock in bazaar.list_stocks(prefix="P", page_size=1)] == names
assert [position["name"] for position in bazaar.list_positions("p", page_size=1)] == names
assert [basket["id"] for basket in bazaar.list_baskets(account="p", page_size=1)] == holds
assert [event["changes"][0]["name"] for event in bazaar.list_events(account="p", page_size=1)] == names
assert next(bazaar.stream_orders(3))[1]["number"] == 4
stock = bazaar.get_stock("S1")
assert bazaar.get_stock("S1", if_none_match=response_info(stock).etag) is None
count = {
    "action": "set",
    "name": "S1",
    "on_hand": 5000,
    "since": {"version": stock["version"], "on_hand": stock["on_hand"]},
}
assert failure(Rejected, lambda: bazaar.change_stock(count, cluster_id="another")).kind == "stock_changed"
bazaar.change_stock(count, cluster_id=response_info(stock).cluster_id)
changes = [
    {"action": "list", "name": "Batch", "price": Decimal("999999999.99"), "quantity": 1},
    {"action": "restock", "name": "Batch", "quantity": 10, "key": "delivery"},
    {"action": "restock", "name": "Nobody", "quantity": 1},
    {"action": "restock", "name": "Batch", "quantity": 100},
]
key = failure(UnknownOutcome, lambda: unreachable.change_stocks({"changes": changes})).key
results = bazaar.change_stocks({"changes": changes}, key=key)
assert ["error" in result for result in results] == [False, False, True, False]
assert results[2]["error"]["kind"] == "stock_not_found"
assert bazaar.change_stocks({"changes": changes}, key=key) == results
assert [bazaar.get_order_by_key(it)["type"] for it in ["delivery", f"{key}/3"]] == ["stock_change"] * 2
# A new call repeats only the change that has no key.
bazaar.change_stocks({"changes": changes[1:]})
stock = bazaar.get_stock("Batch")
assert (stock["price"], stock["quantity"]) == (Decimal("999999999.99"), 211)
assert bazaar.change_stocks({"changes": []}) == []
bazaar.change_stock({"action": "remove", "name": "Batch"})
assert [stock["name"] for stock in bazaar.list_stocks(removed=True)] == ["Batch"]
bazaar.get_readiness()
bazaar.get_liveness()

for mistake in [
    lambda: bazaar.create_order(buy("S1", 1), key=None),
    lambda: bazaar.change_stocks({"changes": changes}, key=None),
    lambda: bazaar.change_stocks({"changes": [{**changes[3], "key": None}]}),
    lambda: bazaar.change_stocks({"changes": [{**changes[0], "price": Decimal("1.005")}]}),
    lambda: bazaar.stream_events(None),
    lambda: bazaar.list_orders(account=None),
    lambda: Bazaar(*URLS, token="secret\nword"),
    lambda: Bazaar("https://user:secret@127.0.0.1"),
    lambda: Bazaar(*URLS, "http://10.0.0.1", token="secret"),
    lambda: Bazaar("HTTP://127.0.0.1.example", token="secret"),
]:
    try:
        mistake()
        raise AssertionError("a mistake was accepted")
    except (TypeError, ValueError) as error:
        assert "secret" not in str(error)
Bazaar("http://localhost", "http://127.0.0.2", "http://[::1]", "https://shop.example", token="secret")
Bazaar("http://shop.example", token="secret", token_over_http=True)
Bazaar("http://shop.example")

# Only transient errors are retried, and each retry is logged.
retries = []
logging.getLogger("stock_bazaar").addFilter(retries.append)
failure(BazaarError, lambda: Bazaar(URLS[0]).create_order(buy("S1", 1)))
failure(BazaarError, lambda: next(Bazaar(URLS[0]).stream_events()))
assert not retries
with socket.create_server(("127.0.0.1", 0)) as server:
    url = f"http://127.0.0.1:{server.getsockname()[1]}"
    # A rejection says nothing about the previous attempt.
    threading.Thread(target=lambda: server.accept()[0].recv(1)).start()
    revoked = Bazaar(url, URLS[0], token="revoked", ca=CA)
    assert failure(UnknownOutcome, lambda: revoked.create_order(buy("S1", 1))).kind == "unauthenticated"
    assert len(retries) == 1
    failure(UnknownOutcome, lambda: Bazaar(url, retry_seconds=3600).create_order(buy("S1", 1), timeout=0.1))


def quantity_bought(quantity):
    return bazaar.create_order(buy("S1", quantity))["quantity"]


# Each call gets its own result or error, in forked processes and alongside many streams.
streams = [bazaar.stream_events() for _ in range(110)]
assert all(next(stream)[1]["number"] == 1 for stream in streams)
bazaar.get_stock("S1")
with multiprocessing.get_context("fork").Pool(4) as pool:
    assert pool.map(quantity_bought, range(1, 41), 1) == list(range(1, 41))
    assert response_info(pool.apply(bazaar.get_stock, ["S1"])).cluster_id
    assert (
        failure(UnknownOutcome, lambda: pool.apply(unreachable.create_order, [buy("S1", 1)], {"key": "k"})).key == "k"
    )
for stream in streams:
    stream.close()
failure(FeedReset, lambda: next(bazaar.stream_events("1@another-cluster")))


def show(what, order):
    # A single write, because both threads print.
    os.write(1, f"{what} {order['number']}\n".encode())


def follow():
    for _, event in bazaar.stream_events():
        if event["type"] == "stock_changed" and event.get("reference") == "end":
            return
        if event["type"] == "order" and event["order"]["name"] == "S2":
            show("followed", event["order"])


follower = threading.Thread(target=follow, daemon=True)
follower.start()
traded = []
while not os.path.exists("stop"):
    traded.append(bazaar.create_order(buy("S2", 1)))
    show("traded", traded[-1])
assert [order["number"] for order in bazaar.list_orders(name="S2")] == [order["number"] for order in traded]
bazaar.change_stock({"action": "set", "name": "S2", "open": False, "reference": "end"})
follower.join()
