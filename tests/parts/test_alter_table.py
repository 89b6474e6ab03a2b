"""What "Replace a table" in docs/database.md says of `ALTER TABLE`. A new version of SQLite may change that."""

import re

import pytest

from tests.support.readme import PAGES
from tests.support.sql_scripts import digest, hotel, run
from tests.support.typed_log import Log
from txraft.parts import DatabaseError

Shop = hotel("""
    CREATE TABLE people (name PRIMARY KEY);
    CREATE TABLE orders (
        id INTEGER PRIMARY KEY, customer TEXT, amount INTEGER NOT NULL, note, receipt,
        CONSTRAINT positive CHECK (amount > 0),
        CONSTRAINT known FOREIGN KEY (customer) REFERENCES people,
        CONSTRAINT once UNIQUE (receipt)
    );
""")
SHOWN = re.findall(r"`ALTER TABLE orders ([^`]+)`", PAGES["database.md"])


def filled():
    log = Log(Shop)
    run(log, "INSERT INTO people VALUES ('ann'); INSERT INTO orders (customer, amount) VALUES ('ann', 20)")
    return log


@pytest.mark.parametrize(
    "change",
    [
        *SHOWN,
        "RENAME TO sales",
        "RENAME COLUMN note TO remark",
        "DROP COLUMN note",
        "ALTER COLUMN amount DROP NOT NULL",
        "DROP CONSTRAINT positive",
        "DROP CONSTRAINT known",
    ],
)
def test_alter_table_makes_a_change_in_place(change):
    log = filled()
    before = digest(log)
    run(log, f"ALTER TABLE orders {change}")
    assert digest(log) != before


@pytest.mark.parametrize(
    "change",
    [
        "ALTER COLUMN amount TYPE TEXT",
        "ALTER COLUMN amount SET DEFAULT 10",
        "ADD CONSTRAINT new PRIMARY KEY (receipt)",
        "ADD CONSTRAINT new FOREIGN KEY (note) REFERENCES people",
        "ADD CONSTRAINT new UNIQUE (note)",
        "DROP CONSTRAINT once",
        "ADD COLUMN twice AS (2 * amount) STORED",
        "ADD COLUMN at DEFAULT CURRENT_TIMESTAMP",
    ],
)
def test_other_changes_need_a_new_table(change):
    with pytest.raises(DatabaseError, match=r"syntax error|may not be dropped|[Cc]annot add"):
        run(filled(), f"ALTER TABLE orders {change}")
