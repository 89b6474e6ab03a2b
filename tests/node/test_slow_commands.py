"""A command that takes seconds on each server costs no election, and a dead leader is still replaced."""

from __future__ import annotations

import pytest

from txraft.errors import NotLeader
from txraft.node.machine.applier import Applier
from txraft.testing.world.cluster import Cluster

SLOW = b"slow"
FAILOVER_S = 0.7
"""Two election timeouts, since the first election may end in a split vote."""


def led(size: int = 3, seed: int = 1, **settings) -> tuple[Cluster, str, list[str]]:
    cluster = Cluster(seed=seed, size=size, **settings)
    cluster.start()
    cluster.elect()
    cluster.run(1)
    leader_id = cluster.elect().settings.server_id
    return cluster, leader_id, [server_id for server_id in cluster.ids if server_id != leader_id]


def slow_down(cluster: Cluster, **seconds: float) -> None:
    """Let each server need its own time for the command `SLOW`."""
    for server_id, server in cluster.servers.items():

        def apply(first_index, commands, time_ms, server=server, quick=server.machine.apply, s=seconds[server_id]):
            server.be_busy(s * commands.count(SLOW))
            return quick(first_index, commands, time_ms)

        server.machine.apply = apply


def propose(cluster: Cluster, server_id: str, command: bytes) -> list:
    outcomes = []
    cluster.node(server_id).propose(command).addBoth(outcomes.append)
    return outcomes


def terms(cluster: Cluster) -> set[int]:
    return {node.raft.term for node in cluster.running()}


def require_no_election(cluster: Cluster, leader_id: str, seconds: float) -> None:
    term = cluster.node(leader_id).raft.term
    cluster.run(seconds)
    assert (terms(cluster), cluster.leader_count) == ({term}, 1)
    assert cluster.leader() is cluster.node(leader_id)
    assert len({node.raft.applied_index for node in cluster.running()}) == 1


@pytest.mark.gate
@pytest.mark.parametrize(("leader_s", "follower_s"), [(0.2, 0.2), (3, 3), (2, 5), (5, 2)])
@pytest.mark.parametrize("is_forwarded", [False, True])
@pytest.mark.parametrize("size", [3, 5])
def test_a_slow_command_leaves_the_leader_in_place(size, is_forwarded, leader_s, follower_s):
    cluster, leader_id, followers = led(size, seed=size + int(follower_s))
    slow_down(cluster, **{leader_id: leader_s}, **dict.fromkeys(followers, follower_s))
    outcomes = propose(cluster, followers[0] if is_forwarded else leader_id, SLOW)
    require_no_election(cluster, leader_id, 2 * (leader_s + follower_s) + 1)
    assert len(outcomes) == 1
    assert not hasattr(outcomes[0], "check")


@pytest.mark.parametrize("size", [3, 5])
def test_a_slow_command_leaves_the_leader_in_place_while_a_server_is_down(size):
    cluster, leader_id, followers = led(size)
    slow_down(cluster, **dict.fromkeys(cluster.ids, 2.0))
    cluster.crash(followers[0])
    propose(cluster, leader_id, SLOW)
    require_no_election(cluster, leader_id, 6)


@pytest.mark.gate
@pytest.mark.parametrize("seed", range(4))
def test_slow_commands_among_quick_ones_from_all_servers_cost_no_election(seed):
    cluster, leader_id, _ = led(seed=seed)
    slow_down(cluster, **{server_id: cluster.rng.uniform(0.8, 1.2) for server_id in cluster.ids})
    for number in range(120):
        server_id, command = cluster.rng.choice(cluster.ids), SLOW if number % 20 == 7 else b"quick"
        clock = cluster.servers[server_id].clock
        clock.callLater(cluster.rng.uniform(0, 8), propose, cluster, server_id, command)
    require_no_election(cluster, leader_id, 20)


@pytest.mark.gate
@pytest.mark.parametrize("leader_s", [0.5, 1.5])
def test_slow_commands_in_a_row_cost_no_election_although_the_servers_drift_apart(leader_s, monkeypatch):
    # Like a typed machine, this one then returns after each slow command.
    monkeypatch.setattr(Applier, "_chunk", property(lambda _: 1, lambda *_: None), raising=False)
    cluster, leader_id, followers = led()
    slow_down(cluster, **{leader_id: leader_s}, **dict.fromkeys(followers, 1.0))
    for _ in range(5):
        propose(cluster, leader_id, SLOW)
    require_no_election(cluster, leader_id, 12)


@pytest.mark.parametrize("fault", ["crash", "pause"])
@pytest.mark.parametrize("seed", range(3))
def test_after_a_slow_command_a_leader_is_replaced_as_quickly_as_ever(seed, fault):
    cluster, leader_id, _ = led(seed=seed)
    slow_down(cluster, **dict.fromkeys(cluster.ids, 3.0))
    propose(cluster, leader_id, SLOW)
    cluster.run(3.5)
    propose(cluster, leader_id, b"quick")
    cluster.run(0.001)
    getattr(cluster, fault)(leader_id)
    assert cluster.run_until(lambda: cluster.leader_count == 2, FAILOVER_S)


def test_a_leader_that_dies_in_a_slow_command_is_replaced_after_three_times_its_duration():
    cluster, leader_id, _ = led()
    slow_down(cluster, **dict.fromkeys(cluster.ids, 2.0))
    propose(cluster, leader_id, SLOW)
    cluster.run(1)
    cluster.crash(leader_id)
    assert cluster.run_until(lambda: cluster.leader_count == 2, 3 * 2.0 - 1 + FAILOVER_S)


@pytest.mark.gate
def test_followers_wait_at_most_30_seconds_after_a_slow_command():
    cluster, leader_id, _ = led()
    slow_down(cluster, **dict.fromkeys(cluster.ids, 100.0))
    propose(cluster, leader_id, SLOW)
    cluster.run(1)
    cluster.crash(leader_id)
    assert cluster.run_until(lambda: cluster.leader_count == 2, 100 - 1 + 30 + FAILOVER_S)


def test_a_leader_that_loses_its_followers_soon_after_a_slow_command_steps_down_as_ever():
    cluster, leader_id, followers = led()
    slow_down(cluster, **dict.fromkeys(cluster.ids, 5.0))
    propose(cluster, leader_id, SLOW)
    cluster.run(6)
    for server_id in followers:
        cluster.crash(server_id)
    assert cluster.run_until(lambda: cluster.node(leader_id).raft.leader_id is None, FAILOVER_S)


@pytest.mark.parametrize("is_one_down", [False, True])
def test_followers_run_a_slow_command_with_the_leader(is_one_down):
    cluster, leader_id, followers = led()
    slow_down(cluster, **dict.fromkeys(cluster.ids, 2.0))
    if is_one_down:
        cluster.crash(followers[0])
    asked_id = leader_id if is_one_down else followers[0]
    for _ in range(20):
        propose(cluster, asked_id, b"quick")
        cluster.run(0.03)
    propose(cluster, asked_id, SLOW)
    cluster.run(1)
    assert {node.raft.leader_id for node in cluster.running()} == {leader_id}
    require_no_election(cluster, leader_id, 1.2)


def test_the_requests_at_a_follower_outlast_a_command_that_is_longer_than_forward_timeout():
    cluster, leader_id, followers = led()
    slow_down(cluster, **{leader_id: 9.0}, **dict.fromkeys(followers, 8.0))
    propose(cluster, leader_id, SLOW)
    cluster.run(0.04)
    outcomes = propose(cluster, followers[0], b"quick")
    cluster.node(followers[0]).read(b"").addBoth(outcomes.append)
    cluster.run(10)
    assert [hasattr(outcome, "check") for outcome in outcomes] == [False, False]


@pytest.mark.gate
def test_a_follower_with_a_backlog_of_slow_commands_votes_when_its_leader_dies():
    cluster, leader_id, (behind_id, _) = led()
    slow_down(cluster, **dict.fromkeys(cluster.ids, 0.1))
    cluster.pause(behind_id)
    for _ in range(100):
        propose(cluster, leader_id, SLOW)
        cluster.run(0.15)
    cluster.resume(behind_id)
    cluster.run(1)
    cluster.crash(leader_id)
    assert cluster.run_until(lambda: cluster.leader_count == 2, 3)
    assert cluster.node(behind_id).raft.applied_index < 100


def test_followers_that_were_much_slower_than_their_leader_elect_one_as_soon_as_they_are_idle():
    cluster, leader_id, followers = led()
    slow_down(cluster, **{leader_id: 1.0}, **dict.fromkeys(followers, 4.0))
    propose(cluster, leader_id, SLOW)
    cluster.run(4)
    assert cluster.run_until(lambda: cluster.leader_count == 2, FAILOVER_S)


def test_a_follower_that_alone_was_slow_does_not_excuse_a_dead_leader():
    cluster, leader_id, (frozen_id, other_id) = led()
    slow_down(cluster, **{leader_id: 0, frozen_id: 6.0, other_id: 0})
    propose(cluster, leader_id, SLOW)
    cluster.run(6.01)
    cluster.crash(leader_id)
    assert cluster.run_until(lambda: cluster.leader_count == 2, FAILOVER_S)


def test_the_replay_of_a_slow_command_does_not_excuse_a_dead_leader():
    cluster, leader_id, (restarted_id, _) = led()
    propose(cluster, leader_id, SLOW)
    cluster.run(1)
    cluster.crash(restarted_id)
    cluster.start(restarted_id)
    slow_down(cluster, **dict.fromkeys(cluster.ids, 4.0))
    cluster.run(4)
    cluster.crash(leader_id)
    assert cluster.run_until(lambda: cluster.leader_count == 2, 0.2 + FAILOVER_S)


def test_all_servers_apply_a_command_at_the_same_time():
    cluster, leader_id, _ = led()
    slow_down(cluster, **dict.fromkeys(cluster.ids, 0.06))
    outcomes = []

    def go_on(outcome):
        outcomes.append(outcome)
        cluster.node(leader_id).propose(SLOW).addCallback(go_on)

    go_on(None)
    assert cluster.run_until(lambda: len(outcomes) > 20, 20 * 0.07)


@pytest.mark.gate
def test_a_read_expires_at_a_follower_that_lags_in_slow_commands():
    cluster, leader_id, (behind_id, other_id) = led(forward_timeout=1000)
    slow_down(cluster, **{leader_id: 0, behind_id: 0.06, other_id: 0})
    for _ in range(200):
        propose(cluster, leader_id, SLOW)
        cluster.run(0.01)
    outcomes = []
    cluster.servers[behind_id].clock.callLater(0, lambda: cluster.node(behind_id).read(b"").addBoth(outcomes.append))
    assert cluster.run_until(lambda: outcomes, 1.5)
    assert outcomes[0].check(NotLeader)


def test_a_leader_that_is_killed_in_a_slow_command_is_replaced_when_the_others_have_applied_it():
    cluster, leader_id, _ = led()
    slow_down(cluster, **dict.fromkeys(cluster.ids, 2.0))
    propose(cluster, leader_id, SLOW)
    cluster.run(1)
    cluster.crash(leader_id, keep="all")
    assert cluster.run_until(lambda: cluster.leader_count == 2, 1.1)
