import logging
from datetime import datetime, timedelta

from payments import Payment, cart_of, claim, close_unpaid, create_payment, refund
from stock_bazaar import Bazaar, Rejected
from stock_bazaar.types import BasketBody, Line

bazaar = Bazaar("http://127.0.0.1:8080")
SHIPPING_CENTS = 250
HOLD_SECONDS = 40 * 60


def start_purchase(attempt: str, cart: dict[str, int], account: str, replaces: str = "") -> str | None:
    """Holds the goods, or raises Rejected. Returns the page where the customer pays, or None if the attempt is over."""
    if not (cart_id := cart_of(account, attempt, replaces)):
        return None
    # Take only names and quantities from the customer, because a line can also set its price.
    lines: list[Line] = [{"name": name, "type": "buy", "quantity": quantity} for name, quantity in cart.items()]
    # A later attempt changes the cart's open hold, once its old pages are closed unpaid.
    holds = [hold for hold in bazaar.list_baskets(account=account) if hold.get("reference") == cart_id != attempt]
    if old := next((hold["id"] for hold in holds if close_unpaid(hold, keep=attempt)), None):
        hold = bazaar.change_basket(old, {"lines": lines, "hold_seconds": HOLD_SECONDS}, key=f"change/{attempt}/{old}")
    else:
        body: BasketBody = {"lines": lines, "account": account, "reference": cart_id, "hold_seconds": HOLD_SECONDS}
        hold = bazaar.create_basket(body, key=f"hold/{attempt}")
    # The page closes before the hold ends, so that the webhook of a last-minute payment still finds the goods.
    closes = datetime.fromisoformat(hold["expires"]) - timedelta(seconds=HOLD_SECONDS / 8)
    return create_payment(attempt, int(hold["total"] * 100) + SHIPPING_CENTS, hold, closes)


def finish_purchase(payment: Payment) -> list[int]:
    """Runs for each webhook, and when the customer returns. Returns the numbers of the orders to ship."""
    if not payment.paid:
        return []
    hold = bazaar.get_basket(payment.basket)
    if hold.get("reference") != payment.hold["reference"]:
        raise RuntimeError(f"basket {hold['id']} belongs to another purchase; settle payment {payment.id} by hand")
    try:
        # The claim and the key are each decided once. So all runs agree whether to ship or to refund.
        if claim(payment, valid=hold["state"] == "held" and payment.covers(hold)):
            return bazaar.confirm_basket(hold["id"], {"total": payment.hold["total"]}, key=f"confirm/{payment.id}")["orders"]
    except Rejected as error:
        if error.kind == "forbidden":  # This token has another name than the one that made the hold.
            raise
    logging.warning("refunding payment %s: it cannot confirm basket %s (%s)", payment.id, hold["id"], hold["state"])
    refund(payment)
    return []
