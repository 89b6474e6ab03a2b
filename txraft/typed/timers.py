"""When the timers of a machine are due, and a way to let time pass in a test."""

from __future__ import annotations

import datetime as dt
from typing import Any

from txraft.typed.machine import EPOCH, Machine
from txraft.typed.parts import LEADER, layout_of, parts_in

_MS = dt.timedelta(milliseconds=1)
_MAX_ROUNDS = 10_000


def due_ms(due: Any, time_ms: int | None, elapsed_ms: int) -> int | None:
    """
    Return the elapsed time in ms, rounded up, for what `wake_at` has returned.

    A time of day is as far from `elapsed_ms` as it is from `time_ms`. Each entry has both clocks, so the next entry
    corrects this if the time of day jumps, as it does when all servers were down.

    :param time_ms: the time of day of the last entry. None: only a timedelta counts, as in release 0.2.
    :raises TypeError: `due` is no time.
    """
    if due is None:
        return None
    if isinstance(due, dt.timedelta):
        return -(-due // _MS)
    if time_ms is not None and isinstance(due, dt.datetime) and due.utcoffset() is not None:
        return elapsed_ms - (EPOCH - due) // _MS - time_ms
    if time_ms is not None and isinstance(due, tuple):
        return min((each for one in due if (each := due_ms(one, time_ms, elapsed_ms)) is not None), default=None)
    raise TypeError(
        f"wake_at returned {due!r}; return a timedelta, such as a value of self.elapsed, a datetime with a time zone, "
        "or None"
    )


def waking_order(paths: Any) -> list[str]:
    """Return paths in the order in which their timers fire: parts before their owners, and else by name."""
    return sorted(paths, key=lambda path: (-len(path.split(".")) if path else 0, path))


def pass_time(machine: Machine, duration: dt.timedelta = dt.timedelta()) -> None:
    """
    In a test, add to `now` and `elapsed` of a machine, and do what the servers would do then, also for its parts.

    That is to call `wake` where it is due, and the commands that `on_leader` methods ask for, until nothing is left.

    :raises RuntimeError: there is no end to that.
    """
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
    elapsed_ms = -(-part.elapsed // _MS)
    due = due_ms(part.wake_at(), -((EPOCH - part.now) // _MS), elapsed_ms)
    if due is not None and due <= elapsed_ms:
        part.wake()
        return True
    for name, target in layout_of(type(part)).parts[""].proposers.items():
        if (arguments := getattr(part, name)()) is not None:
            getattr(part, target.removeprefix(LEADER))(*arguments)
            return True
    return False
