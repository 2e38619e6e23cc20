"""The steps of a purchase. The rule: the money that the shop keeps equals the tickets that its customers own.

    holding -> held -> paying -> sold -> returning
       |                  |                  |
       +--------------> ended <--------------+

A purchase is one attempt to buy. Its state says what must happen next, and is saved before that happens. Each step has
an idempotency key, so it has one outcome, however often it runs. After a crash, the shop simply runs the step again.
"""

import logging
import sqlite3
import time
from contextlib import closing, suppress
from dataclasses import dataclass
from datetime import datetime
from decimal import Decimal
from pathlib import Path

from payments import Payments
from stock_bazaar import Bazaar, Rejected
from stock_bazaar.types import Line

STOCK = "Ticket"
SCHEMA = """CREATE TABLE IF NOT EXISTS purchases (
    key TEXT PRIMARY KEY, account TEXT, quantity INTEGER, hold_seconds INTEGER, state TEXT, note TEXT DEFAULT '',
    basket INTEGER, total TEXT, expires REAL, card TEXT, not_before REAL DEFAULT 0)"""
NOT_HELD = {
    "insufficient_quantity": "There are not enough tickets left.",
    "account_limit": "That would be more tickets than one person may have.",
}
DECLINED = "Your card was declined. You have paid nothing."
TOO_LATE = "Your reservation was no longer valid when the payment arrived. You have your money back."
RETURNED = "You have returned the tickets, and have your money back."


@dataclass(frozen=True)
class Purchase:
    key: str
    account: str
    quantity: int
    hold_seconds: int  # Saved, because a repeated request must be the same, even if the setting has changed.
    state: str
    note: str  # For the customer.
    basket: int
    total: str
    expires: float
    card: str
    not_before: float  # When the pretended slow bank answers.


class Checkout:
    def __init__(self, bazaar: Bazaar, payments: Payments, file: Path, hold_seconds: int):
        self.bazaar, self.payments, self.file, self.hold_seconds = bazaar, payments, file, hold_seconds
        self._run(SCHEMA)

    # What a customer can do. A second click finds the purchase in another state, and changes nothing.

    def reserve(self, key: str, account: str, quantity: int) -> None:
        sql = "INSERT OR IGNORE INTO purchases (key, account, quantity, hold_seconds, state) VALUES (?, ?, ?, ?, 'holding')"
        self._run(sql, key, account, quantity, self.hold_seconds)
        self.advance(key)

    def pay(self, key: str, card: str) -> None:
        not_before = time.time() + self.hold_seconds + 1 if card == "slow" else 0
        self._move(key, "held", "paying", card=card, not_before=not_before)
        self.advance(key)

    def give_back(self, key: str) -> None:
        self._move(key, "sold", "returning")
        self.advance(key)

    def purchases(self, account: str) -> list[Purchase]:
        return self._run("SELECT * FROM purchases WHERE account = ? ORDER BY rowid DESC", account)

    # What the shop does then.

    def resume(self) -> None:
        """Continues all that a crash or an outage has interrupted, also if the customer never comes back."""
        for purchase in self._run("SELECT * FROM purchases WHERE state NOT IN ('held', 'sold', 'ended')"):
            self.advance(purchase.key)

    def advance(self, key: str) -> None:
        """Takes steps until the purchase waits for something. Several threads or processes may do this at once."""
        steps = {"holding": self._hold, "paying": self._pay, "returning": self._return}
        while due := self._run("SELECT * FROM purchases WHERE key = ? AND not_before <= ?", key, time.time()):
            if due[0].state not in steps:
                return
            try:
                steps[due[0].state](due[0])
            except Exception as error:
                # Never guess an outcome. The state stays, and `resume` asks again with the same key.
                logging.warning("purchase %s must wait: %r", key, error)
                return

    def _hold(self, purchase: Purchase) -> None:
        # 1. Hold the tickets at their price.
        lines: list[Line] = [{"name": STOCK, "type": "buy", "quantity": purchase.quantity}]
        try:
            hold = self.bazaar.create_basket(
                {"lines": lines, "account": purchase.account, "hold_seconds": purchase.hold_seconds}, key=purchase.key
            )
        except Rejected as error:
            kind = error.error["lines"][0]["kind"] if "lines" in error.error else error.kind
            self._move(purchase.key, "holding", "ended", note=NOT_HELD.get(kind, "Tickets are not on sale right now."))
            return
        expires = datetime.fromisoformat(hold["expires"]).timestamp()
        self._move(purchase.key, "holding", "held", basket=hold["id"], total=str(hold["total"]), expires=expires)

    def _pay(self, purchase: Purchase) -> None:
        # 2. Take the payment.
        paid = self.payments.charge(purchase.key, Decimal(purchase.total), purchase.card)

        # 3. Confirm what was paid. With this key a rejection is final, so no later run delivers what we refund.
        if paid is not None:
            with suppress(Rejected):
                self.bazaar.confirm_basket(purchase.basket, {"total": paid}, key=f"{purchase.key}/confirm")
                self._move(purchase.key, "paying", "sold")
                return

        # 4. End the hold, and only then refund. If somebody else has confirmed it, a person must look at it.
        try:
            self.bazaar.cancel_basket(purchase.basket)
        except Rejected as error:
            if error.kind != "hold_expired":
                raise
        self.payments.refund(purchase.key)
        self._move(purchase.key, "paying", "ended", note=DECLINED if paid is None else TOO_LATE)

    def _return(self, purchase: Purchase) -> None:
        # The tickets come back first, and then the money.
        self.bazaar.return_basket(purchase.basket, key=f"{purchase.key}/return")
        self.payments.refund(purchase.key)
        self._move(purchase.key, "returning", "ended", note=RETURNED)

    def _move(self, key: str, old: str, new: str, **fields: object) -> None:
        """Changes the state, unless somebody else was faster."""
        columns = "".join(f", {name} = ?" for name in fields)
        self._run(
            f"UPDATE purchases SET state = ?{columns} WHERE key = ? AND state = ?", new, *fields.values(), key, old
        )

    def _run(self, sql: str, *values: object) -> list[Purchase]:
        with closing(sqlite3.connect(self.file, isolation_level=None, timeout=30)) as database:
            return [Purchase(*row) for row in database.execute(sql, values)]
