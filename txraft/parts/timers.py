"""
A part's timers, stored as a sorted list of tuples whose first item is the time.

Unlike a heap, such a list can remove any timer quickly, so it never retains cancelled ones. A change moves memory in
proportion to the list's length. That is cheap for leases, since there are only as many as live clients, but it would be
too slow for waiting jobs.
"""

from __future__ import annotations

from bisect import bisect_left
from bisect import insort as add
from itertools import takewhile
from typing import Any, TypeVar

__all__ = ["add", "due", "remove"]

Timer = TypeVar("Timer", bound=tuple[Any, ...])


def remove(timers: list[Timer], timer: Timer) -> None:
    """Remove a timer that is in the list."""
    del timers[bisect_left(timers, timer)]


def due(timers: list[Timer], time: object) -> list[Timer]:
    """Return the timers that are due at or before `time`, earliest first. They stay in the list."""
    return [*takewhile(lambda timer: timer[0] <= time, timers)]
