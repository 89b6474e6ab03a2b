"""An old command writes to what a new version adds, while a simulated cluster gets that version."""

import pytest

from tests.support.old_worlds import old_world
from tests.support.seeds import seeds
from tests.support.simulated_deployments import World, visible_code  # noqa: F401
from tests.support.tills import derived, listing, unguarded
from txraft.errors import SnapshotRefused
from txraft.node.upgrades import Upgrades
from txraft.user_code.fingerprint import code_of

pytestmark = pytest.mark.gate


def replica(world, name):
    return world.cluster.servers[name].machine


def common_state(world, code):
    """Wait for version 2, and return the machine of a server. All must have its state."""
    world.wait(lambda: all(replica(world, name).version_in_force == 2 for name in world.ids))
    world.check(code)
    states = [replica(world, name).digest(int) for name in world.ids]
    assert states == [states[0]] * len(states)
    assert not any(node.replicas.quarantined() for node in world.cluster.running())
    return replica(world, "s1").machine


def snapshots_received(world):
    return sum(node.snapshots.status().received for node in world.cluster.running())


def up_to_the_last_stop(code, amount):
    """Return a cluster in which the new code is active on two servers. The third is down."""
    world = World(code=listing)
    for name in ("s1", "s2"):
        world.deploy(name, code)
        world.sell(amount)
    world.stop("s3")
    world.wait(lambda: world.all_serve(code))
    return world


def test_a_call_that_the_old_code_has_answered_leaves_new_fields_at_their_defaults():
    world = up_to_the_last_stop(unguarded, 20)
    world.start("s3", unguarded)
    assert [sale.amount for sale in common_state(world, unguarded).sales] == [0, 0, 0]


def test_a_write_to_an_addition_is_kept_while_the_last_server_restarts():
    world = up_to_the_last_stop(unguarded, 20)
    world.sell(30)
    world.deploy("s1", unguarded)
    world.sell(40)
    world.start("s3", unguarded)
    till = common_state(world, unguarded)
    assert ([(sale.amount, sale.place) for sale in till.sales[2:4]], till.large) == ([(30, 1), (40, 2)], 2)


def test_a_server_that_has_missed_the_file_stops_and_its_code_never_takes_over():
    world = up_to_the_last_stop(unguarded, 1)
    world.sell(42)
    world.start("s3", listing)
    world.wait(lambda: world.node("s3").failure)
    assert "Install version 2" in str(world.node("s3").failure)
    world.kill("s3")
    world.stop("s1", "s2")
    for name in world.ids:
        world.start(name, unguarded)
    assert common_state(world, unguarded).sales[2].amount == 42


def test_nobody_serves_between_the_code_and_its_version(monkeypatch):
    """A leader has failed between the two entries, and the next one makes up for it."""
    world, append = World(code=listing), Upgrades.append_versions
    for name in ("s1", "s2"):
        world.deploy(name, unguarded)
    monkeypatch.setattr(Upgrades, "append_versions", lambda *_: None)
    world.stop("s3")
    number = world.begin_sale(world.client(), 30)
    world.run(3)
    assert world.active("s1") == code_of(unguarded.Till).fingerprint
    assert number not in world.told and not any(map(world.serves, world.up()))
    monkeypatch.setattr(Upgrades, "append_versions", append)
    world.wait(lambda: number in world.told)
    assert replica(world, "s1").machine.large == 1


def test_the_writes_of_a_standby_to_its_additions_are_no_problem():
    world = World(code=listing)
    world.deploy("s1", unguarded)
    world.sell(20)
    world.run(3)
    assert [*world.reasons("s1")] == ["changed_code"]


def test_new_fields_with_their_defaults_need_no_snapshot_and_no_warning():
    world = up_to_the_last_stop(unguarded, 1)
    assert snapshots_received(world) == 0
    assert not world.reasons("s1")


def test_a_log_without_an_active_code_replays_as_in_release_0_3(monkeypatch):
    monkeypatch.setattr("txraft.deploy.rules.switch.may_protect", lambda *_: False)
    monkeypatch.setattr(World, "active", lambda *_: True)
    world = World(size=1, code=listing)
    world.sell(20)
    world.sell(30)
    world.kill("s1")
    world.start("s1", unguarded)
    world.sell(1)
    assert [sale.place for sale in replica(world, "s1").machine.sales] == [1, 2, 0]


def test_a_field_that_post_init_fills_is_filled_in_each_record():
    world = up_to_the_last_stop(derived, 1)
    world.start("s3", derived)
    assert [sale.first_number for sale in common_state(world, derived).sales] == [0, 1, 2]
    assert all(world.node(name).snapshots.status().received for name in ("s1", "s2"))


@pytest.mark.parametrize("seed", seeds(1, 5))
def test_the_replicas_are_equal_after_a_rollout_under_load(seed):
    world, amounts = World(seed, code=listing), [1, 20]
    world.keep_selling(amounts, pause_s=0.2)
    for name in world.rng.sample(world.ids, 3):
        world.stop(name)
        world.goes_on()
        world.start(name, unguarded)
        world.wait(lambda: world.is_ready(name))  # noqa: B023
        world.goes_on()
    amounts.clear()
    world.run(2)
    common_state(world, unguarded)


# -- a log of 0.4, in which the new code became active before its version


def test_a_version_that_has_waited_under_0_4_becomes_active_without_the_last_member():
    world = old_world("level_4_early_writes")
    for name in ("s1", "s2"):
        world.start(name, unguarded)
    world.wait(lambda: all(replica(world, name).version_in_force == 2 for name in ("s1", "s2")))


def test_a_call_that_the_new_code_has_answered_keeps_its_fields_and_finds_new_attributes_empty():
    world = old_world("level_4_early_writes")
    world.start_all(unguarded)
    till = common_state(world, unguarded)
    assert [(sale.amount, sale.place) for sale in till.sales[2:4]] == [(30, 1), (40, 1)]
    assert till.large == 0
    world.sell(50)
    world.sell(60)
    assert common_state(world, unguarded).large == 2


def with_old_code_on_s3():
    """Return a cluster whose version stays pending, because s2 is down and s3 has the old code."""
    world = old_world("level_4_early_writes")
    world.start("s1", unguarded)
    world.start("s3", listing)
    world.wait(lambda: world.serves("s1") and world.is_ready("s3"))
    return world


def test_the_old_code_does_not_confirm_a_state_without_the_fields_that_the_new_code_has_filled():
    world = with_old_code_on_s3()
    world.run(3)
    # Its digest is equal, but only because the others' digests leave the filled field out.
    assert world.node("s3")._server.must_not_lead
    world.deploy("s3", unguarded)
    world.start("s2", unguarded)
    assert common_state(world, unguarded).sales[2].amount == 30


def test_the_new_code_does_not_trust_a_snapshot_from_which_the_old_code_has_dropped_its_fields():
    world = old_world("level_4_dropped_fields")
    world.start_all(unguarded)
    assert common_state(world, unguarded).sales[2].amount == 30


def test_a_rollback_after_the_new_code_has_answered_leaves_equal_replicas():
    def remember(world, name):
        """A real server finds this in its history."""
        world.node(name).deployments.fit_check.earlier_fingerprints = lambda: [code_of(listing.Till).fingerprint]

    world = with_old_code_on_s3()
    world.on_start = remember
    remember(world, "s3")
    world.start("s2", listing)
    world.wait(lambda: world.is_ready("s2"))
    world.deploy("s1", listing)
    world.check(listing)
    for name in world.ids:
        world.deploy(name, unguarded)
    assert common_state(world, unguarded).sales[2].amount == 0


# -- calls that a stop has left in the log, and that only the new code can apply


def with_calls_left(world):
    """Stop the followers, then the leader with two calls in its log. Start all with the new code."""
    leader = world.cluster.elect().raft.server_id
    client, others = world.client([leader]), [name for name in world.ids if name != leader]
    first = world.begin_sale(client, 1)
    world.wait(lambda: first in world.told)
    world.stop(*others)
    numbers = {world.begin_sale(client, 30), world.begin_sale(client, 40)}
    world.run(0.05)
    world.stop(leader)
    for kept in world.kept.values():
        kept.problem = "No module named 'rates'"
    for name in (leader, others[0]):
        world.start(name, unguarded)
    world.wait(lambda: world.node(leader).raft.leader_id)
    world.start(others[1], unguarded)
    return numbers


def writes_of(world, numbers):
    world.wait(lambda: numbers <= world.told.keys())
    till = common_state(world, unguarded)
    return till.large, [sale.place for sale in till.sales if sale.number in numbers], len(till.mails.listing())


@pytest.mark.parametrize("has_copies", [True, False])
def test_calls_that_only_the_new_code_can_apply_are_applied_whole(has_copies):
    world = World(code=listing, has_copies=has_copies)
    world.sell(20)
    assert writes_of(world, with_calls_left(world)) == (2, [1, 2], 2)


def test_their_writes_survive_a_crash_between_the_code_and_its_version(monkeypatch):
    world, append = World(code=listing), Upgrades.append_versions
    monkeypatch.setattr(Upgrades, "append_versions", lambda *_: None)
    numbers, taken = with_calls_left(world), []
    world.wait(lambda: {*map(world.active, world.ids)} == {code_of(unguarded.Till).fingerprint})
    world.node("s1").take_snapshot().addBoth(taken.append)
    world.wait(lambda: taken)
    taken[0].trap(SnapshotRefused)
    world.kill(*world.ids)
    monkeypatch.setattr(Upgrades, "append_versions", append)
    for name in world.ids:
        world.start(name)
    assert writes_of(world, numbers) == (2, [1, 2], 2)


def test_such_calls_in_a_log_of_0_5_replay_without_their_writes():
    world = old_world("level_5_calls_left")
    for name in ("s2", "s1"):
        world.start(name, unguarded)
    world.wait(lambda: world.node("s2").raft.leader_id)
    world.start("s3", unguarded)
    till = common_state(world, unguarded)
    places = [sale.place for sale in till.sales if sale.number in (1, 2)]
    assert (till.large, places, till.mails.listing()) == (0, [1, 1], [])


def test_an_equal_digest_drops_what_a_standby_has_written_for_calls_of_the_old_code():
    world = World(code=listing)
    world.sell(1)
    world.kill("s1")
    world.start("s1", unguarded)
    world.wait(lambda: replica(world, "s1").machine.total and world.node("s1")._state.provenance.unconfirmed)
    replica(world, "s1").machine.large = 7
    world.wait(lambda: not world.node("s1")._state.provenance.unconfirmed)
    assert replica(world, "s1").machine.large == 0


def test_accepted_code_keeps_no_writes_of_calls_that_the_old_code_has_answered():
    world = World(size=1, code=listing, has_copies=False)
    world.sell(20)
    world.kill("s1")
    world.start("s1", unguarded, accept_changed_code=code_of(unguarded.Till).fingerprint)
    assert common_state(world, unguarded).large == 0
