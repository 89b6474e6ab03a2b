"""A simulated cluster of a plugin without digests, whose hosts have environments and clocks of their own."""

from __future__ import annotations

from tests.support.machine_kinds import PLUGIN
from tests.support.simulated_deployments import World
from txraft.interfaces import SnapshotWay

CALM = {"heartbeat_rate": 400, "min_election_timeout": 750, "max_election_timeout": 1000}
"""Fewer ticks make the many idle seconds cheap."""


class ForkedSnapshots:
    """
    The option `forks` of a `World`. Each snapshot is taken as in a forked child, and starts with one more chunk.

    :ivar extra: returns that chunk, from the server's name and its time in seconds.
    :ivar calls: the server of each call of `snapshot`.
    """

    def __init__(self, extra=None):
        self.extra, self.calls, self._slept_s = extra or (lambda name, now_s: b""), [], 0.0

    def adapt(self, machine, name, clock):
        snapshot = machine.snapshot

        def snapshot_here():
            self.calls.append(name)
            slept_s, self._slept_s = self._slept_s, 0.0
            return [self.extra(name, clock.seconds() + slept_s), *snapshot()]

        machine.snapshot, machine.restore = snapshot_here, lambda chunks: type(machine).restore(machine, chunks[1:])

    def attach(self, server):
        server.witness.snapshot_way = SnapshotWay.FORK
        server.node.replicas.timed.sleep = self._sleep

    def _sleep(self, seconds):
        self._slept_s += seconds


def timed_world(seed=0, extra=None, **options):
    return World(seed, kind=PLUGIN, forks=ForkedSnapshots(extra), **CALM, **options).with_other_hosts()


def is_saved(world):
    """Return whether each running server has all its commands in a snapshot."""
    return all(node.snapshots.newest_index >= node._state.changed_index for node in world.cluster.running())


def sell_and_save(world, amount):
    total = world.sell(amount)
    world.totals()
    world.wait(lambda: is_saved(world))
    world.run(0.5)
    return total
