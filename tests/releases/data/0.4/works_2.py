"""The class to which release 0.4 migrated `migrated`. Never change it."""

from dataclasses import dataclass

import works

from txraft import Machine, command, migration, query
from txraft.parts import Database, Jobs, Locks

ORDERS = """(
    id INTEGER PRIMARY KEY AUTOINCREMENT,
    customer TEXT NOT NULL,
    cents INTEGER NOT NULL,
    migrated TEXT DEFAULT CURRENT_TIMESTAMP,
    secret BLOB DEFAULT (randomblob(4))
)"""
SCHEMA = f"""
    CREATE TABLE orders {ORDERS};
    CREATE TABLE items (order_id INTEGER REFERENCES orders ON DELETE CASCADE, name TEXT, picture BLOB, count INTEGER);
"""


@dataclass(frozen=True)
class Mail:
    text: str


class Works(Machine):
    version = 2
    db: Database = Database(SCHEMA, max_bytes=1 << 20)
    outbox: Jobs[Mail]
    locks: Locks
    cents: int
    origin: str

    @migration(drop=["notes", "schedule"])
    def from_version_1(self, old: works.Works) -> None:
        if old.db.execute("SELECT * FROM orders WHERE customer = 'bad'"):
            raise ValueError("a bad customer")
        self.cents, self.origin = 100 * old.total, f"{self.now} {self.random.random()}"
        self.outbox.migrate_from(old.mails, Mail)
        for sql in (
            "DROP VIEW sales",
            "DROP TRIGGER cancelled",
            "DROP TABLE tags",
            "DROP TABLE visits",
            f"CREATE TABLE new {ORDERS}",
            "INSERT INTO new (id, customer, cents) SELECT id, customer, 100 * amount FROM orders ORDER BY id",
            "DROP TABLE orders",
            "ALTER TABLE new RENAME TO orders",
            "ALTER TABLE items ADD COLUMN count INTEGER",
        ):
            self.db.execute(sql)

    @command
    def order_cents(self, customer: str, cents: int) -> int:
        self.cents += cents
        self.outbox.put(Mail(customer))
        sql = "INSERT INTO orders (customer, cents) VALUES (?, ?) RETURNING id"
        return self.db.execute(sql, (customer, cents))[0][0]

    @query
    def contents(self) -> list[str]:
        jobs = [(j.id, j.queue, j.state, j.payload, j.attempt, j.worker) for j in self.outbox.listing()]
        tables = ("orders", "items", "sqlite_sequence")
        rows = [row for table in tables for row in self.db.execute(f"SELECT rowid, * FROM {table} ORDER BY rowid")]
        return [*map(repr, [self.cents, self.origin, self.locks.owner("report"), *jobs, *rows])]
