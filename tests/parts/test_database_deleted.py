"""Snapshots and exports have no deleted content or free pages, and a restored replica behaves like a running one."""

import contextlib
import random
import re
import sqlite3
import subprocess
import sys

import pytest

from tests.support.seeds import seeds
from tests.support.snapshot_cases import encoded, meta
from txraft import Machine, command
from txraft.parts import Database
from txraft.parts.database import engine, exporting
from txraft.parts.database.connection import Connection
from txraft.parts.database.pages import PAGE_BYTES, MemoryFile, Pages, Receiver
from txraft.typed.calls.methods import decode_outcome, encode_call
from txraft.typed.snapshots.image import image_of
from txraft.typed.state_machine import TypedStateMachine

MANY_COLUMNS = ", ".join(f"column_with_a_long_name_{number}" for number in range(300))


class People(Machine):
    db: Database = Database(
        f"""
        CREATE TABLE plain (name TEXT, age INTEGER);
        CREATE TABLE counted (id INTEGER PRIMARY KEY AUTOINCREMENT, name TEXT UNIQUE, age INTEGER);
        CREATE TABLE keyed (name TEXT PRIMARY KEY, age INTEGER) WITHOUT ROWID;
        CREATE TABLE tiny (flag PRIMARY KEY) WITHOUT ROWID;
        CREATE TABLE wide ({MANY_COLUMNS});
        CREATE INDEX by_age ON plain (age, name);
        CREATE VIEW names AS SELECT name FROM plain UNION SELECT name FROM counted UNION SELECT name FROM keyed;
        """,
        max_bytes=1_200_000,
    )

    @command
    def run(self, sql: str, parameters: list[int | str]) -> str:
        return repr((self.db.execute(sql, parameters), self.db.execute("SELECT last_insert_rowid()")))


class Replica:
    """Has its rows in a file, as a server does. In memory, SQLite overwrites most of what it deletes."""

    def __init__(self, directory, chunks=None):
        self.machine = TypedStateMachine(People)
        self.machine.txraft_files.keep_in(str(directory))
        if chunks is None:
            self.machine.apply(1, [self.machine.upgrade], 1000)
        else:
            self.machine.restore(chunks)
        self.store = self.machine.transactions.store

    def apply(self, sql, *parameters):
        call = encode_call(People.run, (sql, [*parameters]), {})
        return self.machine.apply(self.machine.position[0] + 1, [call], 1000)[0]

    def run(self, sql, *parameters):
        return decode_outcome(People.run, self.apply(sql, *parameters))

    def working_copy(self):
        pages = self.store.freeze().pages
        return b"".join(map(pages.read, range(len(pages))))

    def snapshot(self, is_sparse):
        return [
            next(self.machine.chunks()),
            *self.store.freeze().pages.chunks(is_sparse),
            *image_of(self.machine.running_class).write({}),
        ]

    def snapshot_of_0_4(self):
        head, count, *_ = self.snapshot(is_sparse=False)
        return [head, count, self.working_copy(), *image_of(self.machine.running_class).write({})]


def statement(rng, number):
    """Each name repeats its own number, so that any longer piece of it can be found."""
    table, age = rng.choice(["plain", "counted", "keyed"]), rng.choice([0, 1, 7, 300, 70_000, 1 << 40])
    name = f"<{number:05}>" * rng.choice([1, 1, 2, 3, 9, 17, 20, 143, 150, 580, 590, 700, 1900])
    name += "." * rng.randrange(4)
    chosen = f"substr(name, 2, 5) % {rng.choice([2, 7, 40, 40, 90])} = {rng.randrange(2)}"
    return rng.choice(
        [
            *[(f"INSERT INTO {table} (name, age) VALUES (?, ?)", name, age)] * 30,
            *[("INSERT INTO plain (rowid, name) VALUES (?, ?)", rng.choice([-1, 1]) << rng.randrange(62), name)] * 2,
            (f"UPDATE {table} SET age = ? WHERE {chosen}", age),
            (f"UPDATE {table} SET name = ? WHERE name = (SELECT min(name) FROM {table})", name),
            (f"DELETE FROM {table} WHERE {chosen}" if number % 9 else f"DELETE FROM {table}",),
            (rng.choice(["REPLACE INTO tiny VALUES (?)", "DELETE FROM tiny WHERE flag = ?"]), age),
        ]
    )


def names_in(data):
    return {*re.findall(rb"<\d{5}>", data)}


@pytest.mark.full
@pytest.mark.parametrize("seed", seeds(2, 10))
def test_a_restored_replica_goes_on_like_a_running_one_and_has_no_deleted_content(tmp_path, seed):
    rng, running, restored = random.Random(seed), Replica(tmp_path), Replica(tmp_path)
    outcomes, had_deleted_content = set(), False
    for number in range(1, 1501):
        step = statement(rng, number)
        outcome = running.apply(*step)
        assert restored.apply(*step) == outcome
        outcomes.add(b"full" if b"is full" in outcome else outcome[:1])
        if number % 100 == 0:
            is_sparse = number % 200 == 0
            chunks = restored.snapshot(is_sparse)
            # Their leftovers differ, so this also shows that none is in a snapshot.
            assert chunks == running.snapshot(is_sparse)
            live = names_in(repr(running.store.connection.own("SELECT * FROM names")).encode())
            assert names_in(b"".join(chunks)) <= live
            had_deleted_content |= bool(names_in(running.working_copy()) - live)
            restored = Replica(tmp_path, chunks)
            assert restored.machine.digest(int) == running.machine.digest(int)
            assert restored.store.sizes()["bytes"] == running.store.sizes()["bytes"]
            for sql in ("PRAGMA integrity_check", "SELECT rowid, * FROM sqlite_schema", "PRAGMA freelist_count"):
                assert restored.store.connection.own(sql) == running.store.connection.own(sql)
    assert had_deleted_content
    assert seed > 1 or {b"=", b"full"} <= outcomes


def fill(replica, count, length):
    rows = f"WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < {count})"
    replica.run(f"{rows} INSERT INTO plain SELECT printf('<%05d>%.*c', i, {length}, 'x'), i FROM n")


@pytest.fixture
def shrunk(tmp_path):
    """A replica that has had 3,000 people, and now has the numbers 7 and 2,000."""
    replica = Replica(tmp_path)
    fill(replica, 3000, 120)
    replica.run("DELETE FROM plain WHERE age NOT IN (7, 2000)")
    return replica


def test_a_sparse_snapshot_and_the_replica_that_restores_it_take_no_space_for_free_pages(tmp_path, shrunk):
    used = shrunk.store.sizes()["bytes"]
    assert len(shrunk.working_copy()) > 10 * used
    chunks = shrunk.snapshot(is_sparse=True)
    # One trunk of the free list stays.
    assert sum(map(len, chunks[1:])) < used + 2 * PAGE_BYTES
    assert Replica(tmp_path, chunks).store.sizes()["file_bytes"] == used + PAGE_BYTES


@pytest.mark.parametrize("revision", [2, 3])
def test_free_pages_are_left_out_only_when_no_member_runs_0_4(shrunk, revision):
    shrunk.machine.parts["db"]._txraft_revision = revision
    assert shrunk.machine.snapshot() == shrunk.snapshot(is_sparse=revision == 3)


def test_until_then_the_chunks_are_a_whole_sqlite_file(shrunk):
    count, *chunks = shrunk.store.freeze().pages.chunks()
    assert (len(count), all(chunks)) == (8, True)
    assert int.from_bytes(count) * PAGE_BYTES == len(b"".join(chunks)) == len(shrunk.working_copy())


def test_a_long_survey_pauses_between_chunks(tmp_path):
    replica = Replica(tmp_path)
    replica.run("INSERT INTO wide (rowid, column_with_a_long_name_0) VALUES (1, printf('%.*c', 1100670, 'x'))")
    chunks = replica.snapshot(is_sparse=True)
    assert chunks[2] == b""
    assert Replica(tmp_path, chunks).machine.digest(int) == replica.machine.digest(int)


def test_what_0_4_has_left_is_not_in_the_next_snapshot(tmp_path, shrunk):
    old = shrunk.snapshot_of_0_4()
    assert len(names_in(b"".join(old))) > 100
    assert names_in(b"".join(Replica(tmp_path, old).machine.snapshot())) == {b"<00007>", b"<02000>"}


@pytest.mark.parametrize(
    "chunks",
    [
        [b"\0" * 7],
        [b"\0" * 7 + b"\1\3"],
        [b"\0" * 7 + b"\1", bytes(2 * PAGE_BYTES)],
        [b"\0" * 7 + b"\1", bytes(100)],
        [b"\0" * 7 + b"\2\2", b"\3".ljust(32 + PAGE_BYTES, b"\0")],
        [b"\0" * 7 + b"\2\2", b"\1".ljust(32 + 2 * PAGE_BYTES, b"\0")],
    ],
)
def test_malformed_chunks_are_refused(chunks):
    receiver = Receiver(None)
    with pytest.raises(ValueError, match="malformed"):
        [*map(receiver.add, chunks)]


def test_a_page_that_is_both_free_and_in_use_is_not_blanked(shrunk):
    data = bytearray(shrunk.working_copy())
    first_leaf = (int.from_bytes(data[32:36]) - 1) * PAGE_BYTES + 8
    data[first_leaf : first_leaf + 4] = (2).to_bytes(4)
    pages = Pages(MemoryFile())
    pages.extend(bytes(data))
    with pytest.raises(ValueError, match="page 2 is missing, or has two uses"):
        [*pages.chunks()]


def backup_of(chunks, directory):
    (directory / "backup").write_bytes(encoded(meta(3, 1), chunks)[0])
    return str(directory / "backup")


@pytest.mark.gate
@pytest.mark.parametrize("can_compact", [True, False])
@pytest.mark.parametrize("form", ["0.4", "whole", "sparse"])
def test_an_export_has_the_rows_with_their_rowids_and_nothing_else(tmp_path, shrunk, monkeypatch, form, can_compact):
    shrunk.run("INSERT INTO wide (rowid) VALUES (9)")
    chunks = shrunk.snapshot_of_0_4() if form == "0.4" else shrunk.snapshot(is_sparse=form == "sparse")
    if not can_compact:
        monkeypatch.setattr(sqlite3, "sqlite_version_info", (3, 20, 0))
    size = exporting.export(backup_of(chunks, tmp_path), str(path := tmp_path / "people.sqlite"))
    assert names_in(path.read_bytes()) == {b"<00007>", b"<02000>"}
    assert (size <= shrunk.store.sizes()["bytes"]) == can_compact
    assert (path.stat().st_mode & 0o777, sorted(tmp_path.iterdir())) == (0o600, [tmp_path / "backup", path])
    with contextlib.closing(sqlite3.connect(path)) as connection:
        rowids = connection.execute("SELECT rowid FROM plain UNION SELECT rowid FROM wide").fetchall()
        assert (rowids, connection.execute("PRAGMA integrity_check").fetchall()) == ([(7,), (9,), (2000,)], [("ok",)])


@pytest.mark.gate
def test_an_export_needs_no_apsw(tmp_path, shrunk):
    program = "import sys; sys.modules['apsw'] = None; from txraft.admin.cli.raftctl import main; sys.exit(main())"
    backup = backup_of(shrunk.snapshot(is_sparse=True), tmp_path)
    subprocess.run([sys.executable, "-c", program, "export", backup, tmp_path / "out"], check=True, capture_output=True)
    assert names_in((tmp_path / "out").read_bytes()) == {b"<00007>", b"<02000>"}


def test_auto_vacuum_is_off_whatever_the_default_and_a_new_connection_changes_no_byte(tmp_path, monkeypatch):
    def connect_with_auto_vacuum(*arguments, **options):
        """As with SQLITE_DEFAULT_AUTOVACUUM: SQLite sets the mode when it compiles the pragma, and writes nothing."""
        raw = engine.connect(*arguments, **options)
        raw.execute("EXPLAIN PRAGMA auto_vacuum=FULL").fetchall()
        defaults.append(raw.pragma("auto_vacuum"))
        return raw

    defaults = []
    monkeypatch.setattr("txraft.parts.database.connection.connect", connect_with_auto_vacuum)
    replica = Replica(tmp_path)
    replica.run("INSERT INTO plain VALUES ('ann', 30)")
    pages = replica.store.freeze().pages.copy_to(MemoryFile())
    with contextlib.closing(Connection(pages)) as connection:
        assert connection.own("PRAGMA auto_vacuum") == [(0,)]
    assert pages.file.data == replica.working_copy()
    assert defaults[0] == 1
