"""The class to which release 0.5 migrated `migrated`. It renumbers an enum, and replaces a table. Never change it."""

import enum

import yard
import yard_2

from txraft import command, migration
from txraft.parts import Database


class Stage(enum.Enum):
    PAID = enum.auto()
    OPEN = enum.auto()


class Yard(yard.Yard):
    version = 3
    db: Database = Database(yard_2.SCHEMA)

    @migration
    def from_version_2(self, old: yard_2.Yard) -> None:
        table, index, *_ = yard.SCHEMA.split(";")
        copy = "INSERT INTO orders (id, customer) SELECT id, customer FROM old ORDER BY id"
        for sql in ("ALTER TABLE orders RENAME TO old", table, copy, "DROP TABLE old", index, "REINDEX"):
            self.db.execute(sql)
        self.attempt("SELECT '' AS data, 1 AS number", converts=True)

    @command
    def name_of(self, stage: Stage) -> str:
        return stage.name
