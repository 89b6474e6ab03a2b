"""A replica's recent exceptions, which a standby compares with the active code's. See `txraft.deploy.canary`."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import NamedTuple

MAX_FAILURES = 10_000

Failure = tuple[int, int | str, str]
"""
An exception's log index, its place within that entry, and its class name.

The place is a call's number in its pack, or the name of a timer method or a hook. It doesn't depend on line numbers.
"""


class Suspect(NamedTuple):
    """
    A failure on a standby that looks like a bug.

    :ivar since_index: the first entry that the standby has applied since its state last equaled the active code's.
    :ivar path: the source file of the innermost user frame, and `line` the line number in it.
    """

    failure: Failure
    since_index: int
    method: str
    path: str
    line: int


class FailureLog:
    """
    The newest exceptions of commands, timers and hooks. It isn't replicated state, and holds no arguments or messages.

    :ivar forgotten_index: failures up to this entry may be missing.
    :ivar standby_since: returns the `Suspect.since_index` for a new failure; 0 unless suspects are wanted.
    """

    def __init__(self) -> None:
        self.failures = deque[Failure]()
        self.suspects = deque[Suspect](maxlen=MAX_FAILURES)
        self.forgotten_index = 0
        self.standby_since: Callable[[], int] = lambda: 0

    def add(self, failure: Failure) -> None:
        """Record a failure. If the log is full, forget the oldest."""
        if len(self.failures) == MAX_FAILURES:
            self.forgotten_index = max(self.forgotten_index, self.failures.popleft()[0])
        self.failures.append(failure)
