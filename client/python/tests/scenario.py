"""The same steps as in client/typescript/tests. tests/e2e/api/packages.rs runs them, and kills processes."""

import os
import sys
import threading
from decimal import Decimal

from stock_bazaar import Bazaar, BazaarError, FeedReset, Rejected, UnknownOutcome

URLS, AUTHORITY = sys.argv[1:], "certs/authority.pem"
bazaar = Bazaar(*URLS, token="test", authority=AUTHORITY)


def failure(expected, call):
    try:
        call()
    except BazaarError as error:
        assert type(error) is expected, repr(error)
        return error
    raise AssertionError(f"no {expected}")


def buy(name, quantity):
    return {"name": name, "type": "buy", "quantity": quantity}


# A float cannot hold this total.
bazaar.change_stock({"action": "list", "name": "A/B +", "price": Decimal("999999999.99"), "quantity": 10**9})
hold = bazaar.create_basket({"lines": [buy("A/B +", 10**9 - 1)], "hold_seconds": 600, "account": "a/b"}, key="cart")
assert hold["total"] == Decimal("999999998990000000.01")
assert bazaar.get_stock("A/B +")["quantity"] == 1
assert bazaar.confirm_basket(hold["id"]) == bazaar.confirm_basket(hold["id"])
assert [position["quantity"] for position in bazaar.list_positions("a/b")] == [10**9 - 1]
assert bazaar.return_basket(hold["id"])["total"] == Decimal("-999999998990000000.01")

assert failure(Rejected, lambda: bazaar.create_order(buy("S1", 10**9))).kind == "insufficient_quantity"
assert failure(BazaarError, lambda: bazaar.create_order(buy("S1", 0))).kind == "invalid_request"
assert failure(BazaarError, lambda: bazaar.get_stock("Nobody")).kind == "stock_not_found"
assert failure(BazaarError, lambda: Bazaar(*URLS, authority=AUTHORITY).get_stock("S1")).kind == "unauthenticated"
unreachable = Bazaar("https://127.0.0.1:1", retry_seconds=0)
key = failure(UnknownOutcome, lambda: unreachable.create_order(buy("S1", 1))).key
assert bazaar.create_order(buy("S1", 1), key=key)["number"] == bazaar.create_order(buy("S1", 1), key=key)["number"]
assert failure(BazaarError, lambda: bazaar.create_order(buy("S1", 2), key=key)).kind == "key_reused"
# A refusal says nothing about the attempt before it.
revoked = Bazaar("https://127.0.0.1:1", URLS[0], token="revoked", authority=AUTHORITY)
assert failure(UnknownOutcome, lambda: revoked.create_order(buy("S1", 1))).kind == "unauthenticated"
failure(FeedReset, lambda: next(bazaar.stream_events("1@another-cluster")))


def show(what, order):
    # In one piece, because both threads write.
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
