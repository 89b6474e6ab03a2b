"""The class that wrote `works`, `restored` and the first part of `migrated` with release 0.4. Never change it."""

from dataclasses import dataclass
from datetime import timedelta

from txraft import Machine, command, query
from txraft.parts import Database, DatabaseError, Failed, Jobs, Locks, Schedule, on_failed

SCHEMA = """
    CREATE TABLE orders (
        id INTEGER PRIMARY KEY AUTOINCREMENT,
        customer TEXT NOT NULL,
        amount INTEGER CHECK (amount > 0),
        placed TEXT DEFAULT CURRENT_TIMESTAMP,
        secret BLOB DEFAULT (randomblob(4))
    );
    CREATE INDEX by_customer ON orders (customer);
    CREATE TABLE items (order_id INTEGER REFERENCES orders ON DELETE CASCADE, name TEXT, picture BLOB);
    CREATE TABLE tags (name TEXT PRIMARY KEY, value) WITHOUT ROWID;
    CREATE TABLE visits (name TEXT, at TEXT DEFAULT (datetime('now')));
    CREATE TRIGGER cancelled AFTER DELETE ON orders BEGIN
        INSERT INTO visits VALUES (old.customer, CURRENT_TIMESTAMP);
    END;
    CREATE TRIGGER dated AFTER INSERT ON tags WHEN new.name = 'dated' BEGIN
        INSERT INTO visits VALUES (new.name, date('now'));
    END;
    CREATE VIEW sales AS SELECT customer, sum(amount) AS total FROM orders GROUP BY customer;
"""
TABLES = (
    "SELECT * FROM orders ORDER BY id",
    "SELECT rowid, order_id, name, length(picture) FROM items ORDER BY rowid",
    "SELECT * FROM tags ORDER BY name",
    "SELECT rowid, * FROM visits ORDER BY rowid",
    "SELECT * FROM sales ORDER BY customer",
    "SELECT * FROM sqlite_sequence ORDER BY name",
)


@dataclass
class Converted:
    data: bytes
    number: int | None


class Works(Machine):
    db: Database = Database(SCHEMA, max_bytes=1 << 20)
    mails: Jobs[str]
    locks: Locks
    schedule: Schedule
    total: int
    notes: tuple[str, ...]

    @command
    def order(self, customer: str, amount: int = 1) -> int:
        self.total += amount
        self.mails.put(f"Thank you, {customer}", queue="orders")
        self.db.execute("INSERT INTO orders (customer, amount) VALUES (?, ?)", (customer, amount))
        [(id,)] = self.db.execute("SELECT last_insert_rowid()")
        self.db.execute("INSERT INTO items VALUES (?, 'tea', NULL)", (id,))
        return id

    @command
    def run(self, sql: str) -> str:
        """A failed statement rolls the note back."""
        self.notes += (sql[:20],)
        return repr(self.db.execute(sql))

    @command
    def attempt(self, sql: str, converts: bool = False) -> None:
        try:
            self.notes += (repr(self.db.execute(sql, into=Converted) if converts else self.db.execute(sql)),)
        except DatabaseError as error:
            self.notes += (type(error).__name__,)

    @command
    def draw(self, size: int = 0) -> str:
        self.notes += (repr(self.random.random()),)
        return self.notes[-1] + "." * size

    @command
    def sent(self, id: int, token: int, fails: bool = False) -> None:
        self.notes += (self.mails.complete(id, token),)
        if fails:
            raise ValueError("as asked")

    @on_failed("mails")
    def give_up(self, job: Failed[str]) -> None:
        self.db.execute("INSERT INTO visits VALUES (?, ?)", (f"gave up {job.id} after {job.attempts}", self.now))

    @query
    def counts(self) -> tuple[int, int]:
        return self.total, self.db.execute("SELECT coalesce(sum(amount), 0) FROM orders")[0][0]

    @query
    def contents(self) -> list[str]:
        """Return all that doesn't change while a day passes."""
        jobs = [(j.id, j.queue, j.state, j.payload, j.attempt, j.worker, j.error) for j in self.mails.listing()]
        holders = [(each.owner, each.token, str(each.since)) for each in self.locks.holders("report")]
        runs = [(each.name, each.owner, each.status) for each in self.locks.last_runs()]
        plans = [each.name for each in self.schedule.overview() if each.every == timedelta(seconds=1)]
        rows = [row for sql in TABLES for row in self.db.execute(sql)]
        return [*map(repr, [self.total, *self.notes, *jobs, *holders, *runs, *plans, *rows])]
