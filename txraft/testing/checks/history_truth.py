"""
Judges a simulated run in which a disk has gone back to an older copy. Such a loss is beyond Raft.

Servers may then commit different entries at one index, and acknowledged writes may be lost. That is excused. But no
server may mix two histories, and a running server must not give up what it has applied. These checks go by the digests
of `Witness`, and not by the log's own checksums.
"""

from __future__ import annotations

from txraft.testing.checks.invariants import require


class Histories:
    """
    The steps of all state machines, as a tree of digests. Its root is the empty digest.

    :ivar is_forked: whether a disk has lost what it had stored. From then on, checks that assume one history are off.
    :ivar has_checksums: false if a disk went back to before checksums began. Then a difference may go unnoticed.
    """

    def __init__(self) -> None:
        self.is_forked = False
        self.has_checksums = True
        self._parents: dict[bytes, bytes] = {}
        self._before: dict[bytes, bytes] = {}
        """The digest before each command, by its index, time and content."""

    def note_step(self, server_id: str, step: bytes, is_command: bool, before: bytes, after: bytes) -> None:
        """:raises InvariantBroken: another server has applied this command after other steps."""
        self._parents[after] = before
        # Two leaders may tell the same time at the same index. They never append the same command then.
        if is_command:
            is_same = self._before.setdefault(step, before) == before
            require(
                is_same or not (self.is_forked and self.has_checksums), "two histories passed for one", server_id, step
            )

    def note_restore(self, server_id: str, before: bytes, after: bytes) -> None:
        """:raises InvariantBroken: a snapshot replaces steps that it doesn't have."""
        is_kept = not self.is_forked or self.are_one(before, after)
        require(is_kept, "a snapshot of another history replaced committed entries", server_id)

    def are_one(self, digest: bytes, other: bytes) -> bool:
        """Return whether one of two histories is the beginning of the other, or is excused from that."""
        return not self.has_checksums or self._leads_to(digest, other) or self._leads_to(other, digest)

    def _leads_to(self, earlier: bytes, later: bytes) -> bool:
        while later and later != earlier:
            later = self._parents[later]
        return later == earlier
