"""The checkout's four calls for Stripe. To use them, write `import stripe_payments as payments`.

This code is tested against localstripe, an emulator. It has not run against Stripe itself.

Your payment page passes the result of `authorize` to Stripe.js. Call `finish_checkout` with the id of the payment intent
on your return URL, and for the webhooks `payment_intent.amount_capturable_updated` and `payment_intent.canceled`. Skip
intents without `basket` in their metadata, because those are not from this checkout.
"""

import os
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass

import stripe

CURRENCY = "usd"
intents = stripe.StripeClient(os.environ["STRIPE_API_KEY"], max_network_retries=2).v1.payment_intents


@dataclass(frozen=True)
class Payment:
    id: str
    basket: int
    version: int
    cluster: str | None
    was_authorized: bool


def authorize(cents: int, basket: int, version: int, cluster: str | None) -> str:
    """Returns the client secret of a new payment intent."""
    intent = intents.create(
        {
            "amount": cents,
            "currency": CURRENCY,
            "capture_method": "manual",
            "metadata": {"basket": str(basket), "version": str(version), "cluster": cluster or ""},
        }
    )
    return str(intent.client_secret)


def get(id: str) -> Payment:
    intent = intents.retrieve(id, {"expand": ["latest_charge"]})
    # The status is not enough: an intent is "canceled" whether its authorization lapsed or it never had one.
    was_authorized = isinstance(intent.latest_charge, stripe.Charge) and intent.latest_charge.paid
    metadata = intent.metadata.to_dict()
    cluster = metadata.get("cluster") or None
    return Payment(intent.id, int(metadata["basket"]), int(metadata["version"]), cluster, was_authorized)


def capture(id: str) -> bool:
    """Takes the authorized money, once. Returns False if the authorization has lapsed or was cancelled."""
    return settle(id, intents.capture) == "succeeded"


def void(id: str) -> None:
    """Releases the authorized money, once. Raises if it was captured."""
    if settle(id, intents.cancel) != "canceled":
        raise RuntimeError(f"cannot void payment {id}: it was captured")


def settle(id: str, action: Callable[[str], object]) -> str:
    """Captures or cancels a payment that is still authorized, and returns its final status."""
    if intents.retrieve(id).status == "requires_capture":
        with suppress(stripe.InvalidRequestError):  # A parallel handler may have been faster.
            action(id)
    status = intents.retrieve(id).status
    if status not in ("succeeded", "canceled"):
        raise RuntimeError(f"payment {id} is not settled yet: its status is {status}")
    return status
