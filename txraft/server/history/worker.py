"""
The restore worker: a process that makes one backup of an earlier state. Only its children run the user's code.

The server sends a `Task` in a `JOB` frame. The worker sends its progress in `CHUNK` frames, the first entry after the
backup's end in a `RUNS` frame, and the result in an `END` frame.
"""

from __future__ import annotations

import contextlib
import os
import socket
import sys
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any

import msgspec

from txraft.core.log import EntryRun
from txraft.core.snapshot import SnapshotMeta
from txraft.deploy.replay.replay_job import ReplayRequest
from txraft.deploy.source_archive import archives, channel
from txraft.deploy.source_archive.archives import Archive, ArchiveFolder
from txraft.deploy.source_archive.channel import Job, Kind
from txraft.deploy.source_archive.child import ReplayChild, join_parent
from txraft.deploy.source_archive.process import Child
from txraft.errors import StorageError
from txraft.server.history.replay_plan import Refused, ReplayPlan, code_in
from txraft.server.history.replaying import Replayer
from txraft.server.history.service import Task
from txraft.sessions.active_code import Activate
from txraft.sessions.comparisons import DigestReport
from txraft.storage.files import FileSystem, Syncs
from txraft.storage.history_reader import LogArchive
from txraft.storage.snapshot_file import SnapshotFileReader, SnapshotFileWriter

PROGRESS_S = 0.2


def main() -> None:
    """Receive a task from the server, make that backup, and send the result. The server then ends this process."""
    connection, _, scratch = join_parent()
    worker = _RestoreWorker(connection, msgspec.msgpack.decode(channel.receive(connection)[1], type=Task), scratch)
    try:
        result = worker.work()
    except Refused as error:
        result = {"state": "refused", "problem": str(error), "is_unverified": error.is_unverified}
        result |= {"nearest": error.nearest} if error.nearest else {}
    except (StorageError, OSError) as error:
        result = {"state": "refused", "problem": str(error)}
    channel.send(connection, Kind.END, msgspec.msgpack.encode(worker.facts | result))


class _RestoreWorker:
    """
    Makes one backup of an earlier state by replaying the log, and reports its progress to the server.

    :ivar facts: the first and last log index of the replay, once known. Each progress report and the result include
        them.
    """

    def __init__(self, connection: socket.socket, task: Task, scratch: str) -> None:
        self._connection, self._task, self._scratch = connection, task, scratch
        self._archive = LogArchive(FileSystem(), task.paths, code_in)
        self.facts: dict[str, Any] = {}

    def work(self) -> dict[str, Any]:
        request = self._task.request
        os.makedirs(os.path.dirname(self._scratch), 0o700, exist_ok=True)
        os.mkdir(self._scratch, 0o700)
        children = ChildReplays(self._archive, self._task, self._scratch, self._send_progress, ChildReplica)
        plan = ReplayPlan(self._archive, request, lambda index: children.report_progress("reading the log", index))
        if plan.entry is not None:
            channel.send(self._connection, Kind.RUNS, next(channel.encode_runs([plan.entry])))
        replayer = children.replayer(plan)
        self.facts |= {"first_index": plan.start.index, "last_index": replayer.last_index}
        replayer.run()
        proof = {"verified_index": replayer.verified_index, "proved_index": replayer.proved_index}
        return {"state": "ready", **proof, "problem": replayer.problem}

    def _send_progress(self, step: str, index: int) -> None:
        progress = self.facts | {"state": "running", "step": step, "index": index}
        channel.send(self._connection, Kind.CHUNK, msgspec.msgpack.encode(progress))


def require_space(needed_bytes: Mapping[str, int], size: int = 0) -> None:
    """:raises StorageError: writing `size` bytes would leave less than `needed_bytes` free in a directory."""
    for directory, needed in needed_bytes.items():
        if (free := FileSystem().free_bytes(directory)) < needed + size:
            raise StorageError(
                f"{directory} has {free:,} free bytes, but the server and this replay need {needed + size:,}; free "
                "some space there"
            )


class ChildReplays:
    """
    Provides a `Replayer` with child processes and temporary files, and stops it before the disk is full.

    :param show: called with the current step and log index, at most every `PROGRESS_S` within a step.
    :param replica: called like `ChildReplica`.
    """

    def __init__(
        self,
        archive: LogArchive,
        task: Task,
        scratch: str,
        show: Callable[[str, int], None],
        replica: Callable[..., ChildReplica],
    ) -> None:
        self._archive, self._task, self._scratch, self._show, self._replica = archive, task, scratch, show, replica
        self._syncs = Syncs(archive.files, task.fsync)
        self._step, self._report_at = "", 0.0

    def replayer(self, plan: ReplayPlan) -> Replayer:
        """Return the replayer of a plan. :raises StorageError: the disk is too full."""
        # Space is needed for the backup, and for the working copy of a database.
        require_space(self._task.needed_bytes, 2 * plan.start.size)
        return Replayer(
            self._archive, self._task.request, plan, self.replicas, self._scratch, self.create, self.report_progress
        )

    def report_progress(self, step: str, index: int) -> None:
        if step != self._step or time.monotonic() >= self._report_at:
            self._step, self._report_at = step, time.monotonic() + PROGRESS_S
            require_space(self._task.needed_bytes)
            self._show(step, index)

    def create(self, path: str, meta: SnapshotMeta) -> SnapshotFileWriter:
        needed_bytes = self._task.needed_bytes
        return SnapshotFileWriter(self._archive.files, self._syncs, path, meta, lambda *_: require_space(needed_bytes))

    def _source_archives(self) -> list[Archive]:
        found = ArchiveFolder(self._task.paths.data_dir, self._syncs).load()[0]
        for each in reversed(self._archive.look().copies):
            with contextlib.suppress(StorageError):
                found.append(Archive(each.paths[-1], 0, "", archives.read(each.paths[-1])[0].sources))
        return found

    def replicas(self, code: Activate | None, following: Activate | None) -> list[ChildReplica]:
        if code is None:
            return [self._replica(self._task, Activate("", {}, 0), "", self._scratch)] if self._task.installed else []
        # A migration ends while the old code is active, and only the new code's archive has both classes.
        fitting = [copy for copy in self._source_archives() if copy.has(code)]
        fitting.sort(key=lambda copy: following is None or not copy.has(following))
        return [self._replica(self._task, code, copy.path, self._scratch) for copy in fitting]


class ChildReplica:
    """Controls a local child process that replays log entries for a backup. The child is idle between calls."""

    program = ReplayChild.__module__

    def __init__(self, task: Task, code: Activate, copy: str, scratch: str) -> None:
        self._task, self._code, self._installed = task, code, None if copy else task.installed
        self.archive_path = copy
        self._child = Child(copy, os.path.join(scratch, "child"), sys.path, task.silence_s, self.program)

    def restore(self, reader: SnapshotFileReader | None) -> None:
        # Ignore different library versions. The digests will show whether they matter.
        replay = ReplayRequest(
            self._code, reader.outline() if reader else None, self._task.request.meta, ignores_libraries=True
        )
        self._start(Job(self._code, replay, is_directed=True, installed=self._installed))
        self._child.receive()
        if reader is not None:
            self.tell(Kind.SESSIONS, [*reader.sessions(), None])
            self.tell(Kind.CHUNK, iter(reader.next_chunk, None))
            self.tell(Kind.CHUNK, [None])

    def _start(self, job: Job) -> None:
        self._child.start(job)

    def tell(self, kind: Kind, pieces: Iterable[bytes | None]) -> None:
        """Send the child these pieces, and wait until it has processed each."""
        for piece in pieces:
            self._child.send(kind, piece)
            self._child.receive()

    def ask(self, kind: Kind, data: bytes = b"") -> Iterator[tuple[Kind, bytes]]:
        """Send the child an instruction, and yield the frames of its answer."""
        self._child.send(kind, data)
        while (frame := self._child.receive())[0] is not Kind.NEXT:
            yield frame

    def apply(self, runs: Iterable[EntryRun]) -> None:
        self.tell(Kind.RUNS, channel.encode_runs(runs))

    def digest(self) -> DigestReport:
        [(_, data)] = self.ask(Kind.DIGEST)
        return msgspec.msgpack.decode(data, type=DigestReport)

    def save(self, writer: SnapshotFileWriter) -> None:
        for kind, data in self.ask(Kind.SAVE):
            (writer.write_sessions if kind is Kind.SESSIONS else writer.write)(data)

    def close(self) -> None:
        self._child.close()
