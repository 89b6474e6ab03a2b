"""
The metadata of a snapshot, and which peers need a snapshot.

The core never sees a snapshot's data. `Ready.snapshots` names the peers to send the newest snapshot to. The core's
owner sends it, and reports back with `begun`, `advanced`, `sent` and `failed`. Sources: Raft paper §7; thesis §5.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from txraft.core.chain import Mark, decode_marks
from txraft.core.levels import Level
from txraft.core.log import UNREACHABLE
from txraft.core.membership import Membership
from txraft.core.progress import Progress, ReplicationState

if TYPE_CHECKING:
    from txraft.core.raft import Raft


@dataclass(frozen=True, slots=True)
class Extra:
    """
    Marks a snapshot that was taken only to shorten the log's replay at a restart. The store keeps it beside the regular
    snapshots, until the next snapshot.

    :ivar previous_index: the last entry of the snapshot before it; 0 if there was none.
    :ivar log_bytes: the size of the log between the newest regular snapshot and this one. It is stored so that a
        restart doesn't postpone the next regular snapshot.
    """

    previous_index: int
    log_bytes: int


@dataclass(frozen=True, slots=True)
class SnapshotMeta:
    """
    The metadata of a snapshot, which replaces the log up to `last_index`. Paper §7, Figure 12.

    `last_term`, `time_ms` and `elapsed_ms` are those of the entry at `last_index`. `membership` was active there. It is
    the encoded configuration entry at `membership_index`; see `Membership.encode`. `machine` is the id of the state
    machine, or empty if an earlier version took the snapshot; see `txraft.core.machine_id`. `chain` has the log's
    checksums, or is empty if they hadn't begun; see `Log.chain_state`. A snapshot never has a server's term or vote.

    Three fields only guide the store, so equality ignores them and peers aren't offered them. `level` is a release that
    all members support, whose format the file may use. For `extra` see `Extra`. Once this snapshot is durable, the
    store may delete the snapshot that ends at `replaced_index` instead of its oldest one.
    """

    cluster_id: str
    last_index: int
    last_term: int
    time_ms: int
    membership: bytes
    membership_index: int
    machine: str = ""
    elapsed_ms: int = 0
    chain: bytes = b""
    level: Level = field(default=Level.V0_1, compare=False, repr=False)
    replaced_index: int = field(default=0, compare=False, repr=False)
    extra: Extra | None = field(default=None, compare=False, repr=False)

    def marks(self) -> list[Mark]:
        """
        Return the log checksums that this snapshot stores in `chain`.

        :raises ValueError: no cluster has such a snapshot.
        """
        marks = decode_marks(self.chain)
        if marks and (marks[-1].at_index, marks[-1].term) != (self.last_index, self.last_term):
            raise ValueError(f"the snapshot ends at {self.last_index}, but its checksums end at {marks[-1].at_index}")
        return marks

    def members(self) -> Membership:
        """
        Validate this metadata, and return the membership at the snapshot's last entry.

        :raises ValueError: no cluster has such a snapshot. A server that began with it couldn't go on.
        """
        index = self.last_index
        term = self.last_term
        time_ms = self.time_ms
        if min(index, term) < 1 or max(index, term, time_ms, self.elapsed_ms) >= UNREACHABLE:
            raise ValueError(f"no cluster has an entry {index} of term {term} at {time_ms} ms")
        if self.membership_index > index:
            raise ValueError(f"the snapshot ends at {index}, before its membership at {self.membership_index}")
        self.marks()
        return Membership.decode(self.membership)


MAX_STALL_TIMEOUTS = 100
"""A transfer without progress for this many election timeouts is given up. The log isn't kept for it any longer."""

MAX_RESTORE_TIMEOUTS = 400
"""Replaces `MAX_STALL_TIMEOUTS` once the snapshot has arrived. A peer shows no progress as it verifies and restores."""

MAX_ATTEMPTS = 10
"""A transfer is given up after this many failures, too."""


class _Transfer:
    """
    A snapshot on its way to one peer. It ends at `index`; None before the owner has begun to send.

    When the peer has installed the snapshot, `goal_index` is set to the end of the leader's log, and the log is kept
    until the peer has that, too. Otherwise the peer could need the next snapshot at once, and so on for ever.
    """

    __slots__ = ("age_ticks", "goal_index", "has_arrived", "index", "progress", "rest_ticks", "sent_ticks")

    def __init__(self, progress: Progress) -> None:
        self.progress = progress
        self.age_ticks = 0
        self.index: int | None = None
        self.has_arrived = False
        """Whether the peer has all bytes of the snapshot."""
        self.sent_ticks: int | None = None
        """Ticks since the whole snapshot was sent; None before that."""
        self.goal_index: int | None = None
        self.rest_ticks = 0
        """Ticks until the next attempt after a failure."""


class SnapshotProgress:
    """The snapshots that a leader's peers need, and how much of the log is kept for these peers."""

    def __init__(self, raft: Raft) -> None:
        self._raft = raft
        self.transfers: dict[str, _Transfer] = {}
        """By server id. While there are none, `wanted` and `answered` have nothing to do."""
        self._rest_ticks: dict[str, int] = {}

    @property
    def _progress(self) -> dict[str, Progress]:
        return self._raft.leader().progress

    # -- for the leader

    def need(self, server_id: str) -> None:
        """Begin a transfer to a peer whose next entry was compacted, unless the peer is silent."""
        progress = self._progress[server_id]
        # An answer also proves that the peer has this term. A snapshot must not have a later term than its receiver.
        is_there = progress.has_answered and not self._raft.leader().is_silent(server_id)
        if is_there and progress.state is not ReplicationState.SNAPSHOT and server_id not in self._rest_ticks:
            progress.begin_snapshot()
            self.transfers[server_id] = _Transfer(progress)

    def wanted(self) -> tuple[str, ...]:
        """Return the peers that the owner should be sending a snapshot to."""
        return tuple(
            server_id
            for server_id, transfer in sorted(self.transfers.items())
            if transfer.goal_index is None and transfer.sent_ticks is None and not transfer.rest_ticks
        )

    def answered(self, server_id: str) -> None:
        """
        Resume replication if a peer's answer shows that it has its snapshot. End the transfer once it has caught up.
        """
        transfer = self.transfers.get(server_id)
        if transfer is None:
            return
        progress = self._progress[server_id]
        if progress.state is ReplicationState.SNAPSHOT and progress.next_index > self._raft.log.base_index:
            progress.end_snapshot()
            transfer.goal_index = self._raft.log.last_index
            transfer.sent_ticks = None
            transfer.has_arrived = False
            progress.lost_snapshots = 0
        if transfer.goal_index is not None and progress.match_index >= transfer.goal_index:
            del self.transfers[server_id]

    def tick(self) -> None:
        """Count a tick, and give up transfers without progress."""
        self._rest_ticks = {server_id: left - 1 for server_id, left in self._rest_ticks.items() if left > 1}
        for server_id, transfer in list(self.transfers.items()):
            progress = transfer.progress
            transfer.rest_ticks = max(0, transfer.rest_ticks - 1)
            transfer.age_ticks += 1
            if transfer.sent_ticks is not None:
                transfer.sent_ticks += 1
            if self._progress.get(server_id) is not progress:
                del self.transfers[server_id]  # The peer was removed. If added again, it may have an empty disk.
            elif self._is_stalled(transfer):
                progress.lost_snapshots += MAX_ATTEMPTS
                self._give_up(server_id)

    def _is_stalled(self, transfer: _Transfer) -> bool:
        progress = transfer.progress
        election_ticks = self._raft.settings.max_election_ticks
        # The peer may have been stalled for long before the transfer began.
        stalled_ticks = min(progress.stalled_ticks, transfer.age_ticks)
        timeouts = MAX_RESTORE_TIMEOUTS if transfer.has_arrived else MAX_STALL_TIMEOUTS
        silent_ticks = max(progress.silent_ticks, transfer.sent_ticks or 0)
        return stalled_ticks >= timeouts * election_ticks or silent_ticks >= MAX_STALL_TIMEOUTS * election_ticks

    @property
    def held_index(self) -> int | None:
        """The index after which entries are kept for peers that catch up from a snapshot; None if there are none."""
        held = [self._held_for(transfer) for transfer in self.transfers.values()]
        return min(held, default=None)

    def _held_for(self, transfer: _Transfer) -> int:
        index = self._raft.log.base_index if transfer.index is None else transfer.index
        return max(index, transfer.progress.match_index)

    def limit(self, index: int) -> int:
        """
        Return the index up to which the log may be compacted, at most `index`.

        If a transfer would keep more than `max_held_bytes` of the log, it is given up. Its peer gets the next snapshot.
        """
        log = self._raft.log
        while (held_index := self.held_index) is not None and held_index < index:
            first_index = max(held_index, log.base_index) + 1
            if log.bytes_between(first_index, index + 1) <= self._raft.settings.max_held_bytes:
                return held_index
            for server_id, transfer in list(self.transfers.items()):
                if self._held_for(transfer) == held_index:
                    self._give_up(server_id)
        return index

    # -- for the owner

    def begun(self, server_id: str, index: int) -> None:
        """Record that a snapshot up to `index` is being sent to a peer in `wanted`, so that later entries are kept."""
        self.transfers[server_id].index = index

    def hold(self, server_id: str, index: int) -> None:
        """
        Keep the entries after `index` for a peer to which the owner sends a snapshot that Raft didn't ask for.

        The snapshot ends at `index`. Without these entries, a peer whose log is full would need a second one at once.
        """
        transfer = self.transfers.setdefault(server_id, _Transfer(self._progress[server_id]))
        transfer.index = min(transfer.index or index, index)
        transfer.goal_index = UNREACHABLE

    def release(self, server_id: str) -> None:
        """
        Record that the snapshot transfer announced by `hold` has ended. Entries stay until the peer has caught up.
        """
        if server_id in self.transfers and self.transfers[server_id].goal_index == UNREACHABLE:
            self.transfers[server_id].goal_index = self._raft.log.last_index

    def advanced(self, server_id: str, has_arrived: bool = False) -> None:
        """
        Record that a peer has received more of its snapshot, so it isn't stalled. See `Leader._check_quorum`.

        :param has_arrived: whether it has all of it now. Further attempts to send it don't count as progress.
        """
        transfer = self.transfers[server_id]
        if not transfer.has_arrived:
            transfer.progress.stalled_ticks = 0
        transfer.has_arrived |= has_arrived

    def sent(self, server_id: str) -> None:
        """Record that a peer has received its whole snapshot. The peer answers once it has installed the snapshot."""
        if server_id in self.transfers:
            self.transfers[server_id].sent_ticks = 0

    def failed(self, server_id: str) -> None:
        """Record that sending a snapshot has failed, to retry after an election timeout. The log is kept meanwhile."""
        if server_id in self.transfers:
            transfer = self.transfers[server_id]
            transfer.sent_ticks = None
            transfer.rest_ticks = self._raft.settings.max_election_ticks
            transfer.progress.lost_snapshots += 1
            if transfer.progress.lost_snapshots % MAX_ATTEMPTS == 0:
                self._give_up(server_id)

    def _give_up(self, server_id: str) -> None:
        """Stop keeping the log for a peer. After an election timeout it may get another snapshot."""
        progress = self.transfers.pop(server_id).progress
        self._rest_ticks[server_id] = self._raft.settings.max_election_ticks
        if progress.state is ReplicationState.SNAPSHOT:
            progress.end_snapshot()
