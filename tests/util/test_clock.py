"""Timers don't depend on the time of day, in whatever reactor the node runs."""

from __future__ import annotations

import pytest
from twisted.internet.base import ReactorBase
from twisted.internet.selectreactor import SelectReactor

from txraft.util.clock import use_monotonic_clock


def test_timers_fire_on_time_although_the_time_of_day_is_set_back(monkeypatch: pytest.MonkeyPatch) -> None:
    time_of_day, monotonic = [1_700_000_000.0], [50.0]
    monkeypatch.setattr(ReactorBase, "seconds", lambda _: time_of_day[0])
    reactor = SelectReactor()
    fired: list[str] = []
    reactor.callLater(2, fired.append, "set before")
    use_monotonic_clock(reactor, lambda: monotonic[0])
    reactor.callLater(1, fired.append, "set after")
    time_of_day[0] -= 3600
    for expected in ([], ["set after"], ["set after", "set before"]):
        reactor.runUntilCurrent()
        assert fired == expected
        monotonic[0] += 1


def test_other_code_in_the_same_reactor_still_gets_the_time_of_day(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ReactorBase, "seconds", lambda _: 1_700_000_000.0)
    reactor, monotonic = SelectReactor(), [50.0]
    use_monotonic_clock(reactor, lambda: monotonic[0])
    monotonic[0] += 10
    use_monotonic_clock(reactor, lambda: monotonic[0])  # For a second node.
    assert reactor.seconds() == 1_700_000_010.0
