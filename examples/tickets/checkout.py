import logging
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from decimal import Decimal
from typing import Literal

import payments
from stock_bazaar import Bazaar, Rejected, response_info
from stock_bazaar.types import Basket, Line

bazaar = Bazaar("http://127.0.0.1:8080")
HOLD_SECONDS = 15 * 60
CART = "cart"  # The reference that tells a cart from the account's other holds.
ENDS = {"confirmed": "basket_confirmed", "cancelled": "basket_cancelled", "expired": "hold_expired"}


@dataclass(frozen=True)
class Outcome:
    payment_id: str
    status: Literal["pending", "paid", "voided", "refunded"]
    orders: tuple[int, ...] = ()  # What to ship. Empty unless paid.
    reason: str | None = None  # Why it was voided.


class Outdated(Exception):
    """The hold that a page showed has ended or changed. The `reason` is one of those of an `Outcome`."""

    def __init__(self, reason: str):
        super().__init__(reason)
        self.reason = reason


@contextmanager
def until_conflict() -> Iterator[None]:
    """Leaves the block on a 409, which is final. A wrong token or an unknown outcome raises."""
    try:
        yield
    except Rejected as error:
        if error.error["code"] != 409:
            raise


def find_hold(account: str) -> int | None:
    """Returns the open hold of the account's cart. If two tabs have each created one, the older one stays."""
    holds = [hold["id"] for hold in bazaar.list_baskets(account=account) if hold.get("reference") == CART]
    for duplicate in holds[1:]:
        with until_conflict():
            bazaar.cancel_basket(duplicate)
    return holds[0] if holds else None


def tag_of(hold: Basket) -> str:
    """Identifies a hold and its contents. A page puts this into its forms, which send it back as `shown`."""
    return f"{hold['id']}/{hold['version']}/{response_info(hold).cluster_id}"


def shown_hold(account: str, shown: str) -> Basket:
    """Returns the hold that a page showed, or raises Outdated. Another tab may have paid or changed it since."""
    hold = bazaar.get_basket(int(shown.partition("/")[0]))
    is_own = hold.get("account") == account and hold.get("reference") == CART
    if is_own and hold["state"] in ENDS:
        raise Outdated(ENDS[hold["state"]])
    if not is_own or tag_of(hold) != shown:
        raise Outdated("basket_changed")
    return hold


def hold_cart(account: str, cart: Mapping[str, int | str | None], shown: str | None = None) -> Basket | None:
    """Holds exactly this cart, or raises Rejected. Returns None if it is empty. With `shown`, changes only that hold.

    A quantity may be a form's text, and 0 or a blank removes the line. Text that is no integer raises ValueError,
    and an impossible name or quantity a BazaarError of the kind invalid_request. The hold then stays as it was."""
    quantities = {name: int(str(cart[name] or "").strip() or 0) for name in sorted(cart) if name}
    # Take only names and quantities from the customer, because a line can also set its price.
    lines: list[Line] = [{"name": name, "type": "buy", "quantity": units} for name, units in quantities.items() if units]
    hold_id = shown_hold(account, shown)["id"] if shown else find_hold(account)
    if not lines:
        if hold_id:
            with until_conflict():  # It may just have expired, or been paid in another tab.
                bazaar.cancel_basket(hold_id)
        return None
    if not hold_id:
        try:
            new = bazaar.create_basket({"lines": lines, "account": account, "reference": CART, "hold_seconds": HOLD_SECONDS})
            hold_id = find_hold(account) or new["id"]
        except Rejected:
            hold_id = find_hold(account)  # After a double click, the first request has the units.
            if not hold_id:
                raise
    return bazaar.change_basket(hold_id, {"lines": lines, "hold_seconds": HOLD_SECONDS})


def renew_hold(account: str, shown: str) -> Basket:
    """Runs at "Pay". Gives the hold that the page showed a new deadline, and never reserves anything else."""
    hold = shown_hold(account, shown)
    # Keep the version that was shown. If another tab changes the hold right now, the payment then buys nothing.
    hold["expires"] = bazaar.change_basket(hold["id"], {"hold_seconds": HOLD_SECONDS})["expires"]
    return hold


def start_payment(hold: Basket, amount: Decimal) -> str | Outcome:
    """Returns the page on which the customer pays `amount` for a result of `renew_hold`.

    Providers refuse an amount of zero, so a free cart gets its outcome at once."""
    basket, version, cluster = hold["id"], hold["version"], response_info(hold).cluster_id
    if amount == 0:
        return confirm(f"free-{cluster}-{basket}-{version}", basket, version, cluster)
    return payments.authorize(amount, basket, version, cluster)


def finish_checkout(payment_id: str) -> Outcome:
    """Runs for each webhook, and when the customer returns."""
    payment = payments.get(payment_id)
    if not payment.was_authorized:
        return Outcome(payment.id, "pending")
    outcome = confirm(payment.id, payment.basket, payment.version, payment.cluster)
    if payment.is_refunded:
        return Outcome(payment.id, "refunded") if outcome.status == "paid" else outcome
    if outcome.status == "voided":
        payments.void(payment.id)
    elif not payments.capture(payment.id):
        take_back(payment)
        return voided(payment.id, "capture_failed")
    return outcome


def confirm(payment_id: str, basket: int, version: int, cluster: str | None) -> Outcome:
    """Decides once whether this payment gets the goods. The caller must still capture or void it."""
    try:
        sold = bazaar.confirm_basket(basket, {"version": version}, key=f"confirm/{payment_id}", cluster_id=cluster)
    except Rejected as error:
        if error.error["code"] != 409:
            raise
        return voided(payment_id, error.kind)
    return Outcome(payment_id, "paid", tuple(sold["orders"]))


def voided(payment_id: str, reason: str) -> Outcome:
    logging.warning("payment %s buys nothing: %s", payment_id, reason)
    return Outcome(payment_id, "voided", reason=reason)


def take_back(payment: payments.Payment) -> None:
    """Puts the goods of a payment back on sale. Raises if the customer no longer has them."""
    # Only the payment that bought the basket may return it. After a restore or a reset, that can be another one.
    if confirm(payment.id, payment.basket, payment.version, payment.cluster).status != "paid":
        return
    try:
        bazaar.return_basket(payment.basket, key=f"return/{payment.id}")
    except Rejected as error:
        if error.kind != "return_limit":  # Somebody has returned them already.
            raise
