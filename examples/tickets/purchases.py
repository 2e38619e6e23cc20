"""What the shop adds to the checkout: it tracks who owns each purchase and handles returns.

Each step can run twice, in parallel, or again after a crash. The basket and the payment say how far a purchase is. The
shop itself only records whose payment it is, and whether the customer has asked for a refund.
"""

import logging
import time
from dataclasses import dataclass
from pathlib import Path

import checkout
import payments
from payments import Payment, run_sql
from stock_bazaar import BazaarError, Rejected
from stock_bazaar.types import Basket

STOCK = "Ticket"
# `refund` is NULL until the customer asks for one. Then it is 'asked', and in the end 'done' or 'refused'.
SCHEMA = "CREATE TABLE IF NOT EXISTS purchases (attempt TEXT PRIMARY KEY, account TEXT, payment TEXT, refund TEXT)"


@dataclass(frozen=True)
class Purchase:
    attempt: str
    payment: Payment
    basket: Basket
    refund: str | None

    @property
    def state(self) -> str:
        """What the customer sees: held, closed (still reserved, but not payable on this page), paying, sold, returning or ended."""
        if self.refund == "asked":
            return "returning"
        if self.payment.status in ("open", "declined"):
            if self.basket["state"] != "held":
                return "ended"
            return "held" if time.time() < self.payment.closes and self.payment.covers(self.basket) else "closed"
        if not self.payment.paid:
            return "ended"
        return "sold" if self.basket["state"] == "confirmed" and self.payment.claimed else "paying"


class Purchases:
    def __init__(self, file: Path):
        self.file = file
        run_sql(file, SCHEMA)

    def reserve(self, attempt: str, account: str, quantity: int, replaces: str) -> None:
        """Holds the tickets, and makes a payment for them. Raises `Rejected` if they cannot be held."""
        if payment := checkout.start_purchase(attempt, {STOCK: quantity}, account, replaces):
            run_sql(self.file, "INSERT OR IGNORE INTO purchases VALUES (?, ?, ?, NULL)", attempt, account, payment)

    def receive(self, payment: Payment) -> None:
        """Handles a provider webhook. If this raises, the webhook is redelivered."""
        checkout.finish_purchase(payment)
        # Whoever has refunded the payment, the tickets that it bought go back on sale. But a basket can have several
        # payments, and the refund of a duplicate must not take the tickets of another one.
        if payment.status == "refunded" and payments.claim(payment, valid=False):
            if self._has_bought(payment) and not self._return_tickets(payment):
                logging.warning("payment %s was refunded, but its tickets were resold; settle it by hand", payment.id)

    def ask_for_refund(self, purchase: Purchase) -> None:
        """Saves the request first, so that the worker finishes it after a crash, even if the customer has left."""
        if purchase.state == "sold":
            run_sql(self.file, "UPDATE purchases SET refund = 'asked' WHERE attempt = ?", purchase.attempt)
            self._take_back(purchase.attempt, purchase.payment)

    def work(self) -> None:
        """One round of the worker: receives the provider's webhooks and finishes interrupted refunds."""
        payments.notify(self.receive)
        for attempt, payment in run_sql(self.file, "SELECT attempt, payment FROM purchases WHERE refund = 'asked'"):
            self._take_back(attempt, payments.get(payment))

    def of(self, account: str) -> list[Purchase]:
        """The purchases of a customer, newest first."""
        sql = "SELECT attempt, payment, refund FROM purchases WHERE account = ? ORDER BY rowid DESC"
        purchases = []
        for attempt, id, refund in run_sql(self.file, sql, account):
            payment = payments.get(id)
            try:
                purchases.append(Purchase(attempt, payment, self._basket_of(payment), refund))
            except BazaarError as error:
                # A cluster that was restored from a backup lacks the later baskets. The customer can still buy.
                if error.kind != "basket_not_found":
                    raise
                logging.warning("basket for payment %s is missing; settle the payment by hand", id)
        return purchases

    def _has_bought(self, payment: Payment) -> bool:
        """Repeats the checkout's confirmation. Only reading its result would miss one that is still in flight."""
        id = self._basket_of(payment)["id"]
        try:
            checkout.bazaar.confirm_basket(id, {"total": payment.hold["total"]}, key=f"confirm/{payment.id}")
        except Rejected as error:
            if error.kind == "forbidden":
                raise
            return False
        return True

    def _take_back(self, attempt: str, payment: Payment) -> None:
        try:
            are_back = self._return_tickets(payment)
            if are_back:
                logging.warning("tickets for payment %s were returned; refunding it", payment.id)
                payments.refund(payment)
            outcome = "done" if are_back else "refused"
            run_sql(self.file, "UPDATE purchases SET refund = ? WHERE attempt = ?", outcome, attempt)
        except Exception as error:
            # Never guess an outcome. The request stays, and the worker tries again.
            logging.warning("refund of %s failed, will retry: %r", payment.id, error)

    def _return_tickets(self, payment: Payment) -> bool:
        """Returns whether the customer no longer has any ticket of this purchase, and has sold none."""
        basket = self._basket_of(payment)
        try:
            checkout.bazaar.return_basket(basket["id"], key=f"return/{basket['id']}")
        except Rejected as error:
            # This token has a different name from the one that sold the tickets. Leave the work to the other processes.
            if error.kind == "forbidden":
                raise
        # A rejection can mean that the box office has taken the tickets back already, or that the customer has sold
        # them. So the orders decide.
        orders = [checkout.bazaar.get_order(number) for number in basket["orders"]]
        return all(order.get("returned") == order["quantity"] for order in orders)

    def _basket_of(self, payment: Payment) -> Basket:
        basket = checkout.bazaar.get_basket(payment.basket)
        # A new cluster reuses ids.
        if basket.get("reference") != payment.hold["reference"]:
            raise RuntimeError(f"basket {basket['id']} belongs to another purchase; settle the payment by hand")
        return basket
