"""Checks log compaction: entries in a snapshot are dropped soon, but not if a follower still needs them."""

from __future__ import annotations

import sys
from collections.abc import Mapping

import attrs

from txraft.core.leader import Leader
from txraft.core.log import ENTRY_OVERHEAD_BYTES
from txraft.core.progress import Progress
from txraft.core.raft import Raft, RaftSettings
from txraft.testing.checks.invariants import broken, require
from txraft.testing.world.server import Server
from txraft.testing.world.transfers import SimulatedTransfer

SOON = 20
"""A process must compact its log before it has run this many more timers."""

PATIENCE = 50
"""After this many election timeouts without progress, a leader may stop keeping entries for a follower."""


@attrs.define
class _Sent:
    """
    A snapshot transfer that a leader has started.

    :ivar goal_index: the leader's last log index when the transfer started.
    :ivar is_there: whether the receiver got the snapshot. None while it is being sent.
    :ivar is_given_up: whether the leader has dropped entries that the receiver needed, because there were too many.
    """

    leader: Leader
    progress: Progress
    goal_index: int
    is_there: bool | None = None
    is_given_up: bool = False


class Forgetting:
    """
    Checks the log compaction of one server process.

    :param sizes: the lengths of the commands that this process has written, by index.
    :param rows: collects the rows of tests/pitfalls.md whose situation was reached.
    """

    def __init__(self, server: Server, sizes: Mapping[int, int], rows: set[str]) -> None:
        self._server = server
        self._sizes = sizes
        self._rows = rows
        self._base_index = 0
        self._overdue_from: int | None = None
        self._sent: dict[SimulatedTransfer, _Sent] = {}

    def check(self, raft: Raft, newest_index: int) -> None:
        """
        Check the log after the server ran.

        :param newest_index: last index in the newest snapshot, or 0 without a snapshot.
        :raises InvariantBroken: the log keeps too many entries, or too few.
        """
        leader = raft.role if isinstance(raft.role, Leader) else None
        self._check_bound(raft, leader, newest_index)
        if leader is not None:
            self._track_transfers(raft, leader, newest_index)
            if raft.log.base_index > self._base_index:
                self._check_kept(raft, leader, newest_index)
        self._base_index = raft.log.base_index

    def _check_bound(self, raft: Raft, leader: Leader | None, newest_index: int) -> None:
        """Check that entries covered by a snapshot are kept only by a leader, for followers, and up to a size limit."""
        node, clock, log = self._server.node, self._server.clock, raft.log
        # A timed snapshot doesn't require any entries to be dropped.
        regular_index = node.snapshots.timed.regular_index if node is not None else newest_index
        stop_index = regular_index - raft.settings.log_keep_entries + 1
        # Nor are entries dropped while the server might still skip a timed snapshot on startup.
        may_skip = node is not None and not raft.is_restored and node.replicas.timed.is_found
        if log.first_index >= stop_index or newest_index > raft.applied_index or may_skip:
            self._overdue_from = None
            return
        held_bytes = log.bytes_between(log.first_index, stop_index)
        is_bounded = held_bytes <= (raft.settings.max_held_bytes if leader is not None else 0)
        # No time passes for a stopped process, or while the server runs with another disk.
        is_idle = node is None or node.raft is not raft or node.failure is not None
        if is_bounded or is_idle or clock is None:
            self._overdue_from = None
            return
        if self._overdue_from is None:
            self._overdue_from = clock.timers
        if clock.timers - self._overdue_from > SOON:
            facts = raft.server_id, log.first_index, stop_index
            broken("log entries were kept although a snapshot contains them", *facts)

    def _track_transfers(self, raft: Raft, leader: Leader, newest_index: int) -> None:
        transport = self._server.transport
        for transfer in transport.transfers if transport is not None else ():
            progress = leader.progress.get(transfer.receiver_id)
            is_new = transfer not in self._sent and transfer.is_wanted
            # A server that is being rebuilt gets offers of a snapshot although it has all entries.
            if is_new and progress is not None and not self._is_rebuilt(transfer):
                self._check_new(raft, transfer, progress)
                self._sent[transfer] = _Sent(leader, progress, raft.log.last_index)
            sent = self._sent.get(transfer)
            if sent is not None and sent.is_there is None and not transfer.is_wanted:
                last_index = transfer.snapshot.meta.last_index
                sent.is_there = transfer.has_arrived or sent.progress.match_index >= last_index
            if transfer.is_wanted and transfer.snapshot.meta.last_index < newest_index:
                self._rows.add("S09")

    def _is_rebuilt(self, transfer: SimulatedTransfer) -> bool:
        node = self._server.node
        return node is not None and transfer.receiver_id in node.replicas.status().rebuilding

    def _check_new(self, raft: Raft, transfer: SimulatedTransfer, progress: Progress) -> None:
        """Check that a new transfer doesn't send a follower a snapshot that it already has."""
        for other, sent in self._sent.items():
            is_news = other.snapshot.meta.last_index < transfer.snapshot.meta.last_index
            is_again = sent.progress is progress and other.has_arrived and not is_news
            require(not is_again, "a snapshot was sent twice", raft.server_id, transfer.receiver_id, transfer.snapshot)

    def _check_kept(self, raft: Raft, leader: Leader, newest_index: int) -> None:
        """Check that the log keeps the entries after a transferred snapshot until the receiver has caught up."""
        settings, base_index = raft.settings, raft.log.base_index
        # The leader may have given up on this receiver, but still hold some of the same entries for another receiver.
        unkept_index = max(base_index, self._last_unkept(settings, newest_index))
        for transfer, sent in self._sent.items():
            progress = sent.progress
            is_needed = sent.is_there is None or (sent.is_there and progress.match_index < sent.goal_index)
            is_ours = sent.leader is leader and leader.progress.get(transfer.receiver_id) is progress
            is_lost = max(progress.silent_ticks, progress.stalled_ticks) >= PATIENCE * settings.max_election_ticks
            has_index = max(transfer.snapshot.meta.last_index, progress.match_index)
            if sent.is_given_up or not is_needed or not is_ours or is_lost or base_index <= has_index:
                continue
            held_bytes = sum(self._size(index) for index in range(has_index + 1, unkept_index + 1))
            is_too_much = held_bytes > settings.max_held_bytes
            facts = (raft.server_id, transfer.receiver_id, has_index, base_index, held_bytes)
            require(is_too_much, "entries after a snapshot were dropped while it was being sent", *facts)
            sent.is_given_up = True
            self._rows.add("S10")

    def _last_unkept(self, settings: RaftSettings, newest_index: int) -> int:
        """Return the index of the last entry before the tail that is kept for slightly lagging followers."""
        index, room = newest_index, settings.max_kept_bytes
        while index > newest_index - settings.log_keep_entries and self._size(index) <= room:
            room -= self._size(index)
            index -= 1
        return index

    def _size(self, index: int) -> int:
        """Return an entry's size in the log, in bytes. An entry that this process didn't write counts as too large."""
        return self._sizes[index] + ENTRY_OVERHEAD_BYTES if index in self._sizes else sys.maxsize
