"""A fake payment provider, so that the shop runs without an account. stripe_payments.py has the same calls for Stripe.

The checkout needs only the first four functions, whose contract is in docs/guides/shop.md. The others play the provider
itself: its payment page, its refunds and its webhooks. The database is the provider's too; the shop has none.
"""

import json
import logging
import secrets
import sqlite3
import time
from collections.abc import Callable, Iterable
from contextlib import closing
from dataclasses import dataclass
from decimal import Decimal
from pathlib import Path
from typing import Any

file = Path("payments.sqlite")


@dataclass(frozen=True)
class Payment:
    id: str
    cents: int
    basket: int
    version: int
    cluster: str | None
    status: str  # "open", "declined", "authorized", "captured", "voided" or "refunded".

    @property
    def was_authorized(self) -> bool:
        """Stays true afterwards, so that the checkout can finish what a crashed handler has begun."""
        return self.status not in ("open", "declined")

    @property
    def is_refunded(self) -> bool:
        return self.status == "refunded"


def authorize(amount: Decimal, basket: int, version: int, cluster: str | None) -> str:
    """Returns the page on which the customer authorizes this amount. Here, a page is the id of its payment."""
    cents = int(amount * 100)
    if cents <= 0 or cents != amount * 100:
        raise ValueError(f"cannot charge {amount} dollars")
    id = f"pay_{secrets.token_hex(16)}"
    run_sql("INSERT INTO payments (id, cents, basket, version, cluster) VALUES (?, ?, ?, ?, ?)", id, cents, basket, version, cluster)
    return id


def get(id: str) -> Payment:
    """Raises LookupError for an unknown id."""
    return select("id = ?", id)[0]


def capture(id: str) -> bool:
    """Takes the authorized money, once. Returns False if that has failed for good."""
    [(card,)] = run_sql("SELECT card FROM payments WHERE id = ?", id)
    change_status(id, "authorized", "voided" if card == "lapsing" else "captured")
    return get(id).status in ("captured", "refunded")


def void(id: str) -> None:
    """Releases the authorized money, once. Raises if it was captured."""
    change_status(id, "authorized", "voided")
    if get(id).status != "voided":
        raise RuntimeError(f"cannot void payment {id}: it was captured")


def create_database() -> None:
    run_sql("""CREATE TABLE IF NOT EXISTS payments (id TEXT PRIMARY KEY, cents INTEGER, basket INTEGER, version INTEGER,
        cluster TEXT, status TEXT DEFAULT 'open', card TEXT, webhook_due REAL, webhook_pause REAL DEFAULT 1)""")
    run_sql("CREATE INDEX IF NOT EXISTS payments_by_basket ON payments (basket)")
    run_sql("CREATE TABLE IF NOT EXISTS partial_refunds (id TEXT, total INTEGER, PRIMARY KEY (id, total))")


def pay(id: str, card: str = "good", webhook_delay_seconds: float = 0) -> None:
    """What the customer does on the payment page. After a declined card, they can try another one."""
    sql = "UPDATE payments SET status = ?, card = ?, webhook_due = ? WHERE id = ? AND status IN ('open', 'declined')"
    run_sql(sql, "declined" if card == "declined" else "authorized", card, time.time() + webhook_delay_seconds, id)


def refund(id: str) -> None:
    """Pays back a captured payment, once."""
    change_status(id, "captured", "refunded")


def refund_up_to(id: str, cents: int) -> None:
    """Pays back a part of a captured payment. `cents` includes its earlier refunds, so a retry pays nothing."""
    if cents >= get(id).cents:
        refund(id)
    else:
        run_sql("INSERT OR IGNORE INTO partial_refunds VALUES (?, ?)", id, cents)


def refunded_cents(payment: Payment) -> int:
    [(part,)] = run_sql("SELECT max(total) FROM partial_refunds WHERE id = ?", payment.id)
    return payment.cents if payment.is_refunded else part or 0


def authorized_for(baskets: Iterable[int]) -> list[Payment]:
    """Searches by metadata for the payments that were ever authorized, oldest first."""
    found = select("basket IN (SELECT value FROM json_each(?)) ORDER BY rowid", json.dumps(list(baskets)))
    return [payment for payment in found if payment.was_authorized]


def send_webhooks(receiver: Callable[[str], object]) -> None:
    """Delivers the webhooks that are due. The receiver acknowledges one by returning; otherwise it is retried."""
    for payment in select("webhook_due <= ?", time.time()):
        try:
            receiver(payment.id)
        except Exception as error:
            logging.warning("webhook for %s failed, will retry: %r", payment.id, error)
            later = "UPDATE payments SET webhook_due = ? + webhook_pause, webhook_pause = 2 * webhook_pause WHERE id = ?"
            run_sql(later, time.time(), payment.id)
        else:
            # A change in the meantime has its own webhook.
            run_sql("UPDATE payments SET webhook_due = NULL WHERE id = ? AND status = ?", payment.id, payment.status)


def change_status(id: str, old: str, new: str) -> None:
    run_sql("UPDATE payments SET status = ?, webhook_due = ? WHERE id = ? AND status = ?", new, time.time(), id, old)


def select(condition: str, *values: object) -> list[Payment]:
    rows = run_sql(f"SELECT id, cents, basket, version, cluster, status FROM payments WHERE {condition}", *values)
    return [Payment(*row) for row in rows]


def run_sql(sql: str, *values: object) -> list[Any]:
    """Runs one statement as its own transaction, and returns its rows."""
    with closing(sqlite3.connect(file, isolation_level=None, timeout=30)) as database:
        return database.execute(sql, values).fetchall()
