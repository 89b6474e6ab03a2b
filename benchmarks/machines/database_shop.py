"""The typed class of `database_events.py` and `database_writes.py`: narrow rows with two indexes."""

from __future__ import annotations

import os
import time

from txraft import Machine, command, query
from txraft.parts import Database

PRICE = 20
# Customers and amounts are scattered only among nearby rows, so that a gigabyte loads in minutes.
LOAD = """
    WITH RECURSIVE n(i) AS (SELECT ?1 UNION ALL SELECT i + 1 FROM n WHERE i < ?1 + ?2 - 1)
    INSERT INTO orders SELECT
        i, printf('customer %07d', i / 10000 * 1000 + i * 7919 % 1000), i / 10000 * 100 + i % 100, 'paid by card'
    FROM n
"""


class Shop(Machine):
    db: Database = Database("""
        CREATE TABLE orders (id INTEGER PRIMARY KEY, customer TEXT, amount INTEGER, note TEXT);
        CREATE INDEX by_customer ON orders (customer);
        CREATE INDEX by_amount ON orders (amount);
    """)
    orders: int = 0

    @command
    def load(self, count: int) -> float:
        """Add orders, and return the database's size in MiB."""
        self.db.execute(LOAD, (self.orders, count))
        self.orders += count
        return self.db.metrics()["bytes"] / 2**20

    @command
    def buy(self) -> tuple[int, str]:
        """Place one order, and return its number and its total."""
        self.db.execute("INSERT INTO orders VALUES (?, 'steady', ?, 'open')", (self.orders, PRICE))
        self.orders += 1
        return self.orders - 1, str(PRICE)

    @command
    def buy_slowly(self, seconds: float) -> None:
        time.sleep(seconds)
        self.buy()

    @command
    def diverge(self, pid: int) -> None:
        """Store another value on the server with this process id."""
        amount = int(os.getpid() == pid)  # deterministic
        self.db.execute("UPDATE orders SET amount = ? WHERE id = 0", (amount,))

    @command
    def run(self, sql: str, parameters: list[int]) -> None:
        self.db.execute(sql, parameters)

    @command
    def run_many(self, sql: str, count: int) -> None:
        self.db.executemany(sql, ((number,) for number in range(count)))

    @command
    def attach(self, length: int) -> None:
        self.db.execute("INSERT INTO orders VALUES (NULL, 'verbose', 1, ?)", ("x" * length,))

    @query
    def count(self) -> int:
        return self.orders

    @query
    def totals(self, first: int) -> dict[int, str]:
        """Return the total of each order from the number `first` on."""
        return dict(self.db.execute("SELECT id, CAST(amount AS TEXT) FROM orders WHERE id >= ?", (first,)))
