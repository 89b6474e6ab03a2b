"""Tracks which log entries are really on a server's disk, independently of the server."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, cast

import attrs
from twisted.internet.defer import Deferred
from twisted.python.components import proxyForInterface
from zope.interface import implementer

from txraft.core.log import EntryKind, EntryRun
from txraft.core.messages import HardState
from txraft.core.raft import Raft
from txraft.core.snapshot import SnapshotMeta
from txraft.formats import codec
from txraft.seams import ILogStore, IPurgeableStore, Recovered, Snapshot
from txraft.storage import segment as layout
from txraft.storage.segment import SegmentHeader
from txraft.storage.store import LogStore
from txraft.testing.checks.compaction import Forgetting
from txraft.testing.checks.invariants import broken
from txraft.testing.checks.machine_truth import Record
from txraft.testing.checks.snapshot_truth import KEEP, TrueSnapshots
from txraft.testing.world.disk import FakeDisk
from txraft.testing.world.server import Server


@implementer(IPurgeableStore)
class TrueStore(proxyForInterface(ILogStore, "_store")):  # type: ignore[misc]
    """Wraps a log store, and checks it. `terms` has the term of the durable entry at each index."""

    snapshots: Any = None
    """A `TrueSnapshots` that wraps the snapshot store of the wrapped log store."""

    def __init__(self, store: ILogStore, server: Server, record: Record) -> None:
        self._store = store
        self.terms: dict[int, int] = {}
        self._sizes: dict[int, int] = {}
        self._configurations: dict[int, bytes] = {}
        self._last_index = 0
        self._released_index = 0
        self._base_index = 0
        self._is_closing = False
        self._server = server
        self._record = record
        self.snapshots = TrueSnapshots(store.snapshots, server.server_id, server.disk, record, self._configurations)
        self._segments = TrueSegments(server.disk, record)
        self._sessions_index = 0
        """The applied index at which the session table was last checked."""
        self._forgetting = Forgetting(server, self._sizes, record.rows)

    @property
    def first_index(self) -> int:
        return getattr(self._store, "first_index", 0)

    def open(self) -> Recovered:
        self.snapshots.opening()
        recovered: Recovered = self._store.open()
        if recovered.snapshot is not None:
            self._record_membership(recovered.snapshot.meta)
        self._replay(recovered.runs)
        self.snapshots.opened(recovered.snapshot)
        self._segments.opened(self.snapshots.kept())
        self._released_index = recovered.base_index
        return recovered

    def _record_membership(self, meta: SnapshotMeta) -> None:
        self._configurations[meta.membership_index] = meta.membership

    def write(self, hard_state: HardState | None, runs: Sequence[EntryRun], commit_index: int = 0) -> Deferred[None]:
        def written(_: None) -> None:
            self._replay(runs)
            if runs:
                self._segments.written()

        done: Deferred[None] = self._store.write(hard_state, runs, commit_index)
        return done.addCallback(written)

    def compact(self, first_index: int) -> Deferred[None]:
        kept = [each for each in self.snapshots.kept() if not each.meta.extra]

        def given_up(_: None) -> None:
            # Otherwise, the next compaction deletes what is left. It may already have started, and may have deleted
            # more.
            if not self.full and not self._is_closing and self._released_index < first_index:
                self._segments.given_up(first_index, kept)

        self._released_index = max(self._released_index, first_index - 1)
        done: Deferred[None] = self._store.compact(first_index)
        return done.addCallback(given_up)

    def reset(self, meta: SnapshotMeta) -> Deferred[None]:
        self.terms.clear()
        self._configurations.clear()
        self._record_membership(meta)
        self._released_index = meta.last_index
        return self._store.reset(meta)

    @property
    def join_mark(self) -> bytes:
        return cast(LogStore, self._store).join_mark

    def set_join_mark(self, mark: bytes) -> Deferred[None]:
        return cast(LogStore, self._store).set_join_mark(mark)

    def cut(self) -> Deferred[int]:
        return IPurgeableStore(self._store).cut()

    def purge(self, snapshot: Snapshot) -> Deferred[list[str]]:
        done: Deferred[list[str]] = self.snapshots.removing(IPurgeableStore(self._store).purge(snapshot))
        return done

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
        """
        Check the server's view of its log against what is really on disk, and check its compaction and sessions.

        :raises InvariantBroken: one of these checks failed.
        """
        log = raft.log
        index, base_index = log.durable_index, log.base_index
        if index > base_index and self.terms.get(index) != log.term(index):
            facts = raft.server_id, index, log.term(index), self.terms.get(index)
            broken("an entry counts as durable but is not on disk", *facts)
        if base_index > self._base_index:
            self._check_release(raft)
        kept = self.snapshots.kept()
        self._forgetting.check(raft, kept[0].meta.last_index if kept else 0)
        self._check_sessions(raft)

    def _check_release(self, raft: Raft) -> None:
        """
        Check that entries dropped from the log are released on disk too, unless only a timed snapshot covers them.
        """
        node = self._server.node
        self._base_index = raft.log.base_index
        if node is None or node.raft is not raft:
            return
        index = self._base_index
        if node.settings.max_replay_time:
            index = min(index, node.snapshots.timed.regular_index - raft.settings.log_keep_entries)
        if index > self._released_index:
            broken("log entries were dropped, but their files were not released", raft.server_id, index)

    def _check_sessions(self, raft: Raft) -> None:
        """
        Check that the session table matches any earlier one at the same index, and that no false alarm was raised.
        """
        node = self._server.node
        # A failed node may have stopped in the middle of a change.
        if node is None or node.raft is not raft or node.failure is not None or not raft.is_restored:
            return
        findings = node.sessions.comparisons.of(node.identity.cluster_id)
        if raft.applied_index != self._sessions_index and (
            len(node.sessions) or node.sessions.users.is_used or findings or self._record.tables
        ):
            self._sessions_index = raft.applied_index
            alarms = findings.alarms if findings is not None and self._record.skews is None else {}
            # A rebuild after a deployment also has an alarm, but that alarm names no differing part.
            self._record.require(
                not any(alarm.parts for alarm in alarms.values()),
                "the comparison of replicas has raised an alarm",
                alarms,
            )
            # Don't take an image here. It would make the sessions copy-on-write, which would hide bugs in modifying
            # them.
            self._record.require_table(raft.applied_index, node.sessions.chunks(), self._server.server_id)

    def close(self) -> Deferred[None]:
        self._is_closing = True
        return self._store.close()


@attrs.define
class TrueSegments:
    """Checks the log segments on one disk after each write and each compaction, by reading the disk directly."""

    _disk: FakeDisk
    _record: Record
    _useless: set[Snapshot] = attrs.field(factory=set)

    def _paths(self) -> list[str]:
        return self._disk.file_names("/data/raft.log.0")

    def _reaches_back_to(self, snapshot: Snapshot) -> bool:
        """Return whether the log has all entries after this snapshot."""
        header = SegmentHeader.decode(self._disk.read_file(self._paths()[0]))
        return header.first_index <= snapshot.meta.last_index + 1 or header.begins_anew

    def opened(self, kept: Sequence[Snapshot]) -> None:
        """
        Record which of the snapshots found at startup are older than the start of the log on disk.

        A crash can bring back a deleted snapshot, without the entries that followed it.
        """
        self._useless = {snapshot for snapshot in kept if not self._reaches_back_to(snapshot)}

    def written(self) -> None:
        """Check that no old data follows the record that was just written. Pitfalls D06."""
        path = self._paths()[-1]
        offset, data = self._disk.last_write(path)
        behind = self._disk.read_file(path)[offset + len(data) :]
        is_empty = behind == bytes(len(behind))
        self._record.require(is_empty, "a segment has data after its last record", path, offset + len(data))

    def given_up(self, first_index: int, kept: Sequence[Snapshot]) -> None:
        """
        Check the segments after the log was compacted up to `first_index`.

        The oldest segment must be the current one, or have an entry that isn't covered. Pitfalls S10. All later
        segments stay, because the log must have no gap. If a leader replaced entries, a later segment may end at a
        lower index than the oldest segment.

        The entries after the older snapshot must still be there, in case the newer one is damaged. Pitfalls S11.
        """
        covered_index = kept[-1].meta.last_index if kept else 0
        oldest, *later = self._paths()
        if later:
            highest = _highest_index(self._disk.read_file(oldest))
            is_of_use = highest >= min(first_index, covered_index + 1)
            facts = (oldest, highest, first_index, covered_index)
            self._record.require(is_of_use, "a segment was kept although nothing in it is needed", *facts)
        for snapshot in kept[:KEEP]:
            is_enough = snapshot in self._useless or self._reaches_back_to(snapshot)
            self._record.require(is_enough, "entries after the older snapshot were deleted", oldest, snapshot)


def _highest_index(data: bytes) -> int:
    """Return the highest index ever written to the segment `data`, or its first index minus 1 if it is empty."""
    header = SegmentHeader.decode(data)
    offset, highest = layout.HEADER_BYTES, header.first_index - 1
    while (record := layout.decode_record_header(header, data, offset)) is not None and not record.is_seal:
        payload = layout.decode_payload(header, data, offset, record)
        assert payload is not None, offset
        runs, _ = codec.decode_record(payload)
        highest = max(highest, *(run.last_index for run in runs))
        offset += layout.extent(record.length)
    return highest
