"""
Linearizable reads without log entries (ReadIndex).

The leader notes its commit index and asks a quorum whether it still leads. Source: thesis §6.4.
"""

from __future__ import annotations


class ReadQueue:
    """
    The reads that a leader has yet to confirm.

    A round confirms all reads that were waiting when it began. Only one round is in progress at a time. Rounds are
    numbered within a term, so that an old answer never confirms a newer read.
    """

    __slots__ = ("_confirmed_index", "min_index", "read_index", "round", "under_way", "waiting")

    def __init__(self) -> None:
        self.round = 0
        """The number of the newest round, which every AppendEntries carries. 0 before the first round."""
        self.read_index = 0
        """The commit index when `round` began."""
        self.min_index = 0
        """
        No read is answered from an earlier state than this, since followers may have applied this entry on their own.

        They do so when a quorum of them has shared it (`Follower.share`). One of these servers is in the quorum that
        confirms a later read, and its answer names the entry. Mostly the leader has committed it long before.
        """
        self._confirmed_index = 0
        """The index for the reads in `under_way`, once a quorum has answered their round. 0 until then."""
        self.waiting: list[int] = []
        """The ids of the reads that wait for the next round."""
        self.under_way: list[int] = []
        """Those of the round in progress; empty if there is none."""

    def request(self, read_id: int) -> None:
        """Let a read wait for the next round."""
        self.waiting.append(read_id)

    def begin_round(self, commit_index: int) -> None:
        """Begin a round for all waiting reads. There must be some, and no round in progress."""
        assert self.waiting and not self.under_way
        self.under_way, self.waiting = self.waiting, []
        self.round += 1
        self.read_index = commit_index

    def skip_round(self) -> int:
        """Return a new round, which no answer confirms yet. Reads of the last round wait for this one."""
        self.round += 1
        return self.round

    def confirmed(self, round_: int, commit_index: int) -> list[tuple[int, int]]:
        """
        Return the reads that are confirmed now that a quorum has answered `round_`, each only once.

        They are pairs of read id and index. Answer a read when the state machine has applied that index. The index
        is committed. Otherwise the next leader might never have such an entry, and the reads would wait for ever.
        """
        if round_ < self.round or not self.under_way:
            return []
        index = self._confirmed_index or (self.read_index if self.read_index >= self.min_index else self.min_index)
        if index > commit_index:
            self._confirmed_index = index
            return []
        reads, self.under_way, self._confirmed_index = self.under_way, [], 0
        return [(read_id, index) for read_id in reads]

    def drop(self) -> list[int]:
        """Forget all reads that aren't confirmed, since this server stops leading. Return their ids."""
        dropped = self.under_way + self.waiting
        self.under_way, self.waiting = [], []
        return dropped
