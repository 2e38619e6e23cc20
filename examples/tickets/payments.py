"""A pretended payment provider. Like a real one, it has its own records, and does each thing once for its key."""

import sqlite3
from contextlib import closing
from decimal import Decimal
from pathlib import Path


class Payments:
    def __init__(self, file: Path):
        self.file = file
        self._run("CREATE TABLE IF NOT EXISTS charges (key TEXT PRIMARY KEY, amount TEXT, card TEXT)")
        self._run("CREATE TABLE IF NOT EXISTS refunds (key TEXT PRIMARY KEY, amount TEXT)")

    def charge(self, key: str, amount: Decimal, card: str) -> Decimal | None:
        """Returns what the first call with this key has charged, or None if its card was declined."""
        charged = None if card == "declined" else str(amount)
        self._run("INSERT OR IGNORE INTO charges VALUES (?, ?, ?)", key, charged, card)
        [(first,)] = self._run("SELECT amount FROM charges WHERE key = ?", key)
        return None if first is None else Decimal(first)

    def refund(self, key: str) -> None:
        """Pays back once what was charged with this key, if anything was."""
        self._run(
            "INSERT OR IGNORE INTO refunds SELECT key, amount FROM charges WHERE key = ? AND amount NOT NULL", key
        )

    def _run(self, sql: str, *values: object) -> list[tuple[str | None, ...]]:
        with closing(sqlite3.connect(self.file, isolation_level=None, timeout=30)) as database:
            return database.execute(sql, values).fetchall()
