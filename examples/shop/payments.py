"""
Stands for a payment provider. It keeps its books in the file `payments.db`, outside of the cluster.

Like a real provider, it does each thing once for an idempotency key. The shop needs that, since a job may run twice.
"""

import contextlib
import os
import sqlite3

BOOKS = os.environ.get("PAYMENTS", "payments.db")
LIMIT_CENTS = 100_000


def charge(key: str, cents: int) -> bool:
    """Take money. Return False if the card is declined, or if a refund with this key has come first."""
    if cents > LIMIT_CENTS:
        return False
    return not _book("insert into payments values (?, ?, false) on conflict do update set key = key", key, cents)


def refund(key: str) -> None:
    """Give back what was charged with this key, if anything."""
    _book("insert into payments values (?, 0, true) on conflict do update set is_refunded = true", key)


def _book(statement: str, *values: object) -> bool:
    """Change a payment, and return whether it is refunded."""
    if os.path.exists(f"{BOOKS}.down"):
        raise ConnectionError("the payment provider is down")
    with contextlib.closing(sqlite3.connect(BOOKS, timeout=30)) as books, books:
        books.execute("create table if not exists payments (key text primary key, cents integer, is_refunded boolean)")
        [(is_refunded,)] = books.execute(f"{statement} returning is_refunded", values)
        return bool(is_refunded)
