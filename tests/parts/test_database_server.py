"""What a server does for a `Database`: forked children, trouble, and the bound on its log."""

import contextlib
import mmap
import os
import tempfile
import threading
import time
from types import SimpleNamespace

import psutil
import pytest
from twisted.application.service import Service
from twisted.internet import reactor
from twisted.internet.defer import Deferred, inlineCallbacks
from twisted.internet.task import Clock
from twisted.trial.unittest import TestCase

from tests.support.stored import Shop
from tests.support.typed_log import Log
from txraft import Machine, command, migration, query
from txraft.core.log import EntryKind
from txraft.errors import ChildFailed, DatabaseFailed
from txraft.node import forking
from txraft.node.machine.state import State
from txraft.node.settings import NodeSettings
from txraft.node.snapshots.taking import SnapshotTaker
from txraft.parts import Database, Locks
from txraft.parts.database import engine
from txraft.parts.database.machine_files import LOOK_S, HoldingForker, IndexCheck, MachineFiles
from txraft.parts.database.pages import PAGE_BYTES
from txraft.typed.calls.methods import decode_outcome, encode_call
from txraft.typed.state_machine import TypedStateMachine

pytestmark = pytest.mark.gate

ORDER = encode_call(Shop.order, ("ann", 1), {})


class Children(TestCase):
    def setUp(self):
        self.replica, self.clock, self.failures = TypedStateMachine(Shop), Clock(), []
        directory = self.enterContext(tempfile.TemporaryDirectory())
        self.node = Service()
        self.node.fail_with = self.failures.append
        self.service = MachineFiles(self.replica.txraft_files, directory, self.node, self.clock)
        self.forker = HoldingForker(reactor, 60, self.replica.txraft_files)
        self.replica.apply(1, [self.replica.upgrade, ORDER], 1000)

    @inlineCallbacks
    def test_a_child_reads_the_rows_of_its_fork_while_the_server_writes(self):
        gate, expected = mmap.mmap(-1, 1), TypedStateMachine(Shop)
        expected.apply(1, [expected.upgrade, ORDER], 1000)

        def job(alive):
            while not gate[0]:
                alive()
                os.sched_yield()
            return self.replica.digest(lambda count: None)["db orders"]

        done = self.forker.run(job)
        for index in range(3, 6):
            self.replica.apply(index, [ORDER], 1000)
            self.replica.snapshot()
        gate[0] = 1
        assert (yield done) == expected.digest(lambda count: None)["db orders"]

    @inlineCallbacks
    def test_damage_that_only_a_child_sees_stops_the_server(self):
        self.replica.snapshot()
        file = self.replica.transactions.store.connection.pages.file
        file.write(bytes(file.size - PAGE_BYTES), PAGE_BYTES)
        yield self.assertFailure(self.forker.run(lambda alive: b"".join(self.replica.chunks())), ChildFailed)
        self.clock.advance(0)
        assert ["is damaged" in str(each) for each in self.failures] == [True]

    def test_the_rows_last_until_the_node_has_stopped(self):
        stopped = Deferred()
        self.node.stopService = lambda: stopped
        self.service.stopService()
        assert self.replica.snapshot()
        stopped.callback(None)
        assert not self.replica.transactions.store.is_open

    def test_the_entry_is_not_blamed_for_trouble(self):
        self.replica.transactions.store.fail(DatabaseFailed("the disk is full"))
        run = SimpleNamespace(kind=EntryKind.COMMAND, first_index=3, commands=[ORDER], time_ms=1000, elapsed_ms=0)
        with pytest.raises(DatabaseFailed):
            State(self.replica).apply(run)


COUNTING = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < {}) "


class Weights(Machine):
    db: Database = Database("""
        CREATE TABLE parcels (kg, label TEXT AS (lower(kg)) UNIQUE);
        CREATE TABLE partial (kg);
        CREATE INDEX light ON partial (kg) WHERE lower(kg) = 'a';
        CREATE TABLE plain (kg UNIQUE);
    """)

    @command
    def write(self, sql: str) -> None:
        self.db.execute(sql)

    @query
    def read(self, sql: str) -> int:
        return len(self.db.execute(sql))


class Reindexed(Weights):
    version = 2

    @migration
    def reindex(self, old: Weights) -> None:
        self.db.execute("REINDEX")


class SlowChildren(TestCase):
    def setUp(self):
        self.replica = Log(Weights).replica
        self.replica.txraft_files.keep_in(self.enterContext(tempfile.TemporaryDirectory()))
        self.replica.restore(self.replica.snapshot())
        self.forker = HoldingForker(reactor, 10, self.replica.txraft_files)

    def finish(self, sql, max_bytes):
        request = encode_call(Weights.read, (sql,), {})
        done = self.forker.run(forking.Bounded(lambda: self.replica.finish_query(request, 60), max_bytes))
        assert not forking.has_children(), "it would keep the garbage collector waiting"
        return done.addCallback(lambda outcome: decode_outcome(Weights.read, outcome))

    @inlineCallbacks
    def test_a_query_that_needs_too_much_memory_fails_alone(self):
        # The child can also use what earlier tests have freed in this process.
        blobs = COUNTING.format(400 + psutil.Process().memory_info().vms // 10**6) + "SELECT {} FROM n"
        sort = f"SELECT max(length(b)) FROM ({blobs.format('zeroblob(1e6) || i AS b')} ORDER BY b LIMIT -1 OFFSET 1)"
        for sql in (blobs.format("zeroblob(1e6)"), sort, blobs.format("zeroblob(1e6) || i AS b") + " GROUP BY b"):
            error = yield self.assertFailure(self.finish(sql, 100 << 20), ChildFailed)
            assert error.raised == "MemoryError", error
        assert self.replica.transactions.store.trouble is None
        assert (yield self.finish(COUNTING.format(30) + "SELECT zeroblob(1e6) FROM n", 100 << 20)) == 30

    @inlineCallbacks
    def test_a_query_is_not_taken_for_a_child_that_hangs(self):
        def spin():
            until = time.monotonic() + 1.5
            while time.monotonic() < until:
                pass
            return b"done"

        assert (yield forking.Forker(reactor, 1).run(forking.Bounded(spin, 1 << 30))) == b"done"

    @inlineCallbacks
    def test_a_child_that_hangs_on_a_lock_is_replaced_at_once(self):
        attempts, lock = mmap.mmap(-1, 1), threading.Lock()

        def take_locks():
            attempts[0] += 1
            lock.acquire()
            attempts[0] < 3 and lock.acquire()

        self.patch(forking, "_START_S", 10)
        self.patch(self.replica.txraft_files, "forking", lambda: contextlib.nullcontext(take_locks))
        assert (yield self.forker.run(lambda alive: b"done")) == b"done"
        assert attempts[0] >= 3

    @inlineCallbacks
    def test_no_child_hangs_while_other_threads_are_in_sqlite(self):
        import apsw

        is_over, sql = threading.Event(), COUNTING.format(3000) + "SELECT hex(zeroblob(i)) FROM n ORDER BY 1 LIMIT 1"

        def work(make):
            execute = make()
            while not is_over.is_set():
                [*execute(sql)]

        for make in (lambda: apsw.Connection("").execute, lambda: Weights().db.execute):
            (thread := threading.Thread(target=work, args=[make])).start()
            self.addCleanup(thread.join)
            self.addCleanup(is_over.set)
        for _ in range(15):
            assert (yield self.forker.run(lambda alive: self.replica.digest(lambda count: None)["db plain"]))
        with self.replica.txraft_files.forking() as take_locks:
            assert take_locks is engine.take_all_locks


def test_health_names_a_stale_index_until_a_migration_has_rebuilt_it():
    log, clock = Log(Reindexed, Weights), Clock()
    check = IndexCheck(clock, log.replica.txraft_files, None)
    check.startService()

    def after_restart():
        log.replica.restore(log.replica.snapshot())
        clock.advance(LOOK_S)
        return [(each.code, each.sentence) for each in check.reasons()]

    log.call(Weights.write, "INSERT INTO parcels VALUES ('B')")
    assert after_restart() == []
    # Another version of SQLite.
    log.replica.transactions.store.connection.raw.create_scalar_function("lower", str, 1, deterministic=True)
    for table in ("parcels", "partial", "plain"):
        log.call(Weights.write, f"INSERT INTO {table} VALUES ('A')")
    [(code, sentence)] = after_restart()
    assert (code, "plain" in sentence, "run `raftctl sql --write REINDEX`" in sentence) == ("stale_index", False, True)
    assert "table parcels (row 2 missing from index sqlite_autoindex_parcels_1), partial (" in sentence
    copy = TypedStateMachine(Weights)
    copy.restore(log.replica.snapshot())
    with pytest.raises(DatabaseFailed, match="If SQLite was updated, an index with WHERE may be stale"):
        copy.apply(9, [encode_call(Weights.write, ("DELETE FROM partial WHERE rowid = 1",), {})], 1000)
    assert log.migrate() == ""
    clock.advance(LOOK_S)
    assert check.reasons() == []


@pytest.mark.parametrize(("machine", "due_bytes"), [(Shop, 1 << 20), (Locks, 1 << 30)])
def test_the_log_does_not_grow_with_a_database(machine, due_bytes):
    store = SimpleNamespace(kept=lambda: [SimpleNamespace(size=1 << 30, meta=SimpleNamespace(extra=None))])
    settings = NodeSettings(server_id="", snapshot_log_bytes=1 << 20)
    assert (
        SnapshotTaker(State(TypedStateMachine(machine)), store, None, Clock(), None, settings).due_bytes() == due_bytes
    )
