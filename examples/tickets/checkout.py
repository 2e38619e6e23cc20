"""The steps of a purchase. The shop keeps money only for tickets that its customers own, and for their shipping.

`start_purchase` holds the tickets and asks the provider for a payment. The customer sees its amount and pays.
`finish_purchase` runs on the provider's notice, and either sells the tickets or refunds the payment.

Each step can run twice, in parallel, or again after a crash. The basket and the payment say how far a purchase is. The
shop itself only records whose payment it is, and whether the customer has asked for a refund.
"""

import logging
from contextlib import suppress
from dataclasses import dataclass
from decimal import Decimal
from pathlib import Path

from payments import Payment, Payments, run_sql
from stock_bazaar import Bazaar, BazaarError, Rejected
from stock_bazaar.types import Basket, Line

STOCK = "Ticket"
SHIPPING = Decimal("2.50")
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
        """What the customer sees: held, paying, sold, returning or ended."""
        if self.refund == "asked":
            return "returning"
        if self.payment.status == "open" and self.basket["state"] == "held":
            return "held"
        if self.payment.status != "paid" or self.payment.refunded:
            return "ended"
        total = Decimal(self.payment.metadata["total"])
        return "sold" if self.basket["state"] == "confirmed" and self.basket["total"] == total else "paying"


class Checkout:
    def __init__(self, bazaar: Bazaar, payments: Payments, file: Path, hold_seconds: int):
        self.bazaar, self.payments, self.file, self.hold_seconds = bazaar, payments, file, hold_seconds
        run_sql(file, SCHEMA)

    def start_purchase(self, attempt: str, account: str, quantity: int) -> None:
        """Holds the tickets, and makes a payment for them. Raises `Rejected` if they cannot be held."""
        lines: list[Line] = [{"name": STOCK, "type": "buy", "quantity": quantity}]
        hold = self.bazaar.create_basket(
            {"lines": lines, "account": account, "hold_seconds": self.hold_seconds, "reference": attempt},
            key=f"hold/{attempt}",
        )
        if hold["state"] != "held":
            return
        # The key names the basket, so one payment never pays for two baskets.
        metadata = {"attempt": attempt, "basket": str(hold["id"]), "total": str(hold["total"])}
        payment = self.payments.create(f"{attempt}-{hold['id']}", hold["total"] + SHIPPING, metadata)
        run_sql(self.file, "INSERT OR IGNORE INTO purchases VALUES (?, ?, ?, NULL)", attempt, account, payment)

    def finish_purchase(self, payment: Payment) -> None:
        """Handles a notice of the provider. If this raises an error, the notice comes again."""
        basket, total = self._basket_of(payment), Decimal(payment.metadata["total"])
        id = basket["id"]

        # End the hold. A confirmation is rejected if the hold has expired, was changed, or lacks units after a count.
        if basket["state"] == "held" and payment.status == "paid" and not payment.refunded:
            with suppress(Rejected):
                basket = self.bazaar.confirm_basket(id, {"total": total})  # The total of the tickets, without shipping.
        if basket["state"] == "held":
            with suppress(Rejected):
                self.bazaar.cancel_basket(id)
            basket = self.bazaar.get_basket(id)

        # A hold ends only once. So every run sees the same final state, and only that decides about the money.
        if basket["state"] == "held":
            raise RuntimeError(f"cannot end hold {id}; use a token with the same name as in start_purchase")
        if basket["state"] == "confirmed":
            if basket["total"] != total:
                raise RuntimeError(f"basket {id} was confirmed with another total; settle the payment by hand")
        elif payment.status == "paid":
            self.payments.refund(payment.id)

    def ask_for_refund(self, purchase: Purchase) -> None:
        """Saves the request first, so that the worker finishes it after a crash, even if the customer has left."""
        if purchase.state == "sold":
            run_sql(self.file, "UPDATE purchases SET refund = 'asked' WHERE attempt = ?", purchase.attempt)
            self._take_back(purchase.attempt, purchase.payment)

    def work(self) -> None:
        """One round of the worker: receives the provider's notices, and finishes the refunds that were interrupted."""
        self.payments.notify(self.finish_purchase)
        for attempt, payment in run_sql(self.file, "SELECT attempt, payment FROM purchases WHERE refund = 'asked'"):
            self._take_back(attempt, self.payments.get(payment))

    def purchases(self, account: str) -> list[Purchase]:
        """The purchases of a customer, newest first."""
        sql = "SELECT attempt, payment, refund FROM purchases WHERE account = ? ORDER BY rowid DESC"
        purchases = []
        for attempt, id, refund in run_sql(self.file, sql, account):
            payment = self.payments.get(id)
            try:
                purchases.append(Purchase(attempt, payment, self._basket_of(payment), refund))
            except BazaarError as error:
                # A cluster that was restored from a backup lacks the later baskets. The customer can still buy.
                if error.kind != "basket_not_found":
                    raise
                logging.warning("the basket of payment %s is lost; settle the payment by hand", id)
        return purchases

    def _take_back(self, attempt: str, payment: Payment) -> None:
        try:
            basket = self._basket_of(payment)
            is_forbidden = False
            try:
                self.bazaar.return_basket(basket["id"], key=f"return/{attempt}")
            except Rejected as error:
                is_forbidden = error.kind == "forbidden"
            # A rejection can mean that the box office has taken the tickets back already, or that the customer has
            # sold them. So the orders decide: the money goes back if all tickets are back, whoever returned them.
            orders = [self.bazaar.get_order(number) for number in basket["orders"]]
            are_back = all(order.get("returned") == order["quantity"] for order in orders)
            if are_back:
                self.payments.refund(payment.id)
            elif is_forbidden:
                # The web server's own return may still be on its way.
                raise RuntimeError("this token has another name than the one that sold the tickets")
            outcome = "done" if are_back else "refused"
            run_sql(self.file, "UPDATE purchases SET refund = ? WHERE attempt = ?", outcome, attempt)
        except Exception as error:
            # Never guess an outcome. The request stays, and the worker tries again.
            logging.warning("the refund of %s must wait: %r", payment.id, error)

    def _basket_of(self, payment: Payment) -> Basket:
        basket = self.bazaar.get_basket(int(payment.metadata["basket"]))
        # A new cluster uses the same ids again.
        if basket.get("reference") != payment.metadata["attempt"]:
            raise RuntimeError(f"basket {basket['id']} belongs to another purchase; settle the payment by hand")
        return basket
