"""A machine with a `Database` and each other kind of state, and the next version of it."""

from dataclasses import dataclass
from datetime import timedelta

from txraft import Machine, command, migration, query
from txraft.parts import Database, Jobs, Locks

SCHEMA = """
    CREATE TABLE orders (
        id INTEGER PRIMARY KEY,
        customer TEXT NOT NULL,
        amount INTEGER CONSTRAINT positive CHECK (amount > 0),
        note BLOB DEFAULT (randomblob(8)){more}
    );
    CREATE INDEX by_customer ON orders (customer);
"""


@dataclass(frozen=True)
class Order:
    id: int
    customer: str
    amount: int


class Shop(Machine):
    db: Database = Database(SCHEMA.format(more=""))
    mails: Jobs[str]
    locks: Locks
    count: int

    @command
    def order(self, customer: str, amount: int) -> int:
        self.count += 1
        self.mails.put(f"Thank you, {customer}")
        self.locks.acquire("last", f"order {self.count}", timedelta(seconds=1), wait=False)
        sql = "INSERT INTO orders (customer, amount) VALUES (?, ?) RETURNING id"
        [(id,)] = self.db.execute(sql, (customer, amount % 2**62 if amount > 0 else amount))
        return id

    @command
    def annotate(self, size: int, fail: bool = False) -> None:
        recent = "SELECT id FROM orders WHERE id % 3 = ? ORDER BY id DESC LIMIT 10"
        self.db.execute(f"UPDATE orders SET note = randomblob(?) WHERE id IN ({recent})", (size % 20_000, size % 3))
        if fail:
            raise ValueError("as asked")

    @command
    def cancel(self, customer: str) -> int:
        cancelled = len(self.db.execute("DELETE FROM orders WHERE customer = ? RETURNING id", (customer,)))
        self.count -= cancelled
        return cancelled

    @query
    def orders(self, customer: str) -> list[Order]:
        return self.db.execute("SELECT * FROM orders WHERE customer = ? ORDER BY id", (customer,), into=Order)

    @query
    def totals(self) -> tuple[int, int]:
        return self.count, self.db.execute("SELECT count(*) FROM orders")[0][0]

    def check(self) -> None:
        counted, rows = self.totals()
        assert counted == rows


class Shop2(Shop):
    version = 2
    db: Database = Database(SCHEMA.format(more=", cents INTEGER NOT NULL DEFAULT 0"))

    @migration
    def from_version_1(self, old: Shop) -> None:
        self.db.execute("ALTER TABLE orders ADD COLUMN cents INTEGER NOT NULL DEFAULT 0")
        self.db.execute("UPDATE orders SET cents = 100 * amount")

    @query
    def cents(self) -> int:
        return self.db.execute("SELECT coalesce(sum(cents), 0) FROM orders")[0][0]
