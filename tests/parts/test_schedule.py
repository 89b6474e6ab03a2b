"""`Schedule` as a machine, without a cluster."""

from __future__ import annotations

import re
from datetime import UTC, datetime, timedelta
from itertools import islice, takewhile
from zoneinfo import ZoneInfo

import pytest
from cronsim import CronSim

from tests.support.lone_parts import seconds
from txraft.errors import UpgradePending
from txraft.parts import Schedule, Slot
from txraft.parts.schedule import cron
from txraft.testing import pass_time
from txraft.typed.calls.methods import encode_call

START = datetime(2026, 1, 5, 9, 20, tzinfo=UTC)
HOUR = timedelta(hours=1)
HOURLY = pytest.mark.parametrize("rule", [{"every": HOUR}, {"cron": "0 * * * *"}], ids=["interval", "cron"])


def schedule_at(now: datetime = START) -> Schedule:
    schedule = Schedule()
    schedule.now = now
    return schedule


def jump(schedule: Schedule, now: datetime) -> None:
    """Do what a cluster does that is down until this time."""
    pass_time(schedule, now - schedule.now)
    schedule.check()


def live(schedule: Schedule, duration: timedelta) -> None:
    """Do what a cluster does that runs for this time."""
    end = schedule.now + duration
    jump(schedule, schedule.now)
    while schedule.now < end:
        jump(schedule, min(end, schedule.wake_at()))


def slots(schedule: Schedule, queue: str = "") -> list[datetime]:
    """Run all jobs, and return their times."""
    times = []
    while job := schedule.jobs.claim("worker", queue=queue):
        schedule.jobs.finish(job.id, job.token)
        times.append(job.payload.time)
    return times


def hours(*numbers: int) -> list[datetime]:
    return [START.replace(hour=0, minute=0) + number * HOUR for number in numbers]


@HOURLY
def test_each_slot_gets_one_job_however_often_programs_add_the_schedule(rule: dict) -> None:
    schedule = schedule_at()
    for _ in range(9):
        schedule.add("report", **rule)
        live(schedule, HOUR / 3)
    assert schedule.jobs.claim("worker").payload == Slot("report", *hours(10))
    assert slots(schedule) == hours(10, 11, 12)
    assert [each.next for each in schedule.overview()] == hours(13)


@HOURLY
@pytest.mark.parametrize(
    ("missed", "late_s", "expected"),
    [
        ("all", 61, hours(10, 11, 12)),
        ("last", 61, hours(12)),
        ("last", 60, hours(12)),
        ("none", 61, []),
        ("none", 60, hours(12)),
    ],
)
def test_the_user_chooses_what_becomes_of_missed_slots(rule: dict, missed: str, late_s: int, expected: list) -> None:
    schedule = schedule_at()
    schedule.add("report", missed=missed, **rule)
    jump(schedule, START)
    jump(schedule, hours(12)[0] + seconds(late_s))
    assert slots(schedule) == expected
    jump(schedule, *hours(13))
    assert slots(schedule) == hours(13)


@pytest.mark.parametrize("rule", [{"every": seconds(1)}, {"cron": "* * * * * *"}])
def test_a_short_outage_misses_nothing_and_a_long_one_costs_a_hundred_slots(rule: dict) -> None:
    schedule = schedule_at()
    schedule.add("none", missed="none", queue="none", **rule)
    schedule.add("all", missed="all", **rule)
    jump(schedule, START)
    jump(schedule, START + seconds(30))
    assert slots(schedule) == slots(schedule, "none") == [START + seconds(number) for number in range(1, 31)]
    end = START + timedelta(days=3650)
    jump(schedule, end)
    assert slots(schedule) == [end - seconds(number) for number in reversed(range(100))]


def test_a_plan_that_is_repeated_or_outdated_does_nothing() -> None:
    schedule = schedule_at()
    schedule.add("report", cron="* * * * *")
    outdated = schedule._compute_plans()
    schedule.add("report", cron="0 * * * *", missed="all")
    schedule.now += 2 * HOUR
    plans = schedule._compute_plans()
    for each in (outdated, plans, plans):
        schedule.plan(*each)
    assert (slots(schedule), schedule.wake_at()) == (hours(10, 11), *hours(12))
    assert [schedule.remove("report"), schedule.remove("report"), schedule.wake_at()] == [True, False, None]
    schedule.plan(*plans)
    schedule.check()


def test_a_queue_without_workers_stops_growing() -> None:
    schedule = schedule_at()
    assert schedule.jobs.max_jobs == 10_000
    schedule.jobs.set_limits(2)
    schedule.add("report", every=HOUR)
    live(schedule, 5 * HOUR)
    assert (slots(schedule), schedule.overview()[0].dropped) == (hours(10, 11), 3)


CHANGES = [
    ("Europe/Berlin", datetime(2026, 3, 29, 1, tzinfo=UTC)),
    ("Europe/Berlin", datetime(2026, 10, 25, 1, tzinfo=UTC)),
    ("America/New_York", datetime(2026, 11, 1, 6, tzinfo=UTC)),
    ("America/Santiago", datetime(2026, 9, 6, 4, tzinfo=UTC)),
    ("America/Santiago", datetime(2026, 4, 5, 3, tzinfo=UTC)),
    ("Australia/Lord_Howe", datetime(2026, 4, 4, 15, tzinfo=UTC)),
    ("Australia/Lord_Howe", datetime(2026, 10, 3, 15, 30, tzinfo=UTC)),
]


@pytest.mark.gate
@pytest.mark.parametrize(
    ("zone", "change"), [*CHANGES[:2], *(pytest.param(*each, marks=pytest.mark.full) for each in CHANGES[2:])]
)
@pytest.mark.parametrize("expression", ["30 2 * * *", "0,30 0-3,23 * * *", "*/20 * * * *", "15 */2 * * *", "0 0 * * *"])
def test_slots_agree_with_the_library_when_the_clocks_change(zone: str, change: datetime, expression: str) -> None:
    begin, end = change - 26 * HOUR, change + 26 * HOUR
    assert (change - HOUR).astimezone(ZoneInfo(zone)).utcoffset() != change.astimezone(ZoneInfo(zone)).utcoffset()
    times = (time.astimezone(UTC) for time in CronSim(expression, begin.astimezone(ZoneInfo(zone))))
    expected = [*takewhile(lambda time: time <= end, times)]
    # Without an outage, and with outages that end around the change.
    for stops in [expected, *([change + HOUR / 4 * quarters, end] for quarters in range(-5, 6))]:
        schedule = schedule_at(begin)
        schedule.add("job", cron=expression, zone=zone, missed="all")
        for stop in (begin, *stops):
            jump(schedule, stop)
        assert slots(schedule) == expected


@pytest.mark.parametrize(("start", "expected"), [("03-28", ["02:30", "03:00", "02:30"]), ("10-24", ["02:30"] * 3)])
def test_a_nightly_job_runs_once_in_the_nights_when_the_clocks_change(start: str, expected: list[str]) -> None:
    schedule = schedule_at(datetime.fromisoformat(f"2026-{start}T00:00Z"))
    schedule.add("job", cron="30 2 * * *", zone="Europe/Berlin")
    live(schedule, timedelta(days=2.5))
    assert [f"{time.astimezone(ZoneInfo('Europe/Berlin')):%H:%M}" for time in slots(schedule)] == expected


def test_a_server_without_the_zone_applies_the_log_and_as_leader_only_delays_that_schedule(monkeypatch) -> None:
    def missing(name: str) -> None:
        raise KeyError(name)

    schedule = schedule_at()
    schedule.add("berlin", cron="0 * * * *", zone="Europe/Berlin", missed="all")
    schedule.add("utc", cron="0 * * * *", queue="utc")
    jump(schedule, START)
    with monkeypatch.context() as patch:
        patch.setattr(cron.zoneinfo, "ZoneInfo", missing)
        live(schedule, 2 * HOUR)
    assert (slots(schedule), slots(schedule, "utc")) == (hours(10), hours(10, 11))
    berlin = schedule.overview()[0]
    assert (berlin.next, berlin.problem[:41]) == (None, "zone is 'Europe/Berlin', which is unknown")
    live(schedule, seconds(60))
    assert (slots(schedule), schedule.overview()[0].problem) == (hours(11), "")


@pytest.mark.parametrize(
    ("wrong", "text"),
    [
        ({"cron": "61 * * * *"}, "cron is '61 . . . .': bad minute; write minute, hour"),
        ({"cron": "daily"}, "wrong number of fields"),
        ({"cron": "0 0 30 2 *"}, "bad day-of-month"),
        ({"cron": "0 0 */31 2 MON#5"}, "matches no day of the next 50 years"),
        ({"cron": "0 0 * * 1#2/2"}, "bad"),
        *(
            ({"cron": "0 0 * * *", "zone": zone}, "which is unknown; use a name such as 'Europe/Berlin'")
            for zone in ("Europe/Bern", "Europe", "../UTC", "zone.tab", "localtime", "a\0b", "x" * 256)
        ),
    ],
)
def test_a_bad_expression_or_zone_is_refused_at_the_caller_and_stops_nothing_in_a_command(
    wrong: dict, text: str
) -> None:
    with pytest.raises(ValueError, match=text) as raised:
        encode_call(Schedule.add, ("bad",), wrong)
    schedule = schedule_at()
    schedule.add("bad", **wrong)
    schedule.add("good", cron="0 * * * *")
    jump(schedule, *hours(10))
    assert (schedule.overview()[0].problem, slots(schedule)) == (str(raised.value), hours(10))


@pytest.mark.parametrize(
    ("wrong", "text"),
    [
        ({}, "pass either `every`"),
        ({"every": HOUR, "cron": "0 * * * *"}, "pass either `every`"),
        ({"every": timedelta()}, "every is 0 seconds; use 1 seconds to 366 days"),
        ({"every": timedelta.max}, "every is"),
        ({"every": 60}, "every is 60; use a timedelta"),
        ({"every": HOUR, "zone": "Europe/Berlin"}, "an interval has no time zone"),
        ({"every": HOUR, "missed": "some"}, "missed is 'some'; use 'all', 'last' or 'none'"),
        ({"every": HOUR, "attempts": 0}, "attempts is 0"),
        ({"every": HOUR, "grace": timedelta()}, "grace is 0 seconds"),
    ],
)
def test_a_wrong_argument_is_named_and_leaves_the_old_schedule(wrong: dict, text: str) -> None:
    schedule = schedule_at()
    schedule.add("report", every=2 * HOUR)
    before = schedule.overview()
    with pytest.raises((ValueError, TypeError), match=text):
        schedule.add("report", **wrong)
    assert schedule.overview() == before


def test_the_number_of_schedules_and_the_size_of_a_plan_are_bounded() -> None:
    schedule = schedule_at()
    for number in range(1000):
        schedule.add(str(number), cron="* * * * *")
    with pytest.raises(ValueError, match="there are 1000 schedules already"):
        schedule.add("more", every=HOUR)
    schedule.add("0", cron="*/1 * * * *")
    assert len(*schedule._compute_plans()) == 20
    schedule.now += 2 * HOUR
    assert [len(plan.slots) for plan in islice(*schedule._compute_plans(), 5)] == [100]


@HOURLY
def test_without_overlap_a_slot_is_skipped_while_the_last_job_waits_or_runs(rule: dict) -> None:
    schedule = schedule_at()
    schedule.add("report", **rule, overlap=False, attempts=2, backoff=HOUR)
    schedule.add("other", **rule, queue="other")
    live(schedule, 2 * HOUR)  # The job of 10:00 waits at 11:00,
    job = schedule.jobs.claim("worker", 2 * HOUR)
    live(schedule, HOUR)  # runs at 12:00,
    schedule.jobs.fail(job.id, job.token, "oops")
    schedule.add("report", **rule, overlap=False, attempts=2, backoff=HOUR)
    live(schedule, HOUR)  # and waits for its second attempt at 13:00.
    job = schedule.jobs.claim("worker")
    schedule.jobs.fail(job.id, job.token, "for good")
    live(schedule, HOUR)
    assert ([job.payload.time, *slots(schedule)], slots(schedule, "other")) == (hours(10, 14), hours(*range(10, 15)))
    assert [(each.overlap, each.skipped, each.dropped) for each in schedule.overview()] == [(False, 3, 0), (True, 0, 0)]

    schedule.add("report", **rule, attempts=2, backoff=HOUR)
    live(schedule, 2 * HOUR)
    assert slots(schedule) == hours(15, 16)


@HOURLY
@pytest.mark.parametrize("is_running", [False, True])
@pytest.mark.parametrize(("revision", "expected"), [(12, [11, 13]), (3, [11, 12, 13])])
def test_turning_overlap_off_waits_for_the_job_that_was_queued_before(
    rule: dict, is_running: bool, revision: int, expected: list[int]
) -> None:
    schedule = schedule_at()
    schedule.jobs._txraft_revision = revision
    schedule.add("report", **rule)
    live(schedule, 2 * HOUR)
    first = schedule.jobs.claim("ann", 5 * HOUR)
    last = schedule.jobs.claim("bob", 5 * HOUR) if is_running else None

    schedule.add("report", **rule, overlap=False)
    schedule.jobs.finish(first.id, first.token)
    live(schedule, HOUR)
    schedule.jobs.check()

    last = last or schedule.jobs.claim("bob")
    schedule.jobs.finish(last.id, last.token)
    times = [last.payload.time, *slots(schedule)]
    live(schedule, HOUR)
    assert times + slots(schedule) == hours(*expected)


@pytest.mark.parametrize(
    ("revision", "cron", "expected"), [(12, "0 * * * *", [12, 13]), (12, "0 1-23 * * *", [13]), (3, "0 * * * *", [13])]
)
def test_a_change_of_attempts_keeps_a_missed_slot_that_the_leader_has_not_planned(
    revision: int, cron: str, expected: list[int]
) -> None:
    schedule = schedule_at()
    schedule.jobs._txraft_revision = revision
    schedule.add("report", cron="0 * * * *")
    live(schedule, HOUR)
    assert slots(schedule) == hours(10)
    schedule.now += 2 * HOUR
    schedule.wake()

    schedule.add("report", cron=cron, attempts=5)
    live(schedule, HOUR)
    assert slots(schedule) == hours(*expected)


def test_revision_1_refuses_what_a_server_of_0_3_would_refuse() -> None:
    schedule = schedule_at()
    schedule._txraft_revision = 1
    with pytest.raises(UpgradePending, match="upgrade txraft on all servers"):
        schedule.add("report", every=HOUR, overlap=False)
    with pytest.raises(ValueError, match="an interval has no time zone"):
        schedule.add("report", every=HOUR, zone="utc")
    assert schedule.overview() == []


@HOURLY
@pytest.mark.parametrize("zone", ["utc", "Utc"])
def test_utc_may_be_written_in_small_letters(rule: dict, zone: str) -> None:
    schedule = schedule_at()
    encode_call(Schedule.add, ("report",), {**rule, "zone": zone})
    schedule.add("report", **rule, zone=zone)
    live(schedule, HOUR)
    assert (slots(schedule), schedule.overview()[0].zone) == (hours(10), "UTC")


@pytest.mark.parametrize(
    ("written", "meant"),
    [
        ("@hourly", "0 * * * *"),
        (" @Daily\n", "0 0 * * *"),
        ("@midnight", "0 0 * * *"),
        ("@weekly", "0 0 * * 0"),
        ("@monthly", "0 0 1 * *"),
        ("@yearly", "0 0 1 1 *"),
        ("@annually", "0 0 1 1 *"),
        ("0 9 * * SAT-SUN", "0 9 * * 0,6"),
        ("0 9 * * mon-sun", "0 9 * * *"),
        ("0 9 * * 6-0", "0 9 * * 0,6"),
        ("0 9 * * 7-2", "0 9 * * 0,1,2"),
        ("0 9 * * 5-7", "0 9 * * 0,5,6"),
        ("0 9 * * SUN-SUN", "0 9 * * 0"),
        ("0 9 * * WED,FRI-MON", "0 9 * * 0,1,3,5,6"),
        ("0 9 * * FRI-TUE/2", "0 9 * * 0,2,5"),
        ("0 9 * March Saturday-Sunday", "0 9 * 3 0,6"),
        ("0 9 1 NOV-FEB *", "0 9 1 1,2,11,12 *"),
        ("0 9 30-2 * *", "0 9 1,2,30,31 * *"),
        ("0 22-02 * * *", "0 0,1,2,22,23 * * *"),
        ("58-1 50-10/10 9 * * *", "0,1,58,59 0,10,50 9 * * *"),
    ],
)
def test_cron_has_nicknames_whole_names_and_ranges_that_wrap_around(written: str, meant: str) -> None:
    expected = [*islice(CronSim(meant, START), 21)]
    assert cron.slots_of(written, "UTC", START, expected[19], 100) == (expected[:20], expected[20])


@pytest.mark.parametrize(
    "written", ["@reboot", "@every 5m", "@", "0 9 * * 8-1", "0 9 * * SAT-SUN/0", "0 24-2 * * *", "0 9 * SAT-SUN *"]
)
def test_an_expression_that_only_looks_like_these_is_refused_as_it_was_written(written: str) -> None:
    with pytest.raises(ValueError, match=re.escape(f"cron is {written!r}")):
        cron.slots_of(written, "UTC", START, START, 1)
