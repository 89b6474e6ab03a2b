"""What SQL means in a `Database`: the clock, parameters, rows as objects and counters, now and in a log of 0.4."""

import contextlib
import datetime as dt
import enum
import math
import subprocess
import sys
from array import array
from dataclasses import dataclass, make_dataclass
from types import SimpleNamespace
from typing import Annotated, Any, Literal

import apsw
import msgspec
import pytest

from tests.support.typed_log import Log
from txraft import Machine, command, migration, query
from txraft.core.levels import Level
from txraft.errors import DatabaseFailed
from txraft.parts import Database, DatabaseError, InvalidStatement
from txraft.parts.database import engine, operators
from txraft.parts.database.connection import Connection
from txraft.typed.calls.prefixes import REPAIR, SWITCH, UPGRADE
from txraft.typed.model.revisions import REVISION
from txraft.typed.state_machine import TypedStateMachine
from txraft.typed.versions.migration_entries import _entries
from txraft.typed.versions.schemas import upgrades

NOW = "1970-01-01 00:00:01"
TOMORROW = "1970-01-02 00:00:01"
COUNTED = "CREATE TABLE t (id INTEGER PRIMARY KEY AUTOINCREMENT, v)"


@dataclass
class Blob:
    v: bytes


class Base(Machine):
    @command
    def write(self, sql: str) -> Any:
        return self.db.execute(sql)

    @command
    def decode(self) -> bytes:
        return self.db.execute("SELECT 'abcd' AS v", into=Blob)[0].v

    @query
    def read(self, sql: str) -> Any:
        return self.db.execute(sql)


def machine(schema, steps=None):
    """Return a class. With steps, it is the second version, and these statements are its migration."""
    first = type("Made", (Base,), {"__annotations__": {"db": Database}, "db": Database(schema)})
    if steps is None:
        return first

    @migration
    def convert(self, old: first) -> None:
        for step in steps:
            step(self, old) if callable(step) else self.db.execute(step)

    members = {"__annotations__": {"db": Database}, "db": Database(schema), "version": 2, "convert": convert}
    return type("Made", (Base,), members), first


def as_of_0_4(schema):
    return msgspec.structs.replace(schema, constants={k: v for k, v in schema.constants.items() if k != REVISION})


def log_of_0_4(kind, first=None):
    log, entry = Log(kind, first), upgrades.decode(TypedStateMachine(first or kind).upgrade[1:])
    entry.parts["db"] = msgspec.structs.replace(entry.parts["db"], schema=as_of_0_4(entry.parts["db"].schema))
    log.replica, log.entries = TypedStateMachine(kind), []
    log.append(UPGRADE + upgrades.encode(entry))
    return log


# -- the clock

CLOCKS = {
    "datetime('now')": NOW,
    "unixepoch()": 1,
    "strftime('%s')": "1",
    "time('subsec')": "00:00:01.000",
    "timediff('now', '1970-01-01')": "+0000-00-00 00:00:01.000",
    "datetime(x'6e6f77', '+1 day')": TOMORROW,
    "datetime('n' || 'OW', '+1 day')": TOMORROW,
    "strftime('%d', 'now', '+1 day')": "02",
    "datetime('now'" + ", '+2 hours'" * 12 + ")": TOMORROW,
}


@pytest.mark.gate
@pytest.mark.parametrize(("call", "value"), CLOCKS.items())
def test_now_is_the_time_of_the_entry_in_statements_defaults_triggers_and_views(call, value):
    log = Log(
        machine(f"""
            CREATE TABLE t (a, b DEFAULT ({call}), c);
            CREATE TRIGGER stamp AFTER INSERT ON t BEGIN UPDATE t SET c = {call}; END;
            CREATE VIEW w AS SELECT *, {call} FROM t;
        """)
    )
    log.call(Base.write, f"INSERT INTO t (a) VALUES ({call})")
    assert log.ask(Base.read, "SELECT * FROM w") == [[value] * 4]


def test_an_operators_mistake_changes_no_plan_on_one_server():
    log = Log(machine("CREATE TABLE t (id INTEGER PRIMARY KEY, at TEXT, v); CREATE INDEX by_time ON t (at)"))
    log.call(Base.write, "INSERT INTO t VALUES (1, '1969', 0), (2, '1968', 0)")
    sql = "SELECT id FROM (SELECT DISTINCT id, at, v FROM t) WHERE at BETWEEN '1' AND CURRENT_TIMESTAMP LIMIT 1"
    before = log.call(Base.write, sql)
    with pytest.raises(InvalidStatement, match="no such table"):
        operators.select(log.replica, "DROP TABLE missing")
    assert log.call(Base.write, sql) == before


def test_a_date_function_with_too_many_arguments_fails_alike_each_time():
    log = Log(machine(COUNTED))
    for _ in range(2):
        with pytest.raises(InvalidStatement, match="too many arguments"):
            log.call(Base.write, f"SELECT date(0{', 1' * 1000})")


@pytest.mark.gate
@pytest.mark.parametrize("zone", ["'localtime'", "'U' || 'TC'", "x'757463'", "'+1 day', " * 9 + "'utc'"])
@pytest.mark.parametrize("call", ["date('now', {})", '"DateTime" (0, {})', "strftime('%H', 0, {})"])
def test_the_time_zone_is_refused_also_in_a_view_after_a_restart(call, zone):
    log = Log(machine(f"CREATE TABLE t (v); CREATE VIEW w AS SELECT {call.format(zone)}"))
    for sql in ("SELECT * FROM w", f"SELECT {call.format(zone + ', ' + zone)}"):
        with pytest.raises(DatabaseError, match="leave out 'localtime' and 'utc'"):
            log.ask(Base.read, sql)


@pytest.mark.gate
@pytest.mark.parametrize("call", ["date(v)", "date(v, '+1 day')", "strftime('%Y', (v), '+' || 1 || ' day')"])
@pytest.mark.parametrize(
    "schema",
    [
        "CREATE TABLE t (v); CREATE INDEX i ON t ({})",
        "CREATE TABLE t (v); CREATE INDEX i ON t (v) WHERE {} > '1'",
        "CREATE TABLE t (v, w AS ({}))",
        "CREATE TABLE t (v DEFAULT (1), w AS ({}) STORED)",
        "CREATE TABLE t (v CHECK ({} > '1'))",
    ],
)
def test_now_is_refused_where_the_result_must_never_change(schema, call):
    log = Log(machine(schema.format(call)))
    with pytest.raises(DatabaseError, match="'now' is not allowed in an index, a generated column or a CHECK"):
        log.call(Base.write, "INSERT INTO t (v) VALUES ('now')")
    log.call(Base.write, "INSERT INTO t (v) VALUES (datetime('now', '+1 day'))")
    today = call.replace("(v", "('now'").replace("('now'),", "'now',")
    for method, sql in [(log.ask, "SELECT v FROM t WHERE {}"), (log.call, "DELETE FROM t WHERE {} RETURNING v")]:
        assert method(Base.read if method == log.ask else Base.write, sql.format(f"{call} >= {today}")) == [[TOMORROW]]


def test_a_default_may_use_now_beside_an_index_with_other_modifiers():
    log = Log(machine("CREATE TABLE t (v DEFAULT (datetime('now', '+1 day')), w AS (datetime(v, '-1 day')) UNIQUE)"))
    assert log.call(Base.write, "INSERT INTO t DEFAULT VALUES RETURNING v, w") == [[TOMORROW, NOW]]


@pytest.mark.gate
@pytest.mark.parametrize(
    ("step", "why"),
    [
        ("CREATE INDEX i ON t (date(v, '+1 day'))", "'now' is not allowed"),
        ("CREATE INDEX i ON t (date(v))", "'now' is not allowed"),
        ("CREATE INDEX i ON t (v || CURRENT_TIMESTAMP)", "non-deterministic"),
        ("CREATE INDEX i ON t (v) WHERE v > CURRENT_DATE", "non-deterministic"),
        ("ALTER TABLE t ADD COLUMN w AS (CURRENT_TIME)", "non-deterministic"),
    ],
)
def test_a_migration_cannot_put_the_clock_into_an_index(step, why):
    log = Log(*machine("CREATE TABLE t (v)", ["SELECT CURRENT_TIMESTAMP", step]))
    log.call(Base.write, "INSERT INTO t VALUES ('now')")
    assert why in log.migrate()


def test_the_time_is_computed_once_for_a_statement_and_anew_for_the_next(monkeypatch):
    calls, now = [], Connection._now
    monkeypatch.setattr(Connection, "_now", lambda *arguments: calls.append(1) or now(*arguments))
    made = machine("CREATE TABLE t (at CHECK (at <= CURRENT_TIMESTAMP))")()
    made.now = dt.datetime(2030, 1, 2, tzinfo=dt.UTC)
    made.db.executemany("INSERT INTO t VALUES (?)", [("2030-01-01 12:00:00",)] * 50)
    calls.clear()
    sql = "SELECT count(*) FROM t WHERE at > datetime(CURRENT_TIMESTAMP, '-1 day')"
    assert (made.read(sql), len(calls)) == ([(50,)], 1)
    made.now += dt.timedelta(days=1)
    assert made.read(sql) == [(0,)]


def test_a_log_of_0_4_keeps_its_rules_until_the_revision_is_active():
    log = log_of_0_4(machine("CREATE TABLE t (v DEFAULT (datetime('now')))"))
    for _ in range(2):
        with pytest.raises(DatabaseError, match="write CURRENT_TIMESTAMP for 'now'"):
            log.call(Base.write, "INSERT INTO t DEFAULT VALUES")
        assert log.call(Base.decode) == b"i\xb7\x1d"
        chunks, log.replica = log.replica.snapshot(), TypedStateMachine(log.replica.running_class)
        log.replica.restore(chunks)
    log.call(Base.write, "INSERT INTO t VALUES (1)")
    log.append(log.replica.upgrade)
    log.call(Base.write, "INSERT INTO t DEFAULT VALUES")
    assert log.ask(Base.read, "SELECT v FROM t") == [[1], [NOW]]
    with pytest.raises(DatabaseError, match="has a text, and not bytes"):
        log.call(Base.decode)


# -- parameters and rows


class Nowhere(dt.tzinfo):
    """Its methods raise `NotImplementedError`."""


@pytest.mark.parametrize("value", [memoryview(b"abcd")[::2], dt.datetime(2030, 1, 1, tzinfo=Nowhere())], ids=type)
def test_a_parameter_that_cannot_be_read_is_the_callers_error(value):
    db = machine("CREATE TABLE t (v)")().db
    for sql, parameters in [("SELECT ?", (value,)), ("INSERT INTO t VALUES (:v)", {"v": value})] * 2:
        with pytest.raises(InvalidStatement, match=r"parameter 1 is a \w+ that can't be read"):
            db.execute(sql, parameters)
    assert db.execute("SELECT :used", {"used": memoryview(b"ab"), "unused": value}) == [(b"ab",)]


class Word(enum.Enum):
    NULL = "null"


def one(kind, value):
    db = machine("CREATE TABLE t (v)")().db
    return db.execute("SELECT ? AS v", (value,), into=make_dataclass("Row", [("v", kind)]))[0].v


@pytest.mark.parametrize(
    ("kind", "text"),
    [
        *[(each, "abcd") for each in (bytes, bytearray, bytes | None, Annotated[bytes, msgspec.Meta(max_length=9)])],
        *[(each, "null") for each in (bytes | None, Literal["null"] | None, Word | None)],
        (float | None, "NULL"),
    ],
)
def test_a_text_is_neither_base64_nor_null(kind, text):
    with pytest.raises(DatabaseError, match=r"is no Row: `v` has (a|the) text"):
        one(kind, text)


@pytest.mark.parametrize("kind", [int, float, bool, dt.date, Literal["a"]])
def test_the_null_of_json_is_none(kind):
    assert one(kind | None, "null") is None


@pytest.mark.parametrize("kind", [bytes, bytearray, bytes | None])
def test_an_empty_text_is_empty_bytes(kind):
    assert one(kind, "") == b""


def test_other_values_still_fit_their_fields():
    given = [(str | None, "null"), (Word, "null"), (int | None, "12"), (int | None, None), (bytes, b"abcd")]
    assert [one(*each) for each in given] == ["null", Word.NULL, 12, None, b"abcd"]


def test_neither_a_query_nor_a_command_learns_of_an_earlier_insert(tmp_path):
    log = Log(machine("CREATE TABLE t (v)"))
    # On a disk, commands share a transaction.
    log.replica.txraft_files.keep_in(str(tmp_path))
    log.replica.restore(log.replica.snapshot())
    for insert in (lambda sql: log.call(Base.write, sql), lambda sql: log.append(REPAIR + sql.encode())):
        insert("INSERT INTO t (rowid) SELECT 77 + count(*) FROM t")
        assert log.ask(Base.read, "SELECT last_insert_rowid()") == [[0]]
        assert log.call(Base.write, "SELECT last_insert_rowid()") == [[0]]
    assert log.ask(Base.read, "SELECT rowid FROM t") == [[77], [78]]


# -- counters

NEW = COUNTED.replace(" t ", " new ")
REPLACED = [NEW, "INSERT INTO new SELECT * FROM t", "DROP TABLE t", "ALTER TABLE new RENAME TO t"]


def with_deleted_id(log):
    log.call(Base.write, "INSERT INTO t (v) VALUES (1), (2), (3)")
    log.call(Base.write, "DELETE FROM t WHERE id = 3")
    return log


@pytest.mark.gate
@pytest.mark.parametrize(
    ("steps", "next_id"),
    [
        (REPLACED, 4),
        ([*REPLACED, "INSERT INTO t (v) VALUES (0)"], 5),
        (["ALTER TABLE t RENAME TO old", COUNTED, "INSERT INTO t SELECT * FROM old", "DROP TABLE old"], 4),
        (["DROP TABLE t", COUNTED.replace(" t ", " T ")], 4),
        ([NEW, "INSERT INTO new VALUES (9, 9)", *REPLACED[2:]], 10),
    ],
)
def test_a_replaced_table_gives_no_id_again(steps, next_id):
    log = with_deleted_id(Log(*machine(COUNTED, steps)))
    assert log.migrate() == ""
    assert log.call(Base.write, "INSERT INTO t (v) VALUES (0) RETURNING id") == [[next_id]]


def test_a_migration_of_0_4_replays_with_its_own_rules():
    def decode(self, old):
        self.db.execute("UPDATE t SET v = ?", (old.decode(),))

    kind, first = machine(COUNTED, [*REPLACED, decode])
    log = with_deleted_id(log_of_0_4(kind, first))
    switching, log.replica.upgrade = log.replica.switching, None
    begin = _entries.decode(switching.begin()[len(SWITCH) :])
    begin.schemas["db"] = as_of_0_4(begin.schemas["db"])
    switching.begin = lambda: SWITCH + _entries.encode(begin)
    assert log.migrate() == ""
    log.call(Base.write, "INSERT INTO t (v) VALUES (0)")
    replayed = log.replayed(kind).machine
    assert replayed.read("SELECT * FROM t WHERE id > 1") == [(2, b"i\xb7\x1d"), (3, 0)]


def test_members_with_another_revision_offer_another_migration(monkeypatch):
    offers = []
    for revision in (3, 4):
        monkeypatch.setattr(Database, "_txraft_revision", revision)
        offers.append(Log(*machine(COUNTED, [])).replica.switching.offer)
    assert offers[0] != offers[1]


def test_a_migration_and_a_version_do_not_wait_for_a_revision_that_0_5_lacks(monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(Database, "_txraft_revision", 3)
        log = Log(*machine(COUNTED, []))
        offer = log.replica.switching.offer
    log.replica = log.replayed(machine(COUNTED, [])[0])
    assert (log.replica.switching.offer, log.migrate()) == (offer, "")
    later = TypedStateMachine(type("Made", (machine(COUNTED),), {"version": 3}))
    later.restore(log.replica.snapshot())
    for level, revision in [(Level.V0_5, 3), (Level.V0_8, 4), (Level.V0_11, 9)]:
        later.apply(9, [later.versions_entry(level)], 1000)
        assert (later.version_in_force, later.parts_in_force[REVISION]) == (3, revision)


# -- the program's own apsw

PROGRAM = """
import os, sys, tempfile, apsw, apsw.bestpractice
{before}
apsw.bestpractice.apply(apsw.bestpractice.recommended)
from tests.support.stored import Shop
shop = Shop()
{after}
print(shop.order("ann", 1), shop.db.execute("SELECT date(0, '+1 day'), ?", (apsw.zeroblob(1),)))
print(apsw.Connection(":memory:").pragma("recursive_triggers") if {is_shared} else shop.db.execute("SELECT :a", {{}}))
"""
SETTINGS = "apsw.allow_missing_dict_bindings(True); [*map(apsw.Connection.close, apsw.connections())]; "


@pytest.mark.gate
@pytest.mark.parametrize(
    ("before", "is_shared"),
    [
        ("", False),
        ("vars(os).pop('memfd_create', 0)", False),
        ("vars(os).pop('memfd_create', 0); tempfile.tempdir = '/missing'", True),
    ],
)
def test_the_programs_use_of_apsw_does_not_reach_a_database(before, is_shared):
    after = "" if is_shared else SETTINGS + "apsw.hard_heap_limit(1)"
    program = PROGRAM.format(before=before, after=after, is_shared=is_shared)
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=False)
    assert done.stdout.startswith("1 [('-4713-11-25', b'\\x00')]\n"), done.stderr
    assert done.stdout.endswith("\n1\n") if is_shared else "the parameter 'a' is missing" in done.stderr


def add_functions(connection):
    connection.create_scalar_function("Twice", lambda value: 2 * value, 1)
    connection.create_scalar_function("upper", str.upper, 1)
    connection.create_scalar_function("abs", math.hypot, 2)
    connection.create_collation("by_length", lambda a, b: len(a) - len(b))


@pytest.mark.gate
@pytest.mark.parametrize(
    ("sql", "name"),
    [
        ("INSERT INTO t (v) VALUES (TWICE(2))", "twice"),
        ("SELECT * FROM loud", "upper"),
        ("SELECT abs(3, 4)", "abs"),
        ("SELECT v FROM t ORDER BY v COLLATE by_length", "by_length"),
    ],
)
def test_an_entry_of_0_4_that_has_needed_a_hook_stops_the_server_and_nothing_else_does(monkeypatch, sql, name):
    monkeypatch.setattr(apsw, "connection_hooks", [add_functions])
    kind = machine(f"{COUNTED}; CREATE VIEW loud AS SELECT upper('é')")
    log = log_of_0_4(kind)
    with contextlib.suppress(InvalidStatement):
        Log(kind).call(Base.write, sql)
    with contextlib.suppress(InvalidStatement):
        log.ask(Base.read, sql)
    with pytest.raises(InvalidStatement, match="no such function: typo"):
        log.call(Base.write, "SELECT typo(lower('A'))")
    with pytest.raises(DatabaseFailed, match=f"gets {name} from apsw.connection_hooks"):
        log.call(Base.write, sql)


def test_a_hook_that_fails_may_have_added_any_missing_function(monkeypatch):
    monkeypatch.setattr(apsw, "connection_hooks", [lambda connection: connection.execute("SELECT * FROM t")])
    log = log_of_0_4(machine(COUNTED))
    assert log.call(Base.write, "SELECT lower('A')") == [["a"]]
    with pytest.raises(DatabaseFailed, match="gets twice from"):
        log.call(Base.write, "SELECT twice(2)")


class Zeros(apsw.zeroblob):
    pass


ARRAYS = [array("i", [3, 1]), array("q", [1 << 40]), array("d", [1, math.nan]), ("a", "", "é"), (b"a", b"", b"\0")]


@pytest.mark.parametrize(
    ("sql", "value"),
    [
        ("SELECT ?", Zeros(0)),
        ("SELECT ?1, typeof(?1)", apsw.pyobject([1])),
        ("SELECT 2 NOT IN carray(?)", apsw.carray(array("q", [1, 2, 3]), start=1)),
        *(("SELECT value, typeof(value), ctype FROM carray(?)", apsw.carray(each)) for each in ARRAYS),
    ],
)
def test_a_parameter_of_the_programs_apsw_means_what_it_does_there(sql, value):
    expected = apsw.Connection(":memory:").execute(sql, (value,)).fetchall()
    assert machine(COUNTED)().db.execute(sql, (value,)) == expected != []


def test_a_child_tests_the_locks_of_the_systems_sqlite(monkeypatch):
    found = []
    monkeypatch.setattr(engine, "_threads", set())
    for is_built_in in (True, False):
        monkeypatch.setattr(engine, "apsw", SimpleNamespace(using_amalgamation=is_built_in, connections=list))
        with engine.forking(()) as take_locks:
            found.append(take_locks)
    assert found == [None, engine.take_all_locks]


def test_no_module_of_the_package_uses_the_programs_apsw():
    modules = [each for name, each in sys.modules.items() if name.startswith("txraft.")]
    assert engine.apsw is not apsw
    assert [each.__name__ for each in modules if vars(each).get("apsw") is apsw] == []
