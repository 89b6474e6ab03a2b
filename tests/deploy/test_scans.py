"""When a simulated cluster compares a `Database` by its running sums, when it scans the rows, and what follows."""

import importlib.util
from itertools import pairwise
from unittest import mock

import msgspec
import pytest
from twisted.logger import LogLevel, formatEvent

from tests.support.changes import decided
from tests.support.scanned_worlds import (  # noqa: F401
    OFTEN,
    PAUSE_S,
    SCAN_S,
    database_as_on_disk,
    findings,
    forget_history,
    has_scanned_all,
    plant_wrong_row,
    plant_wrong_sum,
    save,
    scanned_world,
    stays_idle,
    work,
)
from tests.support.switches import compare, rollout_world
from tests.support.tills import booked
from tests.support.tills.booked import PURGE
from txraft.core.change import Change
from txraft.core.log import EntryKind
from txraft.deploy.source_archive import child
from txraft.monitoring.health import Health
from txraft.monitoring.monitor import History, Monitor
from txraft.parts import Database
from txraft.parts.database.frozen import DatabaseImage

pytestmark = pytest.mark.gate


def gaps(times):
    return [later - earlier for earlier, later in pairwise(times)]


def errors_about_sums(logged):
    errors = [formatEvent(event) for event in logged if event["log_level"] is LogLevel.error]
    return sum("table sales don't match their running checksum" in each for each in errors)


def sell_differently(world, *names):
    """Let each of these servers book one sale at a price of its own. A replay books the usual price."""
    for price, name in enumerate(names, 2):
        world.environment[name]["price"] = price
    work(world, 0.5)
    for name in names:
        world.environment[name].clear()


def quarantined(world):
    return [name for name in world.up() if world.node(name).replicas.is_quarantined]


def reason_codes(world, name):
    return {reason.code for reason in world.node(name).reasons()}


def with_s3_quarantined(**options):
    world = scanned_world(**options)
    sell_differently(world, "s3")
    world.wait(lambda: quarantined(world) == ["s3"], 3 + SCAN_S)
    world.run(1)
    forget_history(world)
    return world


# -- the schedule


def test_regular_checks_come_every_two_seconds_and_read_no_rows():
    world = scanned_world()
    work(world, 14)
    assert world.checks.kinds == "ccccc" and max(gaps(world.checks.times(scans=False))) < 3
    assert not world.jobs_of("scan")
    assert world.node("s1").replicas.status().result == "equal"


def test_scans_take_half_of_check_percent_on_the_slowest_server_and_other_checks_wait():
    world = scanned_world(**OFTEN)
    world.set_times(world.cluster.elect().raft.server_id, scan_s=1)
    work(world, 2 * PAUSE_S + 4)
    [gap] = gaps(world.checks.times(scans=True))
    assert PAUSE_S <= gap < PAUSE_S + 3
    assert [job.has_ended for job in world.jobs_of("scan")] == [True] * 6


def test_checks_of_sums_take_the_other_half():
    world = scanned_world(scan_s=10, **OFTEN)
    world.set_times(digest_s=1)
    work(world, 14)
    assert gaps(world.checks.times(scans=False)) == pytest.approx([5, 5], abs=0.3)


def test_where_sums_save_little_scans_take_all_of_check_percent():
    world = scanned_world(scan_s=0.5, **OFTEN)
    world.set_times(digest_s=1.5)
    work(world, 20)
    assert world.checks.kinds.endswith("SSS") and gaps(world.checks.times(scans=True))[-1] == pytest.approx(5, abs=0.3)


def test_a_restarted_server_prices_an_unknown_sum_like_a_scan():
    world = scanned_world()
    world.start_again("s3")
    work(world, 4)
    assert world.node("s3").replicas.check_s < 1
    world.sell(PURGE)
    world.run(0.3)
    assert world.node("s3").replicas.check_s == pytest.approx(SCAN_S, abs=0.5)


def test_a_small_database_is_always_scanned():
    world = scanned_world(scan_s=0.001)
    work(world, 6)
    assert world.checks.kinds == "SS"


@pytest.mark.full
@pytest.mark.parametrize("event", ["nothing", "election", "crash", "clean restart"])
def test_a_scan_stays_due_after_the_last_write_and_then_the_cluster_is_idle(event):
    world = scanned_world(**OFTEN)
    due_at = world.now - SCAN_S - 0.5 + PAUSE_S
    world.sell(1)
    world.run(3)
    assert world.checks.kinds == "c"
    if event == "election":
        world.start_again(world.cluster.elect().raft.server_id)
    elif event != "nothing":
        (world.kill if event == "crash" else world.stop)(*world.ids)
        for name in world.ids:
            world.start(name)
    world.wait(lambda: has_scanned_all(world), PAUSE_S)
    assert world.checks.times(scans=True) == pytest.approx([due_at], abs=1)
    assert stays_idle(world, PAUSE_S + 5)


@pytest.mark.parametrize("end", ["stop", "kill"])
def test_a_restart_without_a_write_makes_a_scan_due(end):
    world = scanned_world(**OFTEN)
    getattr(world, end)("s3")
    world.start("s3")
    world.wait(lambda: has_scanned_all(world), PAUSE_S + SCAN_S)
    assert world.checks.kinds == "cS" and len(world.jobs_of("scan", "s3")) == 1


@pytest.mark.parametrize("names", [["s3"], ["s1", "s2", "s3"]], ids=["one", "all"])
def test_a_scan_that_a_crash_interrupts_is_repeated(names):
    world = scanned_world(**OFTEN)
    world.sell(1)
    world.wait(lambda: world.jobs_of("scan"), PAUSE_S)
    world.run(1)
    world.start_again(*names)
    world.wait(lambda: all(map(world.serves, names)), 3)
    world.wait(lambda: has_scanned_all(world), PAUSE_S + 2 * SCAN_S)
    assert all(world.jobs_of("scan", name)[-1].has_ended for name in names)


def test_one_purge_delays_no_later_check():
    world = scanned_world()
    world.sell(PURGE)
    work(world, 3 + SCAN_S + 8)
    learning, *later = gaps(world.checks.times(scans=False))
    assert learning < SCAN_S + 1 and len(later) > 1 and max(later) < 3
    assert len(world.jobs_of("scan", "s1")) == 1 and "S" not in world.checks.kinds


def test_repeated_purges_and_scans_together_obey_check_percent():
    world = scanned_world(**OFTEN)
    for _ in range(PAUSE_S):
        world.sell(PURGE)
        world.run(3)
    assert 4 <= len(world.jobs_of("scan", "s1")) <= 0.4 * 3 * PAUSE_S / SCAN_S
    assert not world.checks.alarmed


# -- states that differ


def test_a_differing_command_raises_the_alarm_after_seconds_and_one_scan():
    world = scanned_world()
    sell_differently(world, "s3")
    world.wait(lambda: world.checks.kinds == "cS", 3)
    world.run(SCAN_S - 1)
    assert not world.checks.alarmed
    assert "s3: its checksums differ" in world.node("s1").replicas.status().why_unchecked
    world.wait(lambda: quarantined(world) == ["s3"], 2)
    assert findings(world).alarms["s3"].parts == ("db sales",)
    work(world, 10)
    assert world.checks.kinds.startswith("cSccc") and quarantined(world) == ["s3"]


@pytest.mark.parametrize("size", [2, 3])
def test_without_a_majority_one_scan_is_enough(size):
    world = scanned_world(size=size)
    sell_differently(world, *world.ids)
    work(world, SCAN_S + 12)
    assert world.checks.kinds.startswith("cSccc") and world.checks.alarmed == {*world.ids} and not quarantined(world)


@pytest.mark.full
@pytest.mark.parametrize("failing", [["s3"], ["s1", "s2"], ["s1", "s2", "s3"]], ids=["minority", "majority", "all"])
def test_a_failed_scan_is_repeated_only_after_its_pause(failing):
    world = scanned_world(**OFTEN)
    world.set_times(*failing, scan_fails=True)
    sell_differently(world, "s3")
    work(world, PAUSE_S - 2)
    assert world.checks.kinds.startswith("cSc") and world.checks.kinds.count("S") == 1 and not world.checks.alarmed
    world.set_times(scan_fails=False)
    world.wait(lambda: quarantined(world) == ["s3"], 7 + SCAN_S)


def test_a_failed_scan_stays_due_in_an_idle_cluster():
    world = scanned_world(**OFTEN)
    world.set_times("s3", scan_fails=True)
    sell_differently(world, "s3")
    world.run(3 + SCAN_S)
    world.set_times(scan_fails=False)
    world.wait(lambda: quarantined(world) == ["s3"], 32)
    assert gaps(world.checks.times(scans=True)) == pytest.approx([30], abs=1)


def test_with_check_percent_0_only_differing_sums_cause_a_scan():
    world = scanned_world(check_percent=0)
    sell_differently(world, "s3")
    assert stays_idle(world, 5)
    for _ in range(2):
        # A deployment asks for such checks.
        leader = world.cluster.elect()
        leader.replicas.append_check(leader.raft)
        work(world, SCAN_S + 3)
    assert (world.checks.kinds, quarantined(world)) == ("cSc", ["s3"])


@pytest.mark.parametrize("work_s", [0, 4], ids=["replay ends at the scan", "replay ends at sums"])
def test_a_restart_that_repairs_a_server_clears_its_alarm_by_one_scan(work_s):
    world = with_s3_quarantined()
    work(world, work_s)
    world.start_again("s3")
    world.wait(lambda: not findings(world).alarms, 6 + SCAN_S)
    assert [job.has_ended for job in world.jobs_of("scan", "s3")] == [True]
    world.wait(lambda: world.serves("s3"), 2)
    sell_differently(world, "s3")
    world.wait(lambda: quarantined(world) == ["s3"], 3 + SCAN_S)


def test_a_replay_with_right_sums_clears_no_alarm_about_a_wrong_row():
    world = scanned_world()
    plant_wrong_row(world, "s3")
    save(world, "s3")
    world.sell(1)
    assert compare(world).quarantined == ("s3",)
    world.run(1)
    forget_history(world)
    world.start_again("s3")
    world.keep_selling([1], pause_s=4)
    assert not world.cluster.run_until(lambda: not findings(world).alarms, SCAN_S + 12)
    assert world.checks.kinds.count("S") == 1


def test_a_replay_at_a_scans_entry_reports_no_sums():
    world = scanned_world()
    plant_wrong_row(world, "s3")
    save(world, "s3")
    world.sell(1)
    compare(world)
    world.run(1)
    world.start_again("s3")
    assert not world.cluster.run_until(lambda: not findings(world).alarms, SCAN_S + 6)


def test_a_rebuilt_server_serves_at_once_and_is_scanned_later():
    world = with_s3_quarantined(**OFTEN)
    world.cluster.elect().replicas.rebuild("s3")
    world.wait(lambda: world.serves("s3") and not findings(world).alarms, 3)
    assert not world.jobs_of("scan")
    world.wait(lambda: has_scanned_all(world), PAUSE_S + SCAN_S)


def test_a_server_that_differs_again_after_its_rebuild_is_scanned_at_once():
    world = with_s3_quarantined()
    world.cluster.elect().replicas.rebuild("s3")
    world.wait(lambda: not quarantined(world), 3)
    sell_differently(world, "s3")
    world.wait(lambda: quarantined(world) == ["s3"], 3 + SCAN_S)


# -- sums that don't match their rows


@pytest.mark.parametrize("names", [["s3"], ["s2", "s3"]], ids=["one", "two"])
def test_a_wrong_sum_quarantines_nobody_and_is_saved_after_the_majoritys_scans(names, logged):
    world = scanned_world()
    world.set_times("s3", scan_s=1)
    for name in names:
        plant_wrong_sum(world, name)
    work(world, SCAN_S)
    assert errors_about_sums(logged) == 1 and not world.jobs_of("snapshot")
    assert "damaged_table" not in reason_codes(world, "s3")
    work(world, 10)
    assert sorted(job.name for job in world.jobs_of("snapshot")) == names
    world.start_again(*names)
    work(world, 6)
    assert errors_about_sums(logged) == len(names) and len(world.jobs_of("scan")) == 3
    assert not world.checks.alarmed and not world.alarms()


def test_a_difference_that_no_scan_confirms_is_logged_and_the_next_one_waits_for_ten_scans_time(logged):
    world = scanned_world(scan_s=2)
    for _ in range(3):
        plant_wrong_sum(world, "s3")
        work(world, 9)
    [gap] = gaps(world.checks.times(scans=True))
    assert 20 <= gap < 23 and not world.checks.alarmed
    assert any("the checksums of s3 differ in db sales" in formatEvent(event) for event in logged)


def test_a_sum_that_goes_wrong_again_and_again_causes_no_endless_scans():
    world = scanned_world()
    for _ in range(25):
        plant_wrong_sum(world, "s3")
        work(world, 1)
    assert world.checks.kinds.count("S") == 1 and not world.checks.alarmed


@pytest.mark.parametrize("size", [1, 3])
def test_a_wrong_sum_in_a_snapshot_fails_no_replay(size):
    world = scanned_world(size=size, **OFTEN)
    plant_wrong_sum(world, "s1")
    save(world, "s1")
    world.set_times(snapshot_s=10)
    world.sell(1)
    world.wait(lambda: has_scanned_all(world), PAUSE_S + SCAN_S)
    world.run(1)
    world.start_again("s1")
    world.wait(lambda: world.serves("s1"), 3 + SCAN_S)
    assert not world.checks.alarmed and not world.alarms()


@pytest.mark.parametrize("scan_fails", [False, True])
def test_a_replay_with_other_rows_is_refused_after_one_scan(scan_fails):
    world = scanned_world(size=1)
    sell_differently(world, "s1")
    world.run(3)
    world.set_times(scan_fails=scan_fails)
    world.start_again("s1")
    world.wait(world.all_refuse, 3 + SCAN_S)
    assert len(world.jobs_of("scan")) == 1


def test_a_wrong_row_under_a_right_sum_is_quarantined_and_forces_no_snapshot(logged):
    world = scanned_world(**OFTEN)
    plant_wrong_row(world, "s3")
    world.sell(1)
    world.wait(lambda: quarantined(world) == ["s3"], PAUSE_S + SCAN_S)
    work(world, 7)
    assert world.checks.kinds == "cScc" and errors_about_sums(logged) == 1 and not world.jobs_of("snapshot")


def test_a_single_server_reports_a_damaged_table_and_forces_no_snapshot():
    world = scanned_world(size=1, **OFTEN)
    plant_wrong_row(world, "s1")
    world.sell(1)
    world.wait(lambda: "damaged_table" in reason_codes(world, "s1"), PAUSE_S + SCAN_S)
    work(world, PAUSE_S + SCAN_S)
    assert "damaged_table" in reason_codes(world, "s1") and not world.jobs_of("snapshot")


# -- the rest of the server


@pytest.mark.parametrize("size", [1, 3])
@pytest.mark.parametrize("scans", [False, True], ids=["after sums", "after a scan"])
def test_a_replay_after_a_crash_reads_no_rows(size, scans):
    world = scanned_world(size=size)
    work(world, 1)
    leader = world.cluster.elect()
    leader.replicas.append_check(leader.raft, scans)
    world.run(SCAN_S + 1)
    world.sell(1)
    forget_history(world)
    world.start_again(*world.ids)
    world.wait(lambda: all(map(world.serves, world.ids)), 3)
    assert len(world.jobs_of("digest")) == size
    work(world, 4)
    assert not world.jobs_of("scan") and not world.alarms()


def test_the_replay_of_a_backup_reads_the_rows_once(monkeypatch):
    world = scanned_world(size=1)
    state = world.node("s1").replicas.digester._state
    plant_wrong_row(world, "s1")
    trusted = msgspec.msgpack.encode(child.report_on(state, lambda: None))
    sent = []

    def frames():
        yield child.Kind.DIGEST, b""
        monkeypatch.delattr(DatabaseImage, "_digest")
        yield child.Kind.DIGEST, b""

    monkeypatch.setattr(child, "first_state", lambda *_: state)
    child.ReplayChild._follow(mock.Mock(_frames=frames, _send=lambda kind, data: sent.append(data)), None, None)
    assert trusted != sent[0] == sent[1]


def test_sums_vouch_for_timed_snapshots():
    world = scanned_world(max_replay_time=1000)
    for server in world.cluster.servers.values():
        server.apply_seconds = 0.2
    work(world, 15)
    assert all(node.status().snapshots.taking.taken >= 2 for node in world.cluster.running())
    assert not world.jobs_of("scan")


@pytest.mark.full
@pytest.mark.parametrize("slow", [["s1", "s2", "s3"], ["s3"]], ids=["all", "one"])
def test_health_and_status_stay_calm_during_a_scan_of_a_minute(slow):
    world = scanned_world()
    healths = []
    for server in world.cluster.servers.values():
        healths.append(Health(server.node, server.clock.seconds))
        Monitor(healths[-1], History(), server.clock).startService()
    work(world, 3)
    world.set_times(*slow, scan_s=60)
    world.cluster.elect().replicas.check()
    world.keep_selling([1], pause_s=8)
    statuses = lambda: {node.replicas.status().result for node in world.cluster.running()}  # noqa: E731
    for second in range(65):
        if second in (59, 60):
            assert not world.cluster.run_until(lambda: statuses() != {"equal"}, 1)
        else:
            world.run(1)
        assert statuses() == {"equal"} and not any(reason_codes(world, name) for name in world.ids)
        assert all(health.look().verdict.state == "healthy" for health in healths), healths[0].look()
    assert [job.has_ended for job in world.jobs_of("scan")] == [True] * 3


def test_sums_begin_when_the_last_server_has_revision_9(monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(Database, "_txraft_revision", 4)
        of_0_10 = importlib.util.module_from_spec(booked.__spec__)
        booked.__spec__.loader.exec_module(of_0_10)
        world = scanned_world(code=of_0_10)
    for name in world.ids:
        work(world, 3)
        assert {*world.checks.kinds} == {"-"} and not findings(world).last_scan, name
        world.deploy(name, booked)
    work(world, SCAN_S + 10)
    assert world.checks.kinds.lstrip("-").startswith("Scc") and len(world.jobs_of("scan")) == 3
    world.start_again(*world.ids)
    world.wait(lambda: all(map(world.serves, world.ids)))
    assert compare(world).result == "equal" and not world.checks.alarmed and not world.alarms()


def test_without_a_database_entries_and_tables_have_no_new_field():
    world = rollout_world()
    world.run(3)
    compare(world)
    node = world.node("s1")
    entries = [data for _, data in node.raft.log.entries_of(EntryKind.CHECK, 1)]
    stored = b"".join([*entries, *node.sessions.comparisons.records()])
    assert b"halves" in stored and b"scan" not in stored


def test_equal_sums_do_not_end_the_quarantine_of_a_server_that_was_removed_and_added_again():
    world = scanned_world()
    plant_wrong_row(world, "s3")
    save(world, "s3")
    world.sell(1)
    assert compare(world).quarantined == ("s3",)
    decided(world.cluster, world.cluster.elect(), Change((), (), ("s3",)))
    world.wait(lambda: not findings(world).alarms)
    # The snapshot has the damaged row, with the sum from before the damage.
    world.start_again("s3")
    decided(world.cluster, world.cluster.elect(), Change(("s3",), (), ()))
    work(world, 8)
    assert "s3" in findings(world).agreed and not findings(world).alarms
    assert quarantined(world) == ["s3"]
