"""The class that wrote `yard` with release 0.5. Never change it."""

import enum
from dataclasses import dataclass
from decimal import Decimal

from txraft import Machine, command, query
from txraft.parts import Database, DatabaseError, Jobs

SCHEMA = """
    CREATE TABLE orders (id INTEGER PRIMARY KEY AUTOINCREMENT, customer TEXT, due DEFAULT (datetime('now', '+1 day')));
    CREATE INDEX by_customer ON orders (lower(customer)) WHERE customer != '';
    CREATE TABLE files (name TEXT, data BLOB DEFAULT '');
"""


class Stage(enum.Enum):
    OPEN = enum.auto()
    PAID = enum.auto()


@dataclass(frozen=True)
class Order:
    customer: str
    amount: int = 1


@dataclass
class Converted:
    data: bytes
    number: int | None


class TooMuch(Exception):
    def __init__(self, text: str) -> None:
        super().__init__(text)
        self.limit, self.choices = Decimal("9.50"), [Order("ann")]


class Yard(Machine):
    db: Database = Database(SCHEMA)
    mails: Jobs[str]
    notes: tuple[str, ...]

    @command
    def order(self, order: Order) -> int:
        self.mails.put(order.customer, queue="orders")
        if order.amount > 9:
            raise TooMuch("too much")
        return self.db.execute("INSERT INTO orders (customer) VALUES (?) RETURNING id", (order.customer,))[0][0]

    @command
    def attempt(self, sql: str, converts: bool = False) -> str:
        try:
            self.notes += (repr(self.db.execute(sql, into=Converted) if converts else self.db.execute(sql)),)
        except DatabaseError as error:
            self.notes += (type(error).__name__,)
        return self.notes[-1]

    @command
    def name_of(self, stage: Stage) -> str:
        return stage.name

    @query
    def contents(self) -> list[str]:
        jobs = [(j.id, j.queue, j.state, j.payload, j.attempt) for j in self.mails.listing()]
        schema = self.db.execute("SELECT type, name FROM sqlite_schema ORDER BY name")
        tables = [self.db.execute(f"SELECT * FROM {name} ORDER BY rowid") for kind, name in schema if kind == "table"]
        return [*map(repr, [self.version, *self.notes, *jobs, *schema, *tables])]
