"""A leader that is much slower than the others transfers its leadership, in simulated clusters."""

from __future__ import annotations

import pytest

from txraft.node import RaftNode
from txraft.testing.world.cluster import Cluster

pytestmark = pytest.mark.gate


def led(size: int = 3, seed: int = 1) -> tuple[Cluster, str]:
    cluster = Cluster(seed=seed, size=size)
    cluster.start()
    cluster.elect()
    cluster.run(1)
    return cluster, leader_id(cluster)


def leader_id(cluster: Cluster) -> str:
    return cluster.elect().settings.server_id


def slow_down(cluster: Cluster, part: str, *server_ids: str, apply_s: float = 0.06) -> None:
    for server_id in server_ids:
        if part == "disk":
            cluster.servers[server_id].disk_seconds = lambda: 0.4
        else:
            cluster.servers[server_id].apply_seconds = apply_s


def write_for(cluster: Cluster, seconds: float, node: RaftNode, clients: int = 1, pause_s: float = 0.05) -> list:
    """Let clients write at one server, each after its last answer. Return the failures."""
    failures, ends = [], cluster.clock.now + seconds

    def write() -> None:
        if cluster.clock.now < ends:
            written = node.propose(b"x").addErrback(failures.append)
            written.addCallback(lambda _: cluster.clock.callLater(pause_s, write))

    for number in range(clients):
        cluster.clock.callLater(0.13 * number, write)
    cluster.run(seconds)
    return failures


@pytest.mark.full
@pytest.mark.parametrize("part", ["disk", "machine"])
@pytest.mark.parametrize(("size", "clients", "pause_s"), [(3, 1, 0.05), (3, 1, 2.5), (5, 4, 0.05)])
def test_a_slow_leader_is_replaced_within_ten_seconds_and_no_write_fails(part, size, clients, pause_s):
    cluster, slow_id = led(size)
    # If only the leader is silent for an election timeout, an ordinary election replaces it.
    slow_down(cluster, part, slow_id, apply_s=0.06 if clients == 1 else 0.02)
    slow = cluster.node(slow_id)
    assert write_for(cluster, 10, slow, clients, pause_s) == []
    assert leader_id(cluster) != slow_id
    assert cluster.leader_count == 2
    [sentence] = [each for each in slow.status().waiting_for if "to lead" in each]
    assert f"asked {leader_id(cluster)} to lead" in sentence
    assert ("its disk needs 400 ms" if part == "disk" else "its state machine needs") in sentence


@pytest.mark.full
@pytest.mark.parametrize("part", ["disk", "machine"])
@pytest.mark.parametrize("clients", [1, 4])
def test_if_all_are_slow_the_leader_stays(part, clients):
    cluster, first_id = led()
    slow_down(cluster, part, *cluster.ids, apply_s=0.02)
    write_for(cluster, 12, cluster.node(first_id), clients)
    assert cluster.leader_count == 1


def test_a_slow_disk_stays_if_no_quorum_is_quicker():
    cluster, first_id = led()
    slow_down(cluster, "disk", first_id, next(each for each in cluster.ids if each != first_id))
    write_for(cluster, 10, cluster.node(first_id))
    assert cluster.leader_count == 1


def test_a_stall_now_and_then_is_no_reason():
    cluster, first_id = led()
    server = cluster.servers[first_id]
    quick = server.disk_seconds
    for _ in range(3):
        slow_down(cluster, "disk", first_id)
        write_for(cluster, 0.8, server.node)
        server.disk_seconds = quick
        write_for(cluster, 2.5, server.node)
    assert cluster.leader_count == 1


def test_the_successor_is_one_of_the_quick_servers():
    cluster, first_id = led(size=5)
    second_id = next(each for each in cluster.ids if each != first_id)
    slow_down(cluster, "disk", first_id, second_id)
    write_for(cluster, 10, cluster.node(first_id))
    assert (cluster.leader_count, leader_id(cluster) in (first_id, second_id)) == (2, False)


def test_a_slow_disk_and_slow_machines_do_not_pass_the_leadership_around():
    cluster, first_id = led()
    slow_down(cluster, "disk", first_id)
    slow_down(cluster, "machine", *(each for each in cluster.ids if each != first_id))
    write_for(cluster, 20, cluster.node(first_id))
    assert cluster.leader_count == 2
