"""A fake payment provider, and the shop's record of each payment. After each change of a payment, the provider sends the
shop a webhook and retries until the shop acknowledges it.

In a real shop, `create_payment`, `close_unpaid` and `refund` also call your provider, while the other functions need
only your database. The example shop also plays the provider's page, so here a page is just the id of its payment.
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
from decimal import Decimal
from operator import itemgetter
from pathlib import Path
from typing import Any

from stock_bazaar.types import Basket

# The status is 'open' until the customer pays. A declined card does not close the page, so 'declined' is open too.
SCHEMA = """CREATE TABLE IF NOT EXISTS payments (id TEXT PRIMARY KEY, account TEXT, attempt TEXT, basket INTEGER,
    cents INTEGER, hold TEXT, closes REAL, status TEXT DEFAULT 'open', claimed INTEGER, notice_due REAL,
    notice_pause REAL DEFAULT 1, UNIQUE (account, attempt))"""
ATTEMPTS_SCHEMA = "CREATE TABLE IF NOT EXISTS attempts (account TEXT, attempt TEXT, cart TEXT, UNIQUE (account, attempt))"
# A new cluster reuses basket ids, so the id alone does not identify a hold.
SAME_HOLD = "basket = ? AND json_extract(hold, '$.reference') = ?"
file = Path("payments.sqlite")


def run_sql(file: Path, sql: str, *values: object) -> list[Any]:
    """Runs one statement as its own transaction, and returns its rows."""
    with closing(sqlite3.connect(file, isolation_level=None, timeout=30)) as database:
        return database.execute(sql, values).fetchall()


@dataclass(frozen=True)
class Payment:
    id: str
    basket: int
    cents: int
    hold: Basket  # The basket as it was when the page was made.
    closes: float  # Unix time, in seconds.
    status: str  # "open", "declined", "paid" or "refunded".
    claimed: bool | None  # The result of `claim`, once there is one.

    @property
    def paid(self) -> bool:
        return self.status == "paid"

    def covers(self, basket: Basket) -> bool:
        """Whether the basket has the goods and prices that the page showed. Another cart can have the same total."""
        goods = itemgetter("name", "quantity", "price")
        return sorted(map(goods, basket["lines"])) == sorted(map(goods, self.hold["lines"]))


def cart_of(account: str, attempt: str, replaces: str) -> str | None:
    """Records an attempt, and returns the first one of its cart. Returns None if this one is replaced, paid or closed."""
    run_sql(file, SCHEMA)
    run_sql(file, ATTEMPTS_SCHEMA)
    cart = "SELECT cart FROM attempts WHERE account = ? AND attempt = ?"
    record = f"INSERT OR IGNORE INTO attempts VALUES (?, ?, coalesce(({cart}), ?))"
    run_sql(file, record, account, attempt, account, replaces, attempt)
    newest = f"SELECT attempt, cart FROM attempts WHERE account = ? AND cart = ({cart}) ORDER BY rowid DESC LIMIT 1"
    [(last, first)] = run_sql(file, newest, account, account, attempt)
    over = "SELECT 1 FROM payments WHERE account = ? AND attempt = ? AND (status IN ('paid', 'refunded') OR closes <= ?)"
    return None if last != attempt or run_sql(file, over, account, attempt, time.time()) else str(first)


def create_payment(attempt: str, cents: int, hold: Basket, closes: datetime) -> str:
    """Makes one payment for each attempt, and charges nothing. Returns its page, which here is just its id."""
    sql = """INSERT INTO payments (id, account, attempt, basket, cents, hold, closes) VALUES (?, ?, ?, ?, ?, ?, ?)
        ON CONFLICT (account, attempt) DO UPDATE SET id = id RETURNING id"""
    id, saved = f"pay_{secrets.token_hex(32)}", json.dumps(hold, default=float)
    deadline = closes.timestamp() if hold["state"] == "held" else 0
    return str(run_sql(file, sql, id, hold["account"], attempt, hold["id"], cents, saved, deadline)[0][0])


def close_unpaid(hold: Basket, keep: str) -> bool:
    """Closes the pages of a hold, except that of the attempt `keep`. Returns False if one of them is paid."""
    sql = f"UPDATE payments SET closes = 0 WHERE {SAME_HOLD} AND attempt != ? RETURNING status"
    return ("paid",) not in run_sql(file, sql, hold["id"], hold["reference"], keep)


def claim(payment: Payment, valid: bool) -> bool:
    """Gives the basket to a valid payment, unless another paid one has it. Later calls return the first result."""
    taken = f"SELECT 1 FROM payments WHERE {SAME_HOLD} AND claimed AND status = 'paid'"
    sql = f"UPDATE payments SET claimed = coalesce(claimed, ? AND NOT EXISTS ({taken})) WHERE id = ? RETURNING claimed"
    return bool(run_sql(file, sql, valid, payment.basket, payment.hold["reference"], payment.id)[0][0])


def refund(payment: Payment) -> None:
    """Pays back the whole payment, once."""
    sql = "UPDATE payments SET status = 'refunded', notice_due = ? WHERE id = ? AND status = 'paid'"
    run_sql(file, sql, time.time(), payment.id)


def get(id: str) -> Payment:
    sql = "SELECT basket, cents, hold, closes, status, claimed FROM payments WHERE id = ?"
    [(basket, cents, hold, closes, status, claimed)] = run_sql(file, sql, id)
    return Payment(id, basket, cents, json.loads(hold, parse_float=Decimal), closes, status, claimed)


def pay(id: str, card: str = "good", delay_seconds: float = 0) -> None:
    """What the customer does on the provider's page, while that is open. The webhook follows after the delay."""
    sql = "UPDATE payments SET status = ?, notice_due = ? WHERE id = ? AND status IN ('open', 'declined') AND closes > ?"
    run_sql(file, sql, "declined" if card == "declined" else "paid", time.time() + delay_seconds, id, time.time())


def notify(receiver: Callable[[Payment], object]) -> None:
    """Delivers the webhooks that are due. A receiver acknowledges by returning."""
    run_sql(file, SCHEMA)
    for (id,) in run_sql(file, "SELECT id FROM payments WHERE notice_due <= ?", time.time()):
        payment = get(id)
        try:
            receiver(payment)
        except Exception as error:
            logging.warning("webhook for %s failed, will retry: %r", id, error)
            later = "UPDATE payments SET notice_due = ? + notice_pause, notice_pause = 2 * notice_pause"
            run_sql(file, f"{later} WHERE id = ?", time.time(), id)
        else:
            # A change in the meantime has its own webhook.
            run_sql(file, "UPDATE payments SET notice_due = NULL WHERE id = ? AND status = ?", id, payment.status)
