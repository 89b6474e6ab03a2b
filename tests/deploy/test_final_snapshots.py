"""The last server with a plugin's old code saves its state, although its successor's code is already active."""

import pytest

from tests.support.machine_kinds import HASHED, PLUGIN
from tests.support.simulated_deployments import World, visible_code  # noqa: F401
from tests.support.tills import plain_capped, plain_hashed, plain_reformatted
from txraft.deploy.rules.facts import Unconfirmed

pytestmark = pytest.mark.gate


def before_the_switch(world, code):
    """Leave s3 as the last server with the old code, and with a sale that none of its snapshots includes."""
    world.sell(20)
    for name in ("s1", "s2"):
        world.deploy(name, code)
    world.sell(5000)
    return world


def hand_over(world):
    """Begin to stop s3, and wait until it has applied its successor's `Activate`."""
    node, left = world.node("s3"), []
    node.leave().addCallback(left.append)
    world.wait(lambda: left and node._state.has_inactive_code)


def stop(world, name):
    """Stop a server, and return whether its newest snapshot includes its last command."""
    node = world.node(name)
    world.stop(name)
    assert node._state.changed_index
    return node.snapshots.newest_index >= node._state.changed_index


@pytest.mark.parametrize(
    ("kind", "code"),
    [(HASHED, plain_reformatted), (PLUGIN, plain_capped)],
    ids=["with digests", "without digests"],
)
def test_the_last_old_server_has_nothing_to_replay(kind, code):
    world = before_the_switch(World(kind=kind).with_other_hosts(), code)
    hand_over(world)
    assert stop(world, "s3")
    world.start("s3", code)
    world.wait(lambda: world.serves("s3"))
    assert (world.node("s3")._state.changed_index, world.totals()) == (0, [5020] * 3)
    world.check(code)


def test_the_final_snapshot_has_no_command_from_after_the_switch():
    world = before_the_switch(World(kind=HASHED), plain_reformatted)
    hand_over(world)
    assert world.sell(1, "s1") == 5021
    assert stop(world, "s3")
    saved = plain_hashed.Till()
    saved.restore([chunks for chunks in world.snapshots if b"v2" not in chunks][-1])
    assert saved.total == 5020


def test_the_old_code_can_start_from_the_final_snapshot():
    world = before_the_switch(World(kind=HASHED), plain_reformatted)
    assert stop(world, "s3")
    world.sell(1)
    world.start("s3", plain_hashed)
    world.wait(lambda: world.is_ready("s3"))
    assert (world.serves("s3"), world.totals()) == (False, [5021] * 3)
    world.deploy("s3", plain_reformatted)
    world.check(plain_reformatted)


def test_the_final_snapshot_repairs_the_other_servers_after_a_crash():
    world = before_the_switch(World(kind=HASHED, has_copies=False), plain_reformatted)
    assert stop(world, "s3")
    world.kill("s1", "s2")
    for name in world.ids:
        world.start(name, plain_reformatted)
    world.check(plain_reformatted)
    assert world.alarms() == []


def test_a_hand_over_without_a_switch_can_be_rolled_back():
    world = World(kind=HASHED, size=2)
    world.deploy("s1", plain_reformatted)
    world.sell(20)
    old = world.active("s2")
    assert stop(world, "s2")
    world.start("s2", plain_hashed)
    world.deploy("s1", plain_hashed)
    world.check(plain_hashed)
    assert (world.active("s2"), world.totals()) == (old, [21, 21])


def test_a_server_that_has_handed_over_saves_no_unconfirmed_state():
    world = before_the_switch(World(kind=HASHED), plain_reformatted)
    hand_over(world)
    state = world.node("s3")._state
    state.verification.applied_unconfirmed(state.changed_index, Unconfirmed.SOURCE)
    assert not stop(world, "s3")


def test_a_confirmed_standby_still_takes_no_final_snapshot():
    world = World(kind=HASHED)
    world.stop("s1")
    world.sell(20)
    world.start("s1", plain_reformatted)
    node = world.node("s1")
    world.wait(lambda: node._state.changed_index and not node.replicas.is_unconfirmed)
    assert not stop(world, "s1")
    world.start("s1", plain_hashed)
    world.check(plain_hashed)
