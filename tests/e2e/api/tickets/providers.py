"""What a customer and the support staff do at each payment provider, outside the checkout's four calls."""

import atexit
import os
import socket
import subprocess
import sys
from contextlib import suppress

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
    """Stripe's library against localstripe. That listens on all interfaces, so it needs a network namespace."""

    calls = stripe_payments
    CARDS = {"good": "4242424242424242", "declined": "4000000000000341"}
    # localstripe would save its state in a fixed file in /tmp.
    SERVER = "from localstripe import resources, server; resources.Store.dump_to_disk = lambda _: None; server.start()"

    def __init__(self):
        assert not open("/proc/net/route").readlines()[1:], "this network namespace is connected to others"
        command = [sys.executable, "-c", self.SERVER, "--from-scratch"]
        atexit.register(subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL).kill)
        wait_until(lambda: socket.socket().connect_ex(("127.0.0.1", 8420)) == 0)
        self.api = stripe.StripeClient(os.environ["STRIPE_API_KEY"], base_addresses={"api": "http://127.0.0.1:8420"}).v1
        stripe_payments.intents = self.intents = self.api.payment_intents

    def pay(self, id, card):
        card = {"number": self.CARDS[card], "exp_month": 12, "exp_year": 2099, "cvc": "123"}
        self.intents.update(id, {"payment_method": self.api.payment_methods.create({"type": "card", "card": card}).id})
        with suppress(stripe.CardError):
            self.intents.confirm(id)

    def cancel(self, id):
        self.intents.cancel(id)

    def refund(self, id):
        self.api.refunds.create({"charge": self.intents.retrieve(id, {"expand": ["latest_charge"]}).latest_charge.id})

    def money(self, id):
        intent = self.intents.retrieve(id, {"expand": ["latest_charge"]})
        kept = intent.amount - intent.latest_charge.amount_refunded if intent.status == "succeeded" else 0
        return intent.amount * (intent.status == "requires_capture"), kept
