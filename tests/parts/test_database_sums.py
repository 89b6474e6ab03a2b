"""The running sums of one store: when they stay known, what they cost, and who reads them from a snapshot."""

import contextlib
import gc
import sqlite3
import weakref
from types import SimpleNamespace

import pytest
from twisted.internet.task import Clock

from tests.support.random_sql import DEFAULTS, TYPES, VALUES
from tests.support.snapshot_cases import encoded, meta
from tests.support.summed import check, documented_digests, learn, new_store, restore, run
from txraft import Machine, command, load_backup
from txraft.dev.carry_over.state import CarriedState
from txraft.node.machine.state import State
from txraft.node.settings import NodeSettings
from txraft.node.snapshots.taking import SnapshotTaker
from txraft.parts import Database, Locks
from txraft.parts.database import exporting, sums
from txraft.parts.database.pages import Pages
from txraft.parts.database.trial import CountingTrial
from txraft.typed.state_machine import TypedStateMachine
from txraft.typed.versions.scripts import Script

SCHEMA = "CREATE TABLE t (a, b); CREATE TABLE other (a, b)"
FILL = "WITH c(n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM c LIMIT ?) INSERT INTO t (a, b) SELECT n, n FROM c"


def filled(schema=SCHEMA, rows=500, directory=None):
    store = new_store(schema, directory)
    run(store, FILL, rows)
    return learn(store)


def known(store):
    """Return the tables whose sums are known, and check those sums."""
    found = store.freeze().sums
    assert found.items() <= documented_digests(store).items()
    return sorted(found)


def count_steps(store):
    """Return a list that gets an item for each step of SQLite."""
    steps = []
    store.connection.raw.set_progress_handler(lambda: steps.append(1) or False, 1)
    return steps


# -- when they stay known


@pytest.mark.gate
@pytest.mark.parametrize("option", ["", "WITHOUT ROWID"])
@pytest.mark.parametrize("kind", sorted({*TYPES}))
def test_an_old_row_is_subtracted_with_the_defaults_of_added_columns(kind, option):
    store = filled(f"CREATE TABLE t (b REAL, a TEXT PRIMARY KEY) {option}", 2)
    defaults = sorted({*DEFAULTS} - {"(CAST(x'ff' AS TEXT))", "(1 + 1)", "CURRENT_DATE"})
    added = [(0, f"ALTER TABLE t ADD c{number} {kind} DEFAULT {each}") for number, each in enumerate(defaults)]
    store.run_script(Script(added, before="a digest"))
    learn(store)
    run(store, "UPDATE t SET b = 5 WHERE a = 1")
    run(store, "DELETE FROM t WHERE a = 2")
    assert known(store) == ["t"]


@pytest.mark.parametrize("key", ["a", "a, b", "a COLLATE NOCASE DESC", "a COLLATE RTRIM", "a, a, a"])
@pytest.mark.parametrize("kind", ["", "REAL", "TEXT", "INTEGER"])
def test_a_row_is_counted_once_whatever_its_key_becomes(kind, key):
    store = filled(f"CREATE TABLE t (b REAL, a {kind}, PRIMARY KEY ({key})) WITHOUT ROWID", 1)
    for value in VALUES:
        run(store, f"UPDATE OR IGNORE t SET a = {value}")
        assert known(store) == ["t"], value


@pytest.mark.gate
@pytest.mark.parametrize("is_named", [False, True])
def test_large_rows_after_small_ones_are_no_bulk(is_named):
    store = filled()
    large = [("INSERT INTO t VALUES (:a, :b)", {"a": -number, "b": bytes(1 << 20)}) for number in range(1, 21)]
    for commands in (large, [("DELETE FROM t WHERE a = :a", {"a": each["a"]}) for _, each in large]):
        run(store, "INSERT INTO t VALUES (1, 2)")
        store.freeze()
        for sql, parameters in commands:
            store.begin(1)
            store.execute(sql, parameters if is_named else tuple(parameters.values()))
            store.commit(1)
        assert known(store) == ["other", "t"]


def test_an_emptied_table_needs_no_scan_and_ignores_a_running_one():
    store = filled()
    _, scanned = check(store, scans=True)
    run(store, "DELETE FROM t")
    run(store, "INSERT INTO t VALUES (1, 2)")
    assert (store.sums.learn(scanned), known(store)) == ([], ["other", "t"])


@pytest.mark.parametrize("sql", ["UPDATE t SET b = 0", "INSERT INTO t VALUES (1, zeroblob(9000))"])
def test_a_bulk_statement_voids_the_sum_and_a_running_scan_of_its_own_table(sql, monkeypatch):
    monkeypatch.setattr(sums, "BULK_ROWS", 100)
    monkeypatch.setattr(sums, "BULK_BYTES", 8000)
    store = filled()
    _, scanned = check(store, scans=True)
    run(store, sql)
    assert known(store) == ["other"]
    assert (store.sums.learn(scanned), known(store)) == ([], ["other"])
    _, scanned = check(store)
    run(store, "INSERT INTO t VALUES (1, 2)")
    assert (store.sums.learn(scanned), known(store)) == ([], ["other", "t"])


@pytest.mark.parametrize(
    "table",
    [
        "(a, v AS (a), b)",
        "(a, b, PRIMARY KEY (a COLLATE NOCASE, a)) WITHOUT ROWID",
        "(a, b, PRIMARY KEY (a COLLATE NOCASE, a COLLATE RTRIM, a)) WITHOUT ROWID",
    ],
)
def test_a_table_with_a_virtual_or_a_repeated_column_is_always_scanned(table):
    store = filled(f"CREATE TABLE t {table}", 2)
    run(store, "UPDATE t SET b = 0")
    assert (check(store), known(store)) == ((documented_digests(store), {}), [])


def test_many_small_commands_are_no_bulk(monkeypatch):
    monkeypatch.setattr(sums, "BATCH_ROWS", 16)
    monkeypatch.setattr(sums, "BULK_ROWS", 100)
    store = filled()
    for number in range(200):
        run(store, "UPDATE t SET b = 0 WHERE rowid = ?", number)
    assert known(store) == ["other", "t"]


def test_a_triggers_delete_is_seen_although_it_was_first_run_after_a_bulk_statement():
    store = filled(f"{SCHEMA}; CREATE TRIGGER clear AFTER INSERT ON other BEGIN DELETE FROM t; END")
    store.run_script(Script([(1, "DELETE FROM other"), (2, "INSERT INTO other VALUES (1, 2)")]))
    assert known(store) == ["t"]


def test_a_trial_counts_all_rows_after_the_sums_have_removed_their_hook(monkeypatch):
    monkeypatch.setattr(sums, "BULK_ROWS", 100)
    store = filled()
    tried = CountingTrial(store, 1000).run(Script([(1, "UPDATE t SET b = 0"), (2, "DELETE FROM t")]))
    assert (tried.tables, known(store)) == ({"t": {"updated": 500, "deleted": 500}}, ["other", "t"])


def test_a_text_that_is_no_utf_8_makes_the_sum_unknown_until_it_is_gone():
    store = filled(rows=2)
    run(store, "UPDATE t SET b = CAST(x'ff' AS TEXT)")
    assert known(learn(store)) == ["other"]
    run(store, "UPDATE t SET b = 'mended'")
    assert known(learn(store)) == ["other", "t"]


# -- costs


def test_a_regular_digest_reads_only_the_schema(tmp_path, monkeypatch):
    store, numbers, read = filled(directory=tmp_path), set(), Pages.read
    run(store, "UPDATE t SET b = 0 WHERE rowid = 7")
    monkeypatch.setattr(Pages, "read", lambda pages, number: numbers.add(number) or read(pages, number))
    digests, _ = check(store)
    assert numbers == {0}
    assert check(store, scans=True)[0] == digests and len(numbers) > 3


def test_a_bare_delete_visits_no_row():
    store = filled()
    for _ in ("compiled", "cached"):
        run(store, FILL, 500)
        steps = count_steps(learn(store))
        run(store, "DELETE FROM t")
        assert 0 < len(steps) < 200


@pytest.mark.parametrize(
    "table",
    [
        "(a, b, rowid)",
        "(b, a REAL PRIMARY KEY) WITHOUT ROWID",
        "(a TEXT COLLATE NOCASE, b, PRIMARY KEY (a COLLATE RTRIM DESC)) WITHOUT ROWID",
        "(a, b, c DEFAULT 1, PRIMARY KEY (c, a COLLATE NOCASE)) WITHOUT ROWID",
        "(a, b, c DEFAULT 1, PRIMARY KEY (c, a)) WITHOUT ROWID; CREATE INDEX by_c ON t (c, b)",
    ],
)
def test_a_changed_row_is_found_by_its_key(table):
    store = filled(f"CREATE TABLE t {table}")
    run(store, "UPDATE t SET b = 0 WHERE b = 250")
    steps = count_steps(store)
    store.freeze()
    assert 0 < len(steps) < 200
    assert known(store) == ["t"]


def test_a_store_is_freed_without_the_garbage_collector(tmp_path, request):
    request.addfinalizer(gc.enable if gc.isenabled() else gc.disable)
    gc.disable()
    store = filled(directory=tmp_path)
    run(store, "UPDATE t SET b = 0")
    old = [*map(weakref.ref, (store.connection.raw, store.connection.pages.file))]
    restore(store, store.freeze().chunks())
    assert [each() for each in old] == [None] * 2
    last = [*map(weakref.ref, (store, store.sums, store.connection.pages.file))]
    store.close()
    del store
    assert [each() for each in last] == [None] * 3


@pytest.mark.gate
def test_the_hook_does_not_keep_a_store_that_nobody_has_closed():
    store = filled()
    held = [*map(weakref.ref, (store, store.sums, store.connection))]
    del store
    gc.collect()
    assert [each() for each in held] == [None] * 3


# -- snapshots


class Tables(Machine):
    db: Database = Database(SCHEMA)

    @command
    def ping(self) -> None: ...


class Wider(Tables):
    db: Database = Database("CREATE TABLE t (a, b, c); CREATE TABLE other (a, b)")


@pytest.fixture
def replica(tmp_path):
    """A replica whose snapshots have sums."""
    replica = TypedStateMachine(Tables)
    replica.txraft_files.keep_in(str(tmp_path))
    replica.apply(1, [replica.upgrade], 1000)
    run(store := learn(replica.transactions.store), FILL, 1)
    assert documented_digests(store)["t"] in b"".join(replica.chunks())
    return replica


def test_a_restored_machine_knows_the_sums(replica):
    (other := TypedStateMachine(Tables)).restore(replica.snapshot())
    assert known(other.transactions.store) == ["other", "t"]


def test_a_snapshot_in_memory_does_not_depend_on_the_known_sums():
    store = new_store(SCHEMA)
    assert [*store.freeze().chunks()] == [*learn(store).freeze().chunks()]


def test_a_backup_with_sums_is_loaded_and_exported(replica, tmp_path):
    (backup := tmp_path / "backup").write_bytes(encoded(meta(3, 1), [*replica.chunks()])[0])
    assert load_backup(Tables, backup).db.execute("SELECT * FROM t") == [(1, 1)]
    exporting.export(str(backup), str(tmp_path / "out"))
    with contextlib.closing(sqlite3.connect(tmp_path / "out")) as connection:
        assert connection.execute("SELECT * FROM t").fetchall() == [(1, 1)]


@pytest.mark.parametrize("edited", [Tables, Wider])
def test_a_reload_carries_over_a_snapshot_with_sums(replica, tmp_path, edited):
    with contextlib.closing(CarriedState(edited, replica.snapshot(), {}, str(tmp_path))) as state:
        (server := TypedStateMachine(edited)).restore(state.replica.snapshot())
    store = learn(server.transactions.store)
    assert (run(store, "SELECT a, b FROM t"), known(store)) == ([(1, 1)], ["other", "t"])


@pytest.mark.parametrize(("machine", "cost_s", "due_s"), [(Tables, 0, 100), (Tables, 30, 300), (Locks, 30, 1000)])
def test_a_timed_snapshot_of_a_database_is_priced_at_100_mb_a_second_at_best(machine, cost_s, due_s):
    store = SimpleNamespace(kept=lambda: [SimpleNamespace(size=10**9, meta=SimpleNamespace(extra=None))])
    taker = SnapshotTaker(State(TypedStateMachine(machine)), store, None, Clock(), None, NodeSettings(server_id=""))
    taker.limit_s, taker.cost_s = 10, cost_s
    assert taker.due_s() == due_s
