"""
Plans the replay that rebuilds an earlier state. It reads the log once, and runs no state machine.

The log must be read in advance, since some entries refer to earlier ones. An entry may activate code retroactively from
an earlier index, and the digests of a comparison are logged some entries after the compared state.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Iterator
from operator import attrgetter

import attrs
import msgspec

from txraft.core.log import EntryKind, EntryRun
from txraft.core.membership import Membership
from txraft.core.snapshot import SnapshotMeta
from txraft.errors import StorageError
from txraft.sessions.active_code import Activate
from txraft.sessions.comparisons import CODE_LETTER, Check, DigestReport, NoActiveCode, Point, Rebuild, Round, decode
from txraft.sessions.comparisons import LETTER as COMPARISONS
from txraft.sessions.table import SessionTable
from txraft.sessions.users import LETTER as USER
from txraft.storage.history_reader import ArchivedFile, ArchivedSnapshot, Inventory, LogArchive

EARLIER_CHECKS_MS = 1000
"""The CPU time budget for verifying earlier digests, which show where an incorrect replay started to diverge."""


class RestoreRequest(msgspec.Struct, frozen=True):
    """
    An operator's request for a backup of an earlier state, plus what the log replay must know about this server.

    :ivar index: the backup ends just before this entry. None: before the first entry at or after the time `time_ms`.
    :ivar head: the index and the term of the last committed entry on this server's disk.
    :ivar meta: the metadata that a snapshot of the present state would have.
    :ivar code: the code version that the server runs, used if the log names no version. None if the state machine has
        no source to archive.
    :ivar complete_ms: each write that was acknowledged up to this time lies at or before `head`. 0: no leader has
        confirmed that, so this server may lack writes.
    """

    index: int | None
    time_ms: int | None
    keeps_unverified: bool
    server_id: str
    head: tuple[int, int]
    meta: SnapshotMeta
    code: Activate | None
    complete_ms: int = 0


class Refused(Exception):
    """
    This server can't make a backup of the requested earlier state. The message tells the operator why.

    :ivar nearest: the closest log index, with its time, that the operator could ask for instead; None if there is none.
    :ivar is_unverified: True if the replayed state only failed its verification against the cluster's state hashes.
        `raftctl backup --unverified` may then succeed.
    """

    def __init__(self, why: str, nearest: Point | None, is_unverified: bool = False) -> None:
        super().__init__(why)
        self.nearest, self.is_unverified = nearest, is_unverified


def target_after(entry: ArchivedFile | Point) -> Point:
    """
    Return the index and time to suggest for `raftctl backup --before`, so that the backup ends with `entry`.

    The index is `entry.index + 1`, but at least 2, since each backup needs the cluster's membership from entry 1.
    """
    return Point(max(1, entry.index) + 1, entry.time_ms or 0)


def code_in(chunks: Iterator[bytes]) -> Activate | None:
    """
    Return the version of the user's code that the cluster ran at a snapshot; None if none is recorded.

    `chunks` is the snapshot's serialized table of client sessions, which also stores that version.
    """
    table = SessionTable()
    for chunk in chunks:
        if not chunk.startswith((USER, COMPARISONS, CODE_LETTER)):
            break
        table.add(chunk)
    return table.comparisons.code


def fingerprints_in(archive: LogArchive) -> list[str]:
    """Return the fingerprint of the code that was active at each of a server's snapshots, including archived ones."""
    try:
        return [each.code.fingerprint for each in archive.look().snapshots if each.code is not None]
    except StorageError:
        return []


@attrs.define
class LogRange:
    """
    Consecutive log entries to replay with one version of the user's code. The range ends where the next range begins.

    `call_index` is the first entry in the range that calls the state machine; 0 if there is none.
    """

    code: Activate | None
    first_index: int
    call_index: int = 0


@attrs.frozen
class Checkpoint:
    """A log position at which the servers hashed their states, with the most common hash. A replay must match it."""

    at: Point
    report: DigestReport


class ReplayPlan:
    """
    How to recompute an earlier state for a backup: the snapshot to start from, the code version for each range of the
    log, and the state hashes (digests) that verify the result.

    :param progress: called with the index of each entry that was read.
    :param start: the snapshot to start from. By default, it is the last one before the requested state.
    :ivar meta: the metadata of the backup.
    :ivar entry: the first log entry after the backup's end, to show to the operator; None if this server lacks it.
    :ivar checkpoints: the state hashes to verify, in log order. All but the last lie before the backup's end.
    :ivar same_from: from this entry up to `same_until`, the machine has the same state as in the backup.
    :ivar obstacle: the gap or rebuild at which the plan had to end, in words; empty if it has met none.
    :raises Refused: the snapshots and log entries that this server has kept can't produce the requested state.
    """

    def __init__(
        self,
        archive: LogArchive,
        request: RestoreRequest,
        progress: Callable[[int], None],
        start: ArchivedFile | None = None,
    ) -> None:
        self._archive, self._request, self._found = archive, request, archive.look()
        self.index = request.index if request.index is not None else self._index_at(request.time_ms or 0)
        self.start = start or _start_for(self._found, self.index, request)
        snapshot = self.start if isinstance(self.start, ArchivedSnapshot) else None
        self.meta = snapshot.snapshot.meta if snapshot else request.meta
        self.ranges = [LogRange(snapshot.code if snapshot else None, self.start.index + 1)]
        self.checkpoints: list[Checkpoint] = []
        self.entry: EntryRun | None = None
        self.same_from, self.same_until = max(1, self.start.index), request.head[0]
        self.obstacle = ""
        self._round: Round | None = None
        self._read = Point(self.start.index, self.start.time_ms or 0)
        self._scan(progress)
        self.ranges[0].code = self.ranges[0].code or request.code
        self.checkpoints = _choose_checkpoints(self.checkpoints)

    @property
    def is_snapshot(self) -> bool:
        """True if an existing snapshot has exactly the state that the operator wants, so no replay is needed."""
        return self.start.index == self.index - 1

    @property
    def can_verify(self) -> bool:
        """True if the log has a state hash at or after the backup's last entry, to verify the replayed state with."""
        return any(each.at.index >= self.index - 1 for each in self.checkpoints[-1:])

    def _index_at(self, time_ms: int) -> int:
        request, starts = self._request, self._found.starts
        newest = target_after(Point(request.head[0], request.meta.time_ms))
        if time_ms > request.meta.time_ms:
            if time_ms <= request.complete_ms:
                return newest.index
            lagging = "its log ends before that time, and no leader confirms that it has all writes"
            raise Refused("that time is in the future by its clock" if request.complete_ms else lagging, newest)
        if (run := next(self._archive.runs(request.head, since_ms=time_ms), None)) is None:
            raise Refused("its history lacks the entries of that time", newest)
        # If the log has a gap before this run, a missing entry may be the first one at or after that time.
        before = next(self._archive.runs(request.head, run.first_index - 1), run)
        earlier = [each for each in starts if (each.time_ms or 0) < time_ms]
        if run.first_index <= 2:
            raise Refused("the cluster didn't exist at that time", target_after(Point(1, run.time_ms)))
        if before.first_index >= run.first_index and run.first_index - 1 not in [each.index for each in earlier]:
            raise Refused(
                "its history lacks the entries of that time", next(map(target_after, earlier[-1:] or starts), None)
            )
        return run.first_index

    def _scan(self, progress: Callable[[int], None]) -> None:
        why = "its history has a gap"
        for run in self._archive.runs(self._request.head, self.start.index + 1):
            if run.first_index != self._read.index + 1:
                break
            if run.first_index <= self.index <= run.last_index:
                self.entry = run.starting_at(self.index).before(self.index + 1)
            if self.is_snapshot:
                return
            if run.kind is EntryKind.CHECK and not self._record_checks(run):
                why = "its state was rebuilt"
                break
            self._record_run(run)
            progress(run.last_index)
            # If the starting snapshot names no code version, keep reading up to the first activation, which also
            # applies to the entries before it.
            if self.entry and self.can_verify and (self.ranges[0].code or not self._request.code):
                return
        self._end_round()
        if self._read.index < self._request.head[0]:
            self.obstacle = f"{why} after entry {self._read.index}"
        if self._read.index < self.index - 1:
            raise Refused(self.obstacle, target_after(self._read))

    def _record_run(self, run: EntryRun) -> None:
        self._read = Point(run.last_index, run.time_ms)
        if run.kind in (EntryKind.COMMAND, EntryKind.SESSION) and not self.ranges[-1].call_index:
            self.ranges[-1].call_index = run.first_index
        # A no-op makes timers fire.
        if run.kind in (EntryKind.COMMAND, EntryKind.SESSION, EntryKind.NOOP):
            if run.first_index < self.index:
                self.same_from = min(run.last_index, self.index - 1)
            if run.last_index >= self.index:
                self.same_until = min(self.same_until, max(run.first_index, self.index) - 1)
        if run.kind is EntryKind.CONFIGURATION and run.first_index < self.index:
            last = run.before(self.index)
            self.meta = dataclasses.replace(
                self.meta,
                cluster_id=Membership.decode(last.commands[-1]).cluster_id,
                membership=last.commands[-1],
                membership_index=last.last_index,
            )
        if run.first_index < self.index <= run.last_index + 1:
            # `chain` is empty, because a restored cluster starts its own chain of checksums.
            self.meta = dataclasses.replace(
                self.meta,
                last_index=self.index - 1,
                last_term=run.term,
                time_ms=run.time_ms,
                elapsed_ms=run.elapsed_ms,
                chain=b"",
                level=self._request.meta.level,
            )

    def _record_checks(self, run: EntryRun) -> bool:
        """
        Add the changes of the code version and the state hashes that these log entries record to the replay plan.

        Return False at an entry that had this server's state replaced by a peer's. A replay can't go past that entry.
        """
        for index, entry in enumerate(map(decode, run.commands), run.first_index):
            if isinstance(entry, Rebuild) and self._request.server_id in entry.servers:
                return False
            if isinstance(entry, Activate):
                self._record_activation(Point(index, run.time_ms), entry)
            elif isinstance(entry, NoActiveCode) and self._request.code is not None:
                installed = msgspec.structs.replace(self._request.code, first_index=entry.first_index)
                self._record_activation(Point(index, run.time_ms), installed)
            elif isinstance(entry, Check):
                self._end_round()
                self._round = Round(entry, Point(index, run.time_ms))
            elif isinstance(entry, DigestReport) and self._round is not None and entry.index == self._round.at.index:
                if not entry.problem:
                    self._round.reports[entry.server_id] = entry
                if self._round.majority() is not None:
                    self._end_round()
        return True

    def _end_round(self) -> None:
        ended, self._round, own_id = self._round, None, self._request.server_id
        if ended is not None and ended.compared and not self.can_verify:
            report = max(ended.compared, key=lambda each: (len(ended.like(each)), each.server_id == own_id))
            self.checkpoints.append(Checkpoint(ended.at, report))

    def _record_activation(self, at: Point, code: Activate) -> None:
        first_index, ranges = max(code.first_index, self.start.index + 1), self.ranges
        if code.keeps_writes and code.first_index < self.index <= at.index + 1:
            raise Refused(
                "a new version was becoming active then, and no backup can hold that state",
                Point(code.first_index, at.time_ms),
            )
        while ranges and ranges[-1].first_index >= first_index:
            ranges.pop()
        if ranges and ranges[-1].call_index >= first_index:
            ranges[-1].call_index = 0
        last = ranges[-1].code if ranges else None
        source = attrgetter("fingerprint", "dependencies", "keys")
        if last is None or source(last) != source(code):
            ranges.append(LogRange(code, first_index))
        if first_index < at.index:
            ranges[-1].call_index = ranges[-1].call_index or first_index


def _start_for(found: Inventory, index: int, request: RestoreRequest) -> ArchivedFile:
    if index > request.head[0] + 1:
        raise Refused(
            f"its last committed entry is {request.head[0]}", target_after(Point(request.head[0], request.meta.time_ms))
        )
    fitting = [each for each in found.starts if target_after(each).index <= index]
    if not fitting:
        raise Refused("its history doesn't reach back so far", next(map(target_after, found.starts), None))
    return fitting[-1]


def _choose_checkpoints(checkpoints: list[Checkpoint]) -> list[Checkpoint]:
    """
    Choose which of the log's state hashes a replay verifies, since hashing the state at all of them is too slow.

    Take the last two, then the 3rd, 6th, 12th and so on from the end, within a time budget. The last hash alone isn't
    enough: if a mistaken command has deleted all data, even a wrong replay ends with the same empty state.
    """
    chosen, distance, cost_ms = checkpoints[-2:], 3, 0
    while distance <= len(checkpoints):
        if (cost_ms := cost_ms + checkpoints[-distance].report.cost_ms) > EARLIER_CHECKS_MS:
            break
        chosen.insert(0, checkpoints[-distance])
        distance *= 2
    return chosen
