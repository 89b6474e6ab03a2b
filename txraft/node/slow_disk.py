"""Detects that this server's disk is persistently much slower than the others, so that its clients should move."""

from __future__ import annotations

from math import inf

from txraft.core.leader import Leader
from txraft.core.raft import Raft
from txraft.node.slow_leader import FACTOR, NOTABLE_S

SLOW_WRITES, SLOW_S = 3, 2.0
"""A disk counts as slow after this many consecutive slow writes, which must span at least this long."""

EXPIRY_S = 5.0
"""A disk no longer counts as slow after this long without a write, because reads then don't wait for it."""


class SlowDisk:
    """
    Times one entry after another, from its arrival until it is committed, and until it is durable on this server.

    A commit shows how fast a quorum of disks is. So if all disks are slow, none counts as slow, and clients stay where
    they are. Times are counted in ticks. A reactor turn has at most one, so slow queries don't look like a slow disk.

    :ivar is_slow: whether requests to this server wait much longer for its disk than they would on another server.
    """

    def __init__(self, tick_s: float) -> None:
        self.is_slow = False
        self._notable_ticks = NOTABLE_S / tick_s
        self._role: object = None
        self._last_index = 0
        self._index = 0  # The entry that is being timed; 0 if there is none.
        self._own_ticks = self._quorum_ticks = 0
        self._slow_writes = 0
        self._first_at = self._last_at = -inf  # When the first and the last of these slow writes ended.

    def tick(self, raft: Raft, now: float) -> None:
        """Continue timing, and update `is_slow`. Call this after each tick of the core."""
        log = raft.log
        # After an election, the quorum may include this disk, and clients must not avoid any server that answers. But a
        # leader that has stepped down because of its disk already knows that the others are faster.
        had_election = raft.role is not self._role and not isinstance(self._role, Leader)
        if had_election or (not self._index and now >= self._last_at + EXPIRY_S):
            self._slow_writes = 0
        if raft.role is not self._role:
            self._role, self._index = raft.role, 0
        elif not self._index and log.last_index > self._last_index:
            self._index, self._own_ticks, self._quorum_ticks = log.last_index, 0, 0
        self._last_index = log.last_index
        if log.durable_index < self._index:
            self._own_ticks += 1
            self._quorum_ticks += raft.commit_index < self._index
        elif self._index:
            is_slow = self._own_ticks >= max(self._notable_ticks, FACTOR * (self._quorum_ticks + 1))
            self._index, self._slow_writes = 0, self._slow_writes + 1 if is_slow else 0
            self._first_at, self._last_at = now if self._slow_writes == 1 else self._first_at, now
        self.is_slow = self._slow_writes >= SLOW_WRITES and self._last_at - self._first_at >= SLOW_S
