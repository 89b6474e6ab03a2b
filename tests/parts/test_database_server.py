"""What a server does for a `Database`: forked children, trouble, and the bound on its log."""

import mmap
import os
import tempfile
from types import SimpleNamespace

import pytest
from twisted.application.service import Service
from twisted.internet import reactor
from twisted.internet.defer import Deferred, inlineCallbacks
from twisted.internet.task import Clock
from twisted.trial.unittest import TestCase

from tests.support.stored import Shop
from txraft.core.log import EntryKind
from txraft.errors import ChildFailed, DatabaseFailed
from txraft.node.settings import NodeSettings
from txraft.node.snapshots.taking import SnapshotTaker
from txraft.node.state import State
from txraft.parts import Locks
from txraft.parts.database.pages import PAGE_BYTES
from txraft.server.machine_files import HoldingForker, MachineFiles
from txraft.typed.calls.methods import encode_call
from txraft.typed.state_machine import TypedStateMachine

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


@pytest.mark.parametrize(("machine", "due_bytes"), [(Shop, 1 << 20), (Locks, 1 << 30)])
def test_the_log_does_not_grow_with_a_database(machine, due_bytes):
    store = SimpleNamespace(kept=lambda: [SimpleNamespace(size=1 << 30)])
    settings = NodeSettings(server_id="", snapshot_log_bytes=1 << 20)
    assert (
        SnapshotTaker(State(TypedStateMachine(machine)), store, None, Clock(), None, settings).due_bytes() == due_bytes
    )
