"""Every situation that the checkout must handle, and the contract of the provider's calls, with both providers.

Add a row before you change the checkout. The third argument is the `bazaar` binary, for a cluster with default ports.
With `--stripe-test-mode` in its place, the rows that need no restore run against Stripe, with the key in STRIPE_TEST_KEY.
"""

import logging
import os
import secrets
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from decimal import Decimal
from pathlib import Path
from unittest.mock import patch

import checkout
import stripe
from books import bazaar, catalog, wait_until
from providers import Fake, LocalStripe, Stripe
from stock_bazaar import BazaarError, Rejected, ResponseInfo, response_info

# A name, the steps, what the steps report, and at the end: units held, units owned and cents kept. A step is a method of
# Customer with its arguments. The stock has 3 units at $5. A step acts on the newest payment, unless it has an index.
SCENARIOS = [
    ("a purchase, reported twice", "buy 2; finish; finish", "paid paid", (0, 2, 1000)),
    ("an unpaid page", "cart 2; start; finish", "pending", (2, 0, 0)),
    ("an abandoned page", "cart 2; start; lapse; finish", "pending", (2, 0, 0)),
    ("a declined card", "cart 2; start; decline; finish", "pending", (2, 0, 0)),
    ("a late webhook", "buy 2; expire; finish; finish", "hold_expired hold_expired", (0, 0, 0)),
    ("an expired cart is replaced", "cart 3; expire; buy 3; finish", "paid", (0, 3, 1500)),
    ("an emptied cart", "buy 2; cart 0; finish", "basket_cancelled", (0, 0, 0)),
    ("a cart changed before the webhook", "buy 2; cart 1; finish", "basket_changed", (1, 0, 0)),
    ("a renewal at a new price", "buy 2; stock price 9; cart 2; finish", "paid", (0, 2, 1000)),
    ("two tabs pay", "buy 2; buy 2; finish 0; finish", "paid basket_confirmed", (0, 2, 1000)),
    ("an older cart with the same total", "buy 1; cart 2; buy 1; finish 0; finish", "basket_changed paid", (0, 1, 500)),
    ("a rejected change", "buy 2; cart 4; finish", "!basket_rejected paid", (0, 2, 1000)),
    ("a count", "buy 2; stock on_hand 1; finish; cart 2; buy 1; finish", "basket_rejected !basket_rejected paid", (0, 1, 500)),
    ("emptied while another tab pays", "buy 1; finish; empty_late", "paid", (0, 1, 500)),
    ("Pay keeps the price", "cart 2; stock price 9; renew; start; pay; finish", "paid", (0, 2, 1000)),
    ("Pay after another tab has paid", "buy 1; finish; renew; edit 2; edit 0", "paid" + " !basket_confirmed" * 3, (0, 1, 500)),
    ("Pay after the deadline", "cart 1; expire; renew", "!hold_expired", (0, 0, 0)),
    ("Pay while another tab changes the cart", "cart 1; renew_during_change; start; pay; finish", "basket_changed", (2, 0, 0)),
    ("Pay twice for a free cart", "cart 1; renew; start 0; renew", "paid !basket_confirmed", (0, 1, 0)),
    ("double clicks", "double_clicks 1; double_clicks 3", "", (3, 0, 0)),
    ("edits start no payment", "cart 1; cart 2; cart 3; cart 1", "", (1, 0, 0)),
    ("a hold that is not found again", "cart_unfindable", "", (1, 0, 0)),
    ("a blank quantity", "cart 2; cart", "", (0, 0, 0)),
    ("bad quantities", "cart 2; cart two; cart 1.5; cart -1", "!ValueError !ValueError !invalid_request", (2, 0, 0)),
    ("shipping and tax", "cart 2; start 16.90; pay; finish", "paid", (0, 2, 1690)),
    ("a free cart, twice", "cart 2; start 0; start 0", "paid paid", (0, 2, 0)),
    ("a free cart that has expired", "cart 2; expire; start 0", "hold_expired", (0, 0, 0)),
    ("a coupon in a second tab", "buy 2; start 0; finish", "paid basket_confirmed", (0, 2, 0)),
    ("a refund", "buy 2; finish; refund; finish; take_back; take_back; finish", "paid refunded refunded", (0, 0, 0)),
    ("a refund before the webhook", "buy 2; capture; refund; finish; take_back", "True refunded", (0, 0, 0)),
    ("a refund of the losing tab", "buy 2; buy 2; finish 0; capture; refund; finish", "paid True basket_confirmed", (0, 2, 1000)),
    ("a crash, then a lapse", "buy 2; crash; lapse; finish; finish", "capture_failed capture_failed", (0, 0, 0)),
    ("the same, already returned", "buy 2; crash; return_by_hand; lapse; finish", "capture_failed", (0, 0, 0)),
    ("the same, resold", "buy 2; crash; resell; lapse; finish", "!basket_rejected", (0, 0, 0)),
    ("a worker with the wrong token", "buy 2; finish_forbidden; finish", "!forbidden paid", (0, 2, 1000)),
    (
        "a restore reuses an order number",
        "backup; buy 1; finish; restore; finish; refund; buy 1; finish; shipments",
        "paid !wrong_cluster paid 2-payments-1-number",
        (0, 1, 500),
    ),
    ("a restore of a paid hold", "buy 1; backup; restore; finish; void", "!wrong_cluster", (1, 0, 0)),
    ("a restore of a confirmation", "buy 1; crash; backup; restore; finish", "paid", (0, 1, 500)),
    ("a refund after a restore", "buy 1; finish; backup; restore; refund; finish; take_back", "paid refunded", (0, 0, 0)),
    ("the losing tab returns nothing", "buy 2; buy 2; finish 0; finish; take_back", "paid basket_confirmed", (0, 2, 1000)),
    ("contract: amounts", "cart 1; start -1; start 5.001", "!ValueError !ValueError", (1, 0, 0)),
    ("contract: void", "cart 1; start; get; pay; void; void; get; capture", "new authorized False", (1, 0, 0)),
    ("contract: capture", "buy 1; capture; capture; void; get", "True True !RuntimeError authorized", (1, 0, 500)),
    ("contract: refund", "buy 1; capture; refund; get; capture", "True authorized+refunded True", (1, 0, 0)),
]
# The fake has only dollars and cards.
ONLY_STRIPE = [
    ("no method whose capture can fail late", "cart 1; start; methods", "card", (1, 0, 0)),
    ("yen", "currency jpy; cart 1; start 0.50; start 5000; pay; finish", "!ValueError paid", (0, 1, 5000)),
    ("an unknown currency", "currency kwd; cart 1; start", "!ValueError", (1, 0, 0)),
]


def at_once(count, call):
    with ThreadPoolExecutor(count) as threads:
        return list(threads.map(lambda _: call(), range(count)))


def command(*words):
    config = Path(__file__).parents[4] / "config/cluster.toml"
    subprocess.run([sys.argv[3], "--config", config, *words], check=True, stdout=subprocess.DEVNULL)


class Customer:
    """One account, with a stock of the same name."""

    def __init__(self, provider):
        self.provider, self.calls, self.name = provider, provider.calls, secrets.token_hex(8)
        self.ids, self.shipped = [], {}
        catalog.change_stock({"action": "list", "name": self.name, "price": 5, "quantity": 3, "sellers": "owners"})

    def cart(self, quantity=" "):
        with patch.object(checkout, "payments", None):
            self.hold = checkout.hold_cart(self.name, {self.name: quantity, "Removed": "0", "Missing": None, "": "1"})

    def edit(self, quantity):
        checkout.hold_cart(self.name, {self.name: quantity}, checkout.tag_of(self.hold))

    def renew(self):
        self.hold = checkout.renew_hold(self.name, checkout.tag_of(self.hold))

    def renew_during_change(self):
        with patch.object(checkout, "shown_hold", return_value=self.hold):
            checkout.hold_cart(self.name, {self.name: 2})
            self.renew()

    def cart_unfindable(self):
        with patch.object(checkout, "find_hold", return_value=None):
            self.cart(1)

    def empty_late(self):
        with patch.object(checkout, "find_hold", return_value=self.hold["id"]):
            self.cart(0)

    def double_clicks(self, quantity):
        for _ in range(10):
            self.cart(0)
            first, second = at_once(2, lambda: checkout.hold_cart(self.name, {self.name: quantity}))
            assert (first["id"], first["version"]) == (second["id"], second["version"])

    def start(self, amount=None):
        started = checkout.start_payment(self.hold, Decimal(amount) if amount else self.hold["total"])
        if not isinstance(started, str):
            return self.report(started)
        self.ids.append(started.partition("_secret_")[0])

    def buy(self, quantity):
        self.cart(quantity)
        self.start()
        self.pay()

    def finish(self, index=-1):
        def deliver():
            with suppress(stripe.RateLimitError):  # Stripe can refuse parallel requests, and resends the webhook.
                return checkout.finish_checkout(self.ids[int(index)])

        [outcome] = set(at_once(4, lambda: wait_until(deliver)))
        return self.report(outcome)

    def finish_forbidden(self):
        forbidden = Rejected("another token", ResponseInfo("", {}), {"kind": "forbidden", "code": 403})
        with patch.object(bazaar, "confirm_basket", side_effect=forbidden):
            return self.finish()

    def report(self, outcome):
        assert (bool(outcome.orders), bool(outcome.reason)) == (outcome.status == "paid", outcome.status == "voided")
        if outcome.orders:
            assert self.shipped.setdefault(outcome.payment_id, outcome.orders) == outcome.orders
        return outcome.reason or outcome.status

    def shipments(self):
        return f"{len(self.shipped)}-payments-{len(set(self.shipped.values()))}-number"

    def crash(self):
        """A handler dies between its confirmation and the capture."""
        checkout.confirm(self.ids[-1], self.hold["id"], self.hold["version"], None)

    def take_back(self):
        checkout.take_back(self.calls.get(self.ids[-1]))

    def pay(self):
        self.provider.pay(self.ids[-1], "good")

    def decline(self):
        self.provider.pay(self.ids[-1], "declined")

    def lapse(self):
        self.provider.cancel(self.ids[-1])

    def refund(self):
        self.provider.refund(self.ids[-1])

    def capture(self):
        return str(self.calls.capture(self.ids[-1]))

    def void(self):
        self.calls.void(self.ids[-1])

    def get(self):
        payment, hold = self.calls.get(self.ids[-1]), self.hold
        assert (payment.basket, payment.version, payment.cluster) == (hold["id"], hold["version"], response_info(hold).cluster_id)
        return ("authorized" if payment.was_authorized else "new") + "+refunded" * payment.is_refunded

    def methods(self):
        return "+".join(self.provider.methods(self.ids[-1]))

    def currency(self, code):
        self.calls.CURRENCY = code

    def expire(self):
        bazaar.change_basket(self.hold["id"], {"hold_seconds": 1})
        wait_until(lambda: bazaar.get_basket(self.hold["id"])["state"] == "expired")

    def stock(self, field, value):
        stock = bazaar.get_stock(self.name)
        change = {"action": "set", "name": self.name, field: int(value), "version": stock["version"]}
        catalog.change_stock(change, cluster_id=response_info(stock).cluster_id)

    def return_by_hand(self):
        bazaar.return_basket(self.hold["id"])

    def resell(self):
        bazaar.create_basket({"account": self.name, "lines": [{"name": self.name, "type": "sell", "quantity": 2}]})

    def backup(self):
        command("backup", self.name)

    def restore(self):
        command("restore", self.name, "--discard-orders", response_info(self.hold).cluster_id)

    def run(self, step):
        method, *arguments = step.split()
        try:
            return getattr(self, method)(*arguments)
        except BazaarError as error:
            return f"!{error.kind}"
        except checkout.Outdated as error:
            return f"!{error.reason}"
        except (ValueError, RuntimeError) as error:
            return f"!{type(error).__name__}"

    def books(self):
        held, owned = next(((it["held"], it["quantity"]) for it in bazaar.list_positions(self.name)), (0, 0))
        money = [self.provider.money(id) for id in self.ids]
        assert not any(reserved for reserved, _ in money), "money is still reserved on a card"
        return held, owned, sum(kept for _, kept in money)


logging.disable(logging.WARNING)
failures = 0
if sys.argv[3] == "--stripe-test-mode":
    runs = [(Stripe(os.environ["STRIPE_TEST_KEY"]), [row for row in SCENARIOS + ONLY_STRIPE if "restore" not in row[1]])]
else:
    runs = [(Fake(), SCENARIOS), (LocalStripe(), SCENARIOS + ONLY_STRIPE)]
for provider, rows in runs:
    checkout.payments = provider.calls
    for name, steps, *expected in rows:
        customer = Customer(provider)
        found = [" ".join(filter(None, map(customer.run, steps.split(";")))), customer.books()]
        failures += found != expected
        print(f"{type(provider).__name__:12}{name:40}", *found, "" if found == expected else f"WRONG, expected {expected}")
sys.exit(failures)
