"""Simulated clusters whose commands take time, so that `max_replay_time` causes snapshots."""

from __future__ import annotations

from tests.support.simulated_deployments import World
from tests.support.simulated_plugins import HashedPluginWorld, PluginWorld
from tests.support.timed_worlds import CALM, TimedWorld

COMMAND_S = 0.2
DEFAULTS = {"max_replay_time": 3000, "log_keep_entries": 10_000}


class Working:
    """Mix this into a `World`."""

    timing = CALM

    def __init__(self, **options):
        super().__init__(**{**self.timing, **DEFAULTS, **options})
        self.with_other_hosts()
        for server in self.cluster.servers.values():
            server.apply_seconds = COMMAND_S

    def work(self, seconds, amount=1):
        """Sell until each server has spent this long on it."""
        for _ in range(round(seconds / COMMAND_S)):
            self.sell(amount, *filter(self.serves, self.up()))
            self.run(COMMAND_S / 2)

    def roles(self):
        """Return the leader, and then the followers."""
        leader = self.cluster.elect().raft.server_id
        return leader, *(name for name in self.up() if name != leader)

    def extra_of(self, name):
        """Return the metadata of the server's marked snapshot, or None."""
        return next((each.meta for each in self.node(name)._store.snapshots.kept() if each.meta.extra), None)

    def with_extras(self):
        return [name for name in self.up() if self.extra_of(name)]

    def files_of(self, name, part):
        return [each for each in self.cluster.servers[name].disk.file_names() if part in each]

    def replay_s(self):
        return max(node.status().snapshots.replay_s for node in self.cluster.running())

    def sentences(self, name, code):
        return [each.sentence for each in self.node(name).reasons() if each.code == code]

    def start_again(self, *names, **environment):
        """Kill these servers if they run, and start them in this environment."""
        self.kill(*(name for name in names if name in self.up()))
        for name in names:
            self.environment[name] = environment
            self.start(name)

    def wait_for_service(self, seconds=60):
        self.wait(lambda: all(map(self.serves, self.up())), seconds)


class Typed(Working, World):
    pass


class Hashed(Working, HashedPluginWorld):
    pass


class Unprotected(Working, PluginWorld):
    def __init__(self, **options):
        super().__init__(protected=False, **options)


class Unhashed(Working, TimedWorld):
    timing = {}
