"""
Per-server statistics of a typed machine: how often each method has run, and for how long.

Nothing here is replicated state. It is reset on every restart, and no call's outcome depends on it.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from time import perf_counter

from txraft.typed.calls.methods import name_of_call
from txraft.typed.calls.packs import MAX_PACK_US, calls_in
from txraft.typed.calls.prefixes import PACK

TIMED_PER_SECOND = 1000
"""Up to this many calls of a method are timed in each second. Further calls are sampled."""
SAMPLE_EVERY = 61
"""
The sampling interval: beyond `TIMED_PER_SECOND`, only every n-th call is timed.

It is a prime, so that a periodic workload doesn't always have the same call sampled.
"""
RECENT_WEIGHT = 1 / 8
"""The weight of the last timed call in the moving average `Count.recent_s`."""
UNKNOWN_US = 5000
"""The assumed duration, in microseconds, of a method that hasn't run yet."""
MAX_STARTS = 4096


class Count:
    """
    Call statistics of one method on this server: how often it has run, and for how long.

    Reading the clock twice would slow a short command by a tenth, so calls are sampled. The caller decrements `left`
    before each call. When `left` reaches 0, the caller times that call and passes its start time to `timed`.

    :ivar name: the method's name, including the path of its part.
    :ivar kind: `command` or `query`.
    :ivar errors: the number of calls that raised an exception, deliberately or not.
    :ivar seconds: the estimated total time of all calls. A sampled call represents all calls since the previous sample.
    :ivar recent_s: a moving average of the time per call.
    """

    __slots__ = (
        "_in_window", "_marks", "_stride", "_up_to_timed", "_window_s",
        "errors", "kind", "left", "name", "recent_s", "seconds",
    )  # fmt: skip

    def __init__(self, name: str, kind: str) -> None:
        self.name, self.kind = name, kind
        self.left = self._stride = 1
        self.errors = self._up_to_timed = self._in_window = 0
        self.seconds = self.recent_s = self._window_s = 0.0
        self._marks = (0.0, 0.0), (0.0, 0.0)  # For the last two windows: the start time, and `seconds` then.

    @property
    def calls(self) -> int:
        return self._up_to_timed + self._stride - self.left

    @property
    def share(self) -> float:
        """The fraction of the last second or two that was spent in this method. It decays once the calls stop."""
        began_s, seconds = self._marks[0] if self._marks[0][0] else self._marks[1]
        return (self.seconds - seconds) / max(perf_counter() - began_s, 1)

    def timed(self, began_s: float) -> None:
        """Record the duration of a call that has just ended. `began_s` is the `perf_counter` at its start."""
        seconds = perf_counter() - began_s
        self.seconds += seconds * self._stride
        self.recent_s += (seconds - self.recent_s) * (RECENT_WEIGHT if self._up_to_timed else 1)
        self._up_to_timed += self._stride
        if began_s - self._window_s >= 1:
            self._window_s, self._in_window = began_s, 0
            self._marks = self._marks[1], (began_s, self.seconds - seconds)
        self._in_window += 1
        self.left = self._stride = 1 if self._in_window < TIMED_PER_SECOND else SAMPLE_EVERY


class RecentTimes:
    """
    Estimates a call's duration from recent calls. It implements `CallTimes` for `txraft.frontend.admission`.

    :param counts: returns the `Count` of each method of the active version, by name.
    """

    def __init__(self, counts: Callable[[], Mapping[str, Count]]) -> None:
        self._counts = counts
        # Keyed by the call's leading bytes up to the end of the method name, which is much faster than decoding the
        # name. The entries stay valid across upgrades, because a later version reuses the same `Count` objects.
        self._by_start: dict[bytes, Count] = {}

    def estimate_us(self, call: bytes) -> int:
        """
        Return the expected duration of an encoded call in microseconds, or 1 if the method doesn't exist.

        A pack is estimated as its first call's duration times its number of calls, up to `MAX_PACK_US`. A fixed
        estimate per pack would needlessly throttle a large number of clients that send small packs.
        """
        # Start searching after the array and string headers, in which a length byte can look like a slash.
        start = call[: call.find(b"/", 3, 300) + 1]
        if (count := self._by_start.get(start)) is None:
            if calls := calls_in(call):
                is_nested = calls[0].startswith(PACK)
                return MAX_PACK_US if is_nested else min(MAX_PACK_US, len(calls) * self.estimate_us(calls[0]))
            if (count := self._count_of(call)) is None:
                return 1
            if start and len(self._by_start) < MAX_STARTS:
                self._by_start[start] = count
        return int(count.recent_s * 1e6) + 1 if count.seconds else UNKNOWN_US

    def average_us(self, calls: list[bytes]) -> int:
        """Return the average expected duration of these calls, in microseconds."""
        # Most batches call a single method. Comparing the minimum and the maximum detects that much faster than a loop.
        first = min(calls)
        if max(calls).startswith(first[: first.find(b"/", 3, 300) + 1] or first):
            return self.estimate_us(first)
        return sum(map(self.estimate_us, calls)) // len(calls)

    def _count_of(self, call: bytes) -> Count | None:
        try:
            return self._counts().get(name_of_call(call))
        except (ValueError, RecursionError):
            return None

    def busiest(self) -> str:
        """Return the name of the method that has recently taken the most time, or "" if no method has run."""
        called = [each for each in self._counts().values() if each.seconds]
        return max(called, key=lambda each: each.share).name if called else ""
