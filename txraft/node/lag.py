"""Measures a server's lag in time. An entry count would say little, because commands differ in cost."""

from __future__ import annotations

from collections import deque

import msgspec


class Target(msgspec.Struct, frozen=True):
    """
    An entry that a server must apply to catch up. It was known to be committed at the time `since`.

    :ivar since: in a unit that the caller chooses.
    :ivar term: the server must also apply an entry of this term or a later one; 0: any term will do.
    """

    index: int
    since: float
    term: int = 0


class Lag(deque[Target]):
    """
    Tracks how far this server is behind: a queue of committed entries (`Target`) that it hasn't applied yet.

    The oldest target comes first, and its `since` is when the lag began. Each caller appends its own targets, up to its
    own limit. At the limit, it must skip new targets and keep the old ones, because a server under load may never reach
    the newest one.
    """

    def advance(self, applied_index: int, applied_term: int = 0) -> Target | None:
        """Remove the targets that this server has applied. Return the newest of them, or None if there was none."""
        reached = None
        while self and applied_index >= self[0].index and applied_term >= self[0].term:
            reached = self.popleft()
        return reached
