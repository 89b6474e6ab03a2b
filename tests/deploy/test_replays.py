"""A simulated cluster whose servers keep their source: crashes, differences, libraries and the environment."""

import pytest
from twisted.logger import formatEvent

from tests.support.simulated_deployments import World, verdict, visible_code  # noqa: F401
from tests.support.tills import capped, first, listing, third, unguarded
from txraft.core.change import Change
from txraft.deploy.rules import recovery
from txraft.deploy.rules.facts import Unconfirmed
from txraft.errors import WrongVersion
from txraft.user_code.fingerprint import code_of

pytestmark = pytest.mark.gate

ACCEPT_CAPPED = {"accept_changed_code": code_of(capped.Till).fingerprint}
NEWER = {"rates": "2.0"}


def with_a_past(**settings):
    world = World(**settings)
    assert [world.sell(20), world.sell(5000)] == [20, 5020]
    return world


def restart(world, names, code, **settings):
    for name in names:
        world.start(name, code, **settings)


def before_the_last_restart(code=capped, **settings):
    """Only s3 has the active code, and a call has met the change since the others' restarts."""
    world = with_a_past(**settings)
    for name in ("s1", "s2"):
        world.deploy(name, code)
    assert world.sell(5000) == 10_020
    return world


# -- crashes


@pytest.mark.parametrize("size", [1, 3])
def test_changed_code_starts_after_a_crash_of_all_with_each_acknowledged_write(size):
    world = with_a_past(size=size)
    world.kill(*world.ids)
    restart(world, world.ids, capped)
    assert world.sell(5000) == 6020
    world.check(capped)


def test_the_others_take_over_when_the_last_old_server_is_killed():
    world = before_the_last_restart()
    world.kill("s3")
    world.wait(lambda: world.all_serve(capped), 3)
    assert world.sell(5000) == 11_020
    world.start("s3", capped)
    world.check(capped)


def test_a_child_that_failed_in_an_earlier_outage_is_tried_again():
    world = before_the_last_restart()
    for name in ("s1", "s2"):
        world.kept[name].problem = "out of memory"
    world.kill("s3")
    world.wait(lambda: "past_unconfirmed" in world.reasons("s1") and "past_unconfirmed" in world.reasons("s2"))
    for name in ("s1", "s2"):
        world.kept[name].problem = ""
    world.start("s3")
    assert world.sell(5000) == 15_020
    world.kill("s3")
    assert world.sell(5000) == 16_020


def test_the_others_take_over_when_the_disk_of_the_last_old_server_is_full():
    world = before_the_last_restart()
    world.cluster.servers["s3"].disk.fill()
    world.keep_selling([5000], pause_s=0.1)
    world.wait(lambda: not world.node("s3").raft.has_space)
    world.run(0.5)
    world.goes_on()
    world.kill("s3")
    world.check(capped)


def test_a_learner_with_the_old_code_keeps_no_voter_from_taking_over():
    world = with_a_past(passive=1)
    world.start("s4", first)
    world.cluster.elect().change_membership(Change(learners=("s4",)))
    world.wait(lambda: world.serves("s4"))
    for name in ("s1", "s2"):
        world.deploy(name, capped)
    world.sell(5000)
    world.kill("s3")
    world.wait(lambda: world.serves("s1"), 3)
    assert world.sell(5000, "s4", "s1") == 11_020


def test_a_log_with_entries_of_two_codes_is_replayed_by_both():
    world = with_a_past(log_keep_entries=1000, check_percent=0)
    world.kill("s3")
    world.stop("s1", "s2")
    restart(world, ["s1", "s2"], capped)
    assert world.sell(5000) == 6020
    # Nothing confirms s3, which gets the entries of both codes.
    for name in ("s1", "s2"):
        world.node(name).replicas.share = world.node(name).replicas.checks.hurry = lambda *_: None
    world.start("s3", capped)
    world.wait(lambda: world.cluster.servers["s3"].machine.machine.total == 2020)
    world.kill(*world.ids)
    for name in ("s1", "s2"):
        world.kept[name].copies.clear()
    restart(world, world.ids, third)
    assert world.sell(5000) == 9020
    assert world.kept["s3"].replays == 2
    world.check(third)


def with_a_fatal_entry(proof=""):
    """The servers have changed code after a crash, and each child fails at the third sale."""
    world = with_a_past(check_percent=0)
    world.sell(5000)
    index = max(world.node(name)._state.changed_index for name in world.ids)
    if proof == "digest":
        world.wait(lambda: world.cluster.elect().replicas.check_immediately(world.cluster.elect().raft))
    world.run(1)
    world.kill(*world.ids)
    for name in world.ids:
        world.kept[name].fatal_index = index
        if proof != "note":
            world.notes[name].slots.clear()
    restart(world, world.ids, capped)
    world.wait(lambda: all("past_unconfirmed" in world.reasons(name) for name in world.ids))
    return world, index


@pytest.mark.full
def test_only_the_operator_gets_past_a_fatal_entry_and_earlier_results_stay():
    world, index = with_a_fatal_entry()
    world.run(30)
    assert f"The new code then applies entry {index} and" in world.reasons("s1")["past_unconfirmed"].sentence
    assert not any(map(world.serves, world.ids))
    world.stop("s1")
    world.start("s1", capped, **ACCEPT_CAPPED)
    world.wait(lambda: world.all_serve(capped))
    assert {server.machine.machine.total for server in world.cluster.servers.values()} == {20 + 5000 + 1000}


@pytest.mark.parametrize("proof", ["digest", "note"])
def test_an_entry_that_a_server_has_applied_is_not_taken_for_fatal(proof):
    world, _ = with_a_fatal_entry(proof)
    assert "Start the old code once" in world.reasons("s1")["past_unconfirmed"].sentence
    assert not world.snapshots


def test_a_single_server_refuses_if_its_copy_fails_and_says_why():
    world = with_a_past(size=1)
    world.kill("s1")
    world.kept["s1"].problem = "No such file: rates.csv"
    world.start("s1", capped)
    world.wait(lambda: world.node("s1").failure)
    failure = world.node("s1").failure
    assert isinstance(failure, WrongVersion) and "No such file: rates.csv" in str(failure)


def test_a_server_with_a_third_code_gives_its_state_to_the_majority_that_has_no_copy():
    world = with_a_past()
    world.kill(*world.ids)
    for name in ("s1", "s2"):
        world.kept[name].copies.clear()
    restart(world, ["s1", "s2"], capped)
    world.start("s3", third)
    assert world.sell(5000) == 6020


def test_a_copy_goes_when_neither_of_the_two_newest_snapshots_needs_it():
    world = with_a_past(size=1)
    world.deploy("s1", capped)
    for copies in ([first, capped], [capped]):
        world.sell(1)
        world.node("s1").take_snapshot()
        world.run(1)
        assert [*world.kept["s1"].copies.values()] == copies


# -- one switch


def test_a_minority_never_takes_over_and_health_names_the_missing_server():
    world = with_a_past()
    world.deploy("s1", capped)
    world.deploy("s2", third)
    world.run(1)
    assert "the cluster needs s3" in verdict(world, "s1").summary
    world.stop("s3")
    number = world.begin_sale(world.client(), 5000)
    world.run(10)
    assert number not in world.told and world.active("s1") == code_of(first.Till).fingerprint
    found = verdict(world, "s1")
    assert (found.state, found.problems[0].code) == ("unavailable", "no_common_code")
    assert "Start s3" in found.summary
    world.start("s3", capped)
    world.wait(lambda: number in world.told)
    assert world.told[number] == 6020


def test_a_call_that_a_stop_has_left_in_the_log_meets_no_new_code_with_the_old_version():
    world = World(code=listing)
    leader = world.cluster.elect().raft.server_id
    client = world.client([leader])
    world.begin_sale(client, 1)
    world.run(1)
    others = [name for name in world.ids if name != leader]
    world.stop(*others)
    number = world.begin_sale(client, 5000)
    world.run(0.05)
    world.stop(leader)
    restart(world, [leader, others[0]], unguarded)
    world.wait(lambda: world.node(leader).raft.leader_id)
    world.start(others[1], unguarded)
    world.wait(lambda: number in world.told)
    world.sell(5000)
    world.check(unguarded)
    assert [sale.place for sale in world.cluster.servers[leader].machine.machine.sales if sale.place] == [1]


def test_a_leader_with_the_minoritys_code_lets_the_majority_lead():
    world = with_a_past()
    world.stop(*world.ids)
    world.start("s1", third)
    world.start("s2", capped)
    world.wait(lambda: world.node("s1").raft.leader_id)
    odd = world.node("s1").raft.leader_id
    common = capped if odd == "s1" else third
    world.start("s3", common)
    world.wait(lambda: world.serves("s3") and world.active("s3") == code_of(common.Till).fingerprint, 5)


@pytest.mark.parametrize("has_copies", [True, False])
def test_health_says_whether_the_last_old_server_may_fail(has_copies):
    world = with_a_past(has_copies=has_copies)
    world.deploy("s1", capped)
    world.run(1)
    assert verdict(world, "s1").failures_survived == 1
    world.deploy("s2", capped)
    world.run(1)
    found = verdict(world, "s1")
    assert (found.state, found.failures_survived) == ("healthy", int(has_copies))
    assert ("needs s3" in found.summary) is not has_copies


def test_the_cluster_is_unavailable_while_its_children_replay():
    world = before_the_last_restart()
    world.kill("s3")
    world.wait(lambda: any(node.replays._child for node in world.cluster.running()))
    assert verdict(world, "s1").state == "unavailable"


# -- differences


def test_a_change_of_a_busy_command_and_its_rollback_need_no_guard():
    world = with_a_past()
    world.keep_selling([5000], pause_s=0.2)
    for code in (capped, first):
        for name in world.ids:
            world.stop(name)
            world.goes_on(3)
            world.start(name, code)
            world.wait(lambda: world.is_ready(name), 5)  # noqa: B023
            if name != "s3":
                world.wait(lambda: "standby_differs" in world.reasons(name), 5)  # noqa: B023
                assert verdict(world, name).state == "healthy"
        world.wait(lambda: world.all_serve(code))  # noqa: B023
    world.check(first)
    assert not any(kept.replays for kept in world.kept.values()), "the last old server has sent its state"


@pytest.mark.parametrize("has_copies", [True, False])
def test_accepting_changed_code_loses_nothing_when_the_old_server_pauses_later(has_copies):
    world = with_a_past(has_copies=has_copies)
    for name in ("s1", "s2"):
        world.stop(name)
        world.start(name, capped, **ACCEPT_CAPPED)
        world.wait(lambda: world.is_ready(name))  # noqa: B023
    world.sell(7000)
    world.cluster.pause("s3")
    world.run(5)
    world.cluster.resume("s3")
    assert world.sell(0) == 12_020


def test_accepting_changed_code_waits_for_the_kept_code():
    world = with_a_past()
    world.kill(*world.ids)
    world.kept["s1"].copies.clear()
    restart(world, world.ids, capped, **ACCEPT_CAPPED)
    assert world.sell(0) == 5020


def test_servers_that_start_later_do_not_end_the_acceptance_of_changed_code():
    world = with_a_past(has_copies=False)
    world.run(0.5)
    world.kill(*world.ids)
    world.start("s1", capped, **ACCEPT_CAPPED)
    world.run(1)
    restart(world, ["s2", "s3"], capped)
    assert world.sell(0) == 1020


def test_a_server_that_was_down_gives_up_a_snapshot_from_before_the_operators_choice():
    world = with_a_past(has_copies=False, log_keep_entries=1000)
    world.run(1)
    world.kill("s1", "s2")
    world.stop("s3")
    restart(world, ["s1", "s2"], capped, **ACCEPT_CAPPED)
    world.cluster.record.require_table = lambda *facts: None
    assert world.sell(0) == 1020
    world.start("s3", capped)
    world.wait(lambda: world.serves("s3"))
    assert world.cluster.servers["s3"].machine.machine.total == 1020


def test_the_operator_can_accept_a_state_that_only_its_snapshot_leaves_unconfirmed():
    world = with_a_past(size=1, has_copies=False)
    world.stop("s1")
    world.start("s1", capped, **ACCEPT_CAPPED)
    node = world.node("s1")
    world.wait(lambda: node.raft.is_restored)
    # As after a claim of entries that this snapshot has.
    node._state.verification.applied_unconfirmed(node._state.origin, Unconfirmed.SOURCE)
    assert world.sell(0) == 5020


# -- libraries


def upgrade_library(world, name):
    world.libraries[name] = NEWER
    world.start(name)


def test_an_upgraded_library_is_a_deployment():
    world = with_a_past()
    for name in ("s1", "s2"):
        world.stop(name)
        upgrade_library(world, name)
        world.wait(lambda: world.is_ready(name))  # noqa: B023
        assert "rates 2.0 instead of 1.0" in world.reasons(name)["changed_code"].sentence
    world.sell(1)
    assert [name for name in world.ids if world.serves(name)] == ["s3"]
    assert "the cluster needs s3" in verdict(world, "s1").summary
    world.stop("s3")
    upgrade_library(world, "s3")
    world.check(first)
    assert verdict(world, "s1").state == "healthy"


@pytest.mark.parametrize("code", [first, capped])
@pytest.mark.parametrize("size", [1, 3])
def test_an_update_and_a_power_cut_stop_nothing_and_health_warns(size, code):
    world = with_a_past(size=size)
    world.kill(*world.ids)
    world.libraries = dict.fromkeys(world.ids, NEWER)
    restart(world, world.ids, code)
    assert world.sell(0) == 5020
    world.check(code)
    assert "past_changed" in [problem.code for problem in verdict(world, "s1").problems]


def test_the_cluster_waits_for_a_server_that_may_have_the_old_libraries(monkeypatch):
    monkeypatch.setattr(recovery, "LIBRARY_WAIT_S", 10)
    world = with_a_past()
    world.kill(*world.ids)
    for name in ("s1", "s2"):
        upgrade_library(world, name)
    assert not world.cluster.run_until(lambda: world.serves("s1") or world.serves("s2"), 9)
    assert "Start s3 with the old libraries" in world.reasons("s1")["past_unconfirmed"].sentence
    assert world.sell(0) == 5020


def test_the_time_without_a_leader_does_not_count_as_a_wait_for_the_old_libraries(monkeypatch):
    monkeypatch.setattr(recovery, "LIBRARY_WAIT_S", 4)
    world = with_a_past(check_percent=0)
    for name in ("s1", "s2"):
        world.stop(name)
        upgrade_library(world, name)
        world.wait(lambda: world.is_ready(name))  # noqa: B023
    world.sell(1)
    world.cluster.network.partition(["s1"], ["s2", "s3"])
    world.run(5)
    world.cluster.network.heal()
    world.cluster.network.partition(["s1", "s2"], ["s3"])
    assert not world.cluster.run_until(lambda: world.serves("s1") or world.serves("s2"), 3)
    world.wait(lambda: world.serves("s1") or world.serves("s2"), 3)


def test_libraries_count_only_once_all_members_have_had_the_same():
    world = World(libraries={"s3": NEWER})
    world.run(2)
    assert all(map(world.serves, world.ids))
    world.stop("s3")
    world.libraries["s3"] = {"rates": "1.0"}
    world.start("s3")
    world.wait(lambda: world.node("s1").sessions.comparisons.code.libraries == {"rates": "1.0"})


# -- the environment


def with_a_limit_from_the_environment(monkeypatch, size):
    """Return a world, and the servers on which the limit of `capped` is 13 instead of 1000."""
    world, changed = World(size=size, code=capped), set()
    world.cluster.record.require_table, world.cluster.record.skews = lambda *facts: None, {}

    def new_machine(name, code=None):
        machine = World.new_machine(world, name, code)
        apply, limit = machine.apply, 13 if name in changed else 1000

        def apply_here(*arguments):
            monkeypatch.setattr(capped, "min", lambda amount, _: sorted([amount, limit])[0], raising=False)
            return apply(*arguments)

        machine.apply = apply_here
        return machine

    for name in world.ids:
        world.cluster._make_machine = world.new_machine = new_machine
        world.deploy(name, capped)
    assert world.sell(20) == 20
    world.run(3)
    return world, changed


def test_servers_whose_replays_differ_leave_the_clients_to_one_whose_replay_does_not(monkeypatch, logged):
    world, changed = with_a_limit_from_the_environment(monkeypatch, size=3)
    world.kill(*world.ids)
    changed |= {"s1", "s2"}
    restart(world, world.ids, capped)
    assert world.sell(0, "s1") == 20
    assert sum("the state differs from before the restart" in formatEvent(event) for event in logged) == 2
    world.wait(lambda: world.refusal("s1") and world.refusal("s2"))
    changed.clear()
    world.start_again("s1", "s2")
    world.check(capped)
    assert verdict(world, "s1").state == "healthy"


def test_changed_code_refuses_if_the_replay_of_the_kept_code_differs(monkeypatch):
    world, changed = with_a_limit_from_the_environment(monkeypatch, size=1)
    # No digest confirms what the changed code makes of this.
    world.sell(5000)
    world.run(3)
    world.kill("s1")
    changed.add("s1")
    world.start("s1", third)
    world.wait(lambda: world.node("s1").failure)
    assert "a different state than the first time" in str(world.node("s1").failure)
