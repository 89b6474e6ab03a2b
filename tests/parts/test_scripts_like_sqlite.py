"""A script does what it does in plain SQLite, except that no DROP cascades. Its trial counts each row."""

import contextlib
import pathlib
import sqlite3

import pytest

from tests.support.sql_scripts import Base, digest, entry_of, hotel, run
from tests.support.typed_log import Log
from txraft.parts import DatabaseError
from txraft.parts.database import operators

SCHEMA = """
    CREATE TABLE people (id INTEGER PRIMARY KEY, name UNIQUE);
    CREATE TABLE orders (who REFERENCES people ON DELETE CASCADE ON UPDATE CASCADE);
    CREATE TABLE cards (code PRIMARY KEY, who REFERENCES people ON DELETE SET NULL) WITHOUT ROWID;
    CREATE TABLE audit (what);
    CREATE TABLE tags (tag PRIMARY KEY) WITHOUT ROWID;
    CREATE VIEW names AS SELECT name FROM people;
    CREATE TRIGGER forget INSTEAD OF DELETE ON names BEGIN DELETE FROM people WHERE name = old.name; END;
    CREATE TRIGGER audited AFTER DELETE ON people BEGIN INSERT INTO audit VALUES (old.name); END;
"""
ROWS = """
    INSERT INTO people VALUES (1, 'ann'), (2, 'bob');
    INSERT INTO orders VALUES (1), (2), (2), (2);
    INSERT INTO cards VALUES ('b', 2);
    INSERT INTO audit VALUES (1), (2);
    INSERT INTO tags VALUES (1), (2);
"""
ON, OFF, DEFER = "PRAGMA foreign_keys=ON;", "PRAGMA foreign_keys=OFF;", "PRAGMA defer_foreign_keys=ON;"
BOB, EVE = "DELETE FROM people WHERE name = 'bob';", "INSERT INTO people (name) VALUES ('eve');"
INDEX, ORPHAN = "CREATE INDEX i ON orders (who);", "INSERT INTO orders VALUES (3);"
REBUILD = """
    DROP VIEW names; CREATE TABLE new (id INTEGER PRIMARY KEY, name); INSERT INTO new SELECT * FROM people;
    DROP TABLE people; UPDATE orders SET who = who; ALTER TABLE new RENAME TO people;
"""
DATA = pathlib.Path(__file__).parent / "data"
Shop = hotel(SCHEMA)


def filled():
    log = Log(Shop)
    run(log, ROWS)
    return log


def contents(select):
    objects = select("SELECT type, name FROM sqlite_schema")
    return {name: kind == "table" and [*map(tuple, select(f"SELECT * FROM {name}"))] for kind, name in objects}


def in_sqlite(text):
    with contextlib.closing(sqlite3.connect(":memory:")) as plain:
        plain.executescript(SCHEMA + ROWS + text)
        return contents(plain.execute)


@pytest.mark.gate
@pytest.mark.parametrize(
    "text",
    [
        ON + BOB + EVE + INDEX,
        OFF + BOB + EVE + INDEX,
        f"pragma main.foreign_keys('On'); {INDEX} REPLACE INTO people VALUES (2, 'eve')",
        f"{ON} BEGIN; {OFF} {BOB} {EVE} {INDEX} COMMIT",
        f"{ON} DROP TABLE tags; {BOB} {EVE}",
        f"{ON} DELETE FROM people; {REBUILD.replace('UPDATE orders SET who = who;', '')}",
        f'{DEFER} {OFF} {REBUILD} PRAGMA foreign_key_check("orders"); {ON} PRAGMA defer_foreign_keys=0; {BOB}',
        f"DELETE FROM orders; DELETE FROM cards; {BOB} {EVE} {INDEX}",
        f"{ON} BEGIN; {DEFER} {ORPHAN} {EVE} {BOB} COMMIT",
        f"{ON} BEGIN; {DEFER} UPDATE people SET id = id + 5; {INDEX} UPDATE cards SET who = 7; COMMIT",
        f"{ON} BEGIN; {DEFER} {ORPHAN} DROP TABLE tags; {EVE} {BOB} COMMIT",
        REBUILD,
        pytest.param((DATA / "alembic.sql").read_text(), id="alembic"),
        pytest.param((DATA / "django.sql").read_text(), id="django"),
    ],
)
def test_a_script_leaves_the_same_rows_as_in_sqlite(text):
    log = filled()
    run(log, text)
    assert contents(lambda sql: log.call(Base.run, sql)) == in_sqlite(text)
    with pytest.raises(DatabaseError, match="FOREIGN KEY"):
        log.call(Base.run, "INSERT INTO orders VALUES (99)")


def counted(log, text):
    tried = operators.tried(log.replica, operators.script_of(log.replica, text), 60, is_child=True, counts=True)
    assert tried.problem == ""
    return tried


def child(action):
    return f"CREATE TABLE pets (who NOT NULL REFERENCES people {action}); INSERT INTO pets VALUES (2);"


BOTH = ["cards", "orders"]
NO_CHILDREN = "DELETE FROM orders; DELETE FROM cards;"


@pytest.mark.gate
@pytest.mark.parametrize(
    ("text", "skipped"),
    [
        (BOB + EVE + INDEX, [BOTH]),
        (OFF + BOB + EVE + INDEX, [BOTH]),
        (f"{INDEX} REPLACE INTO people VALUES (2, 'eve'); REPLACE INTO people VALUES (1, 'joe')", [BOTH, ["orders"]]),
        (f"{INDEX} UPDATE OR REPLACE people SET name = 'bob' WHERE id = 1; {EVE}", [BOTH]),
        (f"{INDEX} {BOB} {NO_CHILDREN}", [BOTH]),
        (f"BEGIN; {OFF} {BOB} {EVE} {INDEX} COMMIT", [BOTH]),
        (f"BEGIN; {ON} {BOB} {EVE} {INDEX} COMMIT", [BOTH]),
        (f"{INDEX} DELETE FROM names WHERE name = 'bob'; {EVE}", [BOTH]),
        (f"{INDEX} UPDATE people SET id = id - 1; {EVE}", [["orders"]]),
        (child("ON DELETE RESTRICT") + BOB + EVE, [BOTH]),
        (child("ON DELETE SET NULL") + NO_CHILDREN + BOB + EVE, []),
        (NO_CHILDREN + BOB + INDEX, []),
        (f"{INDEX} UPDATE people SET name = name || '!'", []),
        (REBUILD, []),
    ],
)
def test_a_script_without_keys_runs_and_names_the_cascades_that_it_skips(text, skipped):
    log = filled()
    assert [tables for _, _, tables in counted(log, text).skipped] == skipped
    run(log, text)
    assert contents(lambda sql: log.call(Base.run, sql)) == in_sqlite(text)


@pytest.mark.gate
@pytest.mark.parametrize("start", [ON, f"{ON} BEGIN; {OFF}", ON + DEFER])
@pytest.mark.parametrize("more", ["", child(""), child("DEFERRABLE INITIALLY DEFERRED")])
def test_a_table_is_replaced_with_its_child_rows_although_keys_are_on(start, more):
    log, ann = filled(), "DELETE FROM people WHERE id = 1;"
    text = f"{start} {more} {REBUILD.replace('UPDATE orders SET who = who;', '')} {ann} COMMIT"
    assert counted(log, text).skipped == [(3, "DROP TABLE people", BOTH)]
    run(log, text)
    assert contents(lambda sql: log.call(Base.run, sql)) == in_sqlite(more + REBUILD + ON + ann)


@pytest.mark.parametrize(
    ("text", "why"),
    [
        (f"{ON} {DEFER} {ORPHAN} DROP TABLE people; {EVE}", "deferred FOREIGN KEY constraint has failed before"),
        (f"{INDEX} DELETE FROM nobody", "no such table: nobody"),
        (f"{ON} {DEFER} {ORPHAN} DROP TABLE nobody", "no such table: nobody"),
        (f"{INDEX} {BOB}", "would refer to a missing row"),
        (ON + ORPHAN + EVE + INDEX, "FOREIGN KEY"),
        (DEFER + ORPHAN, "FOREIGN KEY"),
        (f"{DEFER} {ORPHAN} PRAGMA defer_foreign_keys=OFF; DELETE FROM tags", "FOREIGN KEY"),
        (f"BEGIN; {DEFER} COMMIT; {ORPHAN} {EVE}", "FOREIGN KEY"),
        ("DELETE FROM tags RETURNING *", "leave RETURNING out"),
    ],
)
def test_a_script_that_would_lose_rows_or_break_keys_is_refused(text, why):
    with pytest.raises(DatabaseError, match=why):
        entry_of(filled(), text)


@pytest.mark.parametrize("more", ["", INDEX])
def test_a_deferred_key_that_breaks_after_the_trial_fails_only_the_script(more):
    log = filled()
    entry = entry_of(log, f"{ON} {DEFER} INSERT INTO orders VALUES (2); {more}")
    log.call(Base.run, BOB)
    before = digest(log)
    with pytest.raises(DatabaseError, match=r"FOREIGN KEY|missing row"):
        operators.scripted(log.append(entry))
    assert digest(log) == before


CASCADED = {"cards": {"updated": 1}, "orders": {"deleted": 3}}
DELETED = {**CASCADED, "people": {"deleted": 1}, "audit": {"inserted": 1}}


@pytest.mark.parametrize(
    ("text", "tables"),
    [
        (BOB, DELETED),
        (f"{ON} {INDEX} DELETE FROM names WHERE name = 'bob'", DELETED),
        ("INSERT OR REPLACE INTO people VALUES (2, 'eve')", {**CASCADED, "people": {"deleted": 1, "inserted": 1}}),
        ("UPDATE people SET id = 5 WHERE id = 1", {"people": {"updated": 1}, "orders": {"updated": 1}}),
        ("DELETE FROM audit; DELETE FROM tags", {"audit": {"deleted": 2}, "tags": {"deleted": 2}}),
        ("REPLACE INTO tags VALUES (1)", {"tags": {"deleted": 1, "inserted": 1}}),
        ("CREATE TABLE t (tag PRIMARY KEY) WITHOUT ROWID; INSERT INTO t SELECT * FROM tags", {"t": {"inserted": 2}}),
        (f"INSERT OR IGNORE INTO tags VALUES (1); {INDEX} ALTER TABLE cards DROP who", {}),
    ],
)
def test_a_dry_run_counts_all_changed_rows_by_table(text, tables):
    assert counted(filled(), text).tables == tables
