"""A pretended payment provider. Like a real one, it has its own records and makes one payment for each key. After each
change of a payment it sends the shop a notice, again and again until the shop acknowledges it.

The checkout needs `Payment`, `create_payment`, `close_unpaid` and `refund`. Replace them with calls of your provider. The
example shop also plays the provider's page and its notices, so there a page is just the id of its payment.
"""

import json
import logging
import secrets
import sqlite3
import time
from collections.abc import Callable
from contextlib import closing
from dataclasses import dataclass
from datetime import datetime
from pathlib import Path
from typing import Any

# The status is 'open' until the customer pays. A declined card does not close the page, so 'declined' is open too.
SCHEMA = """CREATE TABLE IF NOT EXISTS payments (id TEXT PRIMARY KEY, key TEXT UNIQUE, cents INTEGER, metadata TEXT,
    closes REAL, status TEXT DEFAULT 'open', notice_due REAL, notice_pause REAL DEFAULT 1)"""
file = Path("payments.sqlite")


def run_sql(file: Path, sql: str, *values: object) -> list[Any]:
    """Runs one statement as its own transaction, and returns its rows."""
    with closing(sqlite3.connect(file, isolation_level=None, timeout=30)) as database:
        return database.execute(sql, values).fetchall()


@dataclass(frozen=True)
class Payment:
    id: str
    cents: int
    metadata: dict[str, str]
    closes: float  # In seconds since 1970.
    status: str  # "open", "declined", "paid" or "refunded".

    @property
    def paid(self) -> bool:
        return self.status == "paid"


def create_payment(key: str, cents: int, metadata: dict[str, str], closes: datetime) -> str:
    """Makes one payment for each key, and charges nothing. Returns its page, which here is just its id."""
    run_sql(file, SCHEMA)
    sql = "INSERT OR IGNORE INTO payments (id, key, cents, metadata, closes) VALUES (?, ?, ?, ?, ?)"
    run_sql(file, sql, f"pay_{secrets.token_hex(32)}", key, cents, json.dumps(metadata), closes.timestamp())
    return str(run_sql(file, "SELECT id FROM payments WHERE key = ?", key)[0][0])


def close_unpaid(key: str) -> bool:
    """Closes the page of this payment, if there is one. Returns False if the customer has paid there."""
    run_sql(file, SCHEMA)
    return ("paid",) not in run_sql(file, "UPDATE payments SET closes = 0 WHERE key = ? RETURNING status", key)


def refund(payment: Payment) -> None:
    """Pays back the whole payment, once."""
    sql = "UPDATE payments SET status = 'refunded', notice_due = ? WHERE id = ? AND status = 'paid'"
    run_sql(file, sql, time.time(), payment.id)


def get(id: str) -> Payment:
    sql = "SELECT cents, metadata, closes, status FROM payments WHERE id = ?"
    [(cents, metadata, closes, status)] = run_sql(file, sql, id)
    return Payment(id, cents, json.loads(metadata), closes, status)


def pay(id: str, card: str = "good", delay_seconds: float = 0) -> None:
    """What the customer does on the provider's page, while that is open. The notice follows after the delay."""
    sql = "UPDATE payments SET status = ?, notice_due = ? WHERE id = ? AND status IN ('open', 'declined') AND closes > ?"
    run_sql(file, sql, "declined" if card == "declined" else "paid", time.time() + delay_seconds, id, time.time())


def notify(receiver: Callable[[Payment], object], only: str | None = None) -> None:
    """Delivers the notices that are due, or only that of one payment. A receiver acknowledges by returning."""
    run_sql(file, SCHEMA)
    sql = "SELECT id FROM payments WHERE notice_due <= ? AND id = coalesce(?, id)"
    for (id,) in run_sql(file, sql, time.time(), only):
        payment = get(id)
        try:
            receiver(payment)
        except Exception as error:
            logging.warning("the notice of %s must wait: %r", id, error)
            later = "UPDATE payments SET notice_due = ? + notice_pause, notice_pause = 2 * notice_pause"
            run_sql(file, f"{later} WHERE id = ?", time.time(), id)
        else:
            # A change in the meantime has a notice of its own.
            run_sql(file, "UPDATE payments SET notice_due = NULL WHERE id = ? AND status = ?", id, payment.status)
