"""Tracks which log entries are really on a server's disk, independently of the server."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from twisted.internet.defer import Deferred
from twisted.python.components import proxyForInterface

from txraft.core.log import EntryKind, EntryRun
from txraft.core.messages import HardState
from txraft.core.raft import Raft
from txraft.core.snapshot import SnapshotMeta
from txraft.seams import ILogStore, Recovered
from txraft.testing.checks.compaction import Forgetting
from txraft.testing.checks.invariants import broken
from txraft.testing.checks.machine_truth import Record
from txraft.testing.checks.segment_truth import TrueSegments
from txraft.testing.checks.session_truth import TrueSessions
from txraft.testing.checks.snapshot_truth import TrueSnapshots
from txraft.testing.world.server import Server


class TrueStore(proxyForInterface(ILogStore, "_store")):  # type: ignore[misc]
    """Wraps a log store, and checks it. `terms` has the term of the durable entry at each index."""

    snapshots: Any = None
    """Not the wrapped store's own, but a `TrueSnapshots` around it."""

    def __init__(self, store: ILogStore, server: Server, record: Record) -> None:
        self._store = store
        self.terms: dict[int, int] = {}
        self._sizes: dict[int, int] = {}
        self._configurations: dict[int, bytes] = {}
        self._last_index = 0
        self._released_index = 0
        self._is_closing = False
        self._rows = record.rows
        self.snapshots = TrueSnapshots(store.snapshots, server.server_id, server.disk, record, self._configurations)
        self._segments = TrueSegments(server.disk, record.require)
        self._sessions = TrueSessions(server, record)
        self._forgetting = Forgetting(server, self._sizes, record.rows)

    def open(self) -> Recovered:
        self.snapshots.opening()
        recovered: Recovered = self._store.open()
        if recovered.snapshot is not None:
            self._note_membership(recovered.snapshot.meta)
        self._replay(recovered.runs)
        self.snapshots.opened(recovered.snapshot)
        self._segments.opened(self.snapshots.kept())
        self._released_index = recovered.base_index
        return recovered

    def _note_membership(self, meta: SnapshotMeta) -> None:
        self._configurations[meta.membership_index] = meta.membership

    def write(self, hard_state: HardState | None, runs: Sequence[EntryRun], commit_index: int = 0) -> Deferred[None]:
        def written(_: None) -> None:
            self._replay(runs)
            if runs:
                self._segments.written()

        done: Deferred[None] = self._store.write(hard_state, runs, commit_index)
        return done.addCallback(written)

    def compact(self, first_index: int) -> Deferred[None]:
        kept = self.snapshots.kept()

        def given_up(_: None) -> None:
            # Otherwise, the next compaction deletes what is left. It may have begun, and may have deleted more.
            if not self.full and not self._is_closing and self._released_index < first_index:
                self._segments.given_up(first_index, kept)

        self._released_index = max(self._released_index, first_index - 1)
        done: Deferred[None] = self._store.compact(first_index)
        return done.addCallback(given_up)

    def reset(self, meta: SnapshotMeta) -> Deferred[None]:
        self.terms.clear()
        self._configurations.clear()
        self._note_membership(meta)
        self._released_index = meta.last_index
        return self._store.reset(meta)

    def _replay(self, runs: Sequence[EntryRun]) -> None:
        for run in runs:
            for index in range(run.first_index, self._last_index + 1):
                self.terms.pop(index, None)
                self._configurations.pop(index, None)
            self.terms.update(dict.fromkeys(range(run.first_index, run.last_index + 1), run.term))
            self._sizes.update(enumerate(map(len, run.commands), run.first_index))
            if run.kind is EntryKind.CONFIGURATION:
                self._configurations.update(enumerate(run.commands, run.first_index))
            self._last_index = run.last_index

    def check(self, raft: Raft) -> None:
        """:raises InvariantBroken: the server's view of its disk is wrong, or another check of this disk failed."""
        log = raft.log
        index, base_index = log.durable_index, log.base_index
        if index > base_index and self.terms.get(index) != log.term(index):
            facts = raft.server_id, index, log.term(index), self.terms.get(index)
            broken("an entry counts as durable but is not on disk", *facts)
        if base_index > self._released_index:
            broken("log entries were dropped, but their files were not released", raft.server_id, base_index)
        kept = self.snapshots.kept()
        self._forgetting.check(raft, kept[0].meta.last_index if kept else 0)
        self._sessions.check(raft)

    def close(self) -> Deferred[None]:
        self._is_closing = True
        return self._store.close()
