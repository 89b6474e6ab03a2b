"""A plugin's code does no harm before it is active, and a harmless edit replaces no state."""

import pytest

from tests.support.machine_kinds import HASHED, PLUGIN
from tests.support.simulated_deployments import World, visible_code  # noqa: F401
from tests.support.tills import (
    plain,
    plain_capped,
    plain_failing,
    plain_hashed,
    plain_reformatted,
    plain_reworded,
)
from txraft.errors import MachineError, Refusal, SnapshotRefused

pytestmark = pytest.mark.gate


def machine_of(world, name):
    return world.cluster.servers[name].machine


def has_failed(world, name):
    return "KeyError" in getattr(world.reasons(name).get("code_differs"), "sentence", "")


def with_failed_standbys(*names, **settings):
    world = World(kind=PLUGIN, **settings).with_other_hosts()
    world.sell(20)
    for name in names:
        world.deploy(name, plain_failing)
    assert world.sell(5000, names[0]) == 5020
    world.wait(lambda: all(has_failed(world, name) for name in names))
    return world


# -- a release that raises


def test_the_old_code_serves_on_through_two_standbys_that_have_raised():
    world = with_failed_standbys("s1", "s2")
    assert [world.sell(5000, name) for name in world.ids] == [10020, 15020, 20020]
    reason = world.reasons("s1")["code_differs"]
    assert (reason.is_out, "plain_failing.py:" in reason.sentence, "secret" in reason.sentence) == (True, True, False)
    assert world.node("s3").rollout.outlook(1) == (0, ["s3"])
    for name in ("s1", "s2"):
        world.deploy(name, plain)
    world.check(plain)


def test_a_standby_that_has_raised_gives_no_result_of_its_own():
    world, outcomes = with_failed_standbys("s1", "s2"), []
    machine_of(world, "s3").query = lambda request: iter([])
    world.node("s1").read(b"").addBoth(outcomes.append)
    world.wait(lambda: outcomes)
    assert outcomes[0].check(Refusal)


@pytest.mark.full
def test_code_that_has_raised_becomes_active_only_after_a_restart():
    world = with_failed_standbys("s1", "s2")
    old = world.active("s3")
    world.stop("s3")
    world.run(20)
    assert [(world.active(name), has_failed(world, name)) for name in world.up()] == [(old, True)] * 2
    assert "an operator must act" in str(world.node("s1").rollout.refusal(world.node("s1").raft))
    for name in ("s1", "s2"):
        world.stop(name)
        world.start(name)
    assert world.sell(5000) == 6020


def test_a_standby_that_has_raised_serves_once_the_others_have_activated_its_code():
    world = with_failed_standbys("s1")
    for name in ("s2", "s3"):
        world.deploy(name, plain_failing)
    world.check(plain_failing)
    assert (world.totals(), world.reasons("s1")) == ([5021] * 3, {})


def test_a_standby_that_has_raised_keeps_its_log_short():
    world = with_failed_standbys("s1", "s2", snapshot_log_bytes=1000)
    for _ in range(100):
        world.sell(1)
    world.wait(lambda: world.node("s1").snapshots.newest_index > 50)
    assert has_failed(world, "s1")


@pytest.mark.parametrize("has_copies", [True, False])
def test_a_state_with_skipped_commands_never_becomes_the_clusters(has_copies):
    world = World(kind=PLUGIN, size=1, has_copies=has_copies).with_other_hosts()
    assert [world.sell(20), world.sell(5000)] == [20, 5020]
    world.kill("s1")
    world.start("s1", plain_failing)
    world.run(20)
    assert (world.serves("s1"), has_failed(world, "s1")) == (False, True)
    world.stop("s1")
    # With a copy, the old code has put the fatal command into a snapshot.
    world.start("s1", plain_failing if has_copies else plain)
    assert (world.sell(1), world.alarms()) == (5021, [])


def test_an_equal_digest_confirms_no_state_with_skipped_commands():
    world = World(kind=HASHED).with_other_hosts()
    world.sell(20)
    world.deploy("s1", plain_reformatted)
    machine_of(world, "s1").sell = lambda *sale: 1 / (plain.Till.sell(machine_of(world, "s1"), *sale) * 0)
    world.sell(5000, "s2")
    state = world.node("s1")._state
    world.wait(lambda: state.failure)
    first_index = state.provenance.unconfirmed_index
    world.wait(lambda: world.node("s1")._state.verification.comparison.last.index > first_index)
    assert (state.verification.comparison.last.is_equivalent, state.provenance.unconfirmed_index) == (True, first_index)


def test_the_active_code_that_raises_still_stops_its_server():
    world = World(kind=PLUGIN, size=1, code=plain_failing)
    world.sell(20)
    world.begin_sale(world.client(timeout_s=1), 1)
    node = world.node("s1")
    world.wait(lambda: node.failure)
    assert isinstance(node.failure, MachineError)


# -- a new format of snapshots


def with_confirmed_standbys(*names, **settings):
    world = World(kind=HASHED, **settings)
    world.sell(20)
    for name in names:
        world.deploy(name, plain_reformatted)
    for _ in range(30):
        world.sell(1)
    world.wait(lambda: not any(world.node(name).replicas.is_unconfirmed for name in names))
    return world


def test_a_new_format_can_be_taken_back():
    world = with_confirmed_standbys("s1")
    refusals = []
    world.node("s1").snapshots.take().addErrback(lambda failure: refusals.append(failure.type))
    world.deploy("s1", plain_hashed)
    world.check(plain_hashed)
    assert refusals == [SnapshotRefused]


def test_two_standbys_with_a_new_format_survive_the_last_old_server():
    world = with_confirmed_standbys("s1", "s2", snapshot_log_bytes=1000)
    total = world.sell(5000)
    world.kill("s3")
    assert (world.sell(1), world.alarms()) == (total + 1, [])


def test_a_confirmed_standby_takes_the_leaders_snapshot_when_one_is_due():
    world = with_confirmed_standbys("s1")
    keeper, index = world.node("s1").snapshots, world.node("s1")._state.changed_index
    keeper.taker.due_bytes, keeper._due_for = lambda: 500, (-1, -1)
    world.wait(lambda: keeper.status().received)
    assert (keeper.newest_index >= index, world.node("s1").replicas.is_unconfirmed) == (True, False)


def test_a_confirmed_standby_shares_its_state_if_a_majority_with_other_code_needs_it():
    world = World(kind=PLUGIN, size=3).with_other_hosts()
    assert [world.sell(20), world.sell(5000)] == [20, 5020]
    world.totals()
    world.kill(*world.ids)
    world.start("s1", plain_reworded)
    world.has_copies = False
    for name in ("s2", "s3"):
        world.kept[name].copies.clear()
        world.start(name, plain_capped)
    assert (world.sell(5000), world.alarms()) == (6020, [])


# -- a harmless edit


def test_a_crash_and_a_harmless_edit_keep_what_the_service_has_set_up(monkeypatch):
    # The children's 12 and the server's 21 have the same bytes in another order.
    monkeypatch.setattr(plain.Till, "most", 12)
    world = World(kind=PLUGIN, size=1).with_other_hosts()
    machine_of(world, "s1").most = 21
    assert world.sell(5000) == 21
    world.kill("s1")
    world.start("s1", plain_reworded)
    machine_of(world, "s1").most = 21
    assert (world.sell(1), machine_of(world, "s1").restores) == (22, 0)


def test_a_switch_to_code_that_has_computed_the_same_state_restores_nothing():
    world = World(kind=PLUGIN)
    for name in world.ids:
        world.sell(5000)
        world.deploy(name, plain_reworded)
    world.check(plain_reworded)
    assert [machine_of(world, name).restores for name in world.ids] == [1, 1, 1]
