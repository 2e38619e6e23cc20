"""Runs the checkout with Stripe's library against localstripe, which listens on all interfaces. So mod.rs starts this in
a network namespace."""

import os
import socket
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

os.environ["STRIPE_API_KEY"] = "sk_test_12345"

import checkout
import stripe
import stripe_payments
from books import bazaar, catalog, wait_until

assert not open("/proc/net/route").readlines()[1:], "this network namespace is connected to others"
# localstripe would save its state in a fixed file in /tmp.
SERVER = "from localstripe import resources, server; resources.Store.dump_to_disk = lambda _: None; server.start()"
server = subprocess.Popen([sys.executable, "-c", SERVER, "--from-scratch"], stderr=subprocess.DEVNULL)
wait_until(lambda: socket.socket().connect_ex(("127.0.0.1", 8420)) == 0)
api = stripe.StripeClient(os.environ["STRIPE_API_KEY"], base_addresses={"api": "http://127.0.0.1:8420"}).v1
stripe_payments.intents = intents = api.payment_intents
checkout.payments = stripe_payments
catalog.change_stock({"action": "list", "name": "Mug", "price": 8.45, "quantity": 100})
GOOD_CARD, DECLINED_CARD = "4242424242424242", "4000000000000341"


def start(account, mugs):
    return checkout.start_checkout(account, {"Mug": mugs}).partition("_secret_")[0]


def pay(id, number=GOOD_CARD):
    """What Stripe.js does in the customer's browser."""
    card = {"number": number, "exp_month": 12, "exp_year": 2099, "cvc": "123"}
    intents.update(id, {"payment_method": api.payment_methods.create({"type": "card", "card": card}).id})
    with suppress(stripe.CardError):
        intents.confirm(id)
    return id


def finish(id):
    """Runs four handlers at once, and returns whether they ship, and the status of the payment."""
    with ThreadPoolExecutor(4) as handlers:
        [ships] = {bool(orders) for orders in handlers.map(checkout.finish_checkout, [id] * 4)}
    return ships, intents.retrieve(id).status


def mugs_of(account):
    return next(((it["held"], it["quantity"]) for it in bazaar.list_positions(account)), (0, 0))


try:
    old, first, second = start("ada", 1), start("ada", 2), start("ada", 2)
    assert finish(first) == (False, "requires_payment_method")
    assert finish(pay(old)) == (False, "canceled")
    assert finish(pay(first)) == (True, "succeeded") and intents.retrieve(first).amount == 1690
    assert finish(pay(second)) == (False, "canceled")
    assert mugs_of("ada") == (0, 2)
    with suppress(RuntimeError):
        stripe_payments.void(first)
        raise AssertionError("a captured payment was reported as voided")

    # Neither a declined card nor an abandoned page touches the hold.
    assert finish(pay(start("bob", 1), DECLINED_CARD)) == (False, "requires_payment_method")
    assert finish(intents.cancel(start("bob", 1)).id) == (False, "canceled")
    assert mugs_of("bob") == (1, 0)

    # A handler confirms the hold and crashes, and then the authorization lapses.
    payment = stripe_payments.get(pay(start("eve", 3)))
    bazaar.confirm_basket(payment.basket, {"version": payment.version}, key=f"confirm/{payment.id}")
    intents.cancel(payment.id)
    assert (finish(payment.id), mugs_of("eve")) == ((False, "canceled"), (0, 0))
finally:
    server.kill()
print("the checkout works with localstripe")
