"""
When keys end, and the clock by which they do.

A key ends when a time has passed in the cluster, at the same entry of the log on every server. Nobody's time of day
matters for this. A key without a deadline costs nothing here.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right, insort
from itertools import chain
from operator import itemgetter

import attrs

MAX_ENDED = 1000
"""
How many keys are removed before an entry. A million keys that end together would keep a server busy for a second.

All servers must remove the same ones, so this must never change.
"""

_RUN = 1000
_TOLERANCE_MS = 20

_first, _last = itemgetter(0), itemgetter(-1)


@attrs.define
class Clock:
    """
    The replicated time. `now_ms` is how much time has passed since the first entry that told the time.

    Until that entry, `now_ms` stays 0. So a key that gets 10 s before it lives for 10 s from that entry on.

    :ivar began_elapsed_ms: the elapsed time of that entry, see `ITimedStateMachine`; 0 if there was none yet.
    :ivar began_time_ms: the time of day, in ms since 1970, when `now_ms` was 0. This changes when
        somebody sets the clocks.
    """

    now_ms: int = 0
    began_elapsed_ms: int = 0
    began_time_ms: int = 0

    def tell(self, time_ms: int, elapsed_ms: int) -> None:
        """Take the times of an entry."""
        if not self.began_elapsed_ms:
            # What was known of the time of day before isn't in snapshots.
            self.began_elapsed_ms, self.began_time_ms = elapsed_ms, time_ms
        self.now_ms = elapsed_ms - self.began_elapsed_ms
        began_ms = time_ms - self.now_ms
        # Both times are rounded. Without the tolerance, PEXPIRETIME wouldn't return what PEXPIREAT was given.
        if abs(began_ms - self.began_time_ms) > _TOLERANCE_MS:
            self.began_time_ms = began_ms


class Deadlines(dict[bytes, int]):
    """
    When each key ends, in `Clock.now_ms`. Change it only by the methods below.

    `runs` has the same as pairs (time, key), in the order of time. It is cut into short lists, so that a change costs
    about 2 µs, however many keys there are.
    """

    def __init__(self) -> None:
        super().__init__()
        self.runs: list[list[tuple[int, bytes]]] = []

    def set(self, key: bytes, end_ms: int) -> None:
        """Let `key` end at this time, and not when it did before."""
        if key in self:
            self.drop(key)
        self[key] = end_ms
        pair, runs = (end_ms, key), self.runs
        if not runs or pair > runs[-1][-1]:
            # Most keys get the same time, so each of them ends last.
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
        """Let `key` never end."""
        end_ms = self.pop(key, None)
        if end_ms is None:
            return
        pair = end_ms, key
        at = bisect_left(self.runs, pair, key=_last)
        run = self.runs[at]
        del run[bisect_left(run, pair)]
        if not run:
            del self.runs[at]

    def has_ended(self, now_ms: int) -> bool:
        """Return whether a key has ended."""
        return bool(self.runs) and self.runs[0][0][0] <= now_ms

    def count_ended(self, now_ms: int) -> int:
        """Return how many keys have ended."""
        count = 0
        for run in self.runs:
            ended = bisect_right(run, now_ms, key=_first)
            count += ended
            if ended < len(run):
                break
        return count

    def take_ended(self, now_ms: int) -> list[bytes]:
        """Drop the first `MAX_ENDED` keys that have ended, and return them."""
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
        """Return a copy of all pairs (time, key), in the order of time."""
        return list(chain.from_iterable(self.runs))
