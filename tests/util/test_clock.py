"""Timers don't depend on the time of day, in whatever reactor the node runs."""

from __future__ import annotations

import asyncio

import pytest
from twisted.internet.asyncioreactor import AsyncioSelectorReactor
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


@pytest.mark.parametrize("step_s", [-3600, 0, 3600])
@pytest.mark.parametrize("on_asyncio", [False, True])
def test_pending_timers_keep_their_delays_when_the_reactor_gets_its_clock_back(
    monkeypatch, request, on_asyncio, step_s
):
    time_of_day, loop, fired = [1_700_000_000.0], asyncio.new_event_loop(), []
    request.addfinalizer(loop.close)
    monkeypatch.setattr(ReactorBase, "seconds", lambda _: time_of_day[0])
    reactor = AsyncioSelectorReactor(loop) if on_asyncio else SelectReactor()
    undo = use_monotonic_clock(reactor, lambda: 50.0)
    cancelled, _, reset = (reactor.callLater(delay, fired.append, delay) for delay in (0.5, 1, 9))
    reactor.runUntilCurrent()
    cancelled.cancel()
    time_of_day[0] += step_s
    reactor.callLater(0, undo)
    for _ in range(3):
        reactor.runUntilCurrent()
        loop.run_until_complete(asyncio.sleep(0))
    assert "seconds" not in vars(reactor)
    reset.reset(2)
    for expected in ([], [1], [1, 9]):
        reactor.runUntilCurrent()
        assert fired == expected
        time_of_day[0] += 1


def test_the_programs_own_clock_stays_whether_it_came_before_or_after_ours() -> None:
    reactor = SelectReactor()
    reactor.seconds = lambda: 7.0
    use_monotonic_clock(reactor, lambda: 50.0)()
    assert reactor.seconds() == 7
    undo = use_monotonic_clock(reactor, lambda: 50.0)
    reactor.seconds = lambda: 8.0
    undo()
    assert reactor.seconds() == 8
