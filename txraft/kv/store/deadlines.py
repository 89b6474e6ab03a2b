"""
The expiry times of keys, and the replicated clock that they refer to.

A key expires after a certain amount of the cluster's elapsed time, at the same log entry on every server. No host's
time of day affects this. Keys without a deadline have no overhead here.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right, insort
from itertools import chain
from operator import itemgetter

import attrs

MAX_ENDED = 1000
"""
The maximum number of expired keys that are removed before each entry.

Removing a million keys at once would block a server for a second. All servers must remove the same keys, so this number
must never change.
"""

_RUN = 1000
_TOLERANCE_MS = 20

_first, _last = itemgetter(0), itemgetter(-1)


@attrs.define
class Clock:
    """
    The store's replicated clock. `now_ms` is the time elapsed since the first entry that carried a time.

    Until that entry, `now_ms` stays 0. So a key that was given a 10 s TTL earlier expires 10 s after that entry.

    :ivar began_elapsed_ms: the elapsed time of that first entry (see `ITimedStateMachine`), or 0 if there hasn't been
        one.
    :ivar began_time_ms: the time of day at which `now_ms` was 0, in ms since 1970. It changes if the hosts' clocks are
        adjusted.
    """

    now_ms: int = 0
    began_elapsed_ms: int = 0
    began_time_ms: int = 0

    def tell(self, time_ms: int, elapsed_ms: int) -> None:
        """Advance the clock to an entry's time of day and elapsed time."""
        if not self.began_elapsed_ms:
            # Overwrite any earlier `began_time_ms`, because snapshots didn't store it.
            self.began_elapsed_ms, self.began_time_ms = elapsed_ms, time_ms
        self.now_ms = elapsed_ms - self.began_elapsed_ms
        began_ms = time_ms - self.now_ms
        # Both times are rounded. Without the tolerance, PEXPIRETIME wouldn't return what PEXPIREAT was given.
        if abs(began_ms - self.began_time_ms) > _TOLERANCE_MS:
            self.began_time_ms = began_ms


class Deadlines(dict[bytes, int]):
    """
    Maps each key with a TTL to its expiry time, on the scale of `Clock.now_ms`. Modify it only with the methods below.

    `runs` holds the same data as (time, key) pairs, sorted by time. It is split into short lists, so that a change
    costs about 2 µs regardless of the number of keys.
    """

    def __init__(self) -> None:
        super().__init__()
        self.runs: list[list[tuple[int, bytes]]] = []

    def set(self, key: bytes, end_ms: int) -> None:
        """Set the expiry time of `key`, replacing any previous deadline."""
        if key in self:
            self.drop(key)
        self[key] = end_ms
        pair, runs = (end_ms, key), self.runs
        if not runs or pair > runs[-1][-1]:
            # Most keys get the same TTL, so a new deadline is usually the latest.
            if runs and len(runs[-1]) < _RUN:
                runs[-1].append(pair)
            else:
                runs.append([pair])
            return
        at = bisect_left(runs, pair, key=_last)
        run = runs[at]
        insort(run, pair)
        if len(run) > 2 * _RUN:
            runs.insert(at + 1, run[_RUN:])
            del run[_RUN:]

    def drop(self, key: bytes) -> None:
        """Remove the deadline of `key`, if it has one."""
        end_ms = self.pop(key, None)
        if end_ms is None:
            return
        pair = end_ms, key
        at = bisect_left(self.runs, pair, key=_last)
        run = self.runs[at]
        del run[bisect_left(run, pair)]
        if not run:
            del self.runs[at]

    def has_expired(self, now_ms: int) -> bool:
        """Return whether any key has expired by `now_ms`."""
        return bool(self.runs) and self.runs[0][0][0] <= now_ms

    def count_expired(self, now_ms: int) -> int:
        """Return how many keys have expired by `now_ms`."""
        count = 0
        for run in self.runs:
            ended = bisect_right(run, now_ms, key=_first)
            count += ended
            if ended < len(run):
                break
        return count

    def pop_expired(self, now_ms: int) -> list[bytes]:
        """Remove the deadlines of up to `MAX_ENDED` expired keys, earliest first, and return those keys."""
        taken: list[tuple[int, bytes]] = []
        while self.runs:
            run = self.runs[0]
            count = min(bisect_right(run, now_ms, key=_first), MAX_ENDED - len(taken))
            if not count:
                break
            taken += run[:count]
            del run[:count]
            if not run:
                del self.runs[0]
        for _, key in taken:
            del self[key]
        return [key for _, key in taken]

    def pairs(self) -> list[tuple[int, bytes]]:
        """Return a new list of all (expiry time, key) pairs, sorted by time."""
        return list(chain.from_iterable(self.runs))
