"""A row of the policy is all that a cause of snapshots needs."""

import errno

import pytest

from tests.support.machine_kinds import HASHED
from tests.support.simulated_deployments import visible_code  # noqa: F401
from tests.support.working_worlds import files_of, with_extras, work, working_world
from txraft.deploy.rules import snapshots as rows
from txraft.node.snapshots import policy
from txraft.node.snapshots.policy import Cause, Kind, Obstacle, OnFailure

RAINING = Obstacle("it is raining")


@pytest.fixture
def world():
    world = working_world(size=1, max_replay_time=60_000)
    world.sell(1)
    return world


@pytest.fixture
def keeper(world):
    return world.node("s1").snapshots


def run(world, keeper, cause):
    keeper.begin(cause)
    world.wait(lambda: not keeper.is_taking)


def test_each_obstacle_has_a_condition(keeper):
    obstacles = {each for module in (policy, rows) for each in vars(module).values() if isinstance(each, Obstacle)}
    assert obstacles == keeper.conditions.keys()


@pytest.mark.parametrize("cell", ["obstacles", "delays"])
def test_a_snapshot_begins_only_when_its_obstacle_is_gone(world, keeper, cell):
    cause, refusals = Cause(**{cell: (RAINING,)}), []
    keeper.conditions[RAINING] = lambda raft: True
    keeper.take(cause).addErrback(lambda failure: refusals.append(failure.getErrorMessage()))
    run(world, keeper, cause)
    assert (keeper.newest_index, refusals) == (0, ["it is raining"])
    keeper.conditions[RAINING] = lambda raft: False
    run(world, keeper, cause)
    assert keeper.timed.regular_index == keeper.newest_index > 0


@pytest.mark.parametrize("awaits_check", [False, True])
def test_a_timed_snapshot_replaces_the_one_before_and_leaves_the_regular_one(world, keeper, awaits_check):
    run(world, keeper, policy.REQUEST)
    regular_index = keeper.newest_index
    for _ in range(2):
        world.sell(1)
        index = world.node("s1").raft.applied_index
        run(world, keeper, Cause(Kind.TIMED, awaits_check))
        assert [each.meta.last_index for each in keeper._store.kept()] == [index, regular_index]
    assert keeper.timed.regular_index == regular_index


@pytest.mark.parametrize(("cell", "is_kept"), [("obstacles", False), ("delays", True)])
def test_only_an_obstacle_aborts_a_snapshot_that_awaits_a_check(world, keeper, cell, is_kept):
    keeper.conditions[RAINING] = lambda raft: keeper.is_taking
    run(world, keeper, Cause(Kind.TIMED, awaits_check=True, **{cell: (RAINING,)}))
    assert bool(keeper.newest_index) == bool(files_of(world, "s1", "snapshots/")) == is_kept


RAISED = {
    OnFailure.REPORT: policy.FAILED_LATELY,
    OnFailure.BACK_OFF: policy.BACKING_OFF,
    OnFailure.GIVE_UP: policy.GIVEN_UP,
}


@pytest.mark.parametrize("on_failure", OnFailure)
def test_a_failure_raises_the_obstacle_of_its_row(world, keeper, on_failure):
    world.cluster.servers["s1"].disk.fail("create", error=errno.ENOSPC, under="/data/snapshots")
    run(world, keeper, Cause(Kind.TIMED, on_failure=on_failure))
    raft = world.node("s1").raft
    assert {row for row, each in RAISED.items() if keeper.first_of([each], raft)} == {on_failure} - {OnFailure.IGNORE}
    assert bool(keeper.status().taking.failure) == (on_failure is OnFailure.REPORT)


@pytest.mark.parametrize("cannot_restore", [False, True])
def test_after_a_failed_restore_the_replay_time_causes_no_snapshot(cannot_restore):
    """The server may have started with new code that has digests, which ends the timed checks."""
    world = working_world(HASHED, size=1, max_replay_time=100)
    world.node("s1").timed_start.cannot_restore = cannot_restore
    work(world, 1)
    world.run(3)
    assert bool(with_extras(world)) != cannot_restore
