"""Checks that all servers and snapshots have the same session table at the same log index."""

from __future__ import annotations

import hashlib
from collections.abc import Iterable

from txraft.core.raft import Raft
from txraft.testing.checks.machine_truth import Record
from txraft.testing.world.server import Server


class TrueSessions:
    """Checks the session table of one server process."""

    def __init__(self, server: Server, record: Record) -> None:
        self._server = server
        self._record = record
        self._checked_index = 0

    def check(self, raft: Raft) -> None:
        """:raises InvariantBroken: the table differs from an earlier one at the same index."""
        node = self._server.node
        # A failed node may have stopped in the middle of a change.
        if node is None or node.raft is not raft or node.failure is not None or not raft.is_restored:
            return
        findings = node.sessions.comparisons.of(node.identity.cluster_id)
        if raft.applied_index != self._checked_index and (
            len(node.sessions) or node.sessions.users.is_used or findings or self._record.tables
        ):
            self._checked_index = raft.applied_index
            alarms = findings.alarms if findings is not None and self._record.skews is None else None
            self._record.require(not alarms, "the comparison of replicas has raised an alarm", alarms)
            # Don't take an image here: after that, sessions are copied on change, and bugs of changing them wouldn't
            # show.
            require_table(self._record, raft.applied_index, node.sessions.chunks(), self._server.server_id)


def require_table(record: Record, index: int, chunks: Iterable[bytes], server_id: str) -> None:
    """:raises InvariantBroken: a different table was seen at this index."""
    digest = hashlib.blake2b(b"".join(chunks), digest_size=16).digest()
    is_same = record.tables.setdefault(index, digest) == digest
    record.require(is_same, "two session tables differ at the same index", server_id, index)
