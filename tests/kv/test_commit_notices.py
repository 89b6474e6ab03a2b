"""The leader puts off the notice of a commit only if the commands are quick, and nobody at the follower waits."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from tests.support.nodes import Outcome
from txraft.kv.store.entries import Op, Query, pack_set
from txraft.kv.store.machine import KeyValueMachine
from txraft.testing.world.cluster import Cluster

SET = pack_set(b"k", b"v")
SOON_S = 0.007
"""Enough for a write and a few messages, but less than a tick."""


class Subclass(KeyValueMachine):
    pass


def after_a_heartbeat(machine=KeyValueMachine, prepare=lambda follower: None, is_wrapped=False, **settings):
    """Return a cluster, its leader and a follower, at a moment when the leader's next tick is 10 ms away."""
    cluster = Cluster(seed=1, machine=machine, **settings)
    cluster.start()
    leader = cluster.elect()
    follower = next(node for node in cluster.running() if node is not leader)
    prepare(cluster.servers[follower.settings.server_id].machine)
    if is_wrapped:
        follower._state.machine = SimpleNamespace(txraft_extras=follower.machine, apply=follower.machine.apply)
    cluster.run(1)
    cluster.run_until(lambda: leader.raft.role.ticks_to_heartbeat == 8)
    leader.read(bytes([Query.GET]))
    cluster.run_until(lambda: leader.raft.role.ticks_to_heartbeat == 7)
    cluster.network.frames.clear()
    return cluster, leader, follower


def has_applied_soon(cluster, leader, follower, command=SET):
    written = Outcome(leader.propose(command))
    cluster.run(SOON_S)
    assert written.fired
    return follower.raft.applied_index == leader.raft.applied_index


def test_a_single_write_wakes_each_follower_once_and_is_applied_there_within_two_ticks():
    cluster, leader, follower = after_a_heartbeat()
    assert not has_applied_soon(cluster, leader, follower)
    assert sum(count for (*_, name), count in cluster.network.frames.items() if name == "AppendEntries") == 2
    cluster.run(2 * leader.settings.tick_s)
    assert follower.raft.applied_index == leader.raft.applied_index


@pytest.mark.parametrize("command", [bytes([Op.FLUSH]), bytes([Op.CALL]), pack_set(b"k", bytes(5000)), b""])
def test_the_commit_of_a_command_that_may_be_slow_is_told_at_once(command):
    assert has_applied_soon(*after_a_heartbeat(), command)


def test_so_is_that_of_any_command_of_a_subclass():
    assert has_applied_soon(*after_a_heartbeat(Subclass))


def test_so_is_that_of_any_command_of_a_wrapper():
    assert has_applied_soon(*after_a_heartbeat(is_wrapped=True))


def test_no_command_of_a_large_store_is_quick():
    machine = KeyValueMachine()
    assert machine.are_quick([SET]) and not machine.are_quick([SET] * 17)
    machine.apply(1, [pack_set(b"%d" % number, bytes(1 << 20)) for number in range(32)], 0)
    assert not machine.are_quick([SET])


def test_a_follower_with_a_subscriber_is_told_at_once():
    assert has_applied_soon(*after_a_heartbeat(prepare=lambda machine: setattr(machine, "notify", lambda *_: None)))


def test_a_write_at_a_follower_does_not_wait_for_a_tick():
    cluster, _, follower = after_a_heartbeat()
    written = Outcome(follower.propose(SET))
    cluster.run(SOON_S)
    assert written.fired == [True]


def test_nor_does_a_read_at_a_follower_right_after_a_write():
    cluster, leader, follower = after_a_heartbeat(read_lease=100)
    reads = []
    leader.propose(SET).addCallback(lambda _: reads.append(Outcome(follower.read(bytes([Query.GET]) + b"k"))))
    cluster.run(SOON_S)
    assert reads[0].fired == [b"v"]
