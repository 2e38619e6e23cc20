"""The checkout's four calls for Stripe. To use them, write `import stripe_payments as payments`.

Their contract is in docs/guides/shop.md. They are tested against localstripe, an emulator, and have not run against
Stripe itself. They need stripe 17.2 or newer, accept only cards, and do not report disputes or partial refunds.

Your payment page passes the result of `authorize` to Stripe.js. Call `finish_checkout` with the id of the payment intent
on your return URL, and for the webhooks `payment_intent.amount_capturable_updated`, `payment_intent.canceled` and
`charge.refunded`. Skip intents without `basket` in their metadata, because those are not from this checkout.
"""

import os
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from decimal import Decimal

import stripe

CURRENCY = "usd"
# Stripe counts dollars in cents, but yen in whole units. Look up any other currency in its documentation, and add it.
DECIMALS = {"aud": 2, "cad": 2, "chf": 2, "eur": 2, "gbp": 2, "jpy": 0, "krw": 0, "usd": 2}
intents = stripe.StripeClient(os.environ["STRIPE_API_KEY"], max_network_retries=2).v1.payment_intents


@dataclass(frozen=True)
class Payment:
    id: str
    basket: int
    version: int
    cluster: str | None
    was_authorized: bool
    is_refunded: bool


def authorize(amount: Decimal, basket: int, version: int, cluster: str | None) -> str:
    """Returns the client secret of a new payment intent. Stripe itself refuses less than about half a dollar."""
    if CURRENCY not in DECIMALS:
        raise ValueError(f"add the currency {CURRENCY!r} to DECIMALS")
    minor_units = amount * 10 ** DECIMALS[CURRENCY]
    if minor_units <= 0 or minor_units != int(minor_units):
        raise ValueError(f"cannot charge {amount} {CURRENCY}")
    intent = intents.create(
        {
            "amount": int(minor_units),
            "currency": CURRENCY,
            "capture_method": "manual",
            # A card's capture has its result at once. Other methods can be "processing" for days and then fail, after
            # the checkout has sold the goods.
            "allowed_payment_method_types": ["card"],
            "metadata": {"basket": str(basket), "version": str(version), "cluster": cluster or ""},
        }
    )
    return str(intent.client_secret)


def get(id: str) -> Payment:
    intent = intents.retrieve(id, {"expand": ["latest_charge"]})
    charge = intent.latest_charge
    # The status is not enough: an intent is "canceled" whether its authorization lapsed or it never had one.
    was_authorized = isinstance(charge, stripe.Charge) and charge.paid
    # A charge can also count as refunded when its authorization was only released.
    is_refunded = isinstance(charge, stripe.Charge) and charge.refunded and intent.status == "succeeded"
    metadata = intent.metadata.to_dict()
    cluster = metadata.get("cluster") or None
    return Payment(intent.id, int(metadata["basket"]), int(metadata["version"]), cluster, was_authorized, is_refunded)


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
