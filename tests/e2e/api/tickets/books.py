"""What the tests of the example shop share: their clients, and the comparison of money with goods.

mod.rs runs each script with the URL of a frontend and that of the catalog.
"""

import sys
import time
from collections import Counter

import checkout
import payments
from stock_bazaar import Bazaar

bazaar = Bazaar(sys.argv[1], retry_seconds=120)
catalog = Bazaar(sys.argv[2], retry_seconds=120)
checkout.bazaar = bazaar
payments.create_database()


def wait_until(condition):
    deadline = time.monotonic() + 300
    while not (result := condition()):
        assert time.monotonic() < deadline
        time.sleep(0.05)
    return result


def ask_to_kill_the_leader():
    print(".", flush=True)


def are_webhooks_done():
    return not payments.select("webhook_due NOT NULL")


def check_books(payer_of):
    """Each customer's captured money must equal their tickets. `payer_of` says whose card a payment has used."""
    paid, owned, statuses = Counter(), Counter(), Counter()
    for payment in payments.select("true"):
        statuses[payment.status] += 1
        if payment.status == "captured":
            paid[payer_of[payment.id]] += payment.cents
    for order in bazaar.list_orders(name="Ticket"):
        owned[order["account"]] += int(100 * order["price"]) * order["quantity"] * (1 if order["type"] == "buy" else -1)
    assert paid == owned, (paid - owned, owned - paid)
    assert not statuses["authorized"] and statuses["captured"] and statuses["voided"] and statuses["refunded"], statuses
    print(f"payments: {dict(statuses)}; {len(paid)} customers paid {paid.total()} cents for tickets worth {owned.total()}")
