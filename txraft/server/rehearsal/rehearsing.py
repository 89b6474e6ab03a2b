"""Runs a rehearsal: computes the state before the window, and then directs the two children through the window."""

from __future__ import annotations

import functools
import os
import tempfile
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import closing, contextmanager
from itertools import islice
from typing import Any

import msgspec

from txraft.admin.cli.recovery_target import RecoveryTarget
from txraft.config.disk import paths_of
from txraft.config.keys import Config
from txraft.core.log import EntryRun
from txraft.deploy.replay.replay_job import FailedAtEntry
from txraft.deploy.source_archive import archives, channel
from txraft.deploy.source_archive.channel import Job, Kind
from txraft.errors import ChildFailed, StorageError, TxraftError
from txraft.node.diagnosis.memory import available_bytes, resident_bytes
from txraft.server.history.replay_plan import Refused, ReplayPlan
from txraft.server.history.replaying import BACKUP, Replayer
from txraft.server.history.service import MIN_SILENCE_S, Task, make_history
from txraft.server.history.worker import ChildReplays, ChildReplica
from txraft.server.isolation import NO_MEMORY, Skipped
from txraft.server.rehearsal import child
from txraft.server.rehearsal.child import OF_SNAPSHOT, Release, Role
from txraft.server.rehearsal.window import NO_CODE, Window, copy_log, find_window, is_before
from txraft.sessions.comparisons import DigestReport, differing_parts
from txraft.storage.files import Syncs
from txraft.storage.peeking import ATTEMPTS
from txraft.storage.snapshot_file import SnapshotFileReader, SnapshotFileWriter
from txraft.storage.stopped import ReadOnlyFiles
from txraft.util.differences import Findings

_BATCH_RUNS = 256
"""The children take turns after this many runs of entries, so that slow commands show progress, too."""

_NO_CODE = (
    "this cluster's log names no active code to compare with. Only a typed class of your own or a protected plugin "
    "can be rehearsed; see docs/deploy.md#rehearse-a-release"
)


class Report(Findings):
    """
    The result of a rehearsal, whose window is from `first_index` to `last_index`, and starts at the time `since_ms`.

    :ivar is_history_short: whether the server's history starts after `--since`. For `changed_index`, see `Window`.
    :ivar verified_index: the last entry at which the active code's replay has repeated a recorded digest; or 0.
    :ivar untrusted: how that replay differs from a recorded digest; empty if it doesn't.
    :ivar differing_parts: the parts of the state that differ; None if the states couldn't be compared.
    :ivar failure: why the new code couldn't be imported, restore the state, or finish; empty if it could.
    """

    first_index: int = 0
    last_index: int = 0
    since_ms: int = 0
    is_history_short: bool = False
    changed_index: int = 0
    verified_index: int = 0
    untrusted: str = ""
    differing_parts: list[str] | None = None
    failure: str = ""
    seconds: float = 0.0


class _ReleaseFailed(Exception):
    """The new code's child has failed. This isn't a `ChildFailed`, which is about the active code."""


def rehearse(config: Config, release: Release, since: RecoveryTarget, show: Callable[[str], None]) -> Report:
    """Compare `release` with the active code. `show` gets the progress. :raises TxraftError: that isn't possible."""
    copies = archives.ArchiveFolder(config.data_dir, Syncs(ReadOnlyFiles(), enabled=False)).load()[0]
    if not copies:
        raise TxraftError(_NO_CODE)
    is_typed = not archives.read(copies[0].path)[0].is_plugin
    for attempts_left in reversed(range(ATTEMPTS)):
        with tempfile.TemporaryDirectory(prefix="txraft-rehearsal-") as scratch:
            try:
                rehearsal = _Rehearsal(config, since, is_typed, scratch, show)
            except StorageError:
                # The server may just have deleted a snapshot or a segment. From here on, only copies are read.
                if attempts_left:
                    continue
                raise
            return rehearsal.run(release)
    raise AssertionError("the last attempt returns or raises")


class _Rehearsal:
    def __init__(
        self, config: Config, since: RecoveryTarget, is_typed: bool, scratch: str, show: Callable[[str], None]
    ) -> None:
        """Find the window, and write the state before it to `scratch`."""
        needed_bytes, self._scratch = {scratch: make_history(config).needed_bytes(scratch)}, scratch
        archive = copy_log(paths_of(config), since, scratch, needed_bytes)
        window = self._window = find_window(archive, config.server_id, since, is_typed)
        if not (window.ranges[-1].code or NO_CODE).fingerprint:
            raise TxraftError(_NO_CODE)
        # Leave the other half to the running server, which may fork for a snapshot. A typed class's snapshot says
        # little about its memory, because it includes the rows of a `Database`.
        self._role = Role(available_bytes() // 4)
        if self._role.max_memory_bytes < resident_bytes() + (0 if is_typed else window.start.size):
            raise Skipped(f"the rehearsal can't run here: {NO_MEMORY}")
        request = msgspec.structs.replace(window.request, index=window.first_index, code=None)
        silence_s = max(MIN_SILENCE_S, config.snapshot_child_timeout / 1000)
        self._task = Task(request, archive.paths, None, needed_bytes, silence_s, fsync=False)
        self._children = ChildReplays(
            archive, self._task, scratch, functools.partial(_show, show, window), functools.partial(_Child, self._role)
        )
        self._report = _report_on(window, since, next(archive.runs(request.head, window.first_index), None))
        try:
            plan = ReplayPlan(archive, request, lambda index: None)
        except Refused as error:
            raise StorageError(f"this server's log can't be replayed: {error}") from None
        # The digests within the window verify this part of the replay, too.
        plan.checkpoints = []
        self._replayer: Replayer = self._children.replayer(plan)
        with _active_code():
            self._replayer.run()

    def run(self, release: Release) -> Report:
        window, replayer, report = self._window, self._replayer, self._report
        code = window.ranges[-1].code or NO_CODE
        os.mkdir(directory := os.path.join(self._scratch, "release"), 0o700)
        with _active_code():
            if not (old := self._children.replicas(code, None)):
                raise ChildFailed(f"this server has no source archive of code {code.fingerprint}")
            role = Role(self._role.max_memory_bytes, release, frozenset(archives.source_lines(old[0].archive_path)))
            new = _Child(role, self._task, code, "", directory)
            with closing(_Pair(old[0], new, os.path.join(self._scratch, BACKUP))) as pair:
                try:
                    replayer.resume(pair, [it for it in window.checkpoints if it.at.index >= window.first_index])
                    self._children.report_progress("comparing the states", report.last_index)
                    report.differing_parts = pair.compare_states(self._transfer)
                    self._children.report_progress("trying migrations", report.last_index)
                    report = msgspec.structs.replace(report, **msgspec.structs.asdict(pair.findings()))
                except _ReleaseFailed as error:
                    report.failure = str(error)
        report.verified_index, report.untrusted = replayer.verified_index, replayer.problem
        return report

    def _transfer(self, source: ChildReplica, target: ChildReplica) -> None:
        path = os.path.join(self._scratch, "newest")
        with closing(self._children.create(path, self._window.meta)) as writer:
            source.save(writer)
            writer.finish()
        with closing(self._replayer.archive.open([path])) as reader, _release():
            target.restore(reader)


def _show(show: Callable[[str], None], window: Window, step: str, index: int) -> None:
    first, last = window.first_index, window.index - 1
    if index < first:
        show(f"computing the state before entry {first:,}, at entry {index:,}")
    else:
        show(f"{step}, {index + 1 - first:,} of {last + 1 - first:,} entries")


def _report_on(window: Window, since: RecoveryTarget, first: EntryRun | None) -> Report:
    start = window.start
    return Report(
        first_index=window.first_index,
        last_index=window.index - 1,
        since_ms=first.time_ms if first else 0,
        is_history_short=start.index > 0 and not is_before(since, start.index, start.time_ms),
        changed_index=window.changed_index,
    )


@contextmanager
def _active_code() -> Iterator[None]:
    """Turn a failure of the archived code's child into an error for the operator."""
    try:
        yield
    except (ChildFailed, Refused) as error:
        cause = error.__context__ if isinstance(error, Refused) and error.__context__ else error
        if getattr(cause, "raised", "") == Skipped.__name__:
            raise Skipped(f"the rehearsal can't run here: {cause}") from None
        raise TxraftError(f"the old code can't be replayed, so nothing was compared: {_why(cause)}") from None


@contextmanager
def _release() -> Iterator[None]:
    try:
        yield
    except ChildFailed as error:
        if error.raised == Skipped.__name__:
            raise
        raise _ReleaseFailed(_why(error)) from None


def _why(error: BaseException) -> str:
    return f"{error}, at entry {error.index:,}" if isinstance(error, FailedAtEntry) else str(error)


class _Child(ChildReplica):
    """Controls a child of `txraft.server.rehearsal.child`."""

    program = child.__name__

    def __init__(self, role: Role, *more: Any) -> None:
        super().__init__(*more)
        self._role: Role | None = role
        # Sets then have the same order in both children.
        self._child.has_fixed_seed = True

    def _start(self, job: Job) -> None:
        if self._role is not None:
            self._child.start(self._role)
        self._role = None
        self._child.send(Kind.JOB, msgspec.msgpack.encode(job))


class _Pair:
    """A `Replica` of the active code, which also passes each instruction to the new code's child."""

    def __init__(self, old: ChildReplica, new: ChildReplica, snapshot_path: str) -> None:
        self._old, self._new, self._path, self._parts = old, new, snapshot_path, set[str]()

    def restore(self, reader: SnapshotFileReader | None) -> None:
        with closing(SnapshotFileReader(ReadOnlyFiles(), self._path)) as second, _release():
            self._new.restore(second)
        self._old.restore(reader)

    def apply(self, runs: Iterable[EntryRun]) -> None:
        rest = iter(runs)
        while batch := [*islice(rest, _BATCH_RUNS)]:
            for piece in channel.encode_runs(batch):
                [(_, outcomes)] = self._old.ask(Kind.OUTCOMES, piece)
                with _release():
                    self._new.tell(Kind.OUTCOMES, [outcomes])
                    self._new.tell(Kind.RUNS, [piece])

    def digest(self) -> DigestReport:
        old = self._old.digest()
        with _release():
            self._digests = old, self._new.digest()
        self._parts.update(differing_parts(old, self._digests[1:]))
        return old

    def compare_states(self, transfer: Callable[[ChildReplica, ChildReplica], None]) -> list[str] | None:
        """Return the parts of the state that have differed at any digest, or None if that can't be told."""
        self.digest()
        old, new = self._digests
        if not new.method:
            return None
        if old.method == new.method and not (self._parts and new.method == OF_SNAPSHOT):
            return sorted(self._parts)
        # The two codes hash or serialize differently, so let the new code hash the active code's state, too.
        transfer(self._old, self._new)
        with _release():
            parts = differing_parts(new, [converted := self._new.digest()])
            if parts and new.method == OF_SNAPSHOT:
                # A snapshot may contain a timestamp in whole seconds.
                time.sleep(1)
                return [*parts] if self._new.digest() == converted else None
        return [*parts]

    def findings(self) -> Findings:
        with _release():
            [(_, data)] = self._new.ask(Kind.REPORT)
        return msgspec.msgpack.decode(data, type=Findings)

    def save(self, writer: SnapshotFileWriter) -> None:
        self._old.save(writer)

    def close(self) -> None:
        self._old.close()
        self._new.close()
