"""An old copy of a data directory is started, such as that of a restored virtual machine."""

from __future__ import annotations

from typing import Any

import pytest

from tests.support.changes import outcome
from txraft.testing.world.cluster import Cluster


def write(cluster: Cluster, count: int = 3) -> None:
    for _ in range(count):
        outcome(cluster.elect().propose(b"x"))
        cluster.run(0.1)


@pytest.fixture
def cluster() -> Cluster:
    cluster = Cluster(seed=2)
    cluster.start()
    write(cluster)
    return cluster


def follower_of(cluster: Cluster) -> str:
    leader_id = cluster.elect().settings.server_id
    return next(server_id for server_id in cluster.ids if server_id != leader_id)


def replace_disk(cluster: Cluster, server_id: str, disk: Any) -> None:
    """Start a server from `disk`. It must stop: the invariants would find the loss."""
    cluster.crash(server_id)
    cluster.put_in(server_id, disk)


def test_a_server_that_has_lost_acknowledged_entries_is_told_and_stops(cluster: Cluster) -> None:
    """D22. No server was elected since, so only the length of the log shows it."""
    server_id = follower_of(cluster)
    copy = cluster.servers[server_id].disk.copy()
    write(cluster)
    replace_disk(cluster, server_id, copy)
    node = cluster.node(server_id)
    assert cluster.run_until(lambda: node.failure is not None, 2)
    assert "old copy" in str(node.failure)
    assert "Remove it from the cluster" in str(node.failure)
    write(cluster)


def test_a_server_that_has_lost_a_vote_is_told_by_a_former_leader_and_stops(cluster: Cluster) -> None:
    """D22."""
    leader, server_id = cluster.elect(), follower_of(cluster)
    copy = cluster.servers[server_id].disk.copy()
    write(cluster)
    successor = next(each for each in cluster.ids if each not in (server_id, leader.settings.server_id))
    cluster.crash(server_id)
    outcome(leader.transfer_leadership(successor))
    cluster.run(1)
    cluster.put_in(server_id, copy)
    node = cluster.node(server_id)
    assert cluster.run_until(lambda: node.failure is not None, 2)


def test_a_former_leader_that_has_forgotten_its_term_is_told_and_stops(cluster: Cluster) -> None:
    """D22."""
    leader_id, server_id = cluster.elect().settings.server_id, follower_of(cluster)
    copy = cluster.servers[server_id].disk.copy()
    outcome(cluster.node(leader_id).transfer_leadership(server_id))
    cluster.run(1)
    assert cluster.elect().settings.server_id == server_id
    replace_disk(cluster, server_id, copy)
    node = cluster.node(server_id)
    assert cluster.run_until(lambda: node.failure is not None, 2)


def test_a_server_that_restarts_with_its_own_disk_is_accepted(cluster: Cluster) -> None:
    for server_id in cluster.ids * 2:
        cluster.crash(server_id, "none")
        write(cluster)
        cluster.start(server_id)
        write(cluster)
    assert not any(node.failure for node in cluster.running())
