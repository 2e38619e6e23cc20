"""What a customer has bought and paid, according to the cluster and the provider. Nothing here changes either."""

from dataclasses import dataclass

import checkout
import payments
from payments import Payment
from stock_bazaar import BazaarError, response_info
from stock_bazaar.types import Order


@dataclass(frozen=True)
class Purchase:
    """A booking, a payment that has bought nothing, or a payment that is still open."""

    basket: int
    payment: Payment | None  # Free tickets have none.
    orders: list[Order]  # What was bought, including the tickets that were returned since.
    reason: str | None = None  # Why the cluster rejected the payment.

    @property
    def returned(self) -> int:
        return sum(order.get("returned", 0) for order in self.orders)

    @property
    def owned(self) -> int:
        return sum(order["quantity"] for order in self.orders) - self.returned

    @property
    def returned_cents(self) -> int:
        return sum(int(100 * order["price"]) * order.get("returned", 0) for order in self.orders)

    @property
    def refunded_cents(self) -> int:
        return payments.refunded_cents(self.payment) if self.payment else 0


def reservations_of(account: str) -> dict[int, str | None]:
    """The ids of all reservations, each with the id of the cluster that reported it. The last one changed last."""
    found: dict[int, str | None] = {}
    for event in checkout.bazaar.list_events(account=account, page_size=1000):
        basket = event.get("basket")
        if isinstance(basket, int) and event.get("reference") == checkout.CART:
            found.pop(basket, None)
            found[basket] = response_info(event).cluster_id
    return found


def purchases_of(account: str, stock: str, reservations: dict[int, str | None]) -> list[Purchase]:
    """Returns the newest first. The payments are read before the orders, so that each captured one has its orders."""
    decided = [(payment, decision_on(payment)) for payment in payments.authorized_for(reservations)]
    bought: dict[int, list[Order]] = {}
    for order in checkout.bazaar.list_orders(account=account, name=stock):
        if order["type"] == "buy" and "basket" in order:
            bought.setdefault(order["basket"], []).append(order)
    found = []
    for payment, decision in decided:
        if decision == "paid":
            found.append(Purchase(payment.basket, payment, bought.pop(payment.basket, [])))
        # After a reset, a payment of the earlier cluster can name this basket, although a stranger made it.
        elif payment.cluster == reservations[payment.basket]:
            found.append(Purchase(payment.basket, payment, [], decision))
    found += [Purchase(basket, None, orders) for basket, orders in bought.items()]
    return sorted(found, key=lambda purchase: purchase.basket)[::-1]


def decision_on(payment: Payment) -> str | None:
    """Looks up the result of `checkout.confirm`: "paid", the reason for a rejection, or None if there is none yet."""
    try:
        result = checkout.bazaar.get_order_by_key(f"confirm/{payment.id}")
    except BazaarError as error:
        if error.kind != "key_not_found":
            raise
        return None
    return result["rejection"]["kind"] if result["type"] == "rejection" else "paid"
