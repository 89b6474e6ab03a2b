"""The machine that `orders.py` compares with Postgres. An order is a row with an index, and a job."""

from __future__ import annotations

from txraft import Machine, command, query
from txraft.parts import Database, Jobs


class Shop(Machine):
    db: Database = Database("""
        CREATE TABLE orders (id INTEGER PRIMARY KEY, customer TEXT NOT NULL, amount INTEGER NOT NULL);
        CREATE INDEX by_customer ON orders (customer);
    """)
    mails: Jobs[str]

    @command
    def order(self, customer: str, amount: int) -> int:
        [(id,)] = self.db.execute("INSERT INTO orders VALUES (NULL, ?, ?) RETURNING id", (customer, amount))
        self.mails.put(f"Thank you, {customer}")
        return id

    @query
    def find(self, id: int) -> tuple[str, int]:
        [row] = self.db.execute("SELECT customer, amount FROM orders WHERE id = ?", (id,))
        return row

    @query
    def counts(self) -> tuple[int, int]:
        [(orders,)] = self.db.execute("SELECT count(*) FROM orders")
        return orders, sum(queue.waiting for queue in self.mails.overview())
