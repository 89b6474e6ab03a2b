"""
Follows a `Route`: replays the log into a backup, and goes on to the next digest to verify it.

Each code gets a replica of its own, which begins with a snapshot of the one before.
"""

from __future__ import annotations

import dataclasses
import os
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import closing, nullcontext
from typing import Protocol

import attrs

from txraft.core.log import EntryRun
from txraft.core.snapshot import SnapshotMeta
from txraft.deploy.replay_job import CAUSES, FailedAtEntry
from txraft.errors import ChildFailed, DamagedSnapshot, StorageError
from txraft.server.history.replay_plan import Checkpoint, LogRange, Order, Refused, Route, after
from txraft.sessions.comparisons import Activate, Point, Report, differing_parts
from txraft.storage.history_reader import LogArchive
from txraft.storage.snapshot_file import SnapshotFileReader, SnapshotFileWriter

BACKUP = "backup"
"""The name of the result in the scratch directory."""


class Replica(Protocol):
    """A machine of one code. Its methods block, and raise `ChildFailed`."""

    def restore(self, reader: SnapshotFileReader | None) -> None:
        """Begin with a snapshot, or with the initial state."""

    def apply(self, runs: Iterable[EntryRun]) -> None: ...

    def digest(self) -> Report: ...

    def save(self, writer: SnapshotFileWriter) -> None: ...

    def close(self) -> None: ...


Replicas = Callable[[Activate | None, Activate | None], Sequence[Replica]]
"""Gets a code and the next one, if any. Returns a new replica for each copy of that code, in the order to try."""


@attrs.define(slots=False)
class Replayer:
    """
    Makes one backup.

    :ivar create: begins a snapshot file at a path.
    :ivar progress: called with the name of a step, and the entry that it has reached.
    :ivar verified_index: the entry at which the state is known to be right; 0 if the backup isn't verified.
    :ivar problem: why it isn't.
    """

    past: LogArchive
    order: Order
    route: Route
    replicas: Replicas
    scratch: str
    create: Callable[[str, SnapshotMeta], SnapshotFileWriter]
    progress: Callable[[str, int], None]

    def __attrs_post_init__(self) -> None:
        route = self.route
        self.verified_index, self.problem = 0, ""
        self.last_index = route.checkpoints[-1].at.index if route.can_verify else route.meta.last_index
        self._matched, self._is_saved = after(route.start), False
        self._meta = route.meta
        """It has the times of the last entry that was applied."""

    def run(self) -> None:
        """
        Write `BACKUP`.

        :raises Refused: there is no backup that the operator accepts.
        :raises StorageError: the disk is too full, or the history was deleted meanwhile.
        """
        try:
            self._copy() if self.route.is_snapshot else self._replay()
        except ChildFailed as error:
            where = f" at entry {error.index}" if isinstance(error, FailedAtEntry) else ""
            if not self._is_saved:
                raise Refused(f"the replay fails{where}: {error}", self._matched) from None
            self._distrust(f"on the way to the next digest, the replay fails{where}: {error}")
        except DamagedSnapshot as error:
            earlier = [each for each in self.past.look().starts if each.index < self.route.start.index]
            nearest = Point(self.route.start.index, self._matched.time_ms) if earlier else None
            raise Refused(str(error), nearest) from None
        if not self.verified_index:
            self.problem = self.problem or "the log has no digest after it to compare with"

    def _copy(self) -> None:
        route = self.route
        with closing(self.past.open(route.start.paths)) as reader, closing(self._create(BACKUP, route.meta)) as writer:
            for record in reader.records():
                writer.write_record(record)
            writer.finish()
        self.verified_index = route.start.index

    def _create(self, name: str, meta: SnapshotMeta) -> SnapshotFileWriter:
        path = os.path.join(self.scratch, name)
        self.past.files.unlink(path)
        return self.create(path, meta)

    def _replay(self) -> None:
        stretches, paths = self.route.stretches, self.route.start.paths
        for stretch, following in zip(stretches, [*stretches[1:], None], strict=True):
            last_index = min(following.first_index - 1, self.last_index) if following else self.last_index
            replicas = [*self.replicas(stretch.code, following.code if following else None)]
            if following is not None and not stretch.call_index:
                # The old code may no longer run, and it has nothing to do here.
                replicas += self.replicas(following.code, None)
            if not replicas:
                why = f"it has no copy of the code {stretch.code.fingerprint if stretch.code else 'of this machine'}"
                if not self._is_saved:
                    raise Refused(why, self._matched)
                self.problem = self.problem or f"{why}, which leads to the next digest"
                return
            self._with_any(replicas, paths, stretch, last_index)
            if last_index == self.last_index:
                return
            if paths != self.route.start.paths:
                self.past.files.unlink(paths[0])
            paths = (os.path.join(self.scratch, str(last_index)),)

    def _with_any(self, replicas: Sequence[Replica], paths: Sequence[str], stretch: LogRange, last_index: int) -> None:
        failures = []
        for replica in replicas:
            try:
                with closing(replica):
                    self.progress("reading the snapshot", stretch.first_index - 1)
                    with closing(self.past.open(paths)) if paths else nullcontext() as reader:
                        replica.restore(reader)
                    return self._advance(replica, stretch.first_index, last_index)
            except ChildFailed as error:
                failures.append(error)
        raise failures[0]

    def _advance(self, replica: Replica, first_index: int, last_index: int) -> None:
        checkpoints, meta = {each.at.index: each for each in self.route.checkpoints}, self.route.meta
        stops = [each for each in {*checkpoints, meta.last_index, last_index} if first_index <= each <= last_index]
        for stop in sorted(stops):
            replica.apply(self._runs(first_index, stop))
            first_index = stop + 1
            if stop == meta.last_index:
                self.progress("writing the backup", stop)
                self._is_saved = False
                self._save(replica, BACKUP, meta)
                self._is_saved = True
            if stop in checkpoints:
                self.progress("comparing a digest", stop)
                self._compare(replica.digest(), checkpoints[stop])
        if last_index < self.last_index:
            self.progress("switching the code", last_index)
            self._save(replica, str(last_index), self._meta)

    def _runs(self, first_index: int, last_index: int) -> Iterator[EntryRun]:
        for run in self.past.runs(self.order.head, first_index):
            if run.first_index != first_index:
                break
            self.progress("replaying", first_index)
            yield run.before(last_index + 1)
            if (first_index := run.last_index + 1) > last_index:
                self._meta = dataclasses.replace(
                    self._meta, last_index=last_index, time_ms=run.time_ms, elapsed_ms=run.elapsed_ms
                )
                return
        raise StorageError(f"entry {first_index} was deleted from the history meanwhile")

    def _save(self, replica: Replica, name: str, meta: SnapshotMeta) -> None:
        with closing(self._create(name, meta)) as writer:
            replica.save(writer)
            writer.finish()

    def _compare(self, found: Report, expected: Checkpoint) -> None:
        index = expected.at.index
        if parts := ", ".join(differing_parts(found, [expected.report])):
            self._distrust(f"at entry {index}, the replay differs from the cluster's state in {parts}. {CAUSES}")
        elif found.method == expected.report.method and not self.problem:
            if index >= self.route.meta.last_index:
                self.verified_index = index
            else:
                self._matched = after(expected.at)

    def _distrust(self, why: str) -> None:
        if not self.order.keeps_unverified:
            raise Refused(why, self._matched, is_unverified=True)
        self.problem = self.problem or why
