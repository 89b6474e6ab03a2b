"""Computes the deadlines of a machine's timers, and provides `pass_time` for advancing time in tests."""

from __future__ import annotations

import datetime as dt
from collections.abc import Callable, Iterable, Sequence
from typing import Any, NamedTuple

from txraft.typed.model.machine import EPOCH, MS, Machine
from txraft.typed.model.parts import LEADER, layout_of, parts_in

_MAX_ROUNDS = 10_000


class TimerDeadlines(NamedTuple):
    """A timer's deadlines in ms, on the cluster's elapsed-time clock and on the wall clock. None means no deadline."""

    elapsed_ms: int | None = None
    time_ms: int | None = None

    def any_reached(self, elapsed_ms: int, time_ms: int) -> bool:
        """Return whether either deadline has been reached."""
        return (self.elapsed_ms is not None and self.elapsed_ms <= elapsed_ms) or (
            self.time_ms is not None and self.time_ms <= time_ms
        )


NEVER = TimerDeadlines()


class Timer(NamedTuple):
    """A machine's two timer methods. They are bound once, since a decorator may return a new object at each lookup."""

    wake_at: Callable[[], Any]
    wake: Callable[[], None]


def deadlines_of(due: Any, is_current: bool = True) -> TimerDeadlines:
    """
    Convert a result of the user's `wake_at` to deadlines, rounded up to whole milliseconds.

    :param is_current: if False, accept only a timedelta, as release 0.2 does.
    :raises TypeError: `due` isn't a supported kind of time.
    """
    if due is None:
        return NEVER
    if isinstance(due, dt.timedelta):
        return TimerDeadlines(-(-due // MS))
    if is_current and isinstance(due, dt.datetime) and due.utcoffset() is not None:
        return TimerDeadlines(None, -((EPOCH - due) // MS))
    if is_current and isinstance(due, tuple):
        return earliest([*map(deadlines_of, due)])
    raise TypeError(
        f"wake_at returned {due!r}; return a timedelta, such as a value of self.elapsed, a datetime with a time zone, "
        "or None"
    )


def earliest(dues: Sequence[TimerDeadlines]) -> TimerDeadlines:
    """Return the earliest of these deadlines, separately for the elapsed time and for the wall-clock time."""
    if len(dues) == 1:
        return dues[0]
    return TimerDeadlines(
        *(min([ms for ms in clock if ms is not None], default=None) for clock in zip(*dues, strict=True))
    )


def waking_order(paths: Iterable[str]) -> list[str]:
    """Sort the paths of parts into the order in which their timers fire: deepest parts first, then by name."""
    return sorted(paths, key=lambda path: (-len(path.split(".")) if path else 0, path))


def pass_time(machine: Machine, duration: dt.timedelta = dt.timedelta()) -> None:
    """
    In a test, let time pass: advance `now` and `elapsed`, and fire the timers of the machine and its parts.

    This repeatedly calls each `wake` that is due, and runs the commands that `on_leader` methods request, until no work
    is left.

    :raises RuntimeError: the timers or `on_leader` methods never run out of work.
    :raises TypeError: `duration` isn't a `timedelta`.
    """
    if not isinstance(duration, dt.timedelta):
        raise TypeError(f"{duration!r} is not a timedelta; pass a value such as timedelta(seconds=30)")
    machine.now += duration
    machine.elapsed += duration
    parts = parts_in(machine)
    for _ in range(_MAX_ROUNDS):
        busy = [path for path in waking_order(parts) if _do_what_is_due(parts[path])]
        if not busy:
            return
    raise RuntimeError(
        f"{type(parts[busy[0]]).__name__} always has something to do; after wake, wake_at must return a later time, "
        "and an @on_leader method must return None after its command"
    )


def _do_what_is_due(part: Machine) -> bool:
    if deadlines_of(part.wake_at()).any_reached(part.elapsed // MS, (part.now - EPOCH) // MS):
        part.wake()
        return True
    for name, target in layout_of(type(part)).parts[""].proposers.items():
        if (arguments := getattr(part, name)()) is not None:
            getattr(part, target.removeprefix(LEADER))(*arguments)
            return True
    return False
