"""The last server with the old code copies its state. It, or its successor, is killed at each step."""

import pytest
from twisted.internet.defer import Deferred

from tests.support.simulated_deployments import visible_code  # noqa: F401
from tests.support.slow_rollouts import FEW_TICKS, KINDS, LEARNER, Rollout
from txraft.deploy.rules.facts import Replay

pytestmark = [pytest.mark.full, pytest.mark.background]

SUCCESSOR = "s1"
OTHER = "s2"
LAST = "s3"
STEPS = ["chosen", "writing", "written", "sending", "stored", "restoring", "restored", "checked", "transferred"]


def before_the_last_stop(kind, has_learner=False):
    """Return a rollout whose standbys have differed. The successor has the quicker link."""
    rollout = Rollout(kind, has_learner=has_learner, **FEW_TICKS)
    world = rollout.world
    world.set_times(digest_s=2.5)
    rollout.amounts[:] = [5000]
    rollout.start_clients(pause_s=1)
    for name in (SUCCESSOR, OTHER):
        world.stop(name)
        world.sell(5000)
        world.start(name, rollout.new)
        world.wait(lambda name=name: world.node(name).deployments.differs or not world.kind.has_digests)
    world.goes_on()
    world.set_times(snapshot_s=1, restore_s=4, transfer_s=1)
    world.set_times(OTHER, transfer_s=3)
    return rollout


def copy_until(world, step):
    last = world.node(LAST)
    successor = world.node(SUCCESSOR)
    stop = world.begin_stop(LAST)

    def has_run(kind, name, seconds):
        return any(world.now >= job.began_at + seconds for job in world.jobs_of(kind, name, since=stop.began_at))

    is_reached = {
        "chosen": lambda: last.deployments.hand_over.is_copying or not world.kind.has_digests,
        "writing": lambda: has_run("snapshot", LAST, 0.5),
        "written": lambda: last.snapshots.newest_index >= last._state.changed_index,
        "sending": lambda: has_run("transfer", SUCCESSOR, 0.7),
        "stored": lambda: successor.snapshots.newest_index >= last._state.changed_index,
        "restoring": lambda: has_run("restore", SUCCESSOR, 3),
        "restored": lambda: not successor._state.provenance.unconfirmed,
        "checked": lambda: has_run("digest", SUCCESSOR, 0) or not world.kind.has_digests,
        "transferred": lambda: successor.raft.leader_id == SUCCESSOR,
    }
    for each in STEPS[: STEPS.index(step) + 1]:
        assert world.cluster.run_until(is_reached[each], 5), f"the copy hasn't reached the step {each}"


@pytest.mark.parametrize("step", STEPS)
@pytest.mark.parametrize("kind", KINDS)
def test_the_standbys_go_on_if_the_last_server_is_killed(kind, step):
    rollout = before_the_last_stop(kind)
    world = rollout.world
    copy_until(world, step)
    world.kill(LAST)
    world.wait(lambda: world.all_serve(rollout.new), 30)
    assert bool(rollout.replays) == (STEPS.index(step) < STEPS.index("stored"))
    world.start(LAST, rollout.new)
    rollout.check()


@pytest.mark.parametrize("step", STEPS)
@pytest.mark.parametrize("kind", KINDS)
def test_no_server_replays_if_the_successor_is_killed_and_restarted(kind, step):
    rollout = before_the_last_stop(kind)
    world = rollout.world
    copy_until(world, step)
    world.kill(SUCCESSOR)
    world.run(1)
    world.start(SUCCESSOR)
    world.wait(lambda: not world.stopping and world.all_serve(rollout.new), 30)
    assert not rollout.replays
    world.start(LAST, rollout.new)
    rollout.check()


@pytest.mark.parametrize("kind", ["typed", "hashed"])
def test_the_clients_of_a_learner_with_the_old_code_do_not_outdate_the_copy(kind):
    rollout = before_the_last_stop(kind, has_learner=True)
    world = rollout.world
    copy_until(world, "restored")
    world.kill(LAST)
    world.wait(lambda: world.serves(SUCCESSOR), 5)
    assert not rollout.replays
    world.start(LAST, rollout.new)
    world.deploy(LEARNER, rollout.new)
    rollout.check()


@pytest.mark.parametrize("kind", KINDS)
def test_the_standbys_give_up_a_long_replay_if_the_last_server_has_only_stalled(kind):
    rollout = before_the_last_stop(kind)
    world = rollout.world
    for kept in world.kept.values():
        kept.replay = lambda *request: Deferred()
    copy_until(world, "writing")
    world.cluster.servers[LAST].be_busy(3)
    world.wait(lambda: all(world.node(name).replays.progress is Replay.RUNNING for name in (SUCCESSOR, OTHER)), 3)
    world.wait(lambda: world.serves(SUCCESSOR), 10)
    world.wait(lambda: not world.stopping)
    world.start(LAST, rollout.new)
    rollout.check()
