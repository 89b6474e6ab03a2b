"""The typed classes for the parts `rates`, `size` and `report` of `state/database.py`."""

from __future__ import annotations

from txraft import Machine, command, query
from txraft.parts import Database

SALES = "CREATE TABLE sales (id INTEGER PRIMARY KEY, status TEXT, total INTEGER, customer TEXT)"
SELL = """
    WITH RECURSIVE n(i) AS (SELECT ?1 UNION ALL SELECT i + 1 FROM n WHERE i < ?1 + 4999)
    INSERT INTO sales SELECT i, 'status ' || (i * 7919 % 5), i % 1000, 'customer ' || (i % 100003) FROM n
"""
REPORT = "SELECT status, count(*), sum(total) FROM sales GROUP BY 1"


class Rows(Machine):
    db: Database = Database("""
        CREATE TABLE orders (id INTEGER PRIMARY KEY, customer TEXT, amount INTEGER CHECK (amount > 0), note TEXT);
        CREATE INDEX by_customer ON orders (customer);
    """)

    @command
    def order(self, customer: str, amount: int) -> int:
        [(id,)] = self.db.execute("INSERT INTO orders VALUES (NULL, ?, ?, NULL) RETURNING id", (customer, amount))
        return id

    @command
    def load(self, rows: list[tuple[str, int, str]]) -> None:
        self.db.executemany("INSERT INTO orders VALUES (NULL, ?, ?, ?)", rows)

    @query
    def mib(self) -> float:
        return self.db.metrics()["bytes"] / 2**20


class Sales(Rows):
    db: Database = Database(f"{SALES}; CREATE TABLE orders (id INTEGER PRIMARY KEY, customer, amount, note)")

    @command
    def sell(self, first: int) -> None:
        self.db.execute(SELL, (first,))

    @query
    def report(self) -> list[tuple[str, int, int]]:
        return self.db.execute(REPORT)


class Dicts(Machine):
    orders: dict[int, tuple[str, int]]
    by_customer: dict[str, list[int]]

    @command
    def order(self, customer: str, amount: int) -> int:
        id = len(self.orders) + 1
        self.orders[id] = customer, amount
        self.by_customer.setdefault(customer, []).append(id)
        return id
