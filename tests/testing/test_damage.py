"""Damaged and foreign disks: what a server must notice, and what a quorum must survive."""

from __future__ import annotations

import random

import pytest

from txraft.errors import StorageError
from txraft.node.requests.proposals import Proposals
from txraft.storage.store import LogStore
from txraft.testing.checks.invariants import InvariantBroken
from txraft.testing.faults.damage import STATE_FILE, Damage
from txraft.testing.faults.schedule import Action
from txraft.testing.simulation import Options, Simulation
from txraft.testing.world.cluster import Cluster

LOG_FILE = "/data/raft.log.0000000000000001"


def running_cluster(seed: int = 1) -> tuple[Cluster, Damage]:
    cluster = Cluster(seed=seed)
    cluster.start()
    leader = cluster.elect()
    for number in range(20):
        leader.propose(b"%d" % number)
        cluster.run(0.01)
    cluster.run(1)
    return cluster, Damage(cluster, random.Random(seed))


@pytest.mark.gate
def test_a_flipped_bit_is_noticed_or_harmless():
    """D05: whichever bit flips, no durable entry is missing afterwards."""
    cluster, damage = running_cluster()
    done = []
    for _ in range(60):
        done.append(damage.rot("s1"))
        cluster.run(0.05)
    assert {"rot refused"} <= set(done) <= {"rot refused", "rot harmless"}


@pytest.mark.parametrize("path", [STATE_FILE, LOG_FILE])
def test_a_rotten_file_is_refused_by_name(path):
    cluster, _ = running_cluster()
    cluster.crash("s1", keep="all")
    disk = cluster.servers["s1"].disk
    data = bytearray(disk.read_file(path))
    data[len(data.rstrip(b"\0")) // 2] ^= 4
    disk.write_file(path, bytes(data))
    with pytest.raises(StorageError, match=path):
        cluster.start("s1")
    assert cluster.servers["s1"].node is None


def test_lost_writes_of_one_server_do_no_harm():
    """
    A disk acknowledges a write and loses it. The other two servers have the entries, and send them again after an
    election.

    The present leader doesn't send them again, because it relies on the acknowledgement for the rest of its term.
    """
    cluster, damage = running_cluster()
    done = []
    while done.count("lost write") < 3:
        leader = cluster.elect()
        follower = next(server_id for server_id in cluster.ids if cluster.node(server_id) is not leader)
        done.append(damage.lose_write(follower))
        cluster.crash(leader.settings.server_id)
        cluster.start(leader.settings.server_id)
        cluster.elect()
        assert cluster.run_until(lambda: all(node.raft.applied_index >= 21 for node in cluster.running()), 5)
        assert len(done) < 100
    assert len(set(map(tuple, (server.machine.commands for server in cluster.servers.values())))) == 1


@pytest.mark.gate
def test_a_missing_segment_is_refused():
    """D11: this holds for every segment."""
    cluster, damage = running_cluster()
    assert damage.lose_segment("s1") is None
    leader = cluster.elect()
    for number in range(100):
        leader.propose(b"%d" % number * 100)
        cluster.run(0.01)
    assert {damage.lose_segment("s1") for _ in range(10)} == {"lost segment refused"}
    assert cluster.node("s1").raft is not None


def test_a_hole_in_the_log_must_be_noticed(monkeypatch):
    """D03: a lost part followed by a complete record isn't a torn write."""
    _, damage = running_cluster()
    judged = []
    monkeypatch.setattr(damage, "_judge_loss", lambda server_id, is_noticed: judged.append(is_noticed))
    for _ in range(30):
        damage.lose_write("s1")
    assert set(judged) == {True, False}
    monkeypatch.undo()
    monkeypatch.setattr(Cluster, "has_lost", lambda self, server_id: True)
    with pytest.raises(InvariantBroken, match="did not notice that its disk had lost data"):
        damage._judge_loss("s1", is_noticed=True)


def test_entries_on_a_bare_majority_are_never_lost_on_purpose():
    cluster, damage = running_cluster()
    leader = cluster.leader()
    other, lonely = (server_id for server_id in cluster.ids if cluster.node(server_id) is not leader)
    cluster.network.partition([lonely], [other, leader.settings.server_id])
    committed: list[object] = []
    leader.propose(b"held by two").addCallback(committed.append)
    assert cluster.run_until(lambda: bool(committed), 5)
    for _ in range(20):
        assert damage.lose_write(other) in (None, "lost write refused")
        cluster.run(0.1)


def test_a_wiped_server_is_ignored():
    """M11: it has the right id, but has lost its votes and entries."""
    cluster, damage = running_cluster()
    follower = next(server_id for server_id in cluster.ids if cluster.node(server_id) is not cluster.leader())
    before = cluster.network.refused
    assert damage.wipe(follower) == "wiped disk"
    cluster.run(2)
    wiped = cluster.node(follower)
    assert (wiped.raft.commit_index, wiped.raft.role.name, wiped.raft.has_vote) == (0, "follower", False)
    assert cluster.network.refused > before
    damage.end()
    assert cluster.run_until(lambda: cluster.node(follower).raft.applied_index >= 21, 5)


def test_a_server_of_another_cluster_is_ignored():
    """M16, N11."""
    cluster, damage = running_cluster()
    assert damage.join_wrong_cluster("s2") == "wrong cluster"
    cluster.run(2)
    assert cluster.node("s2").raft.commit_index == 0


def test_a_copy_of_another_servers_disk_is_refused():
    cluster, damage = running_cluster()
    assert damage.clone("s1", "s2") == "cloned disk"
    cluster.run(1)
    assert cluster.servers["s1"].own_disk is None


def test_a_server_that_accepts_a_foreign_disk_is_found(monkeypatch):
    _, damage = running_cluster()
    monkeypatch.setattr(LogStore, "_check_identity", lambda self, found: None)
    with pytest.raises(InvariantBroken, match="started with another server's disk"):
        damage.clone("s1", "s2")


def test_a_server_that_accepts_another_state_machine_is_found(monkeypatch):
    _, damage = running_cluster()
    monkeypatch.setattr(LogStore, "_check_machine", lambda self, found, snapshot: None)
    with pytest.raises(InvariantBroken, match="started with another state machine"):
        damage.clone("s1", "s2")


def test_a_deferred_that_never_fires_is_found(monkeypatch):
    """C12: pending requests are answered when a leadership ends, and when a server stops."""
    monkeypatch.setattr(Proposals, "end", lambda self, why, kept_index: None)
    options = Options(seed=1, profile="standard", size=3, ending="safety", timing=0, limits=0)
    schedule = [
        *[Action.parse(f"1000 {fault}") for fault in ("isolate s1", "isolate s2", "isolate s3")],
        *[Action.parse(f"1001 client any-{number} write k1") for number in range(3)],
    ]
    with pytest.raises(InvariantBroken, match=r"a request's Deferred never fired|a server did not stop in time"):
        Simulation(options, schedule).run()
    monkeypatch.undo()
    Simulation(options, schedule).run()
