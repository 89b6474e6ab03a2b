"""`raftctl import`: what it copies, what it refuses, and that the SQLite file stays as it is."""

import bz2
import contextlib
import errno
import gzip
import hashlib
import lzma
import os
import pathlib
import re
import shutil
import sqlite3
import sys
import uuid

import pytest

import txraft
from tests.support.raftctl import Terminal
from tests.support.typed_log import Log
from txraft import Machine, command, migration, query
from txraft.admin.cli import raftctl
from txraft.core.membership import Membership
from txraft.core.snapshot import SnapshotMeta
from txraft.parts import Database, Jobs
from txraft.parts.database.admin import import_command as importing
from txraft.parts.database.importing import Import
from txraft.storage.backup_file import open_backup
from txraft.storage.files import FileSystem
from txraft.storage.snapshot_file import SnapshotFileReader
from txraft.typed.replica.chunks import heads

SCHEMA = """
    CREATE TABLE notes (text TEXT, author INTEGER REFERENCES users, size AS (length(text)));
    CREATE TABLE users (
        id INTEGER PRIMARY KEY AUTOINCREMENT,
        name TEXT NOT NULL ON CONFLICT IGNORE UNIQUE ON CONFLICT REPLACE CHECK (name <> ''),
        level INTEGER DEFAULT 3
    );
    CREATE TABLE tags (tag TEXT PRIMARY KEY, value) WITHOUT ROWID;
    CREATE TRIGGER welcome AFTER INSERT ON users BEGIN INSERT INTO notes VALUES ('welcome', new.id); END;
"""
SOURCE = """
    CREATE TABLE Users (level, NAME, id INTEGER PRIMARY KEY AUTOINCREMENT);
    CREATE TABLE notes (author, text);
    CREATE TABLE tags (tag, value);
    CREATE VIEW everybody AS SELECT * FROM users;
    CREATE INDEX by_author ON notes (author, text);
    INSERT INTO users VALUES (1, 'ann', 4), (2, 'bob', 7), (1, 'deleted', 9);
    DELETE FROM users WHERE id = 9;
    INSERT INTO notes (rowid, author, text) VALUES (30, 4, 'later'), (-2, 7, 'first');
    INSERT INTO tags VALUES ('blob', x'00ff'), ('real', 0.1), ('none', NULL), ('large', -9223372036854775808);
    ANALYZE;
"""


class Club(Machine):
    db: Database = Database(SCHEMA, max_bytes=400_000)
    mails: Jobs[str]
    joined: int = 0

    @command
    def join(self, name: str) -> int:
        self.joined += 1
        self.mails.put(name)
        return self.db.execute("INSERT INTO users (name) VALUES (?) RETURNING id", (name,))[0][0]


class Before:
    class Later(Machine):
        names: tuple[str, ...] = ()

        @command
        def join(self, name: str) -> None:
            self.names += (name,)


class Later(Machine):
    version = 2
    db: Database = Database(SCHEMA)
    joined: int = 0

    @query
    def count(self) -> int:
        return self.joined

    @migration(drop=["names"])
    def from_version_1(self, old: Before.Later) -> None:
        self.joined = len(old.names)


@pytest.fixture(autouse=True)
def directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    change(SOURCE)
    return tmp_path


def change(script, path="club.sqlite"):
    with contextlib.closing(sqlite3.connect(path)) as connection:
        connection.executescript(script)


def files():
    return {name: os.path.isfile(name) and pathlib.Path(name).read_bytes() for name in os.listdir()}


def run(*more, file="club.sqlite", backup="club.backup", machine=f"{__name__}:Club"):
    """Return the exit status. Only the backup may appear, and nothing may change."""
    before = files()
    status = raftctl.main(["import", file, backup, "--machine", machine, *more])
    after = files()
    if status == 0:
        del after[backup]
    assert after == before
    return status


def rows(sql, machine=Club):
    return txraft.load_backup(machine, "club.backup").db.execute(sql)


@pytest.mark.gate
def test_rows_keep_their_values_and_rowids_and_no_trigger_fires(capsys):
    assert run() == 0
    assert rows("SELECT * FROM users ORDER BY id") == [(4, "ann", 1), (7, "bob", 2)]
    assert rows("SELECT rowid, * FROM notes ORDER BY rowid") == [(-2, "first", 7, 5), (30, "later", 4, 5)]
    assert dict(rows("SELECT * FROM tags")) == {"blob": b"\0\xff", "real": 0.1, "none": None, "large": -(2**63)}
    assert [line.split() for line in capsys.readouterr().out.splitlines()[1:4]] == [
        ["notes", "2"],
        ["tags", "4"],
        ["users", "2"],
    ]
    assert os.stat("club.backup").st_mode & 0o777 == 0o600
    assert b"deleted" not in files()["club.backup"]


def test_afterwards_the_counter_goes_on_and_triggers_fire():
    assert run() == 0
    club = txraft.load_backup(Club, "club.backup")
    assert club.join("cid") == 10
    assert club.db.execute("SELECT text FROM notes WHERE author = 10") == [("welcome",)]


def test_the_backup_has_the_rules_of_a_new_cluster():
    assert run() == 0
    with open_backup("club.backup") as reader:
        assert heads.decode(reader.next_chunk()).in_force.is_atomic


def test_the_counter_of_an_emptied_table_stays():
    change("DELETE FROM users; DELETE FROM notes")
    assert run() == 0
    assert txraft.load_backup(Club, "club.backup").join("cid") == 10


def test_an_export_can_be_imported_again():
    assert run() == 0
    assert raftctl.main(["export", "club.backup", "again.sqlite"]) == 0
    os.rename("club.backup", "first.backup")
    assert run(file="again.sqlite") == 0
    for sql in ("SELECT rowid, * FROM notes", "SELECT * FROM users", "SELECT * FROM sqlite_sequence"):
        assert rows(sql) == txraft.load_backup(Club, "first.backup").db.execute(sql)


def test_what_the_file_lacks_is_named_and_gets_its_default(capsys):
    change("DROP VIEW everybody; DROP TABLE tags; ALTER TABLE users DROP COLUMN level")
    assert run() == 0
    assert "The file lacks the table tags, the column users.level." in capsys.readouterr().out
    assert rows("SELECT level FROM users") == [(3,), (3,)]


def test_ids_from_csv_are_texts_and_no_rowids():
    change("DROP TABLE users; CREATE TABLE users (id TEXT, name TEXT); INSERT INTO users VALUES ('7', 'b'), ('4', 'a')")
    assert run() == 0
    assert rows("SELECT rowid, name FROM users ORDER BY id") == [(4, "a"), (7, "b")]


def test_a_file_in_utf_16_with_other_pages_and_an_odd_name_is_read():
    change(f"PRAGMA encoding='UTF-16be'; PRAGMA page_size=65536; {SOURCE.replace('ann', 'änn')}", "a ?#%20.db")
    assert run(file="a ?#%20.db") == 0
    assert rows("SELECT min(name), max(name) FROM users") == [("bob", "änn")]


@pytest.mark.gate
@pytest.mark.parametrize(
    ("script", "message"),
    [
        ("CREATE TABLE extra (a)", "doesn't declare the table extra, so data would be lost"),
        ("ALTER TABLE tags RENAME value TO v", "the column tags.v, so data would be lost. The file lacks the column"),
        (
            "ALTER TABLE notes ADD size DEFAULT 5",
            "the column notes.size (the class declares it as a generated column), so data would be",
        ),
        ("CREATE VIRTUAL TABLE search USING fts5 (a)", "doesn't declare the table search, so"),
        ("DROP TABLE users; DROP TABLE notes; DROP TABLE tags", "the file has no table"),
        ("UPDATE users SET name = '' WHERE id = 7", "users, rowid 7: CHECK constraint failed"),
        ("UPDATE users SET name = NULL WHERE id = 7", "users, rowid 7: NOT NULL constraint failed: users.name"),
        (
            "DROP TABLE users; CREATE TABLE users (id, name); INSERT INTO users VALUES ('u7', 'ann')",
            "users.id: 'u7' is not an integer. Correct or delete such rows",
        ),
        (
            "DROP TABLE users; CREATE TABLE users (id, name); INSERT INTO users VALUES (1.5, 'ann')",
            "users.id: 1.5 is not an integer",
        ),
        ("UPDATE notes SET author = CAST(x'e4' AS TEXT)", r"notes, row number 1: the text b'\xe4' isn't UTF-8"),
        ("UPDATE users SET name = 'ann'", "users, rowid 7: UNIQUE constraint failed: users.name"),
        ("DELETE FROM users", "notes, rowid -2: FOREIGN KEY constraint failed: it refers to a missing row of users"),
        ("UPDATE notes SET rowid = 9223372036854775807 WHERE rowid = 30", "is too large"),
        ("UPDATE notes SET text = CAST(x'e4' AS TEXT)", r"notes, row number 1: the text b'\xe4' isn't UTF-8"),
        ("UPDATE tags SET value = zeroblob(100000)", "more than the Database's max_bytes, which is 400000"),
    ],
)
def test_rows_that_do_not_fit_the_class_are_refused(capsys, script, message):
    change(script)
    assert run() == 1
    assert message in capsys.readouterr().err


def copy_in_use(script, ending):
    """Leave `crashed.sqlite` as a program does that is killed after this script."""
    with contextlib.closing(sqlite3.connect("club.sqlite", isolation_level=None)) as connection:
        connection.executescript(script)
        for each in ("", ending):
            shutil.copy(f"club.sqlite{each}", f"crashed.sqlite{each}")


def test_committed_rows_in_a_wal_file_are_read_also_through_a_link():
    copy_in_use("PRAGMA journal_mode=WAL; INSERT INTO users (name) VALUES ('cid')", "-wal")
    assert b"cid" not in files()["crashed.sqlite"]
    os.symlink("crashed.sqlite", "link")
    assert run(file="link") == 0
    assert rows("SELECT name FROM users WHERE id = 10") == [("cid",)]


def test_a_closed_file_in_wal_mode_gets_no_companions():
    change("PRAGMA journal_mode=WAL")
    assert run() == 0


def test_a_hot_journal_undoes_its_transaction():
    spill = "UPDATE users SET name = 'uncommitted' || id; INSERT INTO tags VALUES ('spill', zeroblob(200000))"
    copy_in_use(f"PRAGMA cache_size=1; BEGIN; {spill}", "-journal")
    assert b"uncommitted" in files()["crashed.sqlite"]
    assert run(file="crashed.sqlite") == 0
    assert rows("SELECT name FROM users ORDER BY id") == [("ann",), ("bob",)]


def test_a_file_that_changes_meanwhile_is_refused(monkeypatch, capsys):
    monkeypatch.setattr(Import, "count", lambda self: change("INSERT INTO tags VALUES ('new', zeroblob(9000))") or 1)
    assert raftctl.main(["import", "club.sqlite", "club.backup", "--machine", f"{__name__}:Club"]) == 1
    assert "has changed during the import" in capsys.readouterr().err
    assert os.listdir() == ["club.sqlite"]


@pytest.mark.parametrize(
    ("damage", "message"),
    [
        (lambda data: b"", "is empty"),
        (lambda data: b"id,name\n4,ann\n", "is not an SQLite file; to make one from CSV"),
        (lambda data: data[:-100], "is cut off"),
        (lambda data: data[:8192], "can't be read"),
        (lambda data: data[:4096] + b"\xee" * 4096 + data[8192:], "can't be read"),
    ],
)
def test_a_file_that_is_no_intact_database_is_refused(directory, capsys, damage, message):
    (directory / "club.sqlite").write_bytes(damage(files()["club.sqlite"]))
    assert run() == 1
    assert message in capsys.readouterr().err


@pytest.mark.gate
@pytest.mark.parametrize(
    ("mistake", "status", "message"),
    [
        ({"file": "nothing"}, 1, "nothing can't be read: No such file"),
        ({"file": "."}, 1, "is not a regular file"),
        ({"file": "old.backup"}, 1, "is a backup, not an SQLite file"),
        ({"backup": "old.backup"}, 1, "old.backup exists"),
        ({"backup": "club.sqlite"}, 1, "club.sqlite exists"),
        ({"backup": "nowhere/new"}, 1, "its directory doesn't exist, or you may not write"),
        ({"machine": "kv"}, 2, "kv has no Database"),
        ({"machine": "coordinator"}, 2, "coordinator has no Database"),
        ({"machine": f"{__name__}:Nothing"}, 2, "Nothing"),
    ],
)
def test_a_wrong_argument_is_named(capsys, mistake, status, message):
    assert run(backup="old.backup") == 0
    assert run(**mistake) == status
    assert message in capsys.readouterr().err


def test_an_sqlite_file_in_the_place_of_a_backup_is_named(capsys):
    assert (run("--base", "club.sqlite"), raftctl.main(["export", "club.sqlite", "new.backup"])) == (1, 1)
    assert capsys.readouterr().err.count("club.sqlite is an SQLite file, not a backup") == 2


READERS = [
    lambda path: ["export", path, "out"],
    lambda path: ["restore", path, "--data-dir", "out"],
    lambda path: ["import", "club.sqlite", "out", "--machine", f"{__name__}:Club", "--base", path],
]


@pytest.mark.gate
@pytest.mark.parametrize("reading", READERS)
def test_a_link_to_a_backup_is_read_and_any_other_file_is_named(capsys, reading):
    assert run() == 0
    data = files()["club.backup"]
    others = {"gzip": gzip.compress(data), "xz": lzma.compress(data), "bzip2": bz2.compress(data), "is empty": b""}
    for kind in ("tar", "zip"):
        others[f"{kind} archive"] = pathlib.Path(shutil.make_archive("a", kind, base_dir="club.backup")).read_bytes()
    for said, content in (others | {"may not be a backup": b"something else entirely"}).items():
        pathlib.Path("other").write_bytes(content)
        assert (raftctl.main(reading("other")), said in capsys.readouterr().err) == (1, True), said
    os.mkfifo("fifo")
    for path, said in {"fifo": "is a pipe", "-": "is a pipe", ".": "is a directory"}.items():
        assert (raftctl.main(reading(path)), said in capsys.readouterr().err) == (1, True), path
    os.symlink("club.backup", "latest")
    os.chmod("club.backup", 0o400)
    assert raftctl.main(reading("latest")) == 0
    assert txraft.load_backup(Club, "latest").joined == 0


def test_an_export_with_swapped_names_does_not_advise_to_remove_the_backup(capsys):
    assert run() == 0
    for first, said in {"out": "out", "club.sqlite": "not a backup", "club.backup": "the backup itself"}.items():
        assert raftctl.main(["export", first, "club.backup"]) == 1
        error = capsys.readouterr().err
        assert said in error and "remove" not in error


@pytest.mark.parametrize("left", ["out-wal", "out-journal", "out-shm"])
def test_an_export_is_refused_beside_what_an_earlier_file_has_left(capsys, left):
    assert run() == 0
    pathlib.Path(left).write_bytes(b"old pages")
    before = files()
    assert (raftctl.main(["export", "club.backup", "out"]), files()) == (1, before)
    assert f"has left behind {left}" in capsys.readouterr().err


@pytest.mark.parametrize("words", [["export", "club.backup", "-"], ["import", "club.sqlite", "-", "--machine=a:B"]])
def test_no_file_is_named_after_stdout(capsys, words):
    with pytest.raises(SystemExit):
        raftctl.main(words)
    assert "name a file to create" in capsys.readouterr().err


class Kinds(Machine):
    db: Database = Database(
        "CREATE TABLE t (whole INTEGER, real REAL, price DECIMAL(30, 2), text CHAR(32), time DATETIME, untyped)"
    )

    @query
    def nothing(self) -> None: ...


ID = uuid.UUID("3f2b8c1e-9d4a-4e7b-a1c5-0e6f7d8a9b2c")


def import_values(column, values):
    with contextlib.closing(sqlite3.connect("kinds.sqlite")) as connection, connection:
        connection.execute(f"CREATE TABLE t ({column})")
        connection.executemany("INSERT INTO t VALUES (?)", zip(values))
    assert run(file="kinds.sqlite", machine=f"{__name__}:Kinds") == 0


@pytest.mark.parametrize(
    ("column", "values", "why"),
    [
        ("whole", ["1e999", "1e" + "9" * 30], "loses digits"),
        ("price", ["1234567890123456.78", "1e-400"], "loses digits"),
        ("whole", ["01234", "+4930123456"], "loses its leading"),
        ("text", [0.1 + 0.2, 1 / 3], "may lose digits"),
        ("text", [ID.hex, str(ID).upper(), f"{{{ID}}}", ID.bytes], "looks like a UUID"),
        ("time", ["2030-01-01T12:00:00", "2030-01-01 12:00:00.000000", "2030-01-01 12:00:00+01"], "looks like a time"),
    ],
)
def test_a_value_that_changes_its_meaning_gets_a_warning(capsys, column, values, why):
    import_values(column, ["0", None, *values])
    [warning] = capsys.readouterr().err.splitlines()
    assert warning.startswith(f"Warning: t.{column}: {values[0]!r} (and {len(values) - 1} more) {why}")


@pytest.mark.gate
@pytest.mark.parametrize(
    ("column", "values"),
    [
        ("whole", [" 7 ", "0", "07", "+1", "1e3", str(2**63 - 1), 1.5]),
        ("real", ["0.1", "0.10000000000000001", "0.30000000000000004", "19.990000000000000000", 2**53]),
        ("text", [str(ID), "1,200", 0.1, *(hashlib.sha256(bytes(n)).hexdigest()[:32] for n in range(50))]),
        ("time", ["2030-01-01", "2030-01-01 12:00:00", "2030-01-01 12:00:00.123456+00:00"]),
        ("untyped", ["12345678901234567890", "007"]),
    ],
)
def test_ordinary_values_get_no_warning(capsys, column, values):
    import_values(column, values)
    assert capsys.readouterr().err == ""


def test_the_manual_converts_the_uuids_of_django():
    page = (pathlib.Path(__file__).parents[2] / "docs/import.md").read_text()
    with contextlib.closing(sqlite3.connect(":memory:")) as connection:
        connection.execute(f"CREATE TABLE orders AS SELECT '{ID.hex}' AS id")
        connection.execute(page.split("```sql")[1].split("```")[0])
        assert connection.execute("SELECT id FROM orders").fetchall() == [(str(ID),)]


def test_a_terminal_shows_the_progress(monkeypatch):
    monkeypatch.setattr(sys, "stderr", Terminal())
    assert run() == 0
    assert re.search(r"\d/8 \[.* rows/s\]", sys.stderr.getvalue())


def save_base(log, machine, sessions=()):
    meta = SnapshotMeta("old", len(log.entries), 5, 1000, Membership("old", ("a:1",)).encode(), 1, machine)
    importing._save("old.backup", meta, sessions, log.replica.chunks())


def test_a_base_keeps_all_but_its_rows():
    log = Log(Club)
    log.call(Club.join, "dora")
    log.append(log.replica.floor_entry("restored"))
    save_base(log, "club/1", sessions=[b"users", b"keys"])
    assert run("--base", "old.backup") == 0
    club = txraft.load_backup(Club, "club.backup")
    assert (club.joined, club.mails.totals().put, club.mails.put("next") >= log.replica.floor.value) == (1, 1, True)
    assert rows("SELECT name FROM users UNION ALL SELECT count(*) FROM notes") == [("ann",), ("bob",), (2,)]
    with contextlib.closing(SnapshotFileReader(FileSystem(), "club.backup")) as reader:
        assert reader.next_chunk() == next(log.replica.chunks())
        assert [*iter(reader.next_sessions, None)] == [b"users", b"keys"]
        assert (reader.outline().meta.last_index, reader.outline().meta.last_term) == (3, 5)


@pytest.mark.gate
def test_a_base_of_an_earlier_version_is_migrated_first():
    log = Log(Before.Later)
    log.call(Before.Later.join, "dora")
    save_base(log, "later/1")
    assert run("--base", "old.backup", machine=f"{__name__}:Later") == 0
    assert txraft.load_backup(Later, "club.backup").count() == 1
    assert rows("SELECT count(*) FROM users", Later) == [(2,)]


class Signed(Later):
    key: bytes

    def __init__(self):
        self.key = self.random.randbytes(16)


@pytest.mark.gate
@pytest.mark.parametrize("base", [(), ("--base", "old.backup")])
def test_each_import_draws_its_own_initial_values(base):
    save_base(Log(Before.Later), "signed/1")
    for name in "ab":
        assert run(*base, backup=name, machine=f"{__name__}:Signed") == 0
    assert len({Signed().key, *(txraft.load_backup(Signed, name).key for name in "ab")}) == 3


@pytest.mark.parametrize(
    ("base", "message"),
    [
        ("old.backup", "a backup of the state machine 'later'"),
        ("club.sqlite", "is an SQLite file"),
        ("gone", "no such file"),
    ],
)
def test_a_wrong_base_is_refused(capsys, base, message):
    save_base(Log(Before.Later), "later/1")
    assert run("--base", base) == 1
    assert message in capsys.readouterr().err


def test_an_empty_base_is_no_way_to_leave_it_out(capsys):
    assert run("--base", "") == 2
    assert "--base is empty" in capsys.readouterr().err


def test_a_full_disk_leaves_nothing_and_mentions_no_server(monkeypatch, capsys):
    def full(*_):
        raise OSError(errno.ENOSPC, "No space left on device")

    assert run() == 0
    monkeypatch.setattr(os, "pwrite", full)
    assert (run(backup="other"), raftctl.main(["export", "club.backup", "other"])) == (1, 1)
    assert capsys.readouterr().err.count("No space left on device. Check the disk, and its free space\n") == 2
    assert sorted(os.listdir()) == ["club.backup", "club.sqlite"]
