"""Whole servers on full disks: they refuse commands, answer reads, and go on when there is room again."""

from __future__ import annotations

import errno
from typing import Any

import pytest
from twisted.internet.task import Clock

from tests.support.core_text import make_server
from tests.support.watched import Watched
from txraft.core.change import Change
from txraft.errors import NOTHING_DONE, ChangeRefused, DiskFull, NoSpace, OutcomeUnknown
from txraft.node import RaftNode
from txraft.node.diagnosis.disk_space import DiskSpace
from txraft.node.machine import timers
from txraft.storage.state_file import StateFile
from txraft.testing.world.cluster import Cluster

pytestmark = pytest.mark.gate


def answer(cluster: Cluster, deferred: Any) -> Any:
    found: list[Any] = []
    deferred.addCallbacks(found.append, lambda failure: found.append(failure.value))
    assert cluster.run_until(lambda: bool(found)), "no answer"
    return found[0]


def write(cluster: Cluster, size: int = 100) -> Any:
    return answer(cluster, cluster.elect().propose(bytes(size)))


def fill(cluster: Cluster, *server_ids: str) -> None:
    """Fill the disks of these servers, and write until one of them notices."""
    for server_id in server_ids:
        cluster.servers[server_id].disk.fill()
    while not any(cluster.node(server_id).status().storage.full for server_id in server_ids):
        write(cluster)


@pytest.fixture
def cluster() -> Cluster:
    cluster = Cluster(seed=3)
    cluster.segment_bytes = 1 << 18
    cluster.start()
    write(cluster)
    return cluster


def test_full_disks_end_no_server_and_it_goes_on_when_there_is_room(cluster: Cluster) -> None:
    """D08."""
    fill(cluster, *cluster.ids)
    leader = cluster.elect()
    refusal = write(cluster)
    assert isinstance(refusal, DiskFull)
    assert "No space left on device. Free some space on this disk" in str(refusal)
    assert "The disk accepts no more data" in " ".join(leader.status().waiting_for)
    assert isinstance(answer(cluster, leader.read(b"")), int)
    term = raft(leader).term
    cluster.run(20)
    # It doesn't hand over to a server that is full, too.
    assert (raft(leader).term, leader.status().role) == (term, "leader")
    assert isinstance(answer(cluster, leader.read(b"")), int)
    for server in cluster.servers.values():
        server.disk.fill(False)
    cluster.run(2)
    assert isinstance(write(cluster), int)
    assert not any(node.failure for node in cluster.running())


def test_a_leader_with_a_full_disk_hands_over_to_a_server_with_room(cluster: Cluster) -> None:
    leader = cluster.elect()
    fill(cluster, leader.settings.server_id)
    assert cluster.run_until(lambda: leader.status().role == "follower", 10)
    assert isinstance(write(cluster), int)


def test_a_follower_that_can_write_nothing_more_does_not_stop_and_catches_up(cluster: Cluster) -> None:
    leader = cluster.elect()
    full = next(node for node in cluster.running() if node is not leader)
    fill(cluster, full.settings.server_id)
    for _ in range(40):
        assert isinstance(write(cluster, 10_000), int)
    assert raft(full).is_disk_full
    assert raft(full).log.durable_index < raft(leader).commit_index
    cluster.servers[full.settings.server_id].disk.fill(False)
    assert cluster.run_until(lambda: full.status().applied_index == raft(leader).commit_index, 10)


def fill_logs(cluster: Cluster, *server_ids: str) -> Any:
    """Fill the disks of these followers, and return a command's Deferred that is too large for their log files."""
    for server_id in server_ids:
        cluster.servers[server_id].disk.fill()
    return cluster.elect().propose(bytes(cluster.segment_bytes * 2))


def followers(cluster: Cluster) -> list[str]:
    return sorted({*cluster.ids} - {cluster.elect().settings.server_id})


@pytest.mark.parametrize("is_down", [False, True])
def test_a_leader_whose_followers_are_full_answers_reads_and_refuses_commands(cluster: Cluster, is_down: bool) -> None:
    leader, (first, second) = cluster.elect(), followers(cluster)
    term, count, began = raft(leader).term, answer(cluster, leader.read(b"")), cluster.clock.now
    if is_down:
        cluster.crash(second)
    assert isinstance(answer(cluster, fill_logs(cluster, first, second)), OutcomeUnknown)
    assert cluster.clock.now - began < 2
    last_index = raft(leader).log.last_index
    for _ in range(3):
        for node in (leader, cluster.node(first)):
            assert isinstance(answer(cluster, node.propose(b"refused")), DiskFull)
            assert answer(cluster, node.read(b"")) == count
        cluster.run(3)
    assert f"is full on {first}" in str(write(cluster))
    assert (raft(leader).term, raft(leader).log.last_index) == (term, last_index)

    cluster.servers[first].disk.fill(False)
    assert cluster.run_until(lambda: raft(leader).commit_index == last_index, 2)
    assert isinstance(write(cluster), int)
    assert answer(cluster, leader.read(b"")) == count + 2


@pytest.mark.parametrize("role", ["leader", "follower"])
def test_reads_survive_a_short_pause_while_a_follower_is_full_and_one_is_down(cluster: Cluster, role: str) -> None:
    leader, (full, down) = cluster.elect(), followers(cluster)
    cluster.crash(down)
    answer(cluster, fill_logs(cluster, full))
    paused = full if role == "follower" else leader.settings.server_id
    cluster.pause(paused)
    cluster.run(2)
    cluster.resume(paused)
    cluster.run(2)
    assert isinstance(answer(cluster, leader.read(b"")), int)


def test_a_follower_without_space_for_a_snapshot_counts_as_full() -> None:
    cluster = Watched()
    leader, (full, down) = cluster.elect(), cluster.followers
    cluster.crash(full)
    for _ in range(10):
        assert isinstance(write(cluster, 10_000), int)
    snapshot = answer(cluster, leader.snapshots.take())
    cluster.run(2)
    cluster.start(full)
    cluster.servers[full].disk.fill(but_for=snapshot.size // 2)
    cluster.servers[full].snapshot_seconds = lambda: 0.03  # So each offer is pending for a few ticks.
    cluster.run(3)
    assert cluster.node(full).status().snapshots.failure and not cluster.node(full).status().storage.full
    cluster.crash(down)
    cluster.run(1)
    assert not cluster.run_until(lambda: raft(leader).leader().has_space, 60), "new offers are no progress"
    assert isinstance(answer(cluster, leader.propose(b"refused")), DiskFull)
    assert isinstance(answer(cluster, leader.read(b"")), int)
    assert cluster.verdict(cluster.leader_id).problems[0].code == "snapshot_not_received"
    cluster.servers[full].disk.fill(False)
    assert cluster.run_until(lambda: raft(leader).leader().has_space, 15)
    assert isinstance(write(cluster), int)


def test_a_new_leader_that_needs_a_full_follower_refuses_reads_too(cluster: Cluster) -> None:
    old, (full, other) = cluster.elect(), followers(cluster)
    assert isinstance(answer(cluster, fill_logs(cluster, full)), int)
    cluster.crash(old.settings.server_id)
    leader = cluster.node(other)
    # The full server may be elected first, but doesn't stay the leader.
    assert cluster.run_until(lambda: cluster.leader() is leader)
    term = raft(leader).term
    assert isinstance(answer(cluster, leader.read(b"")), DiskFull)
    cluster.run(5)
    assert isinstance(answer(cluster, leader.propose(b"refused")), DiskFull)
    assert isinstance(answer(cluster, leader.read(b"")), DiskFull)
    assert raft(leader).term == term
    cluster.servers[full].disk.fill(False)
    assert isinstance(write(cluster), int)


def test_a_membership_change_does_not_wait_for_space(cluster: Cluster) -> None:
    leader, (full, down) = cluster.elect(), followers(cluster)
    cluster.crash(down)
    fill_logs(cluster, full).addErrback(lambda _: None)
    for error in (OutcomeUnknown, ChangeRefused):
        outcome = answer(cluster, leader.change_membership(Change(removed=(down,))))
        assert isinstance(outcome, error) and f"is full on {full}" in str(outcome)


def test_commands_that_a_leader_holds_back_do_not_wait_for_space(cluster: Cluster) -> None:
    leader = cluster.elect()
    fill_logs(cluster, *followers(cluster)).addErrback(lambda _: None)
    cluster.run(0.5)
    uncommitted_bytes = raft(leader).role.uncommitted_bytes
    leader._server.is_recovering = True
    assert isinstance(answer(cluster, leader.propose(b"held")), NOTHING_DONE)
    assert raft(leader).role.uncommitted_bytes == uncommitted_bytes
    began = cluster.clock.now
    assert isinstance(answer(cluster, leader.propose(b"late", timeout=30)), DiskFull)
    assert cluster.clock.now - began < 1
    leader._server.is_recovering = True
    assert not leader.admission.pace.are_commands_held(), "or queued commands would wait"


def test_a_committed_command_keeps_its_result(cluster: Cluster, monkeypatch: Any) -> None:
    leader = cluster.elect()
    monkeypatch.setattr(leader._server.extension, "holds_state", lambda: True)
    committed = leader.propose(b"committed")
    cluster.run(0.1)
    waiting = leader.read(b"")
    assert isinstance(answer(cluster, fill_logs(cluster, *followers(cluster))), OutcomeUnknown)
    assert isinstance(answer(cluster, waiting), DiskFull), "a read has a deadline, as on a follower"
    monkeypatch.undo()
    assert isinstance(answer(cluster, committed), int)


def test_the_leader_appends_none_of_the_machines_own_commands(cluster: Cluster) -> None:
    leader = cluster.elect()
    assert timers._may_append_command(raft(leader), raft(leader).role)
    answer(cluster, fill_logs(cluster, *followers(cluster)))
    assert not timers._may_append_command(raft(leader), raft(leader).role)


def test_a_leader_is_elected_on_full_disks(cluster: Cluster) -> None:
    """Votes must be on disk, too."""
    fill(cluster, *cluster.ids)
    leader = cluster.elect()
    cluster.crash(leader.settings.server_id)
    assert cluster.elect() is not leader
    cluster.start(leader.settings.server_id)
    assert isinstance(answer(cluster, cluster.elect().read(b"")), int)


def raft(node: RaftNode) -> Any:
    return node.raft


def test_servers_that_could_not_store_a_term_go_on_when_they_can(cluster: Cluster, monkeypatch: Any) -> None:
    """Somebody ran `chown -R` on the data directories, or the disk was so full that even the reserve was gone."""

    def refuse(*_: object) -> None:
        raise NoSpace("raft.state: Permission denied")

    leader = cluster.elect()
    with monkeypatch.context() as patch:
        patch.setattr(StateFile, "write", refuse)
        cluster.crash(leader.settings.server_id)
        cluster.run(5)
        assert cluster.leader() is None
    assert cluster.run_until(lambda: cluster.leader() is not None, 5)
    assert isinstance(write(cluster), int)


class Store:
    """What `DiskSpace` needs of a log store. `full` is set by the test, as by the thread that writes."""

    full = ""

    def find_room(self) -> None:
        """The test says when there is room."""


def test_a_server_writes_again_although_room_was_found_before_it_heard_of_the_refused_write() -> None:
    """D08, D16: the writer's thread is ahead of the reactor. Nothing would be written until the next restart."""
    server, store = make_server(), Store()
    disk_space = DiskSpace(store, Clock())  # type: ignore[arg-type]
    store.full = "No space left on device"
    disk_space.update(server)
    server.become_follower(1 + server.term, None)
    assert server.ready().persist is not None
    store.full = ""
    disk_space.update(server)
    server.write_refused()
    disk_space.update(server)
    assert not server.is_disk_full


@pytest.mark.parametrize("room", [0, 1, 600, 5000])
def test_a_snapshot_that_fills_the_disk_ends_no_server(cluster: Cluster, room: int) -> None:
    """The new log doesn't fit behind it."""
    leader = cluster.elect()
    behind = next(server_id for server_id in cluster.ids if server_id != leader.settings.server_id)
    cluster.crash(behind)
    for _ in range(10):
        assert isinstance(write(cluster, 10_000), int)
    snapshot = answer(cluster, leader.snapshots.take())
    disk = cluster.servers[behind].disk
    cluster.start(behind)
    disk.fill(but_for=snapshot.size + room)
    node = cluster.node(behind)
    assert cluster.run_until(lambda: node.status().applied_index >= snapshot.meta.last_index, 10)
    assert isinstance(write(cluster), int)
    cluster.run(3)
    assert not node.failure
    cluster.crash(behind)
    cluster.start(behind)
    cluster.run(3)
    assert cluster.node(behind).status().applied_index >= snapshot.meta.last_index
    disk.fill(False)
    assert cluster.run_until(lambda: raft(cluster.node(behind)).log.durable_index == raft(leader).commit_index, 10)


def test_a_server_that_may_not_delete_its_old_log_goes_on(cluster: Cluster) -> None:
    """Somebody ran `chown -R` on its data directory after it had written a snapshot."""
    leader = cluster.elect()
    for _ in range(60):
        assert isinstance(write(cluster, 10_000), int)
    disk = cluster.servers[leader.settings.server_id].disk
    for call in ("rename", "unlink"):
        disk.fail(call, error=errno.EACCES, under="/data/raft.log")
    answer(cluster, leader.snapshots.take())
    cluster.run(3)
    assert disk.failed
    assert not leader.failure
    assert isinstance(write(cluster), int)
