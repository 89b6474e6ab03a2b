"""Changed code meets a simulated cluster."""

import pytest
from twisted.internet.defer import Deferred, fail

from tests.support.seeds import seeds
from tests.support.simulated_deployments import World, show_code
from tests.support.tills import capped, first, guarded, renamed
from txraft.core.change import Change
from txraft.errors import ChangeRefused, CheckRefused, SnapshotRefused, WrongVersion
from txraft.testing.checks.machine_truth import Witness
from txraft.testing.world import server as simulated
from txraft.user_code.fingerprint import code_of

pytestmark = pytest.mark.gate

ACCEPT_CAPPED = {"accept_changed_code": code_of(capped.Till).fingerprint}


@pytest.fixture(autouse=True)
def visible_code(request, monkeypatch):
    show_code(monkeypatch)
    if "seed" not in request.fixturenames:
        monkeypatch.setattr(simulated, "DEATHS", 0)


def with_a_past(**settings):
    world = World(**{"has_copies": False} | settings)
    assert [world.sell(20), world.sell(5000)] == [20, 5020]
    return world


def restart(world, names, code, **settings):
    for name in names:
        world.start(name, code, **settings)


def snapshots_received(world):
    return sum(node.snapshots.status().received for node in world.cluster.running())


@pytest.mark.parametrize("size", [1, 3])
def test_changed_code_replays_nothing_after_a_clean_stop(size):
    world = with_a_past(size=size)
    world.stop(*world.ids)
    restart(world, world.ids, capped)
    assert world.sell(5000) == 6020
    world.check(capped)
    assert snapshots_received(world) == 0


def test_a_stop_without_news_takes_no_snapshot():
    world = with_a_past(size=1)
    for _ in range(3):
        world.stop("s1")
        world.start("s1")
        world.run(3)
    assert len(world.node("s1")._store.snapshots.kept()) == 1


def test_a_timer_that_came_due_during_the_stop_is_left_to_the_new_code():
    world = with_a_past(size=1)
    world.sell(7)
    world.run(0.9)
    world.stop("s1")
    world.start("s1", capped)
    world.run(2)
    assert world.sell(1) == 5029


def test_entries_that_no_server_has_applied_are_left_to_the_new_code():
    world = with_a_past()
    leader = world.cluster.elect().raft.server_id
    client = world.client([leader])
    world.begin_sale(client, 1)
    world.run(1)
    others = [name for name in world.ids if name != leader]
    world.stop(*others)
    world.begin_sale(client, 5000)
    world.run(0.05)
    world.stop(leader)
    world.network.unreachable = {*world.ids}
    restart(world, [leader, others[0]], capped)
    world.wait(lambda: "past_unconfirmed" in world.reasons(leader))
    world.start(others[1], capped)
    world.wait(lambda: world.all_serve(capped))
    assert world.cluster.servers[leader].machine.machine.total == 6021


def test_a_single_server_refuses_changed_code_after_a_crash_and_keeps_its_data():
    world = with_a_past(size=1)
    world.run(3)
    world.kill("s1")
    world.start("s1", capped)
    world.wait(lambda: world.node("s1").failure)
    failure = world.node("s1").failure
    assert isinstance(failure, WrongVersion) and "The result differs in receipts, total" in str(failure)
    assert "(in tests.support.tills.capped)" in str(failure)
    world.kill("s1")
    world.start("s1", first)
    world.check(first)


def test_a_single_server_confirms_harmless_code_by_its_own_digest():
    world = World(size=1, has_copies=False)
    world.sell(20)
    world.run(3)
    world.kill("s1")
    world.start("s1", capped)
    world.check(capped)


def test_a_clean_stop_without_its_snapshot_has_served_its_last_entry():
    world = World(size=1, has_copies=False)
    client = world.client()
    for amount in (20, 5000):
        world.node("s1").take_snapshot()
        world.run(0.1)
        number = world.begin_sale(client, amount)
        world.wait(lambda: number in world.told)  # noqa: B023
    world.node("s1").snapshots.take = lambda cause: fail(SnapshotRefused("the disk is full"))
    world.stop("s1")
    world.start("s1", capped)
    world.wait(lambda: world.node("s1").failure, 5)


def test_entries_in_the_snapshot_of_a_stop_count_as_served():
    world = with_a_past(size=1)
    node = world.node("s1")
    served_index = node.raft.applied_index
    Deferred.fromCoroutine(node._protection.stopping.record_served())
    # As if these entries were committed during the stop.
    world.sell(5000)
    world.stop("s1")
    world.start("s1", capped)
    assert world.node("s1").deployments.served_index == world.node("s1").snapshots.newest_index > served_index


def test_a_quarantined_server_stops_without_a_snapshot():
    world = with_a_past()
    world.cluster.record.skews = {"s3": b"other"}
    world.sell(1)
    world.wait(lambda: world.node("s3").replicas.is_quarantined)
    world.stop("s3")
    world.start("s3")
    assert world.node("s3").snapshots.newest_index == 0


def test_a_crash_forgets_the_clean_stop_before_it():
    world = World(size=1, has_copies=False)
    world.sell(20)
    world.stop("s1")
    world.start("s1")
    world.sell(5000)
    world.kill("s1")
    world.start("s1", capped)
    world.wait(lambda: world.node("s1").failure)


@pytest.mark.full
def test_after_a_crash_of_all_no_server_serves_or_takes_a_snapshot_until_the_operator_decides():
    world = with_a_past()
    world.kill(*world.ids)
    restart(world, world.ids, capped)
    number = world.begin_sale(world.client(), 1)
    world.run(20)
    assert number not in world.told
    for name in world.ids:
        assert [*world.reasons(name)] == ["past_unconfirmed"]
        refusals = []
        world.node(name).take_snapshot().addErrback(refusals.append)
        assert refusals[0].check(SnapshotRefused)
    world.stop("s3")
    world.start("s3", **ACCEPT_CAPPED)
    world.wait(lambda: number in world.told and world.all_serve(capped))
    assert world.told[number] == 1021


def test_the_override_takes_a_confirmed_state_if_a_server_has_one():
    world = with_a_past()
    world.run(1)
    world.kill("s1", "s2")
    world.stop("s3")
    restart(world, world.ids, capped, **ACCEPT_CAPPED)
    world.check(capped)


def test_one_clean_stop_is_enough_for_the_servers_that_crashed():
    world = with_a_past()
    world.run(1)
    world.kill("s1", "s2")
    world.stop("s3")
    restart(world, world.ids, capped)
    world.check(capped)
    assert snapshots_received(world) == 2


@pytest.mark.full
@pytest.mark.parametrize(("code", "amounts"), [(capped, [1, 7]), (guarded, [7, 5000]), (renamed, [7, 5000])])
def test_a_rolling_deployment_under_load_serves_all_the_time(code, amounts):
    world = with_a_past()
    world.keep_selling(amounts)
    for name in world.ids:
        world.stop(name)
        world.goes_on(2)
        world.start(name, code)
        world.wait(lambda: world.is_ready(name), 5)  # noqa: B023
    world.check(code)
    assert snapshots_received(world) == 0


def test_a_leader_stays_after_a_migration_although_its_followers_report_the_old_code_a_little_longer():
    world = with_a_past()
    for name in ("s1", "s2"):
        world.deploy(name, renamed)
    world.stop("s3")
    faults = world.cluster.network.faults
    faults.min_delay_s = faults.max_delay_s = 0.15
    raft = world.cluster.elect().raft
    term = raft.term
    world.start("s3", renamed)
    world.check(renamed)
    assert (raft.term, raft.leader_id) == (term, raft.server_id)


def test_a_rollout_waits_for_a_check_after_the_start():
    world = with_a_past(check_percent=0)
    world.stop("s1")
    world.sell(5000)
    replicas = world.cluster.elect().replicas
    replicas.checks.hurry = lambda: None
    world.start("s1", capped)
    assert not world.cluster.run_until(lambda: world.is_ready("s1"), 3)
    del replicas.checks.hurry
    world.wait(lambda: "code_differs" in world.reasons("s1"), 1)


@pytest.mark.full
def test_a_minority_with_the_active_code_leads_and_is_right():
    world = with_a_past()
    for name in ("s1", "s2"):
        world.deploy(name, capped)
    assert world.sell(5000, "s1") == 10_020
    world.wait(lambda: all("code_differs" in world.reasons(name) for name in ("s1", "s2")))
    world.node("s3").raft.leader().reconfiguration.transfer("s1")
    world.run(3)
    assert world.sell(5000, "s2") == 15_020
    assert world.cluster.elect() is world.node("s3")
    comparison = world.node("s3").status().comparison
    assert (comparison.result, comparison.with_changed_code, comparison.differing) == ("not checked", ("s1", "s2"), ())
    refusals = []
    world.node("s3").replicas.rebuild("s1", keep=True, force=True).addErrback(refusals.append)
    assert refusals[0].check(CheckRefused)
    for name in ("s1", "s2"):
        world.deploy(name, first)
    world.check(first)


def test_a_server_on_standby_does_not_keep_the_leadership_while_one_with_the_active_code_is_up():
    world = with_a_past()
    world.deploy("s1", capped)
    world.cluster.elect().raft.leader().reconfiguration.transfer("s1")
    world.run(3)
    assert world.sell(5000) == 10_020


@pytest.mark.full
def test_the_loss_of_the_last_server_with_the_active_code_stops_the_cluster_until_it_is_back():
    world = with_a_past()
    for name in ("s1", "s2"):
        world.deploy(name, capped)
    world.sell(5000)
    world.kill("s3")
    number = world.begin_sale(world.client(), 1)
    world.run(10)
    assert number not in world.told and "past_unconfirmed" in world.reasons("s1")
    world.start("s3")
    world.wait(lambda: number in world.told)
    world.stop("s3")
    world.start("s3", capped)
    world.check(capped)


@pytest.mark.full
def test_a_server_on_standby_keeps_its_log_short():
    world = World(snapshot_log_bytes=20_000, check_percent=0)
    world.deploy("s1", capped)
    world.keep_selling([1])
    world.wait(lambda: world.node("s1").snapshots.status().taking.taken >= 2)
    assert snapshots_received(world) == 0


def test_servers_whose_code_differs_never_stall_the_cluster_with_a_full_log():
    world = World(snapshot_log_bytes=1000, snapshot_ratio=0)
    for name in ("s1", "s2"):
        world.deploy(name, capped)
    world.keep_selling([5000])
    world.wait(lambda: len(world.told) > 250, 20)


def test_a_standby_that_differs_gets_a_snapshot_before_its_log_is_full():
    world = World(snapshot_log_bytes=1000, snapshot_ratio=0)
    world.deploy("s1", capped)
    world.keep_selling([5000], pause_s=0.5)
    snapshots = world.node("s1").snapshots
    world.wait(lambda: snapshots.receiver.received_count or snapshots.limit.is_reached)
    assert not snapshots.limit.is_reached


def test_standbys_whose_logs_fill_before_any_check_take_a_snapshot():
    world = World(snapshot_log_bytes=1000, snapshot_ratio=0, check_percent=0)
    for name in ("s1", "s2"):
        world.deploy(name, capped)
    world.node("s3").replicas.checks.hurry = lambda: None
    world.keep_selling([5000])
    world.wait(lambda: len(world.told) > 150, 10)


def test_a_new_member_does_not_keep_its_replay_of_the_old_codes_entries():
    world = with_a_past(passive=1, log_keep_entries=1000)
    for name in world.ids:
        world.deploy(name, capped)
    world.start("s4", capped)
    world.cluster.elect().change_membership(Change(voters=("s4",)))
    world.check(capped)
    assert world.node("s4").snapshots.status().received == 1


def test_a_new_member_with_changed_code_is_not_judged_by_calls_from_before_it_came():
    world = with_a_past(passive=1, log_keep_entries=1000)
    world.start("s4", capped)
    world.cluster.elect().change_membership(Change(voters=("s4",)))
    world.wait(lambda: "changed_code" in world.reasons("s4") and snapshots_received(world), 10)
    world.sell(5000)
    world.wait(lambda: "code_differs" in world.reasons("s4"), 10)


@pytest.mark.full
@pytest.mark.parametrize("delay_s", [0, 0.05, 0.165])
def test_the_last_two_servers_with_the_old_code_may_stop_together(delay_s):
    world = with_a_past(size=5)
    for name in ("s1", "s2", "s3"):
        world.deploy(name, capped)
    world.keep_selling([1], pause_s=0.1)
    world.goes_on()
    leader = world.cluster.elect()
    leader.leave().addCallback(lambda _: leader.stopService())
    world.run(delay_s)
    world.stop(*({"s4", "s5"} - {leader.raft.server_id}))
    world.goes_on(3)


def test_the_last_server_with_the_active_code_is_removed_only_after_its_stop():
    world = with_a_past()
    for name in ("s1", "s2"):
        world.deploy(name, capped)
    world.keep_selling([1])
    world.goes_on()
    outcomes = []
    world.node("s3").change_membership(Change(removed=("s3",))).addBoth(outcomes.append)
    assert outcomes.pop().check(ChangeRefused)
    world.stop("s3")
    world.goes_on(2)
    world.cluster.elect().change_membership(Change(removed=("s3",))).addBoth(outcomes.append)
    world.wait(lambda: outcomes)
    assert outcomes[0].voters == ("s1", "s2")


@pytest.mark.parametrize("has_outcomes", [True, False])
def test_changed_code_keeps_no_replay_of_the_entries_of_an_earlier_release(monkeypatch, has_outcomes):
    with monkeypatch.context() as earlier_release:
        earlier_release.setattr(Witness, "code", None)
        earlier_release.setattr(World, "active", lambda world, name: True)
        world = World(size=1, has_copies=False)
        for _ in range(50):
            world.sell(5000)
        world.kill("s1")
    world.start("s1")
    world.wait(lambda: world.active("s1"))
    world.kill("s1")
    if not has_outcomes:
        # Then only the activation in the log shows that the code has changed.
        world.notes.clear()
    # Until the replay reaches the activation, its answers differ without being unconfirmed.
    world.cluster.record.require_table = lambda *facts: None
    world.cluster.servers["s1"].apply_seconds = 0.1
    world.start("s1", capped)
    world.wait(lambda: world.cluster.servers["s1"].machine.machine.total)
    world.stop("s1")
    world.cluster.servers["s1"].apply_seconds = 0
    world.start("s1", first)
    world.check(first)


@pytest.mark.full
def test_servers_with_another_kind_of_digest_take_a_snapshot_from_the_last_old_one(monkeypatch):
    monkeypatch.setattr(Witness, "digest_method", property(lambda witness: witness.code.fingerprint))
    world = with_a_past()
    world.keep_selling([1])
    for name in world.ids:
        world.stop(name)
        world.goes_on(3)
        world.start(name, capped)
        world.wait(lambda: world.is_ready(name))  # noqa: B023
    world.check(capped)


def test_the_active_code_starts_although_its_own_commands_are_not_deterministic(monkeypatch):
    world = with_a_past()
    world.has_copies = True
    for name in ("s1", "s2"):
        world.deploy(name, capped)
        world.node(name).snapshots.take = lambda cause: Deferred()
    world.sell(1)
    world.stop("s3")
    world.sell(2)
    world.run(3)
    world.kill("s1", "s2")
    drawn = iter(range(3, 100))
    monkeypatch.setattr(capped, "min", lambda amount, limit: next(drawn) if amount == 2 else amount, raising=False)
    # The replay differs from the first run, and the comparison is right to say so.
    world.cluster.record.require_table, world.cluster.record.skews = lambda *facts: None, {}
    restart(world, ["s1", "s2"], capped)
    assert world.sell(1) in (5025, 5026) and world.alarms()


def test_no_code_is_active_while_each_host_has_its_own():
    world = World(code={"s1": capped, "s2": first, "s3": first})
    world.run(3)
    assert [world.sell(1, name) for name in world.ids] == [1, 2, 3]
    assert (
        not world.node("s1").sessions.comparisons.code
        and "s2, s3 differs" in world.reasons("s1")["changed_code"].sentence
    )


@pytest.mark.full
@pytest.mark.parametrize("seed", seeds(3, 12))
def test_each_acknowledged_result_outlasts_deployments_in_both_ways_under_faults(seed):
    world = World(seed, snapshot_log_bytes=[4000, 1 << 20][seed % 2], log_keep_entries=[0, 1000][seed // 2 % 2])
    rng, amounts = world.rng, [1, 7]
    last = [capped, guarded, renamed][seed % 3]
    world.keep_selling(amounts, pause_s=rng.choice([0.3, 1]))
    for _ in range(12):
        up = world.up()
        some = rng.sample(up, rng.choice([1, 1, 1, 2, 3])) if len(up) == 3 else up[:1] * rng.randrange(2)
        amounts[2:] = rng.choice([[], [], [5000]])
        rng.choice([world.stop, world.stop, world.kill])(*some)
        world.run(rng.choice([0, 0.3, 2]))
        for name in world.ids:
            if name in world.up() and world.node(name).failure:
                assert isinstance(world.node(name).failure, WrongVersion)
                world.kill(name)
            if name not in world.up() and rng.random() < 0.9:
                world.start(name, rng.choice([first, last, last]))
        if rng.random() < 0.2:
            world.cluster.network.partition(*[[name := rng.choice(world.ids)], [*{*world.ids} - {name}]])
        world.run(rng.choice([0.1, 1, 4]))
        world.cluster.network.heal()
    # The operator only finishes the deployment.
    old = [name for name in world.ids if world.codes[name] is not last or name not in world.up()]
    world.kill(*[name for name in old if name in world.up()])
    restart(world, old, last)
    world.goes_on()
    amounts.clear()
    if not world.cluster.run_until(lambda: world.all_serve(last), 60):
        # The simulation kills children at random. If that hits each attempt, the operator must run `raftctl migrate`.
        leader = world.cluster.elect()
        assert "its child process failed (it was silent and was killed)" in " ".join(leader.status().waiting_for)
        leader.migrations.retry()
    world.check(last)


def test_the_switch_waits_for_a_whole_timeout_although_a_killed_leader_is_replaced_at_once():
    world = with_a_past()
    leader = world.cluster.elect().raft.server_id
    for name in world.ids:
        if name != leader:
            world.deploy(name, capped)
    world.run(5)
    old, count = world.active(leader), world.cluster.leader_count
    world.cluster.crash(leader, keep="all")
    assert world.cluster.run_until(lambda: world.cluster.leader_count > count, 0.1)
    successor = world.cluster.leader()
    # A real link is known to be closed.
    successor._transport.link_status = lambda name: "closed" if name == leader else "connected"
    assert not world.cluster.run_until(lambda: world.active(successor.raft.server_id) != old, 0.2)
    assert world.cluster.run_until(lambda: world.active(successor.raft.server_id) != old, 0.3)
