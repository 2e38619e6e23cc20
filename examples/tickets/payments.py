"""A pretended payment provider. Like a real one, it has its own records and makes one payment for each key. It charges
only when the customer pays, and then sends the shop a notice, again and again until the shop acknowledges it."""

import json
import logging
import secrets
import sqlite3
import time
from collections.abc import Callable
from contextlib import closing
from dataclasses import dataclass
from decimal import Decimal
from pathlib import Path
from typing import Any

SCHEMA = [
    """CREATE TABLE IF NOT EXISTS payments (id TEXT PRIMARY KEY, key TEXT UNIQUE, amount TEXT, metadata TEXT,
        status TEXT DEFAULT 'open', notice_due REAL, notice_pause REAL DEFAULT 1)""",
    "CREATE VIEW IF NOT EXISTS charges AS SELECT id, amount FROM payments WHERE status = 'paid'",
    "CREATE TABLE IF NOT EXISTS refunds (id TEXT PRIMARY KEY, amount TEXT)",
]


def run_sql(file: Path, sql: str, *values: object) -> list[Any]:
    """Runs one statement as its own transaction, and returns its rows."""
    with closing(sqlite3.connect(file, isolation_level=None, timeout=30)) as database:
        return database.execute(sql, values).fetchall()


@dataclass(frozen=True)
class Payment:
    id: str
    amount: Decimal
    metadata: dict[str, str]
    status: str  # "open" until the customer pays, and then "paid" or "failed".
    refunded: bool


class Payments:
    def __init__(self, file: Path):
        self.file = file
        for statement in SCHEMA:
            run_sql(file, statement)

    def create(self, key: str, amount: Decimal, metadata: dict[str, str]) -> str:
        """Returns the id of the payment that the first call with this key has made. It charges nothing."""
        sql = "INSERT OR IGNORE INTO payments (id, key, amount, metadata) VALUES (?, ?, ?, ?)"
        run_sql(self.file, sql, f"pay_{secrets.token_hex(32)}", key, str(amount), json.dumps(metadata))
        return str(run_sql(self.file, "SELECT id FROM payments WHERE key = ?", key)[0][0])

    def get(self, id: str) -> Payment:
        sql = "SELECT amount, metadata, status, id IN (SELECT id FROM refunds) FROM payments WHERE id = ?"
        [(amount, metadata, status, refunded)] = run_sql(self.file, sql, id)
        return Payment(id, Decimal(amount), json.loads(metadata), status, bool(refunded))

    def pay(self, id: str, card: str, delay_seconds: float = 0) -> None:
        """What the customer does in the provider's form. The notice follows after the delay."""
        sql = "UPDATE payments SET status = ?, notice_due = ? WHERE id = ? AND status = 'open'"
        run_sql(self.file, sql, "failed" if card == "declined" else "paid", time.time() + delay_seconds, id)

    def refund(self, id: str) -> None:
        """Pays back the whole payment, once."""
        run_sql(self.file, "INSERT OR IGNORE INTO refunds SELECT id, amount FROM charges WHERE id = ?", id)

    def notify(self, receiver: Callable[[Payment], None], only: str | None = None) -> None:
        """Delivers the notices that are due, or only that of one payment. A receiver acknowledges by returning."""
        sql = "SELECT id FROM payments WHERE notice_due <= ? AND id = coalesce(?, id)"
        for (id,) in run_sql(self.file, sql, time.time(), only):
            try:
                receiver(self.get(id))
            except Exception as error:
                logging.warning("the notice of %s must wait: %r", id, error)
                later = "UPDATE payments SET notice_due = ? + notice_pause, notice_pause = 2 * notice_pause"
                run_sql(self.file, f"{later} WHERE id = ?", time.time(), id)
            else:
                run_sql(self.file, "UPDATE payments SET notice_due = NULL WHERE id = ?", id)
