"""A rollout raises `version` while the state has a record whose class the active version's schema doesn't list."""

import pytest

from tests.support.simulated_deployments import World, visible_code  # noqa: F401
from tests.support.tills import gifted, gifted_later, listing
from txraft.deploy.replicas import digests
from txraft.deploy.replicas.confirmation import Result

pytestmark = pytest.mark.gate


def with_unlisted_record():
    world = World(code=listing)
    for name in world.ids:
        world.deploy(name, gifted)
    world.check(gifted)
    return world


def restart_behind(world, name, code):
    """Restart a server after a sale, so that the new code must apply a command."""
    world.stop(name)
    world.sell(1)
    world.start(name, code)


@pytest.mark.parametrize("inline_bytes", [digests.INLINE_BYTES, -1], ids=["inline", "forked"])
def test_the_rollout_proceeds_and_the_switch_copies_the_state(monkeypatch, inline_bytes):
    monkeypatch.setattr(digests, "INLINE_BYTES", inline_bytes)
    world = with_unlisted_record()
    for name in ("s1", "s2"):
        restart_behind(world, name, gifted_later)
        world.wait(lambda name=name: world.is_ready(name), 10)
        assert world.node(name)._state.verification.comparison.last.result is Result.INCOMPARABLE
        assert world.node(name).replicas.is_unconfirmed
    world.deploy("s3", gifted_later)
    world.check(gifted_later)
    assert [world.node(name).snapshots.status().received for name in ("s1", "s2")] == [1, 1]
    assert (world.alarms(), [kept.replays for kept in world.kept.values()]) == ([], [0, 0, 0])


def test_the_old_code_replays_the_log_if_its_last_server_crashes():
    world = with_unlisted_record()
    for name in ("s1", "s2"):
        restart_behind(world, name, gifted_later)
        world.wait(lambda name=name: world.is_ready(name), 10)
    world.kill("s3")
    world.check(gifted_later)
    assert (world.alarms(), any(kept.replays for kept in world.kept.values())) == ([], True)


def test_a_standby_whose_digest_fails_for_a_different_reason_does_not_become_ready():
    world = World(code=listing)
    restart_behind(world, "s1", gifted)
    world.cluster.servers["s1"].machine.digest = lambda progress: len(None)
    world.wait(lambda: world.node("s1")._state.verification.comparison.last.result is Result.FAILED)
    world.run(2)
    assert not world.is_ready("s1")
