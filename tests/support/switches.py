"""Slow simulated clusters in the middle of a rollout. s3 is the last server with the old code."""

from __future__ import annotations

from tests.support.machine_kinds import TYPED
from tests.support.nodes import Outcome
from tests.support.simulated_deployments import World
from tests.support.tills import capped, first
from tests.support.timed_worlds import CALM
from txraft.client.driver import result_of

STANDBYS = "s1", "s2"
LARGE_SALE = 5000
"""`first` and `capped` compute different states from this amount."""
NEW_FILES = {"notes": "new"}
"""This change has no effect on the results."""


def rollout_world(kind=TYPED, **options):
    """Return a slow world after its first sale. Its hosts have a file that `start_changed` can change."""
    files = {name: {"notes": "old"} for name in ("s1", "s2", "s3", "s4")}
    world = World(kind=kind, slow=True, files=files, **CALM | options)
    world.sell(1)
    return world


def start_changed(world, name, files=NEW_FILES):
    """Start a server with `capped` in place of `first`. Any other code gets these dependencies instead."""
    if world.codes[name] is first:
        world.codes[name] = capped
    else:
        world.files[name] = {**files}
    world.start(name)


def put_on_standby(world, *names, files=NEW_FILES):
    for name in names:
        world.stop(name)
        start_changed(world, name, files)
        world.wait(lambda name=name: world.is_ready(name))


def compare(world):
    """Return the result of `raftctl check`."""
    outcome = Outcome(world.cluster.elect().replicas.check())
    world.wait(lambda: outcome.fired)
    return outcome.value


def before_switch(world, digest_s=3, amount=1, is_idle=False, **times):
    """Put s1 and s2 on standby, sell `amount`, and compare. Unless `is_idle`, a sale makes that check stale."""
    put_on_standby(world, *STANDBYS)
    world.sell(amount, "s3")
    world.set_times(digest_s=digest_s, **times)
    compare(world)
    if not is_idle:
        world.sell(1, "s3")
    world.run(0.5)
    return world


def signal(world):
    """Send SIGTERM to s3, and wait until it has chosen how to pass its state on."""
    hand_over = world.node("s3").deployments.hand_over
    world.begin_stop("s3")
    world.wait(lambda: hand_over.is_handing_over, 5)
    return world


def last_stop(world):
    """Return the `Job` of s3's stop, after `signal`."""
    return world.jobs_of("stop", "s3")[-1]


def wait_for_exit(world):
    """Return how many seconds the stop of s3 has taken."""
    world.wait(lambda: last_stop(world).has_ended, 100)
    return last_stop(world).seconds


def since_signal(world, kind, *names):
    return world.jobs_of(kind, *names, since=last_stop(world).began_at)


def finish_switch(world):
    """Wait until a successor serves. It must have each acknowledged sale, without a replay with the old code."""
    wait_for_exit(world)
    world.wait(lambda: any(map(world.serves, world.up())), 5)
    total = max(world.told.values())
    assert world.sell(1, *filter(world.serves, world.up())) > total
    assert not any(kept.replays for kept in world.kept.values())


def switch(world):
    finish_switch(signal(world))


def ask(world, client, method, *arguments, within_s=1):
    """Return the result of a typed call, or raise its error."""
    outcomes = []
    client.call(method, arguments, {}, outcomes.append)
    world.wait(lambda: outcomes, within_s)
    return result_of(method, outcomes[0])
