"""`Locks.once`, on which `raftctl lock --once-per` stands."""

from __future__ import annotations

import random
from collections.abc import Iterable
from datetime import UTC, datetime, timedelta

import pytest

from tests.support.lone_parts import state_of
from txraft.parts import Locks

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
    assert str(state_of(locks)).count("report of day") <= 2
    assert turns(locks, [300 * 86_400], timedelta(days=366), "yearly") == []
