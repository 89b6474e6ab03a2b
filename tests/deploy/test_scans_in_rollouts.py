"""Simulated deployments of a class with a `Database` whose rows are slow to read."""

import random

import pytest

from tests.support.scanned_worlds import (  # noqa: F401
    OFTEN,
    PAUSE_S,
    SCAN_S,
    database_as_on_disk,
    findings,
    forget_history,
    has_scanned_all,
    plant_wrong_row,
    save,
    scanned_world,
    stays_idle,
    work,
)
from tests.support.seeds import seeds
from tests.support.switches import STANDBYS, compare, finish_switch, last_stop, put_on_standby, signal, start_changed
from tests.support.tills import booked
from txraft.deploy.replicas.confirmation import Result

pytestmark = pytest.mark.gate


def with_standbys(price="1", **options):
    """Return a world in which s1 and s2 have had their first comparison, and a sale has followed."""
    world = scanned_world(**options)
    put_on_standby(world, *STANDBYS, files={"price": price})
    work(world, world.slowness.times["s1"].scan_s + 6)
    forget_history(world)
    return world


def wait_at_switch(world):
    """Stop s3, and return for how many seconds a sale has waited."""
    signal(world).sell(1)
    waited_s = world.now - last_stop(world).began_at
    finish_switch(world)
    assert not world.checks.alarmed
    return waited_s


def test_only_the_standby_scans_and_only_at_its_first_comparison():
    world = scanned_world()
    put_on_standby(world, "s1")
    work(world, SCAN_S + 10)
    assert [(job.name, job.has_ended) for job in world.jobs_of("scan")] == [("s1", True)]
    assert world.node("s1")._state.verification.comparison.last.result is Result.EQUAL
    assert world.checks.kinds.startswith("cccc")


def test_a_right_sum_does_not_confirm_a_standby_with_a_wrong_row():
    world = scanned_world()
    plant_wrong_row(world, "s1")
    save(world, "s1")
    put_on_standby(world, "s1")
    work(world, SCAN_S + 4)
    assert findings(world).changed == {"s1": ("db sales",)}


def test_a_harmless_switch_takes_under_a_second_without_a_scan_or_a_transfer():
    world = with_standbys()
    assert wait_at_switch(world) < 1
    assert not world.jobs_of("scan") and not world.jobs_of("transfer")


@pytest.mark.full
@pytest.mark.parametrize("after_s", [0.5, 3])
@pytest.mark.parametrize("scanning", [["s3"], ["s1", "s2"], ["s1", "s2", "s3"]], ids=["leader", "standbys", "all"])
def test_a_switch_waits_for_no_running_scan(scanning, after_s):
    world = with_standbys()
    world.set_times(scan_s=0.1)
    world.set_times(*scanning, scan_s=20)
    world.sell(1, "s3")
    world.node("s3").replicas.check().addErrback(lambda _: None)
    work(world, after_s)
    assert wait_at_switch(world) < 1 and not world.jobs_of("transfer")


def test_a_switch_right_after_a_scan_is_quick():
    world = with_standbys()
    compare(world)
    world.sell(1, "s3")
    assert wait_at_switch(world) < 1 and not world.jobs_of("transfer")


def test_a_switch_ends_the_standbys_first_scans_and_a_scan_follows_it():
    world = scanned_world(**OFTEN)
    put_on_standby(world, *STANDBYS)
    work(world, 3)
    assert [job.has_ended for job in world.jobs_of("scan")] == [False, False]
    assert wait_at_switch(world) < 1 and not world.jobs_of("transfer")
    start_changed(world, "s3")
    world.wait(lambda: has_scanned_all(world), PAUSE_S + SCAN_S)


@pytest.mark.full
@pytest.mark.parametrize("snapshot_s", [4, 20])
def test_a_switch_with_a_changed_price_takes_one_snapshot_and_no_scan(snapshot_s):
    world = with_standbys(price="2")
    world.set_times(snapshot_s=snapshot_s, transfer_s=2, restore_s=1)
    assert wait_at_switch(world) < snapshot_s + 5
    assert len(world.jobs_of("snapshot", "s3")) == 1 and not world.jobs_of("scan")


@pytest.mark.full
@pytest.mark.parametrize(("scan_s", "copies"), [(3, False), (20, True)])
def test_a_switch_with_unknown_sums_reads_the_table_once_or_copies(scan_s, copies):
    world = with_standbys(scan_s=scan_s)
    world.set_times(snapshot_s=1)
    world.wait(lambda: world.checks.kinds, 3)
    world.sell(booked.PURGE, "s3")
    assert wait_at_switch(world) < 4
    assert bool(world.jobs_of("transfer")) is copies


@pytest.mark.parametrize("seed", seeds(2, 16))
def test_crashes_rollouts_and_purges_raise_no_alarm_and_end_with_a_scan(seed):
    rng = random.Random(seed)
    scan_s = rng.choice([0.5, 3, 6])
    world = scanned_world(scan_s, seed=seed, log_keep_entries=rng.choice([0, 1000]), **OFTEN)
    for name in world.ids:
        world.set_times(name, scan_s=scan_s * rng.uniform(0.5, 1), snapshot_s=rng.random(), restore_s=rng.random())
    amounts = [1] * rng.choice([3, 30]) + [booked.PURGE]
    world.keep_selling(amounts, pause_s=5)
    new_files = {"price": rng.choice("12")}
    steps = [("deploy", name) for name in world.ids]
    steps += [(rng.choice(["crash", "crash", "crash all", "stop"]), rng.choice(world.ids)) for _ in range(4)]
    for step, name in rng.sample(steps, len(steps)):
        world.run(rng.uniform(0, 3 + scan_s))
        print(f"{world.now:7.2f}", step, name)
        if step.startswith("crash"):
            world.start_again(*world.ids if step == "crash all" else [name])
        elif step == "deploy":
            world.stop(name)
            start_changed(world, name, new_files)
        else:
            world.stop(name)
            world.start(name)
    amounts.clear()
    world.check(booked)
    world.run(5)
    is_stale = lambda: any(node.sessions.comparisons.is_stale for node in world.cluster.running())  # noqa: E731
    world.wait(lambda: has_scanned_all(world) and not is_stale(), 5 + 8 * scan_s)
    assert not world.checks.alarmed and not world.alarms() and stays_idle(world, 3 + 5 * scan_s)
