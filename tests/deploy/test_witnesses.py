"""A server that has replayed wrongly can't outvote one that is right. `tests.rig.environments` searches the orders."""

import pytest

from tests.rig.environments import DEARER, PRICE, SHOPS
from tests.support.machine_kinds import HASHED, TYPED, Plugin
from tests.support.scanned_worlds import database_as_on_disk, plant_wrong_sum, scanned_world  # noqa: F401
from tests.support.seeds import seeds
from tests.support.simulated_deployments import World
from tests.support.tills import booked, capped, first, plain_quoted
from tests.support.working_worlds import roles
from txraft.core.change import Change

pytestmark = [pytest.mark.gate, pytest.mark.background]

STAMPS = {"stamps": "on"}
TOMORROW = DEARER
"""To imitate a command that reads the date, all hosts change to this environment at the same moment."""


def full(*values):
    return pytest.param(*values, marks=pytest.mark.full)


def shops(*quick):
    """Return the names of all `SHOPS` as parameters, of which only these are quick."""
    return [name if name in quick else full(name) for name in SHOPS]


def open_shop(shop="price", is_covered=True, environment=(), **options):
    """Return a world after one sale. `is_covered`: a digest covers that sale."""
    world = World(kind=SHOPS[shop][0] if isinstance(shop, str) else shop, **options).with_other_hosts()
    change_all_hosts(world, environment)
    world.run(0.2)
    world.sell(PRICE)
    if is_covered:
        compare(world)
    else:
        world.run(0.2)
    return world


def change_all_hosts(world, environment):
    for each in world.environment.values():
        each.update(environment)


def compare(world):
    """Run until the regular check has compared the states."""
    world.wait(lambda: not world.cluster.elect().sessions.comparisons.is_stale)
    world.run(0.5)


def add_learner(world, name):
    world.environment[name] = {**world.environment["s1"]}
    world.start(name, world.codes["s1"])
    world.cluster.elect().change_membership(Change(learners=(name,)))
    world.wait(lambda: world.serves(name))
    world.run(0.2)


def accept(world, name):
    setting = world.override(name)
    world.kill(name)
    world.start(name, **setting)


def prices(world, name):
    return [price for _, price in sorted(world.cluster.servers[name].machine.machine.receipts.items())]


def quarantined(world):
    return {name for node in world.cluster.running() for name in node.replicas.quarantined()}


def await_refusals(world, *names):
    """These servers must come to refuse for lack of witnesses, while all others serve."""
    others = {*world.up()} - {*names}
    world.wait(lambda: all("could then outvote" in world.refusal(name) for name in names), 10)
    world.wait(lambda: all(map(world.serves, others)), 10)
    assert not any(map(world.serves, names)) and not quarantined(world)


def await_prices(world, *expected):
    """Each running server must come to serve these prices, and still do so after the next check."""

    def are_served():
        return all(world.serves(name) and prices(world, name) == [*expected] for name in world.up())

    world.wait(are_served, 10)
    compare(world)
    assert are_served() and not quarantined(world)


# -- a wrong environment


@pytest.mark.parametrize("shop", shops("price"))
def test_while_the_operator_corrects_one_server_at_a_time_each_new_sale_has_the_right_price(shop):
    world = open_shop(shop)
    world.start_again(*world.ids, **SHOPS[shop][1])
    world.wait(world.all_refuse, 10)
    for count, name in enumerate(world.ids, 1):
        world.start_again(name)
        await_refusals(world, *world.ids[count:])
        world.sell(PRICE)
        compare(world)
    await_prices(world, *[PRICE] * 4)
    assert not world.alarms()


@pytest.mark.parametrize("is_covered", [True, False], ids=["covered", "uncovered"])
@pytest.mark.parametrize("survivor", ["leader", full("follower")])
@pytest.mark.parametrize("shop", shops("id", "plugin"))
def test_two_crashed_servers_do_not_outvote_the_survivor(shop, survivor, is_covered):
    world = open_shop(shop, is_covered)
    crashed = roles(world)[1:] if survivor == "leader" else roles(world)[:2]
    world.start_again(*crashed, **SHOPS[shop][1])
    world.run(3)
    world.sell(PRICE)
    compare(world)
    await_refusals(world, *crashed)
    world.start_again(*crashed)
    await_prices(world, PRICE, PRICE)


@pytest.mark.parametrize(
    ("size", "wrong", "down", "restarted", "copies"),
    [
        (3, 1, 0, 0, True),
        (3, 1, 1, 0, False),
        (3, 1, 0, 1, False),
        full(3, 1, 0, 2, False),
        full(2, 1, 0, 0, True),
        full(4, 2, 0, 0, True),
        full(4, 3, 0, 0, False),
        full(5, 1, 0, 0, True),
        (5, 2, 0, 0, True),
        full(5, 3, 0, 0, False),
        full(5, 4, 0, 0, False),
        full(5, 1, 1, 0, True),
        full(5, 1, 0, 1, True),
        (5, 1, 1, 1, False),
        full(5, 2, 1, 0, False),
        full(5, 2, 0, 1, False),
    ],
)
@pytest.mark.parametrize("shop", ["price", full("plugin")])
def test_a_state_is_copied_only_if_the_voters_that_are_no_witnesses_form_no_quorum(
    shop, size, wrong, down, restarted, copies
):
    world = open_shop(shop, size=size)
    crashed, others = world.ids[:wrong], world.ids[wrong:]
    world.kill(*others[:down])
    world.start_again(*others[down : down + restarted])
    world.run(1)
    world.start_again(*crashed, **DEARER)
    if not copies:
        await_refusals(world, *crashed)
        world.start_again(*crashed)
    await_prices(world, PRICE)


def test_a_refusing_server_copies_when_a_witness_that_was_cut_off_returns():
    world = open_shop()
    leader, witness, crashed = roles(world)
    world.cluster.network.partition([witness], [leader, crashed])
    world.start_again(crashed, **DEARER)
    world.wait(lambda: world.refusal(crashed), 10)
    world.cluster.network.heal()
    await_prices(world, PRICE)


def test_the_message_names_both_ways_out():
    world = open_shop()
    world.start_again("s1", "s2", **DEARER)
    await_refusals(world, "s1", "s2")
    assert "until a restart replays correctly or has accept_changed_code" in world.refusal("s1")
    assert "Leave s3 running" in world.refusal("s1")


@pytest.mark.parametrize("crashed", [["s1"], ["s1", "s2"], ["s1", "s2", "s3"]], ids="+".join)
def test_a_plugin_without_digests_never_waits_for_an_operator(crashed):
    world = open_shop(Plugin(code=plain_quoted), is_covered=False)
    world.start_again(*crashed, **DEARER)
    world.wait(lambda: all(map(world.serves, world.ids)), 10)
    assert world.sell(0) == 0 and not any(map(world.refusal, world.ids))


# -- a learner


@pytest.mark.parametrize("restarted", [0, 1, 2])
def test_a_learner_copies_unless_the_restarted_voters_form_a_quorum(restarted):
    world = open_shop(passive=1, is_covered=False, log_keep_entries=1000)
    add_learner(world, "s4")
    world.sell(PRICE)
    compare(world)
    world.start_again(*world.ids[:restarted])
    world.run(1)
    world.start_again("s4", **DEARER)
    if restarted == 2:
        await_refusals(world, "s4")
        world.start_again("s4")
    await_prices(world, PRICE, PRICE)


def test_a_learner_does_not_count_as_a_witness():
    world = World(kind=SHOPS["price"][0], passive=1).with_other_hosts()
    add_learner(world, "s4")
    world.sell(PRICE)
    compare(world)
    world.start_again("s1", "s2", **DEARER)
    await_refusals(world, "s1", "s2")


# -- new members


def join(world, name, **environment):
    world.environment[name] = environment
    world.start(name, world.codes["s1"])
    world.cluster.elect().change_membership(Change(voters=(name,)))
    world.wait(lambda: world.cluster.elect().raft.membership.is_voter(name), 10)
    world.run(0.2)


@pytest.mark.parametrize("pause_s", [full(0), 3])
@pytest.mark.parametrize("history", ["covered", "uncovered", "restarted"])
@pytest.mark.parametrize("shop", shops("price"))
def test_two_new_members_that_replay_wrongly_do_not_outvote_the_founder(shop, history, pause_s):
    world = open_shop(shop, history != "uncovered", size=1, passive=2, log_keep_entries=1000)
    if history == "restarted":
        world.deploy("s1", world.codes["s1"])
    join(world, "s2", **SHOPS[shop][1])
    join(world, "s3", **SHOPS[shop][1])
    world.sell(PRICE, "s1")
    compare(world)
    await_refusals(world, "s2", "s3")
    world.run(0.5)
    world.start_again("s2")
    world.run(pause_s)
    world.start_again("s3")
    await_prices(world, PRICE, PRICE)
    assert "past_changed" not in world.reasons("s1")
    assert all("differed from its peers' before its restart" in each for each in world.alarms())


@pytest.mark.parametrize("is_busy", [True, False], ids=["busy", "idle"])
def test_a_new_member_beside_refusing_ones_copies_with_the_offered_setting(is_busy):
    world, amounts = open_shop_yesterday(passive=1), [0] * is_busy
    world.keep_selling(amounts, pause_s=0.3)
    world.start_again("s1", "s2", **TOMORROW)
    await_refusals(world, "s1", "s2")
    join(world, "s4", **TOMORROW)
    await_refusals(world, "s1", "s2", "s4")
    accept(world, "s4")
    world.wait(lambda: world.serves("s4") and prices(world, "s4")[:1] == [PRICE], 10)
    world.run(5)
    await_refusals(world, "s1", "s2")


@pytest.mark.parametrize("shop", ["id", full("plugin")])
def test_a_founder_that_has_restarted_since_the_last_command_is_a_witness_for_new_members(shop):
    world = open_shop(shop, size=1, passive=2, log_keep_entries=1000)
    world.deploy("s1", world.codes["s1"])
    world.wait(lambda: world.serves("s1"))
    world.run(3)
    join(world, "s2", **DEARER)
    join(world, "s3", **DEARER)
    await_refusals(world, "s2", "s3")
    assert prices(world, "s1") == [PRICE]


def test_a_new_member_that_has_only_copied_the_state_is_no_witness_for_another():
    world = open_shop(size=1, passive=2, log_keep_entries=1000)
    join(world, "s2", **DEARER)
    join(world, "s3", **DEARER)
    world.sell(PRICE, "s1")
    compare(world)
    await_refusals(world, "s2", "s3")
    world.run(0.5)
    accept(world, "s2")
    world.run(5)
    await_refusals(world, "s3")


# -- a command that reads the date


def open_shop_yesterday(shop="price", **options):
    world = open_shop(shop, **options)
    change_all_hosts(world, TOMORROW)
    return world


@pytest.mark.parametrize(("shop", "is_covered"), [("price", True), full("price", False), full("plugin", True)])
def test_after_a_change_of_the_date_one_crashed_server_heals_by_itself(shop, is_covered):
    world = open_shop_yesterday(shop, is_covered=is_covered)
    world.start_again("s1", **TOMORROW)
    world.sell(PRICE)
    await_prices(world, PRICE, 2 * PRICE)


@pytest.mark.parametrize("shop", ["price", full("plugin")])
def test_each_server_heals_by_itself_if_they_crash_in_turn_with_commands_between(shop):
    world, expected = open_shop(shop), [PRICE]
    for day, name in enumerate([*world.ids, "s1"], 2):
        change_all_hosts(world, {"price": str(day)})
        world.start_again(name, price=str(day))
        await_prices(world, *expected)
        world.sell(PRICE)
        expected.append(day * PRICE)
        await_prices(world, *expected)


@pytest.mark.parametrize("is_busy", [True, full(False)], ids=["busy", "idle"])
@pytest.mark.parametrize("is_covered", [full(True), False], ids=["covered", "uncovered"])
@pytest.mark.parametrize("shop", [full("price"), full("id"), "plugin"])
def test_two_crashed_servers_each_need_the_offered_setting_once(shop, is_covered, is_busy):
    world, amounts = open_shop_yesterday(shop, is_covered=is_covered), [PRICE] * is_busy
    world.keep_selling(amounts, pause_s=0.3)
    world.start_again("s1", "s2", **TOMORROW)
    await_refusals(world, "s1", "s2")
    settings = {name: world.override(name) for name in ("s1", "s2")}
    for name, refusing in ("s1", ["s2"]), ("s2", []):
        world.run(3)
        world.kill(name)
        world.start(name, **settings[name])
        world.wait(lambda name=name: world.serves(name), 10)
        world.run(3)
        await_refusals(world, *refusing)
    amounts.clear()
    world.sell(PRICE)
    world.run(1)
    await_prices(world, PRICE, *[2 * PRICE] * (len(world.told) - 1))
    assert not world.alarms()


@pytest.mark.parametrize("is_covered", [True, False], ids=["covered", "uncovered"])
@pytest.mark.parametrize("shop", ["price", full("id"), full("plugin")])
def test_the_setting_that_allows_a_copy_changes_no_price_while_the_survivor_is_down(shop, is_covered):
    world = open_shop_yesterday(shop, is_covered=is_covered)
    world.start_again("s1", "s2", **TOMORROW)
    await_refusals(world, "s1", "s2")
    world.run(0.5)
    settings = {name: world.override(name) for name in ("s1", "s2")}
    world.stop("s3")
    world.kill(*settings)
    for name, setting in settings.items():
        world.start(name, **setting)
    world.wait(world.all_refuse, 30)
    assert "as soon as another server serves" in world.refusal("s1") and "first try to start s3" in world.refusal("s1")
    world.start("s3")
    await_prices(world, PRICE)
    # If only a typed class's checksums cover the sale, a restarted survivor can't show that it had the same result.
    assert bool(world.alarms()) == (shop != "plugin" and not is_covered)


@pytest.mark.parametrize("is_late", [False, True])
@pytest.mark.parametrize("shop", ["price", full("plugin")])
def test_after_a_crash_of_all_one_override_is_enough(shop, is_late):
    world = open_shop_yesterday(shop)
    world.kill(*world.ids)
    world.start_again("s1", "s2", *["s3"] * (not is_late), **TOMORROW)
    world.wait(world.all_refuse, 10)
    accept(world, "s1")
    world.sell(PRICE)
    await_prices(world, 2 * PRICE, 2 * PRICE)
    if is_late:
        world.start("s3")
        await_prices(world, 2 * PRICE, 2 * PRICE)


def test_an_override_does_not_excuse_a_later_crash():
    world = open_shop_yesterday()
    world.start_again(*world.ids, **TOMORROW)
    world.wait(world.all_refuse, 10)
    accept(world, "s1")
    await_prices(world, 2 * PRICE)
    world.sell(PRICE)
    compare(world)
    world.start_again("s2", "s3", price="3")
    await_refusals(world, "s2", "s3")


def test_a_setting_that_stays_in_the_configuration_does_not_excuse_a_later_crash():
    world = open_shop_yesterday()
    world.start_again("s1", "s2", **TOMORROW)
    await_refusals(world, "s1", "s2")
    settings = {name: world.override(name) for name in ("s1", "s2")}
    for name in settings:
        accept(world, name)
    await_prices(world, PRICE)
    world.sell(PRICE)
    compare(world)
    world.kill(*settings)
    for name, setting in settings.items():
        world.environment[name] = {"price": "3"}
        world.start(name, **setting)
    await_refusals(world, "s1", "s2")


# -- random commands


def snapshots_received(world):
    return sum(node.snapshots.status().received for node in world.cluster.running())


@pytest.mark.parametrize("is_covered", [False, full(True)])
@pytest.mark.parametrize(
    "crashed",
    [full(["s1"]), ["s1", "s2"], full(["s1", "s2", "s3"]), ["s4"], full(["s1", "s2", "s4"])],
    ids="+".join,
)
def test_a_random_command_causes_neither_a_refusal_nor_endless_copying(crashed, is_covered):
    world = open_shop(passive=1, is_covered=False, environment=STAMPS, log_keep_entries=1000)
    add_learner(world, "s4")
    world.sell(PRICE)
    if is_covered:
        compare(world)
    world.start_again(*crashed, **STAMPS)
    seen = []
    for _ in range(3):
        world.sell(PRICE)
        compare(world)
        world.run(1.5)
        seen.append((snapshots_received(world), [*filter(world.serves, world.up())]))
    assert seen[0] == seen[2] and not any(map(world.refusal, world.up()))
    # The replicas differ, and their alarm asks the operator to choose one. That must bring each server back.
    world.cluster.elect().replicas.rebuild(world.leader(), keep=True)
    await_prices(world, *[PRICE] * 5)


def test_a_random_value_in_the_snapshots_causes_no_refusal():
    world = open_shop(environment=STAMPS)
    for node in world.cluster.running():
        node.take_snapshot()
    world.run(1)
    world.sell(0)
    world.start_again("s1", "s2", **STAMPS)
    world.run(5)
    assert all(map(world.serves, world.ids))


# -- evidence that a wrong start has left


@pytest.mark.parametrize("shop", ["price", "exception"])
def test_wrong_checksums_do_not_bar_a_right_restart_that_lacks_witnesses(shop):
    world = open_shop(shop)
    leader, peer, wrong = roles(world)
    world.start_again(wrong, **SHOPS[shop][1])
    await_prices(world, PRICE)
    world.sell(PRICE, leader)
    world.run(0.2)
    assert prices(world, wrong) != [PRICE, PRICE]
    world.kill(peer)
    world.start_again(wrong)
    await_prices(world, PRICE, PRICE)


@pytest.mark.parametrize("is_accepted", [False, True])
def test_a_refusal_does_not_silence_the_warning_if_only_this_server_had_the_acknowledged_result(is_accepted):
    world = open_shop()
    for node in world.cluster.running():
        node.take_snapshot()
    world.run(1)
    leader, *followers = roles(world)
    for name in followers:
        world.environment[name].update(DEARER)
    world.sell(PRICE, leader)
    world.run(0.1)
    world.kill(leader)
    world.run(5)
    world.stop(followers[1])
    world.start(followers[1])
    world.run(3)
    world.start(leader)
    await_refusals(world, leader)
    world.run(1)
    if is_accepted:
        accept(world, leader)
    else:
        world.start_again(leader, **DEARER)
    await_prices(world, PRICE, 2 * PRICE)
    assert "clients may have received different results" in world.reasons(leader)["past_changed"].sentence


def test_an_unsettled_mismatch_stops_the_sharing_of_new_checksums_only_while_a_peer_serves():
    world = open_shop(is_covered=False)
    world.start_again("s1", "s2", **DEARER)
    await_refusals(world, "s1", "s2")
    verifier = world.node("s1")._protection.deployments.verifier
    assert not verifier.is_sharing
    world.kill("s3")
    world.wait(lambda: verifier.is_sharing, 10)


def test_a_diverged_peer_does_not_confirm_the_same_mistake():
    world = open_shop()
    leader, diverged, crashed = roles(world)
    world.stop(diverged)
    world.start_again(diverged, **DEARER)
    world.wait(lambda: world.serves(diverged))
    world.node(crashed).take_snapshot()
    world.sell(PRICE, leader)
    world.wait(lambda: quarantined(world) == {diverged}, 10)
    world.start_again(crashed, **DEARER)
    world.run(3)
    world.sell(0, leader)
    compare(world)
    assert world.serves(leader) and prices(world, leader) == [PRICE, PRICE, 0]
    assert world.refusal(crashed) and quarantined(world) == {diverged}


# -- suspect processes


@pytest.mark.parametrize("shop", shops("id"))
def test_a_process_that_has_copied_a_state_does_not_help_a_later_one_to_outvote_its_witness(shop):
    world = open_shop(shop)
    witness, copied, later = roles(world)
    world.start_again(copied, **SHOPS[shop][1])
    await_prices(world, PRICE)
    world.sell(0)
    await_prices(world, PRICE, 0)
    # After a clean stop, this process replays nothing, so only the other one is known to be wrong.
    world.stop(later)
    world.start_again(later, **SHOPS[shop][1])
    world.wait(lambda: world.serves(later))
    world.sell(PRICE, witness)
    compare(world)
    await_refusals(world, copied)
    assert prices(world, witness) == [PRICE, 0, PRICE]


@pytest.mark.parametrize("shop", ["id", full("price"), full("plugin")])
def test_processes_that_are_accepted_in_a_wrong_environment_refuse_again_at_the_next_difference(shop):
    world = open_shop(shop)
    world.start_again("s1", "s2", **DEARER)
    await_refusals(world, "s1", "s2")
    accept(world, "s1")
    accept(world, "s2")
    await_prices(world, PRICE)
    world.sell(PRICE, "s3")
    await_refusals(world, "s1", "s2")
    world.start_again("s1", "s2")
    await_prices(world, PRICE, PRICE)


def test_suspects_wait_for_the_digest_of_a_slow_witness():
    world = open_shop("id", is_covered=False, slow=True)
    world.set_times("s3", digest_s=1)
    world.start_again("s1", "s2", **DEARER)
    await_refusals(world, "s1", "s2")


@pytest.mark.parametrize("is_covered", [False, full(True)])
def test_two_crashed_servers_with_running_sums_do_not_outvote_the_survivor(is_covered):
    world = scanned_world(scan_s=0.5)
    world.sell(PRICE)
    world.run(5 if is_covered else 0.2)
    world.start_again("s1", "s2", **DEARER)
    world.wait(lambda: world.refusal("s1") and world.refusal("s2"), 30)
    await_refusals(world, "s1", "s2")
    world.start_again("s1", "s2")
    world.check(booked)
    assert not quarantined(world)


@pytest.mark.parametrize("shop", ["id", full("plugin")])
def test_a_survivor_that_has_seen_only_the_last_uncovered_command_is_not_outvoted(shop):
    world = open_shop(shop, is_covered=False)
    world.start_again("s3")
    world.wait(lambda: world.serves("s3"))
    world.run(0.3)
    world.sell(PRICE)
    world.run(0.1)
    world.start_again("s1", "s2", **DEARER)
    await_refusals(world, "s1", "s2")


@pytest.mark.parametrize("is_busy", [True, full(False)], ids=["busy", "idle"])
def test_a_restart_in_the_same_wrong_environment_does_not_end_the_refusal_of_an_uncovered_replay(is_busy):
    world = open_shop("id", is_covered=False)
    world.keep_selling([0] * is_busy, pause_s=0.3)
    world.start_again("s1", "s2", **DEARER)
    await_refusals(world, "s1", "s2")
    world.run(0.5)
    world.start_again("s1", **DEARER)
    has_served = lambda: world.serves("s1") and not world.node("s1")._server.is_replaying  # noqa: E731
    assert not world.cluster.run_until(has_served, 5)
    await_refusals(world, "s1", "s2")


@pytest.mark.parametrize(("has_check", "is_busy"), [(False, False), (True, False), full(False, True), full(True, True)])
def test_a_wrong_state_in_a_suspects_own_snapshot_does_not_outvote_the_witness_after_a_restart(has_check, is_busy):
    world = open_shop("id", is_covered=False, slow=True)
    world.set_times("s3", digest_s=1)
    world.start_again("s1", "s2", **DEARER)
    world.wait(lambda: world.serves("s1") and world.serves("s2"))
    world.run(0.2)
    suspects = world.node("s1"), world.node("s2")
    world.wait(lambda: not has_check or all(node.sessions.comparisons.last for node in suspects))
    for node in suspects:
        node.take_snapshot()
    await_refusals(world, "s1", "s2")
    if is_busy:
        world.sell(0)
        compare(world)
    world.run(1.5)
    world.start_again("s1", "s2")
    world.run(3)
    compare(world)
    world.run(3)
    for name in [*filter(world.refusal, world.ids)]:
        accept(world, name)
    await_prices(world, PRICE, *[0] * is_busy)


@pytest.mark.parametrize("shop", ["id", full("plugin")])
def test_processes_that_start_from_a_wrong_snapshot_in_the_same_environment_stay_suspect(shop):
    world = open_shop(shop, is_covered=False)
    world.start_again("s1", "s2", **DEARER)
    world.wait(lambda: world.serves("s1") and world.serves("s2"))
    world.run(0.2)
    for name in "s1", "s2":
        world.node(name).take_snapshot()
    await_refusals(world, "s1", "s2")
    world.run(1.5)
    world.start_again("s1", "s2", **DEARER)
    world.run(8)
    await_prices(world, PRICE)
    world.sell(PRICE, "s3")
    await_refusals(world, "s1", "s2")


def test_quarantined_suspects_do_not_outvote_their_witness_after_other_voters_are_removed():
    world = open_shop("id", size=5, is_covered=False)
    world.start_again("s1", "s2", **DEARER)
    world.wait(lambda: quarantined(world) == {"s1", "s2"})
    leader = world.leader()
    world.cluster.elect().change_membership(Change(removed=tuple(sorted({"s3", "s4", "s5"} - {leader}))))
    world.run(8)
    assert world.serves(leader) and not (world.serves("s1") or world.serves("s2"))


def corrupt(world, name):
    receipts = world.cluster.servers[name].machine.machine.receipts
    receipts[min(receipts)] = 666


@pytest.mark.parametrize("shop", ["price", full("plugin")])
def test_a_rebuild_brings_back_a_quarantined_suspect_while_a_peer_is_down(shop):
    world = open_shop(shop, is_covered=False)
    leader, peer, suspect = roles(world)
    world.start_again(suspect)
    world.wait(lambda: world.serves(suspect) and prices(world, suspect))
    corrupt(world, suspect)
    world.wait(lambda: quarantined(world) == {suspect}, 10)
    world.kill(peer)
    world.sell(PRICE, leader)
    world.run(8)
    assert quarantined(world) == {suspect}
    world.cluster.elect().replicas.rebuild(suspect)
    await_prices(world, PRICE, PRICE)


@pytest.mark.parametrize("shop", ["price", full("plugin")])
def test_corrected_servers_outvote_a_survivor_whose_state_is_corrupted_later(shop):
    world = open_shop(shop)
    world.start_again("s1", "s2", **DEARER)
    await_refusals(world, "s1", "s2")
    world.run(1.5)
    world.start_again("s1", "s2")
    await_prices(world, PRICE)
    world.sell(PRICE)
    compare(world)
    corrupt(world, "s3")
    world.sell(PRICE)
    world.wait(lambda: quarantined(world) == {"s3"}, 20)
    assert world.serves("s1") and world.serves("s2")


def test_suspects_stay_suspect_after_a_check_at_which_their_witness_has_no_digest(monkeypatch):
    world = open_shop("plugin", is_covered=False)
    world.start_again("s1", "s2", **DEARER)
    with monkeypatch.context() as patch:
        patch.setattr(world.cluster.servers["s3"].machine, "digest", lambda part: 1 / 0)
        world.run(5)
    world.sell(PRICE)
    await_refusals(world, "s1", "s2")


def test_a_wrong_running_sum_on_the_witness_causes_no_refusal():
    world = scanned_world(scan_s=0.5)
    world.sell(PRICE)
    world.run(0.2)
    plant_wrong_sum(world, "s3")
    world.start_again("s1", "s2")
    assert not world.cluster.run_until(lambda: any(map(world.refusal, world.ids)), 15)
    world.check(booked)


@pytest.mark.full
def test_a_lagging_witness_does_not_prevent_a_majority_at_each_check():
    world = open_shop("id", is_covered=False, seed=1, log_keep_entries=100_000)
    *crashed, witness = roles(world)
    world.start_again(*crashed)
    world.wait(lambda: all(map(world.serves, crashed)))
    assert world.leader() != witness
    world.cluster.servers[witness].apply_seconds = 0.3
    for _ in range(150):
        world.sell(1, *crashed)
    world.keep_selling([1], pause_s=0.5)
    table = world.node(crashed[0]).sessions.comparisons
    world.wait(lambda: table.last and table.last.agreed, 25)


def test_a_server_is_a_witness_of_the_first_command_of_a_new_cluster():
    world = World(kind=SHOPS["id"][0]).with_other_hosts()
    world.sell(PRICE)
    world.catch_up()
    states = [node._state for node in world.cluster.running()]
    assert all(each.verification.replay.caught_up_index < each.changed_index for each in states)


def test_an_agreeing_check_ends_the_suspicion_of_an_uncovered_replay():
    world = open_shop("id", is_covered=False)
    world.start_again("s1", "s2")
    await_prices(world, PRICE)
    # Both now differ from their former witness, as if its memory were damaged.
    world.environment["s3"].update(DEARER)
    world.sell(PRICE)
    world.wait(lambda: quarantined(world) == {"s3"}, 10)


@pytest.mark.parametrize("fault", ["kill", full("pause")])
def test_a_suspect_does_not_wait_for_a_witness_that_has_failed(fault):
    world = open_shop("id", is_covered=False)
    world.start_again("s1")
    world.wait(lambda: world.serves("s1"))
    world.run(0.3)
    (world.kill if fault == "kill" else world.cluster.pause)("s2")
    table = world.node("s1").sessions.comparisons
    world.wait(lambda: table.last and table.last.current.majority(), 10)


def test_a_snapshot_for_a_lagging_follower_does_not_end_its_refusal():
    world = open_shop()
    world.start_again("s1", "s2", **DEARER)
    await_refusals(world, "s1", "s2")
    world.cluster.network.partition(["s1"], ["s2", "s3"])
    for _ in range(3):
        world.sell(PRICE, "s3")
        world.node("s3").take_snapshot()
        world.run(0.5)
    world.cluster.network.heal()
    world.wait(lambda: world.node("s1").snapshots.status().received, 10)
    world.sell(0, "s3")
    compare(world)
    await_refusals(world, "s1", "s2")
    world.start_again("s1", "s2")
    await_prices(world, *[PRICE] * 4, 0)


@pytest.mark.parametrize("was_down", [True, full(False)])
def test_a_server_that_restarts_within_a_term_is_no_witness_of_its_long_replay(was_down):
    world = open_shop(log_keep_entries=1000)
    _, restarted, crashed = roles(world)
    world.kill(*[restarted] * was_down)
    for _ in range(10):
        world.sell(PRICE)
    compare(world)
    world.cluster.servers[restarted].apply_seconds = 0.05
    world.start_again(restarted)
    world.run(3)
    world.start_again(crashed, **DEARER)
    await_refusals(world, crashed)


# -- no false alarm


@pytest.mark.parametrize("seed", seeds(1, 8))
@pytest.mark.parametrize("kind", [TYPED, full(HASHED)])
def test_deterministic_commands_in_the_right_environment_never_meet_the_rule(kind, seed, monkeypatch):
    processes = []
    world = World(seed, kind=kind, size=5 if seed % 4 == 3 else 3, on_start=lambda w, n: processes.append(w.node(n)))
    monkeypatch.setattr("txraft.testing.world.server.DEATHS", 0.15 * (seed % 2))
    rng, amounts, code = world.rng, [1, 5000], kind.code
    world.keep_selling(amounts, pause_s=0.5)
    for _ in range(8):
        names = rng.sample(world.ids, rng.randint(1, len(world.ids)))
        event = rng.choice(["kill", "kill", "stop", "cut", "rollout"])
        if event == "cut":
            world.cluster.network.partition(names, [name for name in world.ids if name not in names])
        elif event == "rollout":
            code = {first: capped, capped: first}.get(code, code)
            for name in world.ids:
                world.deploy(name, code)
        else:
            getattr(world, event)(*names)
        world.run(rng.choice([0, 0.3, 2.5]))
        world.cluster.network.heal()
        for name in sorted({*world.ids} - {*world.up()}):
            world.start(name)
        world.run(rng.choice([0.1, 1, 2.1, 3]))
    amounts.clear()
    world.check(code)
    compare(world)
    assert not any(node._state.verification.replay.has_miscomputed for node in processes)
    assert world.all_serve(code) and not quarantined(world) and not world.alarms()
