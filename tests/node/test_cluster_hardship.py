"""Clusters in memory with one fault each: steps of the clock, paused processes, slow and broken disks."""

from __future__ import annotations

import functools
import os
import subprocess
import sys

import pytest
from twisted.python.failure import Failure

from txraft.core import change as changes
from txraft.core.change import Change
from txraft.core.errors import InvariantBroken
from txraft.errors import Overloaded, Refusal
from txraft.node import RaftNode
from txraft.testing.workloads.recording import RecordingMachine
from txraft.testing.world.cluster import Cluster

pytestmark = pytest.mark.gate


def test_the_simulation_notices_a_disk_that_loses_durable_data():
    """At every restart, the simulation compares the recovered log with the one that was in memory."""
    cluster = Cluster(seed=2)
    cluster.start()
    leader = cluster.elect()
    disk = cluster.servers["s1"].disk
    leader.propose(b"x")
    cluster.run(1)
    older = disk.read_file("/data/raft.log.0000000000000001")
    leader.propose(b"y")
    cluster.run(1)
    cluster.crash("s1")
    disk.write_file("/data/raft.log.0000000000000001", older)
    cluster.start("s1")
    with pytest.raises(InvariantBroken, match="a durable entry is lost"):
        cluster.run(1)


@pytest.mark.parametrize("goes_astray", [False, True])
def test_the_simulation_notices_a_voter_that_has_not_caught_up(monkeypatch, goes_astray):
    """M13: a server that is still catching up is no voter."""
    cluster = Cluster(seed=1, passive=1)
    cluster.start("s1", "s2", "s3")
    leader = cluster.elect()
    if goes_astray:
        monkeypatch.setattr(changes, "newcomers", lambda membership: ())
        leader.change_membership(Change(voters=("s4",))).addErrback(lambda _: None)
        with pytest.raises(InvariantBroken, match="a voter that has not caught up"):
            cluster.run(1)
    else:
        cluster.start("s4")
        leader.change_membership(Change(voters=("s4",)))
        assert cluster.run_until(lambda: leader.raft.membership.voters == ("s1", "s2", "s3", "s4"))


@pytest.mark.parametrize("step_ms", [-3_600_000, -1000, 1000, 3_600_000])
def test_a_step_of_the_wall_clock_changes_only_timestamps(step_ms):
    """T01: elections do not use the wall clock, and the time that a machine sees never goes back."""
    times: dict[int, list[int]] = {}

    class Watching(RecordingMachine):
        def apply(self, first_index, commands, time_ms):
            times.setdefault(id(self), []).append(time_ms)
            return super().apply(first_index, commands, time_ms)

    cluster = SteppingCluster(seed=4, machine=Watching)
    cluster.start()
    leader = cluster.elect()
    term = leader.raft.term
    for _ in range(20):
        leader.propose(b"x")
        cluster.run(0.1)
        cluster.step_ms += step_ms
    cluster.run(1)
    assert (cluster.leader(), leader.raft.term) == (leader, term)
    assert [len(of_one) for of_one in times.values()] == [20, 20, 20]
    assert all(of_one == sorted(of_one) for of_one in times.values())


class SteppingCluster(Cluster):
    """All servers share one wall clock, which is `step_ms` off."""

    step_ms = 0

    def _wall_ms(self) -> int:
        return super()._wall_ms() + self.step_ms


def test_a_leader_confirms_its_leadership_after_a_pause_before_it_answers_reads():
    """T02, C01: pauses of half to ten election timeouts, each followed at once by a read."""
    for seed, pause_s in enumerate([0.07, 0.15, 0.3, 0.6, 1.5, 3.0]):
        cluster = Cluster(seed=seed)
        cluster.start()
        old = cluster.elect()
        name = old.settings.server_id
        cluster.pause(name)
        cluster.run(pause_s)
        acknowledged: list[int] = []
        for node in cluster.running():
            if node is not old and node.raft.role.name == "leader":
                node.propose(b"x").addCallbacks(acknowledged.append, lambda failure: failure.trap(Refusal))
        cluster.run(0.1)
        answers: list[object] = []
        old.read(b"").addBoth(answers.append)
        cluster.resume(name)
        cluster.run(1)
        assert len(answers) == 1
        assert isinstance(answers[0], Failure) or answers[0] >= len(acknowledged), (pause_s, answers)


def test_slow_disks_and_large_entries_do_not_delay_heartbeats():
    """
    R21: with 1 MiB entries, a leader whose disk takes half a second and one unreachable peer, no server campaigns.
    """
    cluster = Cluster(seed=6)
    cluster.start()
    leader = cluster.elect()
    name, term = leader.settings.server_id, leader.raft.term
    silent = next(server_id for server_id in cluster.ids if server_id != name)
    cluster.servers[name].disk_seconds = lambda: 0.5
    cluster.network.cut(silent, name)
    done: list[int] = []
    for _ in range(8):
        leader.propose(bytes(1 << 20)).addCallback(done.append)
        cluster.run(0.25)
    cluster.run(2)
    assert (cluster.leader(), leader.raft.term, len(done)) == (leader, term, 8)


def test_clients_that_write_more_than_the_disks_can_take_depose_no_leader():
    """D14: all sizes are a thousandth of the defaults. So the disks are like small ones of a cloud, with 40 MB/s."""
    cluster = Cluster(seed=1, max_uncommitted_bytes=64_000, max_inflight_bytes=4_000, max_append_bytes=1_000)
    cluster.start()
    leader = cluster.elect()

    def write_seconds(node: RaftNode) -> float:
        write = node.raft._outstanding
        return sum(len(command) for run in write.runs for command in run.commands) / 40_000 if write else 0.001

    for server in cluster.servers.values():
        server.disk_seconds = functools.partial(write_seconds, server.node)
    failures: list[Failure] = []
    for _ in range(150):
        for _ in range(50):
            leader.propose(bytes(200)).addErrback(failures.append)
        cluster.run(0.02)
    assert {failure.type for failure in failures} == {Overloaded}
    assert cluster.leader_count == 1


@pytest.mark.full
def test_a_run_is_the_same_without_asserts():
    """T15: a simulation with its checks gives the same result under `python -O`."""
    program = "from tests.support.seed_runs import run_seed; print(__debug__, run_seed(2))"
    path = os.pathsep.join(sys.path)
    printed = [
        subprocess.run(
            [sys.executable, *flags, "-c", program],
            env={**os.environ, "PYTHONPATH": path},
            stdout=subprocess.PIPE,
            check=True,
            text=True,
        ).stdout
        for flags in ([], ["-O"])
    ]
    assert printed[0].startswith("True ")
    assert printed[1] == printed[0].replace("True ", "False ", 1)


def test_a_server_that_was_removed_while_away_learns_it_from_an_unknown_leader():
    """M09: the servers that it asks for votes name the leader."""
    cluster = Cluster(seed=1, passive=1)
    cluster.start()
    leader = cluster.elect()
    away = next(server_id for server_id in cluster.founders if server_id != leader.settings.server_id)
    leader.propose(b"x")
    cluster.run(1)
    cluster.crash(away, keep="all")
    steps = (
        lambda: leader.change_membership(Change(voters=("s4",))),
        lambda: leader.transfer_leadership("s4"),
        lambda: cluster.node("s4").change_membership(Change(removed=(away,))),
    )
    for step in steps:
        done = []
        step().addCallback(done.append)
        assert cluster.run_until(lambda done=done: bool(done))
    # No server sends it anything unasked any more.
    cluster.run(5)
    cluster.start(away)
    assert cluster.run_until(lambda: cluster.node(away).status().role == "removed")
    assert cluster.leader() is cluster.node("s4")
