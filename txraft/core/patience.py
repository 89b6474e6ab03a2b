"""
A slow command stops every server for a while. This silence must not look like a failure.

An election would gain nothing, since the next leader has to run the command, too. So a server that has just spent a
long time on one entry expects the same of the others: a follower doesn't campaign, and a leader doesn't step down.
"""

from __future__ import annotations

FACTOR = 2
"""A server waits this many times as long as it was busy. The others may be slower, or begin when it has finished."""

MAX_TIMEOUTS = 100
"""It waits at most this many election timeouts. Its own process may have been suspended in a quick command."""


class Patience:
    """
    How long a server still excuses the silence of the others, after a slow command.

    :ivar ticks: how many ticks are left; 0 at all other times.
    """

    __slots__ = ("_age_ticks", "_full_ticks", "_max_ticks", "_settle_ticks", "ticks")

    def __init__(self, heartbeat_ticks: int, max_election_ticks: int) -> None:
        self.ticks = self._full_ticks = self._age_ticks = 0
        self._settle_ticks, self._max_ticks = heartbeat_ticks, MAX_TIMEOUTS * max_election_ticks

    def begin(self, busy_ticks: int, waited_ticks: int = 0) -> None:
        """
        Note that this server has just been busy with one entry for this long.

        :param waited_ticks: how long earlier entries took since it last heard the others. Without that, a follower with
            a backlog of slow commands would excuse a dead leader until it has applied them all.
        """
        ticks, left = min(FACTOR * busy_ticks, self._max_ticks), max(self.ticks - busy_ticks, 0)
        self.ticks, self._full_ticks, self._age_ticks = max(left, ticks - waited_ticks), max(left, ticks), 0

    def renew(self) -> None:
        """Note that the others were heard after a silence. They may be between two slow commands, so wait anew."""
        self.ticks, self._age_ticks = self._full_ticks, 0

    def tick(self) -> None:
        """Count a tick. Call this only while `ticks` are left."""
        self.ticks -= 1
        self._age_ticks += 1

    def heard(self, within_ticks: int = 0) -> None:
        """
        Note that the others were heard within the last ticks. From then on, the usual timeouts hold again.

        What a server reads right after its slow command proves nothing: it may have been sent before the others began.
        """
        if self._age_ticks - within_ticks > self._settle_ticks:
            self.ticks = self._age_ticks = 0
