"""What a server does while its disk is full: it refuses commands, and goes on when there is room again."""

from __future__ import annotations

from twisted.internet.interfaces import IReactorTime
from twisted.logger import Logger

from txraft.core.raft import Raft
from txraft.seams import ILogStore

RETRY_S = 1.0
"""How often a server with a full disk looks for room, in seconds."""


class DiskRoom:
    """
    Whether this server's disk has room for the log to grow.

    The next file of the log is written ahead of time. If there is no room for it, the current file still has some. That
    room is left for entries of the cluster itself, such as those of a new leader. So clients can still read.

    :ivar problem: why there is no room; empty if there is.
    """

    _log = Logger()

    def __init__(self, store: ILogStore, clock: IReactorTime) -> None:
        self.problem = ""
        self._store = store
        self._clock = clock
        self._retry_at = 0.0

    def is_due(self, raft: Raft) -> bool:
        """Whether to flush now, only to look for room and to try a refused write again."""
        return raft.is_disk_full and self._clock.seconds() >= self._retry_at

    def note(self, raft: Raft) -> None:
        """Look for room now and then, and tell the core when there is some."""
        problem: str = self._store.full
        if raft.is_disk_full and not problem:
            # Also if the core has heard of the refused write only after the writer had found room.
            raft.disk_has_room()
        if not problem and not self.problem:
            return
        if problem and not self.problem:
            self._log.error("the disk takes no more data, so this server refuses commands: {problem}", problem=problem)
        elif not problem:
            self._log.info("the disk takes data again, and this server takes commands")
        self.problem = problem
        if problem and self._clock.seconds() >= self._retry_at:
            self._retry_at = self._clock.seconds() + RETRY_S
            self._store.find_room()
