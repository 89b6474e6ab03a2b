"""Restoring a machine from a snapshot: one chunk in a turn, and a switch at the end."""

from __future__ import annotations

import itertools
from collections.abc import Callable, Sequence

import pytest
from twisted.logger import capturedLogs, formatEvent
from zope.interface import implementer

from tests.support.snapshot_cases import Server, meta
from txraft.errors import FatalError, MachineError, StorageError
from txraft.interfaces import IPreparedRestore
from txraft.kv.store.entries import pack_set
from txraft.kv.store.machine import KeyValueMachine
from txraft.node.machine.state import State, prepare
from txraft.sessions.table import Opening, SessionTable
from txraft.testing.workloads.recording import RecordingMachine
from txraft.testing.world.cluster import Cluster

CHUNKS = [b"a", b"b", b"c"]


@implementer(IPreparedRestore)
class Prepared(RecordingMachine):
    """A machine with prepared restore. `log` has its calls, and `fails` names the call that raises."""

    def __init__(self, fails: str = "") -> None:
        super().__init__()
        self.log: list[str] = []
        self.fails = fails
        self.new: list[bytes] = []

    def restoring(self) -> Prepared:
        self._step("restoring")
        return self

    def add(self, chunk: bytes) -> None:
        self._step(f"add {chunk.decode()}")
        self.new.append(chunk)

    def finish(self) -> None:
        self._step("finish")
        self.commands = self.new

    def restore(self, chunks: Sequence[bytes]) -> None:
        raise AssertionError("not asked to")

    def _step(self, what: str) -> None:
        self.log.append(what)
        if what == self.fails:
            raise ValueError("no")


@pytest.fixture
def server():
    return Server()


def test_each_chunk_is_restored_in_a_turn_of_its_own(server):
    """S12."""
    snapshot, machine = server.take(meta(), CHUNKS), Prepared()
    server.job_seconds = 0.02
    done = prepare(server.store, State(machine), snapshot)
    seen = [len(machine.log)]
    while server.clock.getDelayedCalls():
        server.clock.advance(0.01)
        seen.append(len(machine.log))
    assert all(later - sooner <= 1 for sooner, later in itertools.pairwise(seen)), seen
    assert machine.commands == []
    server.wait(done)()
    assert machine.commands == CHUNKS
    assert machine.log == ["restoring", "add a", "add b", "add c", "finish"]


def test_a_machine_without_prepared_restore_gets_all_chunks_at_the_end(server):
    snapshot, machine = server.take(meta(), CHUNKS), RecordingMachine()
    restore = server.wait(prepare(server.store, State(machine), snapshot))
    assert machine.commands == []
    restore()
    assert machine.commands == CHUNKS


@pytest.mark.parametrize("fails", ["restoring", "add b", "finish"])
def test_an_error_of_the_machine_is_raised_when_the_snapshot_becomes_the_state(server, fails):
    """So a snapshot that is not needed in the end does no harm."""
    snapshot, machine = server.take(meta(), CHUNKS), Prepared(fails)
    restore = server.wait(prepare(server.store, State(machine), snapshot))
    with pytest.raises(MachineError, match="snapshot at entry 7") as caught:
        restore()
    assert isinstance(caught.value.__cause__, ValueError)
    assert machine.log[-1] == fails


def test_unreadable_sessions_are_an_error_and_change_nothing(server):
    writer = server.store.begin(meta())
    writer.write_sessions(b"?")
    writer.write(b"a")
    snapshot, machine = server.wait(writer.commit()), RecordingMachine()
    restore = server.wait(prepare(server.store, State(machine), snapshot))
    with pytest.raises(
        FatalError, match=r"^the sessions in the snapshot at entry 7 cannot .*unknown type b'\?'$"
    ) as caught:
        restore()
    assert not isinstance(caught.value, MachineError), "it is not the machine's fault"
    assert machine.commands == []


class Counting(SessionTable):
    """Counts the chunks that all tables have read."""

    added = 0

    def add(self, chunk: bytes) -> None:
        Counting.added += 1
        super().add(chunk)


def test_each_chunk_of_the_sessions_is_read_in_a_turn_of_its_own(server, monkeypatch):
    """S12: no chunk is left for the turn in which the snapshot becomes the state."""
    monkeypatch.setattr("txraft.node.machine.state.SessionTable", Counting)
    monkeypatch.setattr(Counting, "added", 0)
    table = SessionTable()
    for index in range(1, 20_001):
        table.open(index, Opening(1, 100_000, 1))
    writer = server.store.begin(meta())
    for chunk in table.image():
        writer.write_sessions(chunk)
    writer.write(b"a")
    state = State(RecordingMachine())
    snapshot = server.wait(writer.commit())
    server.job_seconds = 0.02
    done = prepare(server.store, state, snapshot)
    seen = [0]
    while server.clock.getDelayedCalls():
        server.clock.advance(0.01)
        seen.append(Counting.added)
    assert seen[-1] > 5
    assert all(later - sooner <= 1 for sooner, later in itertools.pairwise(seen)), seen
    restore = server.wait(done)
    assert len(state.sessions) == 0
    restore()
    assert Counting.added == seen[-1]
    assert b"".join(state.sessions.image()) == b"".join(table.image())


def test_an_unreadable_snapshot_changes_nothing(server):
    snapshot, machine = server.take(meta(), CHUNKS), Prepared()
    server.disk.fail("pread")
    with pytest.raises(StorageError):
        server.wait(prepare(server.store, State(machine), snapshot))
    assert machine.commands == []


@pytest.mark.gate
def test_machines_with_prepared_restore_start_and_receive_snapshots():
    """S08: the witness compares the digests of all states."""
    cluster = Cluster(machine=KeyValueMachine)
    cluster.start()
    leader = cluster.elect()
    away = next(server_id for server_id in cluster.ids if server_id != leader.settings.server_id)
    cluster.network.partition([away], [other for other in cluster.ids if other != away])
    for number in range(10):
        leader.propose(pack_set(b"key %d" % number, b"x" * 50_000))
    cluster.run(1)
    leader.take_snapshot()
    cluster.run(1)
    cluster.network.heal()
    machines = [cluster.servers[server_id] for server_id in cluster.ids]
    assert cluster.run_until(lambda: {len(server.machine) for server in machines} == {10})
    assert cluster.node(away).status().snapshots.received == 1
    cluster.crash(away, keep="none")
    cluster.start(away)
    assert cluster.run_until(lambda: len(cluster.servers[away].machine) == 10)
    cluster.check_replay()


class Clearing(RecordingMachine):
    """A machine whose state can become smaller."""

    def apply(self, first_index: int, commands: Sequence[bytes], time_ms: int) -> Sequence[int]:
        results = super().apply(first_index, commands, time_ms)
        if b"clear" in commands:
            self.commands = []
        return results


def test_a_newer_snapshot_that_arrives_during_a_start_wins():
    """
    S03: the simulation does not reach this, because its states only grow and so a newer snapshot takes longer to read.
    """
    cluster = Cluster(machine=Clearing)
    cluster.start()
    leader = cluster.elect()
    away = next(server_id for server_id in cluster.ids if server_id != leader.settings.server_id)
    leader.propose_many([b"%d" % number for number in range(100)])
    cluster.run(0.5)
    cluster.node(away).take_snapshot()
    cluster.run(1)
    cluster.crash(away, keep="all")
    leader.propose(b"clear")
    cluster.run(0.5)
    leader.take_snapshot()
    cluster.run(1)
    server = cluster.servers[away]
    # The slow disk takes a while for each chunk of the old snapshot.
    server.snapshot_seconds = lambda: 0.02
    cluster.start(away)
    assert cluster.run_until(lambda: cluster.node(away).status().snapshots.received == 1)
    assert cluster.run_until(lambda: cluster.node(away).raft.is_restored)
    assert server.machine.commands == []
    cluster.run(5)
    assert server.machine.commands == []
    cluster.check_replay()


class Slow(RecordingMachine):
    """A machine without prepared restore, which takes half a second to be restored."""

    def __init__(self, busy: Callable[[float], object]) -> None:
        super().__init__()
        self._busy = busy

    def restore(self, chunks: Sequence[bytes]) -> None:
        super().restore(chunks)
        self._busy(0.5)


def test_the_stall_of_a_restore_is_logged_and_in_the_status():
    cluster = Cluster(size=1, machine_of=lambda server_id: Slow(lambda s: cluster.servers["s1"].be_busy(s)))
    cluster.start()
    leader = cluster.elect()
    results: list[object] = []
    leader.propose(b"x").addCallback(lambda _: leader.take_snapshot()).addCallback(results.append)
    assert cluster.run_until(lambda: bool(results))
    assert leader.status().snapshots.restore_stall_s is None
    cluster.crash("s1", keep="all")
    with capturedLogs() as events:
        cluster.start()
        [sentence] = cluster.node("s1").status().waiting_for[:1]
        assert sentence.startswith("The state machine is being restored from the snapshot at entry ")
        leader = cluster.elect()
    assert round(leader.status().snapshots.restore_stall_s or 0, 3) == 0.5
    said = [formatEvent(event) for event in events if "txraft.node.snapshots.keeper" in str(event.get("log_namespace"))]
    assert said == [
        "restoring the state machine took 0.50 s, in which this server did nothing else; see IPreparedRestore"
    ]
