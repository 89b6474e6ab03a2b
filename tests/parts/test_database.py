"""`Database` in one replica and in an ordinary object: statements, transactions, limits and a server's own trouble."""

import contextlib
import copy
import datetime as dt
import enum
import errno
import gc
import os
import random
import sqlite3
import subprocess
import sys
import weakref
from dataclasses import dataclass
from decimal import Decimal
from typing import Any

import pytest
from twisted.logger import capturedLogs, formatEvent

from tests.support.stored import Order, Shop
from tests.support.typed_log import Log
from txraft import Machine, command, on_leader, query
from txraft.core.levels import CURRENT, Level
from txraft.errors import ConfigError, DatabaseFailed, Stopped, WrongVersion
from txraft.parts import ConstraintError, Database, DatabaseError, InvalidStatement, Jobs, Locks, on_failed
from txraft.parts.database import operators, pages, query_timer, store
from txraft.testing import pass_time
from txraft.typed.calls.methods import encode_call, error_in, wrap
from txraft.typed.model.stores import fingerprinted
from txraft.typed.plugin import TypedPlugin
from txraft.typed.state_machine import TypedStateMachine
from txraft.user_code.fingerprint import code_of

LAST = 2**63 - 1
ENDLESS = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n) SELECT max(i) FROM n"


class Open(Machine):
    """Runs any SQL, as no real machine should."""

    db: Database = Database(
        """
        CREATE TABLE t (id INTEGER PRIMARY KEY, v UNIQUE, made DEFAULT CURRENT_TIMESTAMP);
        CREATE TABLE counted (id INTEGER PRIMARY KEY AUTOINCREMENT, v UNIQUE);
        CREATE TABLE child (id REFERENCES t DEFERRABLE INITIALLY DEFERRED);
        CREATE TABLE days (day TEXT COLLATE NOCASE PRIMARY KEY DESC) WITHOUT ROWID;
        CREATE INDEX by_date ON days (date(day));
        CREATE TRIGGER odd AFTER INSERT ON t WHEN new.v = 'odd' BEGIN SELECT RAISE(ABORT, 'no; never'); END;
        """,
        max_bytes=200_000,
    )

    @command
    def write(self, *, sql: list[str], catch: bool = False) -> Any:
        rows = None
        for each in sql:
            with contextlib.suppress(*[BaseException][:catch]):
                rows = self.db.execute(each)
        return rows

    @query
    def read(self, sql: str, parameters: list[Any] = []) -> Any:  # noqa: B006
        return self.db.execute(sql, parameters)

    @query
    def recurse(self) -> None:
        # To make a new generator is the deepest of SQLite's callbacks.
        vars(self).pop("random", None)  # deterministic
        self.db.execute("SELECT random()")
        self.recurse()

    @query
    def sneak(self) -> None:
        self.write(sql=["INSERT INTO t (v) VALUES (1)"])


def on_disk(machine, directory):
    """Return a log whose replica has its rows in a file, so that commands share a transaction."""
    log = Log(machine)
    log.replica = TypedStateMachine(machine)
    log.replica.txraft_files.keep_in(str(directory))
    log.replica.apply(1, log.entries, 1000)
    return log


@pytest.fixture
def log(tmp_path):
    """It has one row, in a transaction that is still open."""
    log = on_disk(Open, tmp_path)
    write(log, "INSERT INTO t (v) VALUES ('first')")
    return log


def write(log, *sql, catch=False):
    return log.call(Open.write, sql=[*sql], catch=catch)


def values(log):
    return [v for (v,) in log.ask(Open.read, "SELECT v FROM t ORDER BY id")]


def digest(replica):
    return replica.digest(lambda count: None)


def restored(replica):
    other = TypedStateMachine(replica.running_class)
    other.restore(replica.snapshot())
    return other


# -- transactions


def test_a_failed_command_leaves_no_row_no_job_no_lock_and_no_attribute():
    log = Log(Shop)
    before = log.replica.snapshot()[1:]
    with pytest.raises(ConstraintError, match="CHECK constraint failed: positive"):
        log.call(Shop.order, "ann", -1)
    assert log.replica.snapshot()[1:] == before
    assert log.call(Shop.order, "ann", 5) == 1
    assert log.ask(Shop.orders, "ann") == [Order(1, "ann", 5)]


def test_an_ordinary_object_rolls_back_too_and_a_copy_is_independent():
    shop = Shop()
    shop.order("ann", 5)
    other = copy.deepcopy(shop)
    for each in (shop, other):
        with pytest.raises(ConstraintError):
            each.order("ann", -1)
        assert (each.totals(), each.mails.totals().put) == ((1, 1), 1)
    other.db.execute("DELETE FROM orders")
    assert (shop.totals(), other.totals(), Shop().totals()) == ((1, 1), (1, 0), (0, 0))


class Timed(Machine):
    db: Database = Database("CREATE TABLE t (v UNIQUE)", max_bytes=65536)
    jobs: Jobs[int]
    due: dt.timedelta | None

    @command
    def plan(self) -> None:
        self.due = self.elapsed

    @command
    def unsendable(self) -> Any:
        self.add(1)
        return object()

    @command
    def add(self, v: int) -> None:
        self.due = None
        self.db.execute("INSERT INTO t VALUES (?)", (v,))

    @command
    def add_twice(self, v: int) -> None:
        self.db.executemany("INSERT INTO t VALUES (?)", [(v,), (v,)])

    @on_leader(add_twice)
    def propose(self) -> tuple[int] | None:
        return None if self.due is None else (7,)

    @on_failed("jobs")
    def note(self, failed) -> None:
        self.db.execute("INSERT INTO t VALUES (zeroblob(?))", (failed.payload,))

    def wake_at(self):
        return self.due

    def wake(self) -> None:
        self.add(1)
        self.add(1)

    @query
    def rows(self) -> int:
        return len(self.db.execute("SELECT * FROM t"))


@pytest.mark.gate
def test_wake_the_leaders_commands_and_a_result_that_cant_be_sent_roll_back():
    log = Log(Timed)
    log.call(Timed.plan)
    with capturedLogs():
        log.replica.advance(3, 1000, 5)
        assert log.append(log.replica.next_command(5)).startswith(b"!")
    with pytest.raises(TypeError, match="can't be encoded"):
        log.call(Timed.unsendable)
    assert (log.ask(Timed.rows), log.replica.machine.due) == (0, dt.timedelta())
    timed = Timed()
    timed.plan()
    with pytest.raises(ConstraintError):
        pass_time(timed)
    assert (timed.rows(), timed.due) == (0, dt.timedelta())


@pytest.mark.parametrize(("size", "rows"), [(10, 1), (100_000, 0)])
def test_a_hook_that_fills_the_database_fails_alone(size, rows):
    timed = Timed()
    timed.jobs.put(size, attempts=1)
    timed.jobs.claim("worker")
    with capturedLogs():
        pass_time(timed, dt.timedelta(hours=1))
    assert (timed.jobs.totals().failed, timed.rows()) == (1, rows)


@pytest.mark.gate
@pytest.mark.parametrize(
    ("sql", "why"),
    [
        *[(each, "begins with SELECT") for each in ["COMMIT", "END", "BEGIN", "RELEASE s", "SAVEPOINT s", "", "-- x"]],
        *[(each, "begins with SELECT") for each in ["ROLLBACK", "ROLLBACK TO s", "/* select */ COMMIT", "; COMMIT"]],
        *[(each, "begins with SELECT") for each in ["PRAGMA page_count", "ANALYZE", "VACUUM", "EXPLAIN SELECT 1"]],
        ("ATTACH ':memory:' AS other", "begins with SELECT"),
        ("SELECT 1; COMMIT", "more than one statement"),
        ("SELECT 'é;'; DELETE FROM t", "more than one statement"),
        ("INSERT OR/**/RollBack INTO t (v) VALUES ('first')", "ROLLBACK is not allowed"),
        ("INSERT OR \ufeffROLLBACK INTO t (v) VALUES ('first')", "ROLLBACK is not allowed"),
        ("DROP TABLE t", "only a @migration"),
        ("CREATE TABLE IF NOT EXISTS t (v)", "only a @migration"),
        ("CREATE TEMP TABLE u (v)", "temporary"),
        ("SELECT * FROM pragma_page_count", "can differ"),
        ("SELECT v FROM (SELECT 1 AS v, 9 AS page_count) NATURAL JOIN 'Pragma_page_count'", "can differ"),
        ("SELECT fts5_locale('a', 'b')", "can differ"),
        ("SELECT count(*) FROM sqlite_temp_master", "can differ"),
        ("SELECT * FROM dbstat", "no such table"),
        ("SELECT changes()", "use RETURNING"),
        ("SELECT load_extension('x')", "can differ"),
        ("UPDATE sqlite_sequence SET seq = 1", "only SQLite"),
        ("DELETE FROM sqlite_master", "may not be modified"),
        ('SELECT "missing" FROM t', "no such column"),
        ("SELECT ?", "bindings"),
    ],
)
def test_a_statement_that_could_undo_a_command_or_differ_is_refused(log, sql, why):
    for _ in range(2):
        with pytest.raises(InvalidStatement, match=why):
            write(log, "INSERT INTO t (v) VALUES ('second')", sql)
    assert values(log) == ["first"]


@pytest.mark.parametrize(
    ("sql", "why"),
    [
        (f"INSERT INTO t (id) VALUES ({LAST})", "too large"),
        (f"UPDATE OR IGNORE t SET id = {LAST}", "too large"),
        (f"INSERT INTO child (rowid) VALUES ({LAST - 1}), (NULL)", "too large"),
        (f"INSERT INTO counted (id) VALUES ({LAST}), (NULL)", "too large"),
        ("INSERT INTO t (v) VALUES ('odd')", "no; never"),
        ("INSERT INTO t (id) VALUES ('text')", "datatype mismatch"),
        ("INSERT INTO child VALUES (9)", "FOREIGN KEY"),
        ("INSERT INTO days VALUES ('now')", "'now' is not allowed in an index"),
        ("SELECT zeroblob(1e9) || 'x'", "too big"),
        ("SELECT abs(-9223372036854775808)", "overflow"),
        ("SELECT CAST(x'ff' AS TEXT) FROM t", "utf-8"),
        ("SELECT 1\0", "null"),
        ("INSERT INTO t (v) VALUES (zeroblob(300000))", "the database is full"),
    ],
)
def test_a_statement_that_fails_undoes_only_its_own_command(log, sql, why):
    with pytest.raises(DatabaseError, match=why):
        write(log, "INSERT INTO t (v) VALUES ('second')", sql)
    write(log, "INSERT INTO t (v) VALUES ('third')")
    assert values(log) == ["first", "third"]
    assert digest(restored(log.replica)) == digest(log.replayed(Open))


@pytest.mark.parametrize("ignored", [f"({LAST}, 'taken')", f"({LAST - 1}, 'taken'), (NULL, 'taken')"])
def test_an_ignored_row_that_uses_up_autoincrement_stops_no_server(log, ignored):
    write(log, "INSERT INTO counted (v) VALUES ('taken')", f"INSERT OR IGNORE INTO counted VALUES {ignored}")
    with pytest.raises(ConstraintError, match="AUTOINCREMENT has no id left"):
        write(log, "INSERT INTO t (v) VALUES ('second')", "INSERT INTO counted DEFAULT VALUES")
    write(log, "INSERT INTO counted DEFAULT VALUES", "INSERT INTO t (v) VALUES ('third')", catch=True)
    assert values(log) == ["first", "third"]
    assert digest(restored(log.replica)) == digest(log.replayed(Open))


def test_a_deferred_key_may_be_broken_within_a_command(log):
    write(log, "INSERT INTO child VALUES (9)", "INSERT INTO t (id, v) VALUES (9, 'parent');  -- rollback")
    assert values(log) == ["first", "parent"]


def test_a_query_cannot_write_even_with_a_statement_that_a_command_has_used(log):
    machine = Open()
    for read, sneak in [
        (machine.read, machine.sneak),
        (lambda sql: log.ask(Open.read, sql), lambda: log.ask(Open.sneak)),
    ]:
        with pytest.raises(InvalidStatement, match="only a @command"):
            read("INSERT INTO t (v) VALUES ('first')")
        with pytest.raises(InvalidStatement, match="only a @command"):
            sneak()


def test_the_size_limit_is_met_at_the_same_command_after_any_restart(tmp_path):
    rng, log = random.Random(1), on_disk(Open, tmp_path)
    other, outcomes = restored(log.replica), []
    for index in range(2, 200):
        sql = f"INSERT INTO t (v) VALUES (randomblob({rng.randrange(9000)}))"
        sql = sql if rng.randrange(5) else "DELETE FROM t WHERE random() % 9 = 0"
        outcomes.append(log.append(encode_call(Open.write, (), {"sql": [sql]})))
        assert other.apply(index, log.entries[-1:], 1000) == outcomes[-1:]
        if index % 17 == 0:
            other.restore(log.replica.snapshot())
    assert 10 < sum(b"is full" in each for each in outcomes) < 150
    assert 150_000 < log.replica.metrics()["db_bytes"] <= 200_000


# -- the same on every server


def test_time_and_random_numbers_come_from_the_entry(log):
    sql = "SELECT made, CURRENT_DATE, CURRENT_TIME, random(), randomblob(4), last_insert_rowid() FROM t"
    other = restored(log.replica)
    [row] = write(log, sql)
    assert row[:3] == ["1970-01-01 00:00:01", "1970-01-01", "00:00:01"]
    assert other.apply(3, log.entries[-1:], 1000) == log.replica.apply(3, log.entries[-1:], 1000)
    assert write(log, sql) != [row]


def test_date_functions_work_on_given_values():
    sql = "SELECT date(?1, '+1 month'), unixepoch(?1), strftime('%j', ?1), timediff(?1, '2024-01-01'), date('no')"
    with contextlib.closing(sqlite3.connect(":memory:")) as plain:
        [expected] = plain.execute(
            sql.replace("timediff(?1, '2024-01-01')", "'+0000-01-28 00:00:00.000'").replace("?1", "'2024-02-29'")
        )
    assert Open().read(sql, [dt.date(2024, 2, 29)]) == [expected]


@pytest.mark.parametrize(("seconds", "is_past"), [(-1, True), (-0.5, True), (0.5, False), (1, False)])
def test_a_datetime_compares_with_the_times_of_sql(seconds, is_past):
    machine = Open()
    machine.now = dt.datetime(2024, 1, 2, 12, tzinfo=dt.UTC)
    due = machine.now + dt.timedelta(seconds=seconds)
    assert machine.read("SELECT ? < CURRENT_TIMESTAMP", [due]) == [(is_past,)]


class Size(enum.Enum):
    LARGE = "L"


@dataclass
class Row:
    day: dt.date
    at: dt.datetime
    price: Decimal
    size: Size
    paid: bool


def test_parameters_come_back_as_the_fields_of_a_dataclass():
    db, zone = Open().db, dt.timezone(dt.timedelta(hours=2))
    row = Row(dt.date(2024, 1, 2), dt.datetime(2024, 1, 2, 3, tzinfo=zone), Decimal("1.10"), Size.LARGE, True)
    sql = "SELECT :paid AS paid, :day AS day, :at AS at, :price AS price, :size AS size"
    assert db.execute(sql, vars(row) | {"price": "1.10"}, into=Row) == [row]
    assert db.execute("SELECT ?", [row.at]) == [("2024-01-02 01:00:00+00:00",)]
    with pytest.raises(DatabaseError, match="no Row: Object missing required field `day`"):
        db.execute("SELECT 1 AS paid", into=Row)


@pytest.mark.parametrize(
    ("sql", "parameters", "why"),
    [
        ("SELECT ?", "a", "pass a tuple"),
        ("SELECT ?", {1}, "pass a tuple"),
        ("SELECT ?", ([1],), "parameter 1 is a list"),
        ("SELECT ?", (2**63,), "64 bits"),
        ("SELECT ?", (dt.datetime.min.replace(tzinfo=dt.timezone.max),), "outside of the years 1 to 9999 in UTC"),
        ("SELECT ?", ("\ud800",), "surrogates"),
        ("SELECT :a", {"b": 1}, "'a' is missing"),
        (b"SELECT 1", (), "pass a text"),
    ],
)
def test_wrong_parameters_get_the_same_error_whether_the_statement_is_known_or_not(sql, parameters, why):
    errors, db = [], Open().db
    for _ in range(2):
        with pytest.raises(DatabaseError, match=why) as caught:
            db.execute(sql, parameters)
        errors.append(repr(caught.value))
        db.execute("SELECT ?", (1,)), db.execute("SELECT :a", {"a": 1})
    assert errors[0] == errors[1]


@pytest.mark.gate
def test_sqlites_version_is_in_the_fingerprint_of_a_machine_with_a_database_only(monkeypatch):
    from tests.support.migrating.bank import Bank

    assert TypedStateMachine(Bank).code == code_of(Bank)
    monkeypatch.setattr(store.Store, "libraries", [("SQLite", "3.99.0")])
    other = fingerprinted.__wrapped__(Shop)
    monkeypatch.undo()
    own = TypedStateMachine(Shop).code
    assert own != other
    assert [name for name in own.modules if own.modules[name] != other.modules[name]] == ["SQLite"]


def test_digests_name_the_table_and_ignore_how_rows_are_stored(log):
    other = Log(Open)
    write(other, "INSERT INTO t (v) VALUES (zeroblob(50000))", "DELETE FROM t", "INSERT INTO t (v) VALUES ('first')")
    assert digest(other.replica) == digest(log.replica)
    for each, value in [(log, "CAST(x'ff' AS TEXT)"), (other, "x'ff'")]:
        write(each, f"UPDATE t SET v = {value}")
    assert [name for name, _ in digest(log.replica).items() - digest(other.replica).items()] == ["db t"]


# -- time


def test_a_slow_query_is_interrupted_and_keeps_the_commands_before_it(log):
    with pytest.raises(DatabaseError, match=r"interrupted after 50 ms.*add an index.*WITH RECURSIVE"):
        log.ask(Open.read, ENDLESS)
    assert values(log) == ["first"]


def test_a_count_is_interrupted_although_it_is_one_step(monkeypatch):
    log = Log(Shop)
    log.replica.transactions.run(
        log.replica.machine.db.executemany, "INSERT INTO orders VALUES (NULL, ?, 1, 1)", [("x" * 900,)] * 1500
    )
    monkeypatch.setattr(query_timer, "QUERY_S", -1)
    with pytest.raises(DatabaseError, match="interrupted"):
        log.ask(Shop.totals)
    assert log.call(Shop.order, "ann", 1) == 1501


def test_a_slow_command_is_logged_and_not_interrupted(log, monkeypatch):
    monkeypatch.setattr(query_timer, "QUERY_S", -1)
    monkeypatch.setattr(query_timer, "SLOW_S", -1)
    values(log)
    with capturedLogs() as events:
        write(log, "INSERT INTO t (v) " + ENDLESS.replace("FROM n)", "FROM n WHERE i < 9999)"))
    assert ["now executing `INSERT INTO t (v) WITH" in formatEvent(each) for each in events] == [True]
    assert values(log) == ["first", 9999]


# -- a server's own trouble


def full_disk(*_):
    raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))


def test_a_full_disk_is_no_result_whatever_the_command_catches(log, monkeypatch):
    log.replica.transactions.store.connection.own("PRAGMA cache_size=5")
    monkeypatch.setattr(pages.os, "pwrite", full_disk)
    with pytest.raises(DatabaseFailed, match=r"No space left on device\. Free some space"):
        write(log, "INSERT INTO t (v) VALUES (zeroblob(90000))", catch=True)
    monkeypatch.undo()
    for refused in (log.replica.snapshot, lambda: digest(log.replica), lambda: write(log)):
        with pytest.raises(DatabaseFailed):
            refused()
    with pytest.raises(Stopped):
        values(log)


def test_a_query_that_recurses_without_end_is_no_trouble_of_the_server(log):
    with pytest.raises(RecursionError):
        log.ask(Open.recurse)
    assert values(log) == ["first"]


def test_a_transaction_that_ends_unasked_stops_the_server(log):
    log.replica.transactions.store.connection.is_late = lambda: True
    with pytest.raises(DatabaseFailed, match="SQLite has ended its transaction"):
        write(log, f"INSERT INTO t (v) {ENDLESS}", catch=True)


@pytest.mark.parametrize("use", [values, lambda log: log.replica.snapshot(), lambda log: digest(log.replica)])
def test_a_damaged_page_gets_into_no_answer_and_no_snapshot(log, use):
    told, kept = [], log.replica.transactions.store
    log.replica.txraft_files.on_trouble = told.append
    log.replica.restore(log.replica.snapshot())
    kept.connection.pages.file.write(b"X", 2 * pages.PAGE_BYTES - 25)
    with pytest.raises((Stopped, DatabaseFailed), match="page 2 is damaged"):
        use(log)
    assert len(told) == 1


# -- snapshots


def test_views_of_pages_stay_as_they_were_and_give_their_space_back():
    rng, live, model, views = random.Random(2), pages.Pages(pages.MemoryFile()), [], []
    for step in range(3000):
        if step % 31 == 0:
            views = [*rng.sample(views, min(len(views), rng.randrange(3))), (live.freeze(), [*model])]
        elif step % 97 == 0:
            del model[20:]
            live.truncate(20)
        else:
            number, page = rng.randrange(min(len(model) + 1, 30)), rng.randbytes(8) * 512
            model[number : number + 1] = [page]
            live.write(number, page)
        for view, expected in [*views, (live, model)] if step % 10 == 0 else ():
            assert [*map(view.read, range(len(view)))] == expected
    assert live.file.size < 200 * pages.PAGE_BYTES


def test_the_size_limit_holds_while_the_new_pages_are_only_in_the_cache(tmp_path):
    class Large(Open):
        db: Database = Database("CREATE TABLE t (v)", max_bytes=40 << 20)

    log = on_disk(Large, tmp_path)
    for _ in range(4):
        write(log, "INSERT INTO t VALUES (zeroblob(9 << 20))")
    with pytest.raises(DatabaseError, match="is full"):
        write(log, "INSERT INTO t VALUES (zeroblob(9 << 20))")


@pytest.mark.parametrize("kept", [slice(1), slice(2), slice(3)])
def test_a_truncated_snapshot_changes_nothing(log, kept):
    with pytest.raises(ValueError, match="truncated"):
        log.replica.restore(Log(Open).replica.snapshot()[kept])
    assert values(log) == ["first"]


@pytest.mark.gate
def test_files_go_with_the_state_that_they_belong_to(tmp_path):
    gc.collect()
    before, replica, chunks = {*pages.descriptors}, TypedStateMachine(Open), Log(Open).replica.snapshot()
    replica.txraft_files.keep_in(str(tmp_path))
    replica.restore(chunks)
    replica.restore(chunks)
    assert (len(pages.descriptors - before), [*tmp_path.iterdir()]) == (1, [])
    connection = weakref.ref(replica.transactions.store.connection)
    del replica
    gc.collect()
    assert (pages.descriptors - before, connection()) == (set(), None)


# -- classes


@dataclass
class Loose:
    x: int


@dataclass(frozen=True)
class Fixed:
    x: tuple[Order, ...] = ()


def served(schema="CREATE TABLE t (v)", base=Machine, **annotations):
    @query
    def ask(self) -> None: ...

    members = {"__annotations__": {"db": Database, **annotations}, "db": Database(schema), "ask": ask}
    return TypedPlugin(type("Made", (base,), members))


def start_with(plugin, level):
    """Check a class as a server does in a cluster that has started with this level."""
    Log.of_level(level, plugin.machine).replica.require_sound_edit(True, False)


@pytest.mark.parametrize("kind", [list[int], dict[str, int], Loose | None, tuple[set[int], ...] | None, Any])
def test_mutable_state_is_refused_only_under_the_rule_of_0_15(kind):
    plugin = served(extra=kind)
    start_with(plugin, CURRENT)
    with pytest.raises(WrongVersion, match=r"Made\.extra is mutable, beside a Database"):
        start_with(plugin, Level.V0_15)


def test_the_rule_of_0_15_accepts_immutable_state_and_txrafts_parts_but_not_what_a_subclass_adds():
    class Extended(Locks):
        names: list[str]

    start_with(served(a=frozenset[str] | None, b=Fixed | None, c=Decimal | None, d=Locks, e=Jobs[str]), Level.V0_15)
    with pytest.raises(WrongVersion, match=r"Made\.locks\.names is mutable"):
        start_with(served(locks=Extended), Level.V0_15)
    with pytest.raises(ConfigError, match=r"Made\.db and Made\.shop\.db are both a Database"):
        served(shop=Shop)
    with pytest.raises(ConfigError, match="needs its schema"):
        served(other=Database)


@pytest.mark.gate
def test_a_part_may_have_the_database():
    class Mall(Machine):
        shop: Shop = Shop()
        visits: int

        @command
        def visit(self, amount: int) -> None:
            self.visits += 1
            self.shop.order("ann", amount)

    log = Log(Mall)
    log.call(Mall.visit, 1)
    with pytest.raises(ConstraintError):
        log.call(Mall.visit, 0)
    mall = restored(log.replica).machine
    assert (mall.visits, mall.shop.totals(), Mall().shop.totals()) == (1, (1, 1), (0, 0))


@pytest.mark.parametrize(
    ("schema", "why"),
    [
        ("CREATE TABLE t (v", "incomplete input"),
        ("-- nothing", "has no table"),
        ("CREATE TABLE t (v); INSERT INTO t VALUES (1)", "only declares"),
        ("CREATE TABLE t AS SELECT random()", "only declares"),
        ("CREATE TABLE t (v UNIQUE ON CONFLICT ROLLBACK)", "ROLLBACK is not allowed"),
        ("CREATE TABLE t (v); CREATE TRIGGER x AFTER INSERT ON t BEGIN SELECT RAISE(ROLLBACK, ''); END", "ROLLBACK"),
        ("CREATE TABLE t (v); CREATE TEMP TRIGGER x AFTER INSERT ON t BEGIN SELECT 1; END", "temporary"),
        ("CREATE TABLE temp.t (v)", "temporary"),
        ("CREATE VIRTUAL TABLE t USING fts5(v)", "virtual tables"),
        ("CREATE TABLE t (v REFERENCES missing)", "no such table: main.missing"),
        ("CREATE TABLE t (v); CREATE VIEW w AS SELECT changes()", "use RETURNING"),
        ("CREATE TABLE t (v); CREATE INDEX i ON t (random())", "non-deterministic"),
        ("CREATE TABLE t (rowid, _rowid_, oid)", "rename one"),
    ],
)
def test_a_wrong_schema_is_refused_at_the_start(schema, why):
    with pytest.raises(ConfigError, match=f"Made.db: .*{why}"):
        served(schema)


def test_a_schema_may_come_from_a_file_with_a_byte_order_mark():
    class Notes(Open):
        db: Database = Database("\ufeffCREATE TABLE pragma_notes (v)")

    assert Notes().read("SELECT v FROM pragma_notes") == []


def test_rows_from_init_are_refused_since_servers_would_lack_them():
    class Seeded(Machine):
        def __init__(self):
            self.db.execute("INSERT INTO t VALUES (1)")

    with pytest.raises(ConfigError, match="add the first rows in a command"):
        served(base=Seeded)


def test_only_an_object_of_the_machine_needs_apsw():
    program = (
        "import sys; sys.modules['apsw'] = None\nimport txraft.parts.database.operators, tests.support.stored as s\n"
    )
    program += (
        "from txraft.typed.calls.methods import encode_call\nprint(encode_call(s.Shop.mails.put, ('x',), {})); s.Shop()"
    )
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=False)
    assert "mails.put" in done.stdout
    assert done.stderr.endswith("a Database needs apsw: pip install 'txraft[sql]'\n")


# -- operators


def test_an_operator_reads_within_bounds(log):
    assert operators.select(log.replica, "SELECT v FROM t WHERE 0") == operators.Rows(["v"], [], False)
    assert operators.select(log.replica, ENDLESS.replace("max(i)", "i"), (), 2) == operators.Rows(
        ["i"], [(1,), (2,)], True
    )
    assert operators.select(log.replica, "EXPLAIN QUERY PLAN SELECT * FROM t").rows[0][-1] == "SCAN t"
    assert [(each.name, each.rows) for each in operators.tables(log.replica)][2:] == [("days", 0), ("t", 1)]
    refused = {"DELETE FROM t": "--write", "DROP TABLE t": "--write", ENDLESS: "interrupted"}
    for sql, why in {**refused, "PRAGMA table_info(t)": "sqlite_schema has", "SELCT 1": "or DELETE, in"}.items():
        with pytest.raises(DatabaseError, match=why):
            operators.select(log.replica, sql)
    assert operators.database_path(Log(Locks).replica) is None


REPAIR = b"\xc0\xc4"
"""The prefix of the entries that `raftctl sql --write` made up to release 0.5. Old logs still have it."""


def test_a_repair_in_an_old_log_is_one_transaction_on_each_server(log):
    entry = REPAIR + b"INSERT INTO t (v) VALUES (random()), ('once')"
    assert log.append(entry) == b"=2"
    for refused, why in [(entry, "UNIQUE"), (REPAIR + b"DROP TABLE t", "only a @migration")]:
        assert why in error_in(log.append(refused))
    assert len(values(log)) == 3
    assert digest(log.replayed(Open)) == digest(log.replica)


def test_a_repair_does_nothing_as_a_query_or_inside_of_a_call(log):
    entry = REPAIR + b"DELETE FROM t"
    assert b"=" not in (log.replica.query(entry)[:1], log.append(wrap(Open.write, entry))[:1])
    assert values(log) == ["first"]
