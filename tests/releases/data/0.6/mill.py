"""The class that wrote `scripted` with release 0.6. Never change it."""

import attrs

from txraft import Machine, command, query
from txraft.parts import Database

SCHEMA = """
    CREATE TABLE orders (id INTEGER PRIMARY KEY AUTOINCREMENT, customer TEXT, amount INTEGER);
    CREATE INDEX by_customer ON orders (lower(customer));
    CREATE TABLE items (order_id INTEGER REFERENCES orders (id) ON DELETE CASCADE);
"""


@attrs.frozen
class Converted:
    _data: bytes
    number: int | None


class Mill(Machine):
    db: Database = Database(SCHEMA)
    notes: tuple[str, ...]
    amounts: tuple[float, ...]

    @command
    def order(self, customer: str, coupon: int = None, amount: int = 1) -> int:  # noqa: RUF013
        if amount < 0:
            raise ValueError("negative")
        [[number]] = self.db.execute("INSERT INTO orders VALUES (NULL, ?, ?) RETURNING id", (customer, amount))
        self.db.execute("INSERT INTO items (order_id) VALUES (?)", (number,))
        self.notes += (repr(coupon),)
        self.amounts += (amount, amount / 2)
        return number

    @command
    def convert(self) -> str:
        self.notes += (repr(self.db.execute("SELECT '' AS _data, 'null' AS number", into=Converted)),)
        return self.notes[-1]

    @query
    def contents(self) -> list[str]:
        schema = self.db.execute("SELECT type, name FROM sqlite_schema ORDER BY name")
        tables = [self.db.execute(f"SELECT * FROM {name} ORDER BY rowid") for kind, name in schema if kind == "table"]
        return [*map(repr, [self.version, *self.notes, self.amounts, *schema, *tables])]
