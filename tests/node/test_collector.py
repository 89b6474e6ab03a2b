"""When a server freezes objects, and when it takes the pause of a full garbage collection."""

from __future__ import annotations

import gc
import itertools
import weakref

import attrs
import pytest
from twisted.internet.defer import Deferred, fail, succeed
from twisted.python.failure import Failure

from txraft.errors import ChildFailed, StorageError
from txraft.node.machine.state import read_snapshot
from txraft.server import collector as module
from txraft.server.collector import FREEZE_S, LOOK_S, PERIOD_MS, SMALL_HEAP_BLOCKS, Collector, Usage
from txraft.testing.world.cluster import Cluster

pytestmark = pytest.mark.gate

PERIOD_S = PERIOD_MS / 1000


class Cycle:
    def __init__(self):
        self.me = self


def test_what_survives_a_slow_collection_is_frozen_and_its_cycles_are_freed_when_the_memory_has_doubled():
    cluster = Cluster(size=1)
    cluster.start()
    collector = Collector(cluster.clock, cluster.elect(), None)
    collector.usage, collector.cpu_s = lambda: Usage(1000, 1000), itertools.count().__next__
    collector.startService()
    try:
        cycle = Cycle()
        cluster.run(2 * LOOK_S)
        assert not any(each is cycle for each in gc.get_objects())
        cycle = weakref.ref(cycle)
        cluster.run(2)
        assert cycle() is not None
        collector.usage = lambda: Usage(2000, 1000)
        cluster.run(2)
        assert cycle() is None
    finally:
        collector.stopService()
    assert gc.get_freeze_count() == 0


class Host:
    """Stands for the memory, the processor, the collector and the child of one server's process."""

    def __init__(self, cluster, server_id, monkeypatch):
        self.cluster, self.node = cluster, cluster.node(server_id)
        self.live, self.garbage, self.garbage_bytes, self.cpu_s, self.cost_s = SMALL_HEAP_BLOCKS, 0, 0, 0.0, 0.0
        self.pauses, self.forks, self.freezes, self.is_frozen, self.can_fork = [], 0, 0, False, True
        self.collector = Collector(cluster.clock, self.node, self)
        self.collector.usage = lambda: Usage(self.live + self.garbage, self.live + self.garbage_bytes)
        self.collector.is_short_of_memory = lambda: False
        # Each look begins by reading the processor time.
        self.collector.cpu_s = lambda: monkeypatch.setattr(module, "gc", self) or self.cpu_s
        monkeypatch.setattr(module, "gc", self)
        self.collector.startService()
        self.pauses.clear()

    def freeze(self):
        self.is_frozen, self.freezes = True, self.freezes + 1

    def unfreeze(self):
        self.is_frozen = False

    def collect(self):
        self.cpu_s += self.cost_s
        if not self.is_frozen:
            self.garbage = self.garbage_bytes = 0
            self.pauses.append((self.cluster.clock.now, self.node.raft.role.name))

    def run(self, job):
        self.forks += 1
        parent = {**vars(self), "pauses": [*self.pauses]}
        result = succeed(job(lambda: None)) if self.can_fork else fail(ChildFailed("fork failed"))
        vars(self).update(parent)
        return result


@pytest.fixture
def hosts(monkeypatch):
    def make(size=3):
        cluster = Cluster(size=size, heartbeat_rate=500, min_election_timeout=1500, max_election_timeout=3000)
        cluster.start()
        leader = cluster.elect()
        found = [Host(cluster, server_id, monkeypatch) for server_id in cluster.ids]
        return cluster, sorted(found, key=lambda host: host.node is not leader)

    return make


@pytest.mark.parametrize(("cost_s", "freezes"), [(FREEZE_S / 2, 0), (2 * FREEZE_S, 1)])
def test_only_a_busy_server_collects_and_only_a_slow_collection_is_followed_by_freezing(hosts, cost_s, freezes):
    cluster, [host] = hosts(1)
    host.cost_s, host.freezes = cost_s, 0
    cluster.run(2)
    assert host.cpu_s == 0
    host.cpu_s = 1.0
    cluster.run(2)
    assert (host.cpu_s, host.freezes) == (1.0 + cost_s, freezes)


def test_a_state_that_grows_pauses_no_server(hosts):
    cluster, everybody = hosts()
    for _ in range(3):
        for host in everybody:
            host.live, host.garbage = 2 * host.live, host.live // 10
        cluster.run(3 * PERIOD_S)
    assert [(host.forks, host.pauses) for host in everybody] == [(3, [])] * 3


class SlowSnapshot:
    """A store and its reader, whose snapshot ends when `end` fires."""

    def __init__(self):
        self.end = Deferred()

    def open(self, snapshot):
        return succeed(self)

    def next_chunk(self):
        return self.end

    def next_sessions(self):
        return None

    def close(self):
        pass


@pytest.mark.parametrize("outcome", [None, Failure(StorageError("the disk has failed"))], ids=["read", "failed"])
def test_no_child_counts_the_garbage_until_a_restore_has_ended(hosts, outcome):
    cluster, [host] = hosts(1)
    store = SlowSnapshot()
    read_snapshot(store, host.node._state, None).addErrback(Failure.trap, StorageError)
    host.live *= 2
    cluster.run(3)
    assert host.forks == 0
    store.end.callback(outcome)
    cluster.run(3)
    assert host.forks == 1


@pytest.mark.parametrize(
    "cause", [{"garbage": SMALL_HEAP_BLOCKS}, {"garbage_bytes": SMALL_HEAP_BLOCKS}, {"can_fork": False}]
)
def test_garbage_is_collected_by_one_follower_after_the_other(hosts, cause):
    cluster, everybody = hosts()
    term = everybody[0].node.raft.term
    for host in everybody:
        vars(host).update(cause, live=SMALL_HEAP_BLOCKS * (2 if "can_fork" in cause else 1))
    cluster.run(7 * PERIOD_S)
    assert [[role for _, role in host.pauses] for host in everybody] == [["follower"]] * 3
    times = sorted(host.pauses[0][0] for host in everybody)
    assert min(after - before for before, after in itertools.pairwise(times)) > PERIOD_S / 2
    assert cluster.leader().raft.term == term + 1


def test_a_leader_with_a_priority_leads_again_soon_after_its_collection(hosts, monkeypatch):
    settings = Cluster._node_settings

    def ranked(cluster, server):
        return attrs.evolve(settings(cluster, server), leader_priority=1 + (server.server_id == "s1"))

    monkeypatch.setattr(Cluster, "_node_settings", ranked)
    cluster, everybody = hosts()
    [first] = [host for host in everybody if host.node is cluster.node("s1")]
    assert cluster.run_until(lambda: cluster.leader() is first.node, 2 * PERIOD_S)
    first.garbage = SMALL_HEAP_BLOCKS
    assert cluster.run_until(lambda: bool(first.pauses), 7 * PERIOD_S)
    assert [role for _, role in first.pauses] == ["follower"]
    assert cluster.run_until(lambda: cluster.leader() is first.node, 3 * PERIOD_S)


def test_a_leader_that_no_other_server_may_replace_stays_and_collects_late(hosts, monkeypatch):
    monkeypatch.setattr(module, "PATIENCE_S", 7 * PERIOD_S)
    cluster, (leader, *_) = hosts()
    term = leader.node.raft.term
    for node in cluster.running():
        node.succession.preferred.insert(0, lambda: [leader.node.settings.server_id])
    leader.garbage = SMALL_HEAP_BLOCKS
    cluster.run(11 * PERIOD_S)
    assert ([role for _, role in leader.pauses], leader.node.raft.term) == (["leader"], term)


def test_while_a_voter_is_down_a_collection_waits_but_not_for_ever(hosts, monkeypatch):
    monkeypatch.setattr(module, "PATIENCE_S", 7 * PERIOD_S)
    cluster, (leader, follower, down) = hosts()
    down.collector.stopService()
    cluster.crash(down.node.settings.server_id)
    cluster.run(5)
    leader.garbage = follower.garbage = SMALL_HEAP_BLOCKS
    cluster.run(7 * PERIOD_S)
    assert leader.pauses == follower.pauses == []
    cluster.run(4 * PERIOD_S)
    assert (len(leader.pauses), len(follower.pauses)) == (1, 1)


def test_near_the_limit_of_its_memory_a_server_collects_early_and_forks_no_child(hosts):
    cluster, [host] = hosts(1)
    host.collector.is_short_of_memory, host.garbage = lambda: True, SMALL_HEAP_BLOCKS // 5
    cluster.run(10)
    assert (host.forks, len(host.pauses)) == (0, 1)
