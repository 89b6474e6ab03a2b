"""A start in the wrong environment can be taken back, although `max_replay_time` causes frequent snapshots."""

import pytest

from tests.support.machine_kinds import HASHED, TYPED, UNPROTECTED
from tests.support.simulated_deployments import visible_code  # noqa: F401
from tests.support.tills import capped, priced, stamped
from tests.support.working_worlds import roles, wait_for_service, with_extras, work, working_world
from txraft.deploy import timed_snapshots
from txraft.deploy.tracked_state import TrackedState
from txraft.parts.coordinator import Coordinator
from txraft.typed.state_machine import TypedStateMachine

pytestmark = pytest.mark.gate


def saving(world):
    """Work for two snapshots, and return the servers that have taken one."""
    wait_for_service(world)
    work(world, 7)
    return with_extras(world)


def sell_after_a_digest(world):
    world.sell(1)
    world.run(4)
    world.sell(1)
    world.run(0.5)


def crash_before_checksums(world, names):
    """Kill all servers after a sale for which these have no checksums."""
    behind = {name: {**world.notes[name].slots} for name in names}
    world.sell(20)
    world.run(0.1)
    world.kill(*world.ids)
    for name, slots in behind.items():
        world.notes[name].slots = slots


@pytest.mark.parametrize(("kind", "size"), [(HASHED, 1), (HASHED, 3), (UNPROTECTED, 3)])
def test_after_a_crash_of_all_a_plugin_waits_whatever_work_follows(kind, size, monkeypatch):
    monkeypatch.setattr(timed_snapshots, "RESTART_DELAY_S", 30)
    world = working_world(kind, size=size)
    sell_after_a_digest(world)
    world.start_again(*world.ids)
    assert not saving(world)
    world.wait(lambda: len(with_extras(world)) == size, 30)


@pytest.mark.parametrize("kind", [TYPED, HASHED, UNPROTECTED])
def test_a_clean_restart_of_all_needs_none(kind):
    world = working_world(kind)
    sell_after_a_digest(world)
    world.stop(*world.ids)
    world.start_again(*world.ids)
    assert len(saving(world)) == 3


@pytest.mark.parametrize("size", [1, 3])
@pytest.mark.parametrize("has_unanswered_call", [False, True])
def test_checksums_that_match_do_not_end_it(size, has_unanswered_call):
    world = working_world(size=size, code=priced)
    sell_after_a_digest(world)
    if has_unanswered_call:
        crash_before_checksums(world, world.ids)
    world.start_again(*world.ids)
    assert not saving(world)


@pytest.mark.parametrize("size", [1, 3])
@pytest.mark.parametrize("kind", [TYPED, HASHED])
def test_a_digest_after_the_last_command_ends_it(kind, size):
    world = working_world(kind, size=size)
    world.sell(1)
    world.run(4)
    world.start_again(*world.ids)
    assert len(saving(world)) == size


@pytest.mark.full
@pytest.mark.parametrize("size", [1, 3])
@pytest.mark.parametrize("has_checksums", [False, True])
def test_a_wrong_replay_is_taken_back_after_much_work(size, has_checksums):
    world = working_world(size=size, code=priced)
    world.sell(0)
    world.run(4)
    crash_before_checksums(world, () if has_checksums else world.ids)
    world.start_again(*world.ids, price="2")
    assert world.sell(0) == 40
    work(world, 7, amount=0)
    assert not with_extras(world)
    world.start_again(*world.ids)
    world.wait(world.all_refuse)
    code = world.refusal("s1").partition("--set accept_changed_code=")[2].split()[0].strip("`.,")
    world.kill("s1")
    world.start("s1", accept_changed_code=code)
    assert world.sell(0) == 20


def test_a_call_without_a_result_verifies_nothing():
    world, answers = working_world(size=1, code=stamped), []
    sell_after_a_digest(world)
    world.network.client(60, stamped.Till, servers="s1:1").call(stamped.Till.tip, (), {}, answers.append)
    world.wait(lambda: answers)
    world.start_again("s1", price="1")
    assert not saving(world)


def test_the_server_with_the_only_checksums_may_start_late():
    world = working_world(code=priced)
    sell_after_a_digest(world)
    leader, *followers = roles(world)
    crash_before_checksums(world, followers)
    world.start_again(*followers, limit="10")
    assert not saving(world)
    world.start_again(leader, limit="10")
    world.wait(lambda: world.refusal(leader))
    work(world, 5)
    assert not with_extras(world)


@pytest.mark.parametrize("have_peers_crashed", [False, True])
def test_only_a_check_with_a_peer_that_has_kept_running_ends_it(have_peers_crashed):
    world = working_world(HASHED)
    sell_after_a_digest(world)
    *peers, crashed = roles(world)
    world.start_again(crashed, *peers * have_peers_crashed)
    assert (crashed in saving(world)) != have_peers_crashed


def test_a_check_from_before_the_crash_is_no_news():
    world = working_world(HASHED)
    sell_after_a_digest(world)
    *_, crashed = roles(world)
    world.node(roles(world)[0]).replicas.checks.append_if_due = lambda *facts: None
    world.start_again(crashed)
    wait_for_service(world)
    world.run(3)
    assert world.node(crashed)._state.verification.replay.snapshot_delay


def test_a_deployment_that_changes_results_ends_it():
    world = working_world()
    for name in "s1", "s2":
        world.stop(name)
        work(world, 0.4, amount=5000)
        world.start(name, capped)
        work(world, 2, amount=5000)
    world.kill("s3")
    world.wait(lambda: world.all_serve(capped))
    assert len(saving(world)) == 2


@pytest.mark.parametrize("kind", [TYPED, HASHED])
def test_a_second_wrong_start_is_not_verified_by_the_first(kind):
    world = working_world(kind, code=priced if kind is TYPED else None)
    world.sell(20)
    world.start_again(*world.ids, price="2")
    world.sell(0)
    world.run(5)
    world.start_again(*world.ids, price="2")
    assert not saving(world)


def test_an_unprotected_server_that_has_missed_the_crash_waits_too():
    world = working_world(UNPROTECTED)
    world.sell(1)
    world.stop(roles(world)[1])
    work(world, 1)
    world.start_again(*world.ids)
    assert not saving(world)


def test_a_built_in_machine_needs_none():
    assert not TrackedState(TypedStateMachine(Coordinator)).has_users_code
    assert TrackedState(TypedStateMachine(priced.Till)).has_users_code
