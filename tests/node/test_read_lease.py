"""`read_lease` in simulated clusters. `tests/core/test_lease.py` has the rules one by one."""

from __future__ import annotations

import time
from functools import partial

import pytest
from twisted.internet.defer import Deferred
from twisted.internet.selectreactor import SelectReactor

from tests.support.nodes import Outcome, started
from tests.support.seeds import seeds
from txraft.errors import NotLeader
from txraft.node.requests.waiters import PortWaiter
from txraft.testing.faults.kinds import DRIFTS
from txraft.testing.simulation import Options, run_options
from txraft.testing.world.cluster import Cluster
from txraft.util.clock import unstoppable_clock


def leasing(length_ms=100, **settings):
    cluster, leader = started(3, read_lease=length_ms, **settings)
    assert cluster.run_until(lambda: lengths(cluster) == {length_ms})
    cluster.run(0.2)
    return cluster, leader


def lengths(cluster):
    """Return the committed lengths of the lease on the running servers."""
    return {node.raft.memberships.at(node.raft.commit_index).read_lease_ms for node in cluster.running()}


def others(cluster, node):
    return [each for each in cluster.running() if each is not node]


def cut_off(cluster, node):
    cluster.network.partition([node.settings.server_id], [each.settings.server_id for each in others(cluster, node)])


def restart(cluster, server_id, **settings):
    cluster.crash(server_id, "all")
    cluster.servers[server_id].settings = settings
    cluster.start(server_id)


def remarks(node):
    return [reason.sentence for reason in node.reasons() if reason.code == "read_lease"]


def test_an_idle_leader_answers_each_read_at_once_but_in_a_later_turn():
    cluster, leader = leasing()
    last_index = leader.raft.log.last_index
    for _ in range(40):
        cluster.run(0.337)
        read = Outcome(leader.read(b"q"))
        assert read.fired == []
        cluster.run(0)
        assert len(read.fired) == 1
    assert (leader.raft.lease_reads, leader.raft.log.last_index) == (40, last_index)


class Port(PortWaiter):
    """The waiter of a connection that is the only one with a request."""

    txraft_is_alone = True

    def __init__(self):
        self.answers = []
        self.callback = self.errback = self.answers.append


def is_answered_at_once(node, waiter=None):
    node.submit_read(b"q", waiter := waiter or Port())
    return bool(waiter.answers)


def just_renewed():
    """Return a cluster and its leader, which is awake and has just renewed its lease."""
    cluster, leader = leasing()
    caught_up = Outcome(leader.catch_up())
    assert cluster.run_until(lambda: caught_up.fired)
    cluster.run(0.002)
    return cluster, leader


class TestASingleQueryOfAPort:
    def test_it_is_answered_as_it_arrives_and_counted(self):
        _, leader = just_renewed()
        before = leader.meters.reads.count
        assert is_answered_at_once(leader)
        assert (leader.raft.lease_reads, leader.meters.reads.count) == (1, before + 1)

    def test_a_stream_of_them_keeps_the_lease_and_ends_with_it(self):
        cluster, leader = just_renewed()
        for _ in range(500):
            leader.submit_read(b"q", Port())
            cluster.run(0.001)
        assert leader.raft.lease_reads == 500
        cut_off(cluster, leader)
        cluster.run(0.1)
        assert not is_answered_at_once(leader)

    def test_it_waits_for_the_flush_beside_other_connections(self):
        crowded = Port()
        crowded.txraft_is_alone = False
        assert not is_answered_at_once(just_renewed()[1], crowded)

    def test_it_waits_for_an_entry_that_is_committed_but_not_applied(self):
        cluster, leader = just_renewed()
        cluster.servers[leader.settings.server_id].disk_seconds = lambda: 0.02
        leader.propose(b"w")
        assert cluster.run_until(lambda: leader.raft.commit_index > leader.raft.applied_index)
        cluster.run(0.001)
        assert not is_answered_at_once(leader)

    @pytest.mark.parametrize("holder", ["snapshot", "restore", "comparison"])
    def test_it_waits_while_the_state_is_held(self, holder):
        _, leader = just_renewed()
        if holder == "snapshot":
            leader.snapshots.taker.holds_state = True
        elif holder == "restore":
            leader.raft.is_restored = False
        else:
            leader._extension.holds_state = lambda: True
        assert not is_answered_at_once(leader)

    def test_slow_ones_do_not_keep_the_server_from_its_heartbeat(self):
        cluster, leader = just_renewed()
        assert is_answered_at_once(leader)
        cluster.servers[leader.settings.server_id].be_busy(0.025)
        assert not is_answered_at_once(leader)


@pytest.mark.parametrize("is_alone", [False, True])
def test_a_ports_query_looks_at_the_clock_that_counts_a_suspend(is_alone):
    cluster, leader = just_renewed()
    cut_off(cluster, leader)
    waiter, clock = Port(), leader._server.lease_clock
    waiter.txraft_is_alone, leader._server.lease_clock = is_alone, lambda: clock() + 3600
    leader.submit_read(b"q", waiter)
    cluster.run(0.05)
    assert waiter.answers == []


@pytest.mark.gate
def test_idle_servers_wake_no_more_often_than_without_the_key():
    def timers(cluster):
        cluster.run(5)
        before = sum(server.clock.timers for server in cluster.servers.values())
        cluster.run(10)
        return sum(server.clock.timers for server in cluster.servers.values()) - before

    assert timers(leasing()[0]) <= 1.02 * timers(started(3)[0])


def test_a_followers_read_uses_the_leaders_lease():
    cluster, leader = leasing()
    read = Outcome(others(cluster, leader)[0].read(b"q"))
    assert cluster.run_until(lambda: read.fired)
    assert leader.raft.lease_reads == 1


@pytest.mark.parametrize("at_follower", [False, True])
def test_catch_up_asks_a_majority_also_if_other_reads_follow_it(at_follower):
    cluster, leader = leasing()
    node = others(cluster, leader)[0] if at_follower else leader
    outcomes = [Outcome(node.catch_up())]
    cluster.run(0)
    outcomes.append(Outcome(node.read(b"q")))
    assert cluster.run_until(lambda: all(each.fired for each in outcomes))
    assert leader.raft.lease_reads == 0
    later = Outcome(node.read(b"q"))
    assert cluster.run_until(lambda: later.fired)
    assert leader.raft.lease_reads == 1


def last_read_and_first_write(old_rate=1.0, new_rate=1.0, transfers=False):
    """Cut a patient leader off. Return when it has last answered a read, and when its successor has first written."""
    cluster = Cluster(seed=1, read_lease=500)
    cluster.servers["s2"].clock_rate = new_rate
    cluster.servers["s1"].settings = {"max_election_timeout": 5000, "heartbeat_rate": 20}
    cluster.servers["s1"].clock_rate = old_rate
    cluster.start()
    cluster.elect().transfer_leadership("s1")
    old = cluster.node("s1")
    assert cluster.run_until(lambda: cluster.leader() is old and lengths(cluster) == {500})
    cluster.run(2)
    if transfers:
        # The successor campaigns while the lease is new, and the old leader never learns of it.
        Outcome(old.transfer_leadership("s2"))
        assert cluster.run_until(lambda: cluster.node("s2").raft.term > old.raft.term)
    cut_off(cluster, old)
    read_at, written_at = [], []
    for _ in range(400):
        old.read(b"q", forward=False).addCallbacks(lambda _: read_at.append(cluster.clock.now), lambda _: None)
        for node in others(cluster, old):
            node.propose(b"w", forward=False).addCallbacks(lambda _: written_at.append(cluster.clock.now), lambda _: 0)
        cluster.run(0.005)
    return max(read_at), min(written_at)


@pytest.mark.full
@pytest.mark.parametrize(("old_rate", "is_safe"), [(1.0, True), (0.92, True), (0.3, False)])
def test_a_deposed_leaders_last_read_comes_before_the_first_write_unless_its_clock_is_far_too_slow(old_rate, is_safe):
    read_at, written_at = last_read_and_first_write(old_rate)
    assert (read_at < written_at) == is_safe


@pytest.mark.gate
def test_it_also_comes_first_after_a_transfer_from_the_slowest_clock_to_the_fastest():
    read_at, written_at = last_read_and_first_write(min(DRIFTS), max(DRIFTS), transfers=True)
    assert written_at - 0.1 < read_at < written_at


def test_a_leader_that_was_paused_has_no_lease_when_it_goes_on():
    cluster, leader = leasing()
    cut_off(cluster, leader)
    cluster.pause(leader.settings.server_id)
    cluster.run(1)
    read = Outcome(leader.read(b"q", forward=False))
    cluster.resume(leader.settings.server_id)
    assert cluster.run_until(lambda: read.fired)
    assert isinstance(read.value, NotLeader)


def test_a_fail_over_takes_at_most_140_ms_longer():
    cluster, leader = leasing()
    cluster.crash(leader.settings.server_id, "all")
    assert cluster.run_until(lambda: any(node.raft.role.name == "leader" for node in cluster.running()))
    (new,) = [node for node in cluster.running() if node.raft.role.name == "leader"]
    elected_at, written = cluster.clock.now, Outcome(new.propose(b"w"))
    assert cluster.run_until(lambda: written.fired)
    assert 0.125 <= cluster.clock.now - elected_at <= 0.1401


def test_a_new_leader_that_is_stopped_during_its_wait_answers_its_writes():
    cluster, leader = leasing(500)
    new = others(cluster, leader)[0]
    leader.transfer_leadership(new.settings.server_id)
    assert cluster.run_until(lambda: new.raft.role.name == "leader")
    assert "the last leader's read_lease" in " ".join(new.status().waiting_for)
    written = Outcome(new.propose(b"w"))
    cluster.run(0.01)
    left = Outcome(new.leave())
    assert cluster.run_until(lambda: left.fired and written.fired)
    assert not isinstance(written.value, Exception) and new.raft.role.name == "follower"


@pytest.mark.gate
@pytest.mark.parametrize("is_alone", [False, True])
def test_a_load_of_slow_queries_is_not_taken_for_distance(is_alone):
    cluster, leader = leasing()
    cluster.run(3)
    server = cluster.servers[leader.settings.server_id]
    query = server.machine.query
    server.machine.query = lambda request: (server.be_busy(0.03), query(request))[1]

    def ask(_=None):
        waiter = Port()
        waiter.txraft_is_alone, waiter.callback = is_alone, lambda _: cluster.clock.callLater(0.0001, when_awake)
        leader.submit_read(b"q", waiter)

    when_awake = partial(server.clock.when_awake, ask)
    for _ in range(3):
        when_awake()
    for _ in range(8):
        cluster.run(1)
        assert all(node.raft.liveness.to_all(cluster.ids) < 5000 for node in cluster.running())
    assert leader.meters.reads.count > 150


def test_the_leaders_value_counts_and_a_server_with_another_says_so():
    cluster, leader = leasing()
    assert not any(map(remarks, cluster.running()))
    server_id = others(cluster, leader)[0].settings.server_id
    restart(cluster, server_id, read_lease=None)
    cluster.run(1)
    assert lengths(cluster) == {100}
    assert "has read_lease=off, but the cluster uses 100ms" in remarks(cluster.node(server_id))[0]
    leader.transfer_leadership(server_id)
    assert cluster.run_until(lambda: lengths(cluster) == {0})
    assert leader.status().read_lease_ms == 0


def test_a_lease_that_ends_between_two_heartbeats_is_reported():
    _, leader = leasing(80)
    assert "read_lease=80ms expires between two heartbeats" in remarks(leader)[0]
    assert remarks(started(1, read_lease=80)[1]) == []


def test_it_outlasts_a_snapshot_and_a_restart_of_all():
    cluster, _ = leasing()
    taken = [Outcome(node.take_snapshot()) for node in cluster.running()]
    assert cluster.run_until(lambda: all(each.fired for each in taken))
    for server_id in cluster.ids:
        restart(cluster, server_id)
    assert {node.raft.membership.read_lease_ms for node in cluster.running()} == {100}


@pytest.mark.skipif(not hasattr(time, "CLOCK_BOOTTIME"), reason="only Linux has this clock")
def test_a_real_server_has_a_clock_that_counts_a_suspend(monkeypatch):
    monkeypatch.setattr(time, "clock_gettime", lambda clock_id: 3600.0 * (clock_id == time.CLOCK_BOOTTIME))
    assert unstoppable_clock(SelectReactor.__new__(SelectReactor))() == 3600


@pytest.mark.full
@pytest.mark.parametrize("seed", seeds(2, 10))
def test_reads_are_linearizable_under_faults(seed, monkeypatch):
    """With odd seeds, the reads are like those of a port that has a single client."""
    waiter = type("Waiter", (Deferred, PortWaiter), {"txraft_is_alone": seed % 2})
    monkeypatch.setattr("txraft.node.requests.intake.Deferred", waiter)
    assert not run_options(Options.expand(seed, "read-leases")).is_undecided
