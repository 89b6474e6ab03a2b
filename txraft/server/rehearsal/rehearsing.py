"""Runs a rehearsal: computes the state before the window, and then directs the two children through the window."""

from __future__ import annotations

import functools
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import closing, contextmanager, suppress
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

    :ivar is_history_short: whether the server's history starts after `--since`.
    :ivar is_cut: whether a deployment or a schema change keeps requested commands out of the window.
    :ivar verified_index: the last entry at which the active code's replay has repeated a recorded digest; or 0.
    :ivar untrusted: how that replay differs from a recorded digest; empty if it doesn't.
    :ivar differing_parts: the parts of the state that differ; None if the states couldn't be compared.
    :ivar failure: why the new code couldn't be imported, restore the state, or finish; empty if it could.
    """

    first_index: int = 0
    last_index: int = 0
    since_ms: int = 0
    is_history_short: bool = False
    is_cut: bool = False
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
        with _scratch() as scratch:
            try:
                rehearsal = _Rehearsal(config, since, is_typed, scratch, show)
            except StorageError:
                # The server may just have deleted a snapshot or a segment. From here on, the log is a copy.
                if attempts_left:
                    continue
                raise
            return rehearsal.run(release)
    raise AssertionError("the last attempt returns or raises")


@contextmanager
def _scratch() -> Iterator[str]:
    """Provide a temporary directory. It has copies of the data, so a watcher deletes it even after `kill -9`."""
    with tempfile.TemporaryDirectory(prefix="txraft-rehearsal-") as path:
        command = [sys.executable, "-ISc", "import shutil, sys; sys.stdin.read(); shutil.rmtree(sys.argv[1], True)"]
        with subprocess.Popen([*command, path], stdin=subprocess.PIPE, start_new_session=True):
            yield path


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
        silence_s = max(MIN_SILENCE_S, config.snapshot_child_timeout / 1000)
        self._task = Task(window.request, archive.paths, None, needed_bytes, silence_s, fsync=False)
        self._children = ChildReplays(
            archive, self._task, scratch, functools.partial(_show, show, window), functools.partial(_Child, self._role)
        )
        self._archive, self._since = archive, since
        # A plugin's bug may need a batch. A typed class gets one call at a time anyway.
        self._batch_size = 1 if is_typed else channel.STEP
        self._starts = [self._state_before(window.active_index)]
        if max(window.first_index, window.call_index) < window.active_index:
            with suppress(TxraftError):
                self._starts.insert(0, self._state_before(window.first_index))

    def _state_before(self, index: int) -> Replayer:
        """Return a replayer that has written the state before an entry to a file, with the code that was active."""
        request = msgspec.structs.replace(self._window.request, index=index, code=None)
        try:
            plan = ReplayPlan(self._archive, request, lambda index: None)
        except Refused as error:
            raise StorageError(f"this server's log can't be replayed: {error}") from None
        # The digests within the window verify this part of the replay, too.
        plan.checkpoints = []
        replayer = self._children.replayer(plan)
        replayer.scratch = tempfile.mkdtemp(dir=self._scratch)
        with _active_code():
            replayer.run()
        return replayer

    def run(self, release: Release) -> Report:
        compare = functools.partial(self._compare, release, last_index=self._window.index - 1)
        starts, report = self._starts, None
        if len(starts) > 1:
            # If either code fails on the snapshot of earlier code, start after the deployment instead.
            with suppress(TxraftError):
                report = compare(starts, self._batch_size)
        if report is None or report.failure:
            report = compare(starts := starts[-1:], self._batch_size)
        if len(report.stopped_at) > 1:
            # Find the command that raises, unless only a batch does.
            report = alone if (alone := compare(starts, 1)).stopped_at else report
        for each in report.differences:
            if each.retry_index and not any(it.is_bug for it in report.differences):
                again = self._compare(release, [self._state_before(each.retry_index)], 1, each.retry_index)
                each.is_bug = any(it.is_bug and it.bug_at == each.bug_at for it in again.differences)
        return report

    def _compare(self, release: Release, starts: list[Replayer], batch_size: int, last_index: int) -> Report:
        """Run both codes from each of these states up to the next one, and from the last one up to `last_index`."""
        window, report = self._window, self._empty_report(starts[0].plan.index)
        code, role = window.ranges[-1].code or NO_CODE, Role(self._role.max_memory_bytes, batch_size)
        stops, parts = [*(it.plan.index for it in starts[1:]), last_index + 1], []
        checkpoints = [it for it in window.checkpoints if it.at.index >= window.active_index]
        with _active_code():
            if not (found := self._children.replicas(code, None)):
                raise ChildFailed(f"this server has no source archive of code {code.fingerprint}")
            old = _Child(role, self._task, code, found[0].archive_path, self._scratch)
            old_lines = frozenset(archives.source_lines(old.archive_path))
            role = msgspec.structs.replace(role, release=release, old_lines=old_lines)
            with closing(_Pair(old, _Child(role, self._task, code, "", starts[0].scratch))) as pair:
                try:
                    for start, stop in zip(starts, stops, strict=True):
                        pair.snapshot_path = os.path.join(start.scratch, BACKUP)
                        start.resume(pair, stop - 1, checkpoints)
                        self._children.report_progress("comparing", stop - 1)
                        parts.append(pair.compare_states(self._transfer))
                    if any(parts) or None not in parts:
                        report.differing_parts = sorted({name for each in parts for name in each or ()})
                    report = msgspec.structs.replace(report, **msgspec.structs.asdict(pair.findings()))
                except _ReleaseFailed as error:
                    report.failure = str(error)
        report.verified_index, report.untrusted = starts[-1].verified_index, starts[-1].problem
        return report

    def _empty_report(self, first_index: int) -> Report:
        window, start = self._window, self._window.start
        first = next(self._archive.runs(window.request.head, first_index), None)
        return Report(
            first_index=first_index,
            last_index=window.index - 1,
            since_ms=first.time_ms if first else 0,
            is_history_short=start.index > 0 and not is_before(self._since, start.index, start.time_ms),
            is_cut=window.call_index < first_index,
        )

    def _transfer(self, source: ChildReplica, target: ChildReplica) -> None:
        path = os.path.join(tempfile.mkdtemp(dir=self._scratch), "newest")
        with closing(self._children.create(path, self._window.meta)) as writer:
            source.save(writer)
            writer.finish()
        with closing(self._archive.open([path])) as reader, _release():
            target.restore(reader)


def _show(show: Callable[[str], None], window: Window, step: str, index: int) -> None:
    first, last = window.first_index, window.index - 1
    if index < first - 1:
        show(f"computing the state before entry {first:,}, at entry {index:,}")
    elif index < last:
        show(f"replaying, {index + 1 - first:,} of {last + 1 - first:,} entries")
    else:
        show("comparing the states, and trying migrations")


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

    def __init__(self, old: ChildReplica, new: ChildReplica) -> None:
        self._old, self._new, self._parts = old, new, set[str]()
        self.snapshot_path = ""
        """The file that the reader of the next `restore` reads."""

    def restore(self, reader: SnapshotFileReader | None) -> None:
        with closing(SnapshotFileReader(ReadOnlyFiles(), self.snapshot_path)) as second, _release():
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
