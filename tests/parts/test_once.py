"""`Locks.once`, on which `raftctl lock --once-per` stands."""

from __future__ import annotations

import random
from collections.abc import Iterable
from datetime import UTC, datetime, timedelta

import pytest

from tests.support.lone_parts import state_of
from txraft.parts import Locks, Run

HOUR = timedelta(hours=1)
MIDNIGHT = datetime(2030, 1, 1, tzinfo=UTC)


def turns(locks: Locks, times_s: Iterable[float], period: timedelta = HOUR, name: str = "a") -> list[float]:
    """Ask at these seconds after midnight, each time with a new claim. Return the seconds that got a turn."""
    found = []
    for number, time_s in enumerate(sorted(times_s)):
        locks.now = MIDNIGHT + timedelta(seconds=time_s)
        found += [time_s] if locks.once(name, period, f"{number} at {time_s}") else []
    return found


@pytest.mark.parametrize("minute", [0, 6, 30, 54])
@pytest.mark.parametrize(("period_s", "error_s"), [(60, 2.9), (3600, 170), (86_400, 3600)])
def test_three_machines_that_are_early_or_late_get_one_turn_in_each_period(minute, period_s, error_s):
    rng, first = random.Random(1), minute * 60
    times = [first + run * period_s + rng.uniform(-error_s, error_s) for run in range(500) for _ in range(3)]
    found = turns(Locks(), times, timedelta(seconds=period_s))
    assert [round((each - first) / period_s) for each in found] == [*range(500)]


def test_a_caller_that_comes_each_minute_gets_one_turn_in_each_hour():
    assert turns(Locks(), range(0, 4 * 3600, 60)) == [0, *(hour * 3600 - 360 for hour in (1, 2, 3, 4))]


def test_turns_are_not_saved_up_during_a_pause():
    assert turns(Locks(), [0, 36_000, 36_001, 37_000]) == [0, 36_000]


def test_a_repeated_request_gets_the_same_answer_and_names_are_apart():
    locks = Locks()
    assert [locks.once(name, HOUR, claim) for name, claim in ("ax", "ax", "ay", "by", "ay")] == [1, 1, 0, 1, 0]


def test_a_period_that_was_too_long_by_mistake_blocks_no_shorter_one():
    locks = Locks()
    assert turns(locks, [0], timedelta(days=366)) == [0]
    assert turns(locks, [60, 3600, 3660, 7200]) == [3600, 7200]


def test_names_of_the_past_are_forgotten():
    locks = Locks()
    turns(locks, [0], timedelta(days=366), "yearly")
    for day in range(300):
        turns(locks, [day * 86_400], name=f"report of day {day}")
    assert str(state_of(locks)["_turns"]).count("report of day") <= 2
    assert turns(locks, [300 * 86_400], timedelta(days=366), "yearly") == []


def at(locks: Locks, hours: float) -> Locks:
    locks.now = MIDNIGHT + hours * HOUR
    return locks


def test_the_last_run_says_when_where_and_how_it_ended():
    locks, day = Locks(), 24 * HOUR
    assert (locks.last_run("backup"), locks.finish_once("backup", "a", 0)) == (None, False)
    assert at(locks, 0).once("backup", day, "a", "host 1")
    assert not at(locks, 0.5).once("backup", day, "b", "host 2")
    assert locks.last_runs() == [Run("backup", "host 1", day, MIDNIGHT, None, None, None)]
    assert [at(locks, 1).finish_once("backup", claim, 0) for claim in "ba"] == [False, True]
    assert at(locks, 2).finish_once("backup", "a", 5, give_back=True)
    first_end = MIDNIGHT + HOUR
    assert locks.last_run("backup") == Run("backup", "host 1", day, MIDNIGHT, first_end, 0, first_end)
    assert not locks.once("backup", day, "b")

    assert at(locks, 24).once("backup", day, "c", "host 2")
    assert [at(locks, 25).finish_once("backup", claim, 3) for claim in "ac"] == [False, True]
    assert locks.last_run("backup") == Run("backup", "host 2", day, MIDNIGHT + day, first_end + day, 3, first_end)
    assert not locks.once("backup", day, "d")


def test_a_run_that_outlasts_its_period_counts_as_a_success_but_not_as_the_last_run():
    locks = Locks()
    assert all(at(locks, hour).once("backup", HOUR, claim, claim) for hour, claim in enumerate("abc"))
    # As with --no-wait: the first run still has the lock.
    assert locks.finish_once("backup", "c", 123)
    assert not locks.finish_once("backup", "b", 1, give_back=True)
    assert not locks.finish_once("backup", "has never run", 0)
    assert (locks.last_run("backup").succeeded, locks.once("backup", HOUR, "d")) == (None, False)
    # The second request is a repetition.
    assert not any(at(locks, hour).finish_once("backup", "a", 0) for hour in (2.5, 2.75))
    start = MIDNIGHT + 2 * HOUR
    assert locks.last_run("backup") == Run("backup", "c", HOUR, start, start, 123, start + HOUR / 2)


def test_only_the_latest_runs_without_an_end_are_remembered():
    locks = Locks()
    assert all(at(locks, hour).once("backup", HOUR, str(hour)) for hour in range(12))
    for claim, succeeded in (("0", None), ("1", locks.now)):
        locks.finish_once("backup", claim, 0)
        assert locks.last_run("backup").succeeded == succeeded


def test_a_period_that_is_given_back_goes_to_one_other_caller_and_keeps_its_end():
    locks, day = Locks(), 24 * HOUR
    assert at(locks, 2).once("backup", day, "a")
    assert at(locks, 3).finish_once("backup", "a", 1, give_back=True)
    # Repeated requests of the first caller arrive late.
    assert (locks.once("backup", day, "a"), locks.last_run("backup").status) == (True, 1)
    assert [at(locks, 12).once("backup", day, claim, claim) for claim in "bcb"] == [True, False, True]
    assert not locks.finish_once("backup", "a", 1, give_back=True)
    assert (locks.last_run("backup").owner, locks.last_run("backup").started) == ("b", MIDNIGHT + 12 * HOUR)
    assert turns(locks, [hour * 3600 for hour in (13, 26, 27)], day, "backup") == [26 * 3600]


def test_the_runs_of_the_last_thousand_names_are_kept_beyond_their_periods():
    locks = Locks()
    for number in range(1500):
        turns(locks, [number * 3600], name="hourly" if number % 2 else f"report {number}")
        turns(locks, [number * 3600], name=f"mail {number}")
    names = [run.name for run in locks.last_runs(1000)]
    assert (len(locks._Locks__runs), names[:4]) == (1000, ["mail 1499", "hourly", "mail 1498", "report 1498"])
    assert (locks.last_run("mail 0"), locks.last_run("mail 1000").started) == (None, MIDNIGHT + 1000 * HOUR)


def test_revision_1_records_no_run():
    locks = Locks()
    locks._txraft_revision = 1
    assert (locks.once("a", HOUR, "x"), locks.finish_once("a", "x", 1, True), locks.last_runs()) == (True, False, [])
    assert not locks.once("a", HOUR, "y")


@pytest.mark.parametrize("status", [2**31, True, "0", None])
def test_a_wrong_status_is_named(status):
    with pytest.raises((TypeError, ValueError), match="status is"):
        Locks().finish_once("a", "x", status)
