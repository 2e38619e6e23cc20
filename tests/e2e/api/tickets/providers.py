"""What a customer and the support staff do at each payment provider, outside the checkout's four calls."""

import atexit
import os
import socket
import subprocess
import sys
from contextlib import suppress

# The tests give the adapter its client, so a key in the caller's environment is never used by accident.
os.environ["STRIPE_API_KEY"] = "sk_test_12345"

import payments
import stripe
import stripe_payments
from books import wait_until


class Fake:
    calls = payments

    def pay(self, id, card):
        payments.pay(id, card)

    def cancel(self, id):
        payments.change_status(id, "authorized", "voided")

    def refund(self, id):
        payments.refund(id)

    def money(self, id):
        """The minor units that are reserved on the card, and those that the shop keeps."""
        payment = payments.get(id)
        return payment.cents * (payment.status == "authorized"), payment.cents * (payment.status == "captured")


class Stripe:
    """Stripe's library against Stripe's test mode."""

    calls = stripe_payments
    CARDS = {"good": "pm_card_visa", "declined": "pm_card_chargeCustomerFail"}

    def __init__(self, key, **options):
        if not key.startswith(("sk_test_", "rk_test_")):
            sys.exit("STRIPE_TEST_KEY is not a key for Stripe's test mode; it must start with sk_test_ or rk_test_")
        self.api = stripe.StripeClient(key, max_network_retries=2, **options).v1
        stripe_payments.intents = self.intents = self.api.payment_intents

    def pay(self, id, card):
        self.intents.update(id, {"payment_method": self.CARDS[card]})
        with suppress(stripe.CardError):
            self.intents.confirm(id)

    def methods(self, id):
        return self.intents.retrieve(id).payment_method_types

    def cancel(self, id):
        self.intents.cancel(id)

    def refund(self, id):
        self.api.refunds.create({"charge": self.intents.retrieve(id, {"expand": ["latest_charge"]}).latest_charge.id})

    def money(self, id):
        intent = self.intents.retrieve(id, {"expand": ["latest_charge"]})
        kept = intent.amount - intent.latest_charge.amount_refunded if intent.status == "succeeded" else 0
        return intent.amount * (intent.status == "requires_capture"), kept


class LocalStripe(Stripe):
    """Stripe's library against localstripe. That listens on all interfaces, so it needs a network namespace."""

    # localstripe would save its state in a fixed file in /tmp. It also lacks `allowed_payment_method_types`, with which
    # Stripe filters the methods that an account has enabled.
    SERVER = """
from localstripe import resources, server
resources.Store.dump_to_disk = lambda _: None
create = resources.PaymentIntent.__init__
def create_with_methods(self, allowed_payment_method_types=("card", "klarna"), **fields):
    create(self, **fields)
    self.payment_method_types = list(allowed_payment_method_types)
resources.PaymentIntent.__init__ = create_with_methods
server.start()
"""

    def __init__(self):
        assert not open("/proc/net/route").readlines()[1:], "this network namespace is connected to others"
        command = [sys.executable, "-c", self.SERVER, "--from-scratch"]
        atexit.register(subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL).kill)
        wait_until(lambda: socket.socket().connect_ex(("127.0.0.1", 8420)) == 0)
        super().__init__(os.environ["STRIPE_API_KEY"], base_addresses={"api": "http://127.0.0.1:8420"})
