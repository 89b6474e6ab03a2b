"""
Plans the replay to an earlier state. It reads the log once, and runs no machine.

A plan is needed because the log speaks of its own past. An entry may activate code from an earlier entry on, and the
digests of a check come some entries after it.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Iterator

import attrs
import msgspec

from txraft.core.log import EntryKind, EntryRun
from txraft.core.membership import Membership
from txraft.core.snapshot import SnapshotMeta
from txraft.sessions.comparisons import CODE_LETTER, Activate, Check, Point, Rebuild, Report, Round, decode
from txraft.sessions.comparisons import LETTER as COMPARISONS
from txraft.sessions.table import SessionTable
from txraft.sessions.users import LETTER as USER
from txraft.storage.history_reader import ArchivedFile, ArchivedSnapshot, Inventory, LogArchive

EARLIER_CHECKS_MS = 1000
"""The processor time for digests that only show where a replay has begun to differ."""


class Order(msgspec.Struct, frozen=True):
    """
    What an operator has asked for, and what the server knows.

    :ivar index: the first entry to leave out. None: the first one that is stamped at or after `time_ms`.
    :ivar head: see `LogArchive.runs`.
    :ivar meta: that of a snapshot of the present state.
    :ivar code: the server's own code. It replays a log that names none. None for a machine without copies.
    """

    index: int | None
    time_ms: int | None
    keeps_unverified: bool
    server_id: str
    head: tuple[int, int]
    meta: SnapshotMeta
    code: Activate | None


class Refused(Exception):
    """
    This server can't make that backup.

    :ivar nearest: another value for `Order.index`, with the time of that state; None if there is none.
    :ivar is_unverified: whether `Order.keeps_unverified` may help.
    """

    def __init__(self, why: str, nearest: Point | None, is_unverified: bool = False) -> None:
        super().__init__(why)
        self.nearest, self.is_unverified = nearest, is_unverified


def after(entry: ArchivedFile | Point) -> Point:
    """Return `Refused.nearest` for the state at this entry. No backup ends before entry 1, which has the members."""
    return Point(max(1, entry.index) + 1, entry.time_ms or 0)


def code_in(chunks: Iterator[bytes]) -> Activate | None:
    """Return the active code in a snapshot's table of sessions. Cost: only its first chunks."""
    table = SessionTable()
    for chunk in chunks:
        if not chunk.startswith((USER, COMPARISONS, CODE_LETTER)):
            break
        table.add(chunk)
    return table.comparisons.code


@attrs.define
class LogRange:
    """The entries of one code, up to the next stretch. `call_index` is its first call; 0 if it has none."""

    code: Activate | None
    first_index: int
    call_index: int = 0


@attrs.frozen
class Checkpoint:
    """A check, and the digest that most servers had there."""

    at: Point
    report: Report


class Route:
    """
    The way from a snapshot to the wanted state, and on to the next digest.

    :param progress: called with the index of each entry that was read.
    :ivar meta: of the backup.
    :ivar entry: the first entry that the backup lacks; None if this server lacks it, too.
    :ivar checkpoints: in order. Only the last one can be at the backup's end, or after it.
    :raises Refused: there is no such way.
    """

    def __init__(self, past: LogArchive, order: Order, progress: Callable[[int], None]) -> None:
        self._past, self._order, self._found = past, order, past.look()
        self.index = order.index if order.index is not None else self._index_at(order.time_ms or 0)
        self.start = _start_for(self._found, self.index, order)
        snapshot = self.start if isinstance(self.start, ArchivedSnapshot) else None
        self.meta = snapshot.snapshot.meta if snapshot else order.meta
        self.stretches = [LogRange(snapshot.code if snapshot else None, self.start.index + 1)]
        self.checkpoints: list[Checkpoint] = []
        self.entry: EntryRun | None = None
        self._round: Round | None = None
        self._read = Point(self.start.index, self.start.time_ms or 0)
        self._scan(progress)
        self.stretches[0].code = self.stretches[0].code or order.code
        self.checkpoints = _chosen(self.checkpoints)

    @property
    def is_snapshot(self) -> bool:
        """Whether the server has kept the wanted state itself."""
        return self.start.index == self.index - 1

    @property
    def can_verify(self) -> bool:
        """Whether the log has a digest of the wanted state, or of a later one."""
        return any(each.at.index >= self.index - 1 for each in self.checkpoints[-1:])

    def _index_at(self, time_ms: int) -> int:
        order, starts = self._order, self._found.starts
        run = next(self._past.runs(order.head, since_ms=time_ms), None)
        if run is None:
            raise Refused("it has no entry at or after that time", after(Point(order.head[0], order.meta.time_ms)))
        # After a gap, a missing entry may be the first one of that time.
        before = next(self._past.runs(order.head, run.first_index - 1), run)
        earlier = [each for each in starts if (each.time_ms or 0) < time_ms]
        if run.first_index <= 2:
            raise Refused("the cluster didn't exist at that time", after(Point(1, run.time_ms)))
        if before.first_index >= run.first_index and run.first_index - 1 not in [each.index for each in earlier]:
            raise Refused("its history lacks the entries of that time", next(map(after, earlier[-1:] or starts), None))
        return run.first_index

    def _scan(self, progress: Callable[[int], None]) -> None:
        why = "its history has a gap"
        for run in self._past.runs(self._order.head, self.start.index + 1):
            if run.first_index != self._read.index + 1:
                break
            if run.first_index <= self.index <= run.last_index:
                self.entry = run.starting_at(self.index).before(self.index + 1)
            if self.is_snapshot:
                return
            if run.kind is EntryKind.CHECK and not self._note_checks(run):
                why = "its state was rebuilt"
                break
            self._note(run)
            progress(run.last_index)
            # The first activation also covers the entries before it.
            if self.entry and self.can_verify and (self.stretches[0].code or not self._order.code):
                break
        self._end_round()
        if self._read.index < self.index - 1:
            raise Refused(f"{why} after entry {self._read.index}", after(self._read))

    def _note(self, run: EntryRun) -> None:
        self._read = Point(run.last_index, run.time_ms)
        if run.kind in (EntryKind.COMMAND, EntryKind.SESSION) and not self.stretches[-1].call_index:
            self.stretches[-1].call_index = run.first_index
        if run.kind is EntryKind.CONFIGURATION and run.first_index < self.index:
            last = run.before(self.index)
            self.meta = dataclasses.replace(
                self.meta,
                cluster_id=Membership.decode(last.commands[-1]).cluster_id,
                membership=last.commands[-1],
                membership_index=last.last_index,
            )
        if run.first_index < self.index <= run.last_index + 1:
            # A restored cluster begins a chain of checksums of its own.
            self.meta = dataclasses.replace(
                self.meta,
                last_index=self.index - 1,
                last_term=run.term,
                time_ms=run.time_ms,
                elapsed_ms=run.elapsed_ms,
                chain=b"",
                level=self._order.meta.level,
            )

    def _note_checks(self, run: EntryRun) -> bool:
        """Return False at a rebuild of this server. Its earlier state doesn't lead to its later one."""
        for index, entry in enumerate(map(decode, run.commands), run.first_index):
            if isinstance(entry, Rebuild) and self._order.server_id in entry.servers:
                return False
            if isinstance(entry, Activate):
                self._note_activation(Point(index, run.time_ms), entry)
            elif isinstance(entry, Check):
                self._end_round()
                self._round = Round(entry, Point(index, run.time_ms))
            elif isinstance(entry, Report) and self._round is not None and entry.index == self._round.at.index:
                if not entry.problem:
                    self._round.reports[entry.server_id] = entry
                if self._round.majority() is not None:
                    self._end_round()
        return True

    def _end_round(self) -> None:
        ended, self._round, own_id = self._round, None, self._order.server_id
        if ended is not None and ended.compared and not self.can_verify:
            report = max(ended.compared, key=lambda each: (len(ended.like(each)), each.server_id == own_id))
            self.checkpoints.append(Checkpoint(ended.at, report))

    def _note_activation(self, at: Point, code: Activate) -> None:
        first_index, stretches = max(code.first_index, self.start.index + 1), self.stretches
        if code.keeps_writes is True and code.first_index < self.index <= at.index + 1:
            raise Refused(
                "a new version was becoming active then, and no backup can hold that state",
                Point(code.first_index, at.time_ms),
            )
        while stretches and stretches[-1].first_index >= first_index:
            stretches.pop()
        if stretches and stretches[-1].call_index >= first_index:
            stretches[-1].call_index = 0
        last = stretches[-1].code if stretches else None
        if last is None or (last.fingerprint, last.further) != (code.fingerprint, code.further):
            stretches.append(LogRange(code, first_index))
        if first_index < at.index:
            stretches[-1].call_index = stretches[-1].call_index or first_index


def _start_for(found: Inventory, index: int, order: Order) -> ArchivedFile:
    if index > order.head[0] + 1:
        raise Refused(f"its last committed entry is {order.head[0]}", after(Point(order.head[0], order.meta.time_ms)))
    fitting = [each for each in found.starts if after(each).index <= index]
    if not fitting:
        raise Refused("its history doesn't reach back so far", next(map(after, found.starts), None))
    return fitting[-1]


def _chosen(checkpoints: list[Checkpoint]) -> list[Checkpoint]:
    """
    Return the last two, and some earlier ones at growing distances.

    The digest after the backup isn't enough: an accident that deletes everything makes a wrong state equal, too.
    """
    chosen, distance, cost_ms = checkpoints[-2:], 3, 0
    while distance <= len(checkpoints):
        if (cost_ms := cost_ms + checkpoints[-distance].report.cost_ms) > EARLIER_CHECKS_MS:
            break
        chosen.insert(0, checkpoints[-distance])
        distance *= 2
    return chosen
