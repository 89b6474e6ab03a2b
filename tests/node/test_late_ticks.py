"""Timers that fire late, as on a busy machine, and processes that are paused."""

from __future__ import annotations

import pytest

from txraft.testing.world.cluster import Cluster


@pytest.mark.parametrize("seed", range(5))
def test_late_timers_do_not_delay_an_election(seed: int) -> None:
    cluster = Cluster(seed=seed)
    cluster.start()
    old = cluster.elect()
    for server in cluster.servers.values():
        assert server.clock is not None
        server.clock.late_s = 0.03
    cluster.run(1)
    cluster.crash(old.settings.server_id)
    term = old.raft.term
    # The first election may end in a split vote.
    assert cluster.run_until(lambda: any(node.raft.term > term for node in cluster.running()), seconds=0.5)


@pytest.mark.gate
@pytest.mark.parametrize("paused", [1, 3])
@pytest.mark.parametrize("seed", range(5))
def test_no_server_campaigns_because_of_a_pause(seed: int, paused: int) -> None:
    """T02: a server that was paused hears its leader before it has counted an election timeout."""
    cluster = Cluster(seed=seed)
    cluster.start()
    leader = cluster.elect()
    followers = [server_id for server_id in cluster.ids if server_id != leader.settings.server_id]
    rounds = [node.raft.pre_vote_round for node in cluster.running() if node.raft]
    for _ in range(20):
        cluster.run(0.1 + cluster.rng.random() / 10)
        for server_id in [*followers, leader.settings.server_id][:paused]:
            cluster.pause(server_id)
        cluster.run(1)
        for server_id in cluster.ids:
            cluster.resume(server_id)
    assert [node.raft.pre_vote_round for node in cluster.running() if node.raft] == rounds
