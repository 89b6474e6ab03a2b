"""Indexes after an update of SQLite. In the old version of these tests, `lower()` changes nothing."""

from typing import Any

import pytest

from tests.support.typed_log import Log
from txraft import Machine, command
from txraft.core.log import EntryKind, EntryRun
from txraft.deploy.tracked_state import TrackedState
from txraft.errors import DatabaseFailed
from txraft.parts import Database
from txraft.parts.database import indexes, store
from txraft.sessions.active_code import Activate
from txraft.sessions.comparisons import encode

TABLE = "CREATE TABLE t (v, computed AS (lower(v)), kept AS (lower(v)) STORED)"
FILL = "WITH n(i) AS (SELECT 1 UNION SELECT i + 1 FROM n LIMIT 2000) INSERT INTO t SELECT hex(randomblob(30)) FROM n"


class Base(Machine):
    @command
    def write(self, sql: str) -> Any:
        return self.db.execute(sql)


def store_of(log):
    return log.replica.transactions.store


def written_by_old_sqlite(index, sql="INSERT INTO t VALUES ('A'), ('a')"):
    log = Log(type("Made", (Base,), {"__annotations__": {"db": Database}, "db": Database(f"{TABLE}; CREATE {index}")}))
    store_of(log).connection.raw.create_scalar_function("lower", str, 1, deterministic=True)
    log.call(Base.write, sql)
    return log


def update(log):
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(store, "VERSION", "9.0.0")
        log.replica.restore(log.replica.snapshot())


def activate(log, *versions):
    entries = [encode(Activate(str(at), {"SQLite": each}, 9)) for at, each in enumerate(versions)]
    TrackedState(log.replica).apply(EntryRun(7, 1, EntryKind.CHECK, 1000, entries))


def count(log, where):
    return log.call(Base.write, f"SELECT count(*) FROM t INDEXED BY i WHERE {where}")[0][0]


def test_the_header_names_the_version():
    assert (
        indexes.sqlite_version_of(store_of(written_by_old_sqlite("INDEX i ON t (v)")).freeze().pages) == store.VERSION
    )


@pytest.mark.parametrize(
    ("index", "where", "expected"),
    [
        ("(v) WHERE lower(v) = 'a'", "lower(v) = 'a'", 2),
        ("(v) WHERE lower(v) = 'A'", "lower(v) = 'A'", 0),
        ("(lower(v))", "lower(v) = 'a'", 2),
        ("(computed)", "computed = 'a'", 2),
        ("(kept)", "kept = 'a'", 1),
    ],
)
def test_an_index_fits_its_rows_from_the_first_entry_on(index, where, expected):
    update(log := written_by_old_sqlite(f"INDEX i ON t {index}"))
    assert count(log, where) == expected
    assert log.call(Base.write, "DELETE FROM t WHERE rowid = 1 RETURNING v") == [["A"]]


def test_the_update_is_refused_if_it_would_break_a_unique_index():
    with pytest.raises(DatabaseFailed, match=r"can't build the index i of the table t, .* Install SQLite 3\.\S+ again"):
        update(written_by_old_sqlite("UNIQUE INDEX i ON t (lower(v))"))


def test_duplicates_from_before_do_not_stop_the_switch():
    activate(log := written_by_old_sqlite("UNIQUE INDEX i ON t (lower(v))"), "old", "new")
    assert count(log, "lower(v) > ''") == 2


@pytest.mark.parametrize(("index", "expected"), [("(lower(v))", 1), ("(v) WHERE lower(v) = 'a'", 2)])
def test_under_the_rules_of_0_5_only_an_index_that_would_stop_the_server_is_rebuilt(monkeypatch, index, expected):
    monkeypatch.setattr(Database, "_txraft_revision", 3)
    update(log := written_by_old_sqlite(f"INDEX i ON t {index}"))
    activate(log, "old", "new")
    assert count(log, "lower(v) = 'a'") == expected


def test_servers_that_were_updated_at_different_entries_have_the_same_size_after_the_switch():
    early, late = logs = [written_by_old_sqlite("INDEX i ON t (lower(v))", FILL) for _ in range(2)]
    update(early)
    for log in logs:
        log.call(Base.write, FILL)
    update(late)
    for version in ("old", "new"):
        for log in logs:
            activate(log, "old", version)
        assert (store_of(early).sizes()["bytes"] == store_of(late).sizes()["bytes"]) == (version == "new")
