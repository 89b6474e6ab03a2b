"""
Statistics of a typed machine on one server: how often each method has run, and for how long.

None of it is replicated state. It begins anew at each start, and no outcome of a call depends on it.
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
Beyond `TIMED_PER_SECOND`, one call in this many is timed. It is a prime, so that a periodic workload doesn't always
show the same call.
"""
RECENT_WEIGHT = 1 / 8
"""The weight of the last timed call in the moving average `Count.recent_s`."""
UNKNOWN_US = 5000
"""The assumed duration, in microseconds, of a method that hasn't run yet."""
MAX_STARTS = 4096


class Count:
    """
    How often a method has run on this server, and for how long.

    Two readings of the clock would slow a short command by a tenth. So the caller only decrements `left` before each
    call. If that reaches 0, the caller times the call, and passes its start to `timed`.

    :ivar name: of the method, with the path of its part.
    :ivar kind: `command` or `query`.
    :ivar errors: the calls that raised an exception, on purpose or not.
    :ivar seconds: the time of all calls. A sampled call stands for those since the last one that was timed.
    :ivar recent_s: a moving average of the time of one call.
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
        self._marks = (0.0, 0.0), (0.0, 0.0)  # The start of the last two windows, and `seconds` then.

    @property
    def calls(self) -> int:
        return self._up_to_timed + self._stride - self.left

    @property
    def share(self) -> float:
        """The fraction of the last second or two that was spent in this method. It fades when the calls end."""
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
    Estimates from recent calls how long a call will take. It is the `CallTimes` for `txraft.frontend.admission`.

    :param counts: returns the counts of the active version, by name.
    """

    def __init__(self, counts: Callable[[], Mapping[str, Count]]) -> None:
        self._counts = counts
        # By the bytes of a call up to the end of its name, which are much quicker to get than the name. A later version
        # goes on with the same counts.
        self._by_start: dict[bytes, Count] = {}

    def estimate_us(self, call: bytes) -> int:
        """Return the expected duration of a call, in microseconds. An unknown method costs next to nothing."""
        # Not in the headers of the array and the name, where a length can look like a slash.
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
        # Most groups call one method. The lowest and the highest call show that, in a fraction of the time of a loop.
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
        """Return the name of the method that has lately taken the most time; empty if none has run."""
        called = [each for each in self._counts().values() if each.seconds]
        return max(called, key=lambda each: each.share).name if called else ""
