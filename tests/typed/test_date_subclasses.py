"""Subclasses of `date` and `datetime` in arguments, and annotations that freezegun has replaced."""

from __future__ import annotations

import sys
from dataclasses import dataclass
from datetime import UTC, date, datetime
from typing import Any
from zoneinfo import ZoneInfo

import attrs
import msgspec
import pytest

from tests.support.processes import run
from txraft import Machine, command
from txraft.typed.calls.methods import encode_call, encode_result, signature_of


class Day(date):
    pass


class Moment(datetime):
    pass


class WithNanoseconds(datetime):
    def __eq__(self, other):
        return False


@dataclass(frozen=True)
class Visit:
    at: datetime


@attrs.frozen
class Secret:
    _at: datetime


class Trip(msgspec.Struct):
    visits: frozenset[Visit]
    secret: Secret


class Diary(Machine):
    @command
    def note(self, at: datetime) -> datetime:
        return at

    @command
    def plan(self, trips: dict[date, list[Trip]], more: tuple[Any, set[datetime]]) -> None:
        pass


@pytest.mark.parametrize("zone", [None, UTC, ZoneInfo("Europe/Berlin")], ids=str)
@pytest.mark.parametrize("number", [1, 2**70])
def test_a_subclass_is_sent_like_the_plain_value_at_any_depth(zone, number):
    def calls(day, moment):
        # In Berlin, this hour repeats.
        at, later = (moment(2030, 10, 27, 2, minute, 1, 7, zone, fold=1) for minute in (1, 2))
        trips = {day(2030, 1, 2): [Trip(frozenset({Visit(at), Visit(later)}), Secret(at))]}
        return encode_call(Diary.note, (at,), {}), encode_call(Diary.plan, (trips,), {"more": (number, {at, later})})

    assert calls(Day, Moment) == calls(date, datetime)


def test_a_subclass_that_differs_from_the_plain_value_is_refused():
    with pytest.raises(TypeError, match=r"Diary.note: WithNanoseconds\(2030.* would change as a plain datetime"):
        encode_call(Diary.note, (WithNanoseconds(2030, 1, 1),), {})


def test_a_subclass_in_a_result_stays_an_error_as_in_old_entries():
    with pytest.raises(TypeError, match="the result can't be encoded: Encoding objects of type Moment is unsupported"):
        encode_result(signature_of(Diary.note), Moment(2030, 1, 1))


IN_MEMORY = """
from datetime import date, datetime
from freezegun import freeze_time
from txraft import Machine, command
from txraft.testing import InMemory

class Diary(Machine):
    @command
    def note(self, at: datetime, days: "list[date]") -> str:
        return repr((at, days))

with freeze_time("2030-01-02"):
    print(InMemory(Diary).connect().note(datetime.now(), [date.today()]))
"""


@pytest.mark.full
@pytest.mark.process
def test_frozen_dates_reach_a_machine_in_memory_as_plain_ones(tmp_path):
    ended = run([sys.executable, "-c", IN_MEMORY], tmp_path)
    assert ended.stdout == f"{datetime(2030, 1, 2), [date(2030, 1, 2)]}\n", ended.stderr


MIXED = """
import datetime as dt
from freezegun import freeze_time
from txraft import Machine, command
from txraft.typed.state_machine import TypedStateMachine

class Diary(Machine):
    days: list[dt.date]

    @command
    def clear(self) -> None:
        self.days.clear()

first, second = TypedStateMachine(Diary), TypedStateMachine(Diary)
first.apply(1, [first.upgrade], 1)
first.machine.days = [dt.date(2020, 1, 1)]
with freeze_time("2030-01-02"):
    first.machine.days.append(dt.date.today())
    second.restore(list(first.snapshot()))
    print(first.exact_digest(int) == second.exact_digest(int))
"""


@pytest.mark.full
@pytest.mark.process
def test_a_state_with_real_and_frozen_dates_keeps_its_digest_in_a_snapshot(tmp_path):
    ended = run([sys.executable, "-c", MIXED], tmp_path)
    assert ended.stdout == "True\n", ended.stderr
