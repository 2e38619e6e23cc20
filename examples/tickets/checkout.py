from contextlib import suppress
from datetime import datetime, timedelta
from decimal import Decimal

from payments import Payment, close_unpaid, create_payment, refund
from stock_bazaar import Bazaar, Rejected
from stock_bazaar.types import Line

bazaar = Bazaar("http://127.0.0.1:8080")
SHIPPING_CENTS = 250
HOLD_SECONDS = 40 * 60


def start_purchase(attempt: str, cart: dict[str, int], account: str, replaces: str = "") -> str | None:
    """Holds the goods, or raises Rejected. Returns the page where the customer pays, or None if the attempt is over."""
    for old in bazaar.list_baskets(account=account):  # These are only the open holds.
        if replaces != attempt and old.get("reference", attempt) == replaces and close_unpaid(f"{replaces}-{old['id']}"):
            with suppress(Rejected):  # It has just ended by itself.
                bazaar.cancel_basket(old["id"])
    # Take only names and quantities from the customer, because a line can also set its price.
    lines: list[Line] = [{"name": name, "type": "buy", "quantity": quantity} for name, quantity in cart.items()]
    hold = bazaar.create_basket(
        {"lines": lines, "account": account, "reference": attempt, "hold_seconds": HOLD_SECONDS}, key=f"hold/{attempt}"
    )
    if hold["state"] != "held":
        return None
    # The page closes before the hold ends, so that the notice of a last-minute payment still finds the goods.
    closes = datetime.fromisoformat(hold["expires"]) - timedelta(seconds=HOLD_SECONDS / 8)
    metadata = {"attempt": attempt, "basket": str(hold["id"]), "total": str(hold["total"])}
    return create_payment(f"{attempt}-{hold['id']}", int(hold["total"] * 100) + SHIPPING_CENTS, metadata, closes)


def finish_purchase(payment: Payment) -> list[int]:
    """Handles a notice of the provider. Returns the numbers of the orders to ship."""
    if not payment.paid:
        return []
    id, total = int(payment.metadata["basket"]), Decimal(payment.metadata["total"])
    if bazaar.get_basket(id).get("reference") != payment.metadata["attempt"]:
        raise RuntimeError(f"basket {id} belongs to another purchase; settle payment {payment.id} by hand")
    try:
        # The cluster decides once for this key. So all runs agree whether to ship or to refund.
        return bazaar.confirm_basket(id, {"total": total}, key=f"confirm/{id}")["orders"]
    except Rejected as error:
        if error.kind == "forbidden":  # This token has another name than the one that made the hold.
            raise
        refund(payment)
        return []
