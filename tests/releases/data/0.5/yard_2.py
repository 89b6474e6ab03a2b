"""The class whose table, column and index release 0.5 added to `extended`. Never change it."""

import yard

from txraft.parts import Database

ADDED = "CREATE TABLE tags (name TEXT UNIQUE); CREATE INDEX by_name ON files (name);"
SCHEMA = yard.SCHEMA.replace("DEFAULT '')", "DEFAULT '', size INTEGER DEFAULT 7)") + ADDED


class Yard(yard.Yard):
    version = 2
    db: Database = Database(SCHEMA)
