"""
What one server notices about the calls of a typed machine: a count for each method.

None of it is replicated state. It begins anew at each start, and no outcome of a call depends on it.
"""

from __future__ import annotations

from time import perf_counter

TIMED_PER_SECOND = 1000
"""Up to this many calls of a method are timed in each second. Further calls are sampled."""
SAMPLE_EVERY = 61
"""Then one call in this many is timed. It is a prime, so that a periodic workload doesn't always show the same call."""
RECENT_WEIGHT = 1 / 8
"""How much the last timed call counts in `Count.recent_s`."""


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
        "_in_window", "_stride", "_up_to_timed", "_window_s", "errors", "kind", "left", "name", "recent_s", "seconds"
    )  # fmt: skip

    def __init__(self, name: str, kind: str) -> None:
        self.name, self.kind = name, kind
        self.left = self._stride = 1
        self.errors = self._up_to_timed = self._in_window = 0
        self.seconds = self.recent_s = self._window_s = 0.0

    @property
    def calls(self) -> int:
        return self._up_to_timed + self._stride - self.left

    def timed(self, began_s: float) -> None:
        """Record the end of a call that began at this `perf_counter`."""
        seconds = perf_counter() - began_s
        self.seconds += seconds * self._stride
        self.recent_s += (seconds - self.recent_s) * (RECENT_WEIGHT if self._up_to_timed else 1)
        self._up_to_timed += self._stride
        if began_s - self._window_s >= 1:
            self._window_s, self._in_window = began_s, 0
        self._in_window += 1
        self.left = self._stride = 1 if self._in_window < TIMED_PER_SECOND else SAMPLE_EVERY
