"""Timers of state machines, and the elapsed time that they go by, in simulated clusters."""

from __future__ import annotations

import pytest

from txraft.testing.workloads.operators import parse_change
from txraft.testing.workloads.registers import LEASE_MS, LeaseMachine
from txraft.testing.world.cluster import Cluster

LEASE_S = LEASE_MS / 1000
LATE_S = 0.05
"""A lease may end this much late: a tick, one message, and a commit."""


def with_lease(**options) -> Cluster:
    """A cluster in which a client has just taken a lease."""
    cluster = Cluster(machine=LeaseMachine, **options)
    cluster.start()
    cluster.elect()
    cluster.run(2)
    take_lease(cluster)
    return cluster


def take_lease(cluster: Cluster) -> None:
    taken = []
    cluster.elect().propose(b"write k v").addCallback(taken.append)
    assert cluster.run_until(lambda: bool(taken), 1)
    cluster.run(0.005)


def ended(cluster: Cluster) -> list[int]:
    return [server.machine.ended for server in cluster.servers.values() if server.node is not None]


def last_indexes(cluster: Cluster) -> set[int]:
    return {node.raft.log.last_index for node in cluster.running()}


@pytest.mark.parametrize("kind", ["transfer", "change"])
def test_a_command_just_before_an_operators_request_gets_the_present_time(kind):
    """With the time of the last tick, its lease would end early."""
    cluster = with_lease()
    leader = cluster.elect()
    other_id = next(server_id for server_id in cluster.ids if server_id != leader.settings.server_id)
    raft = leader.raft
    last_ms = raft.elapsed_ms
    assert cluster.run_until(lambda: raft.elapsed_ms != last_ms)
    last_ms = raft.elapsed_ms
    cluster.clock.now += 0.008
    leader.propose(b"write k w")
    if kind == "transfer":
        leader.transfer_leadership(other_id)
    else:
        leader.change_membership(parse_change(("-" + other_id,)))
    assert raft.log.last_elapsed_ms - last_ms == pytest.approx(8, abs=1)


@pytest.mark.gate
def test_a_lease_ends_without_a_client_and_then_nothing_is_written():
    cluster = with_lease()
    [index] = last_indexes(cluster)
    cluster.run(LEASE_S - LATE_S)
    assert (ended(cluster), last_indexes(cluster)) == ([0, 0, 0], {index})
    cluster.run(2 * LATE_S + 0.1)
    assert ended(cluster) == [1, 1, 1]
    cluster.run(60)
    assert last_indexes(cluster) == {index + 1}, "one entry, which has ended the lease"


def test_a_renewal_before_the_timers_entry_wins():
    cluster = with_lease()
    for _ in range(20):
        cluster.run(LEASE_S / 2)
        take_lease(cluster)
    assert ended(cluster) == [0, 0, 0]


@pytest.mark.parametrize("day_s", [86400, -86400])
def test_setting_the_clocks_changes_no_lease(day_s):
    cluster = with_lease()
    for server in cluster.servers.values():
        server.wall_shift_ms = day_s * 1000
    cluster.run(LEASE_S - LATE_S)
    assert ended(cluster) == [0, 0, 0]
    cluster.run(2 * LATE_S + 0.1)
    assert ended(cluster) == [1, 1, 1]


@pytest.mark.gate
@pytest.mark.parametrize("seed", range(3))
def test_new_leaders_neither_cut_nor_prolong_a_lease(seed):
    """The others have restarted since the last entry, so they know the time only from heartbeats."""
    cluster = with_lease(seed=seed, size=5, min_election_timeout=50, max_election_timeout=100, heartbeat_rate=20)
    began = cluster.clock.now
    leader_id = cluster.elect().settings.server_id
    for server_id in cluster.ids:
        if server_id != leader_id:
            cluster.crash(server_id)
            cluster.start(server_id)
            cluster.run(0.05)
    for _ in range(2):
        cluster.crash(cluster.elect().settings.server_id)
        cluster.elect()
    assert cluster.clock.now < began + LEASE_S - LATE_S
    cluster.run(began + LEASE_S - LATE_S - cluster.clock.now)
    assert ended(cluster) == [0, 0, 0]
    cluster.run(2 * LATE_S)
    assert ended(cluster) == [1, 1, 1]


def test_time_begins_although_a_founder_has_never_had_an_entry():
    cluster = Cluster(machine=LeaseMachine)
    cluster.start_without("s3")
    cluster.elect()
    take_lease(cluster)
    cluster.run(LEASE_S + 0.2)
    assert ended(cluster) == [1, 1]


def test_a_restart_of_all_servers_prolongs_any_timer_by_a_minute_at_most():
    cluster = with_lease(size=1, min_election_timeout=5000, max_election_timeout=9000, heartbeat_rate=4000)
    ends_ms = cluster.node("s1").raft.elapsed_ms + 100_000
    # Not by a command, because this machine's leases are short. The machine of the next process gets no lease.
    cluster.servers["s1"].machine.leases["k"] = ends_ms
    [last_index] = last_indexes(cluster)
    cluster.run(75)
    assert last_indexes(cluster) == {last_index + 1}
    cluster.crash("s1")
    cluster.start("s1")
    assert ends_ms - cluster.elect().raft.elapsed_ms == pytest.approx(40_000, abs=1000)
