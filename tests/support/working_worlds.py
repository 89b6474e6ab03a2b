"""Simulated clusters whose commands take time, so that `max_replay_time` causes snapshots."""

from __future__ import annotations

from tests.support.machine_kinds import TYPED
from tests.support.simulated_deployments import World
from tests.support.timed_worlds import CALM

COMMAND_S = 0.2
DEFAULTS = {"max_replay_time": 3000, "log_keep_entries": 10_000}


def working_world(kind=TYPED, **options):
    """Return a world in which each command takes `COMMAND_S`."""
    world = World(kind=kind, **CALM | DEFAULTS | options).with_other_hosts()
    for server in world.cluster.servers.values():
        server.apply_seconds = COMMAND_S
    return world


def work(world, seconds, amount=1):
    """Sell until each server has spent this long on it."""
    for _ in range(round(seconds / COMMAND_S)):
        world.sell(amount, *filter(world.serves, world.up()))
        world.run(COMMAND_S / 2)


def roles(world):
    """Return the leader, and then the followers."""
    leader = world.leader()
    return leader, *(name for name in world.up() if name != leader)


def extra_of(world, name):
    """Return the metadata of the server's marked snapshot, or None."""
    return next((each.meta for each in world.node(name)._store.snapshots.kept() if each.meta.extra), None)


def with_extras(world):
    return [name for name in world.up() if extra_of(world, name)]


def files_of(world, name, part):
    return [each for each in world.cluster.servers[name].disk.file_names() if part in each]


def wait_for_service(world, seconds=60):
    world.wait(lambda: all(map(world.serves, world.up())), seconds)
