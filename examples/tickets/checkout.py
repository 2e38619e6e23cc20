from collections.abc import Iterator
from contextlib import contextmanager

import payments
from stock_bazaar import Bazaar, Rejected, response_info
from stock_bazaar.types import Line

bazaar = Bazaar("http://127.0.0.1:8080")
HOLD_SECONDS = 15 * 60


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
    holds = [hold["id"] for hold in bazaar.list_baskets(account=account) if hold.get("reference") == "cart"]
    for duplicate in holds[1:]:
        with until_conflict():
            bazaar.cancel_basket(duplicate)
    return holds[0] if holds else None


def start_checkout(account: str, cart: dict[str, int]) -> str | None:
    """Holds exactly this cart, or raises Rejected. Returns the payment page, or None if the cart is empty."""
    hold_id = find_hold(account)
    if not cart:
        if hold_id:
            with until_conflict():  # It may just have expired, or been paid in another tab.
                bazaar.cancel_basket(hold_id)
        return None
    # Take only names and quantities from the customer, because a line can also set its price.
    lines: list[Line] = [{"name": name, "type": "buy", "quantity": cart[name]} for name in sorted(cart)]
    if not hold_id:
        try:
            bazaar.create_basket({"lines": lines, "account": account, "reference": "cart", "hold_seconds": HOLD_SECONDS})
        except Rejected:
            if not find_hold(account):  # After a double click, the first request has the units.
                raise
        return start_checkout(account, cart)
    hold = bazaar.change_basket(hold_id, {"lines": lines, "hold_seconds": HOLD_SECONDS})
    return payments.authorize(round(hold["total"] * 100), hold_id, hold["version"], response_info(hold).cluster_id)


def finish_checkout(payment_id: str) -> list[int]:
    """Runs for each webhook, and when the customer returns. Returns the numbers of the orders to ship."""
    payment = payments.get(payment_id)
    if not payment.was_authorized:
        return []
    basket = None
    with until_conflict():
        key = f"confirm/{payment.id}"
        basket = bazaar.confirm_basket(payment.basket, {"version": payment.version}, key=key, cluster_id=payment.cluster)
    if basket is None:
        payments.void(payment.id)
    elif payments.capture(payment.id):
        return basket["orders"]
    else:
        take_back(payment)
    return []


def take_back(payment: payments.Payment) -> None:
    """Puts the goods of a payment back on sale. Raises if the customer no longer has them."""
    try:
        bazaar.return_basket(payment.basket, key=f"return/{payment.id}")
    except Rejected as error:
        if error.kind != "return_limit":  # Somebody has returned them already.
            raise
