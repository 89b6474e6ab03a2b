"""A simulated cluster of a plugin without digests, whose hosts have environments and clocks of their own."""

from __future__ import annotations

from tests.support.simulated_plugins import PluginWorld
from tests.support.tills import plain
from txraft.deploy.replicas.status import alarm_of
from txraft.interfaces import SnapshotWay

CALM = {"heartbeat_rate": 400, "min_election_timeout": 750, "max_election_timeout": 1000}
"""Fewer ticks make the many idle seconds cheap."""


class TimedWorld(PluginWorld):
    """
    :ivar limits: by server, the largest amount that counts. A machine reads it at its start.
    :ivar extra: returns one more chunk for a snapshot, from the server's name and its time in seconds.
    :ivar calls: the server of each call of `snapshot`.
    """

    def __init__(self, seed=0, code=plain, extra=lambda name, now_s: b"", limits=(), **options):
        self.extra, self.limits, self.calls, self._slept_s = extra, dict(limits), [], 0.0
        super().__init__(seed, code, **CALM, **options)
        self.with_other_hosts()

    def build(self, code):
        machine = super().build(code)
        machine.restore = lambda chunks: type(machine).restore(machine, chunks[1:])
        return machine

    def new_machine(self, name, code=None):
        machine = super().new_machine(name, code)
        machine.most = self.limits.get(name, machine.most)
        snapshot = machine.snapshot

        def snapshot_here():
            self.calls.append(name)
            slept_s, self._slept_s = self._slept_s, 0.0
            return [self.extra(name, self.cluster.clock.seconds() + slept_s), *snapshot()]

        machine.snapshot = snapshot_here
        return machine

    def start(self, name, code=None, **settings):
        super().start(name, code, **settings)
        self.cluster.servers[name].witness.snapshot_way = SnapshotWay.FORK
        self.node(name).replicas.timed.sleep = self._sleep

    def _sleep(self, seconds):
        self._slept_s += seconds

    def restart(self, *names):
        """Kill these servers' processes, and start them again. Their hosts keep all writes."""
        for name in names:
            self.cluster.crash(name, keep="all")
        for name in names:
            self.start(name)
        self.wait(lambda: all(map(self.serves, names)))

    def leader(self):
        self.wait(lambda: any(node.raft.leader_id == node.raft.server_id for node in self.cluster.running()))
        return next(name for name in self.up() if self.node(name).raft.leader_id == name)

    def snapshots_of(self, name):
        return [each.meta.last_index for each in self.node(name)._store.snapshots.kept()]

    def is_saved(self):
        """Return whether each running server has all its commands in a snapshot."""
        return all(node.snapshots.newest_index >= node._state.changed_index for node in self.cluster.running())

    def sell_and_save(self, amount):
        total = self.sell(amount)
        self.totals()
        self.wait(self.is_saved)
        self.run(0.5)
        return total

    def differences(self):
        """Return what any server's health says about differing states."""
        return sorted({each for node in self.cluster.running() for each in alarm_of(node.status().comparison)})

    def ask(self, request):
        """Return the outcome of an operator's request, such as `lambda replicas: replicas.check()`."""
        found = []
        request(self.node(self.leader()).replicas).addBoth(found.append)
        self.wait(lambda: found)
        return found[0]
