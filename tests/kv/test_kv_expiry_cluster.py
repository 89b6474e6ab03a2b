"""Keys that end in simulated clusters. The simulator checks that all replicas have the same state at each entry."""

from __future__ import annotations

import random
from collections.abc import Callable, Sequence
from typing import Any

import pytest
from zope.interface import implementer

from tests.support.seeds import seeds
from txraft.interfaces import IStateMachine
from txraft.kv.plugin import KeyValuePlugin
from txraft.kv.store.entries import GET_PREFIX, Op, pack_fields, pack_set
from txraft.kv.store.machine import KeyValueMachine
from txraft.node import RaftNode
from txraft.testing.world.cluster import Cluster

pytestmark = pytest.mark.gate

LATE_S = 0.05
"""A key may end this much late: a tick, one message, and a commit."""


def set_key(cluster: Cluster, key: bytes, *options: bytes) -> None:
    propose(cluster, pack_fields(Op.CALL, [b"set if", key, b"1", *options]))


def propose(cluster: Cluster, command: bytes) -> object:
    results: list[object] = []
    cluster.elect().propose(command).addCallback(results.append)
    assert cluster.run_until(lambda: bool(results), 5)
    cluster.run(0.005)
    return results[0]


def keys_of(cluster: Cluster) -> list[int]:
    """Return how many keys each running server has."""
    return [len(server.machine._state) for server in cluster.servers.values() if server.node is not None]


def started(**options: Any) -> Cluster:
    cluster = Cluster(machine=KeyValueMachine, **options)
    cluster.start()
    cluster.elect()
    cluster.run(2)
    return cluster


@pytest.mark.parametrize("day_s", [86400, -86400])
def test_wall_clocks_that_jump_end_no_key(day_s: int) -> None:
    cluster = started()
    set_key(cluster, b"a", b"PX", b"700")
    [server_id, *_] = cluster.ids
    cluster.servers[server_id].wall_shift_ms = day_s * 500
    propose(cluster, pack_set(b"b", b"1"))
    for server in cluster.servers.values():
        server.wall_shift_ms = day_s * 1000
    cluster.run(0.7 - LATE_S)
    assert keys_of(cluster) == [2, 2, 2]
    cluster.run(2 * LATE_S + 0.1)
    assert keys_of(cluster) == [1, 1, 1]
    last_index = cluster.elect().status().applied_index
    cluster.run(60)
    assert cluster.elect().status().applied_index == last_index, "nothing is written while no key ends"


def test_a_failure_of_all_servers_prolongs_a_key_by_a_minute_at_most() -> None:
    cluster = started()
    set_key(cluster, b"a", b"EX", b"130")
    cluster.run(100)
    for server_id in cluster.ids:
        cluster.crash(server_id)
    cluster.start()
    cluster.run(25)
    assert keys_of(cluster) == [1, 1, 1]
    cluster.run(70)
    assert keys_of(cluster) == [0, 0, 0]


@pytest.mark.full
@pytest.mark.parametrize("seed", seeds(1, 3))
def test_replicas_agree_at_each_entry_whatever_their_clocks_say(seed: int) -> None:
    rng, plugin = random.Random(seed), KeyValuePlugin()
    cluster = started(seed=seed, snapshot_log_bytes=2000)
    # No server's time of day is ahead of this for long, and time in the log never goes back.
    latest_ms, ended = 1_700_001_000_000, 0
    for step in range(400):
        key = b"k%d" % rng.randrange(25)
        options = rng.choice(
            ((b"PX", b"%d" % rng.randrange(1, 300)), (b"PXAT", b"%d" % (latest_ms + rng.randrange(3000))))
        )
        set_key(cluster, key, *options)
        propose(cluster, plugin.command(rng))
        before = max(keys_of(cluster))
        rng.choice(list(cluster.servers.values())).wall_shift_ms = rng.randrange(-(10**6), 10**6)
        cluster.run(rng.random() / 20)
        ended += max(keys_of(cluster)) < before
        if step % 40 == 39:
            server_id = rng.choice(cluster.ids)
            cluster.crash(server_id)
            cluster.run(0.3)
            cluster.start(server_id)
    # After that, no key has a deadline, so that no entry is on its way.
    cluster.run(5)
    cluster.check_replay()
    assert ended > 10
    assert len({tuple(server.machine.snapshot()) for server in cluster.servers.values()}) == 1


@implementer(IStateMachine)
class OldMachine:
    """What version 1 was: a machine without timers and without upgrades."""

    def __init__(self) -> None:
        self._machine = KeyValueMachine()
        self.apply, self.query = self._machine.apply, self._machine.query
        self.snapshot: Callable[[], Sequence[bytes]] = self._machine.snapshot
        self.restore = self._machine.restore


def test_keys_end_at_the_same_entry_during_and_after_an_upgrade() -> None:
    """Servers with the new version know the time earlier than others, and must not use it before all know it."""
    is_new = dict.fromkeys(("s1", "s2", "s3"), False)
    cluster = Cluster(machine_of=lambda server_id: KeyValueMachine() if is_new.get(server_id) else OldMachine())
    for server in cluster.servers.values():
        server.machine_id = "kv/1"
    cluster.start()
    cluster.run(2)
    propose(cluster, pack_set(b"old", b"1"))

    def version(node: RaftNode) -> int:
        return getattr(node.machine._machine, "version_in_force", 1)  # type: ignore[no-any-return]

    for server_id in is_new:
        assert {version(node) for node in cluster.running()} == {1}
        cluster.crash(server_id)
        is_new[server_id] = True
        cluster.servers[server_id].machine_id = "kv/4"
        cluster.start(server_id)
        cluster.run(3)
        propose(cluster, pack_set(b"old", b"2"))
        if server_id == "s2":
            cluster.node("s2").take_snapshot()
            cluster.run(1)
    assert cluster.run_until(lambda: {version(node) for node in cluster.running()} == {4}, 10)
    set_key(cluster, b"a", b"PX", b"700")
    cluster.run(0.7 - LATE_S)
    assert keys_of(cluster) == [2, 2, 2]
    cluster.run(2 * LATE_S + 0.1)
    assert keys_of(cluster) == [1, 1, 1]
    assert cluster.node("s1").machine.query(GET_PREFIX + b"old") == b"2"
