"""
Prunes a running server's history, and starts a restore worker when an operator asks for an earlier state.

The operator's client polls until the backup is ready, so the work is cancelled soon after that client stops polling.
"""

from __future__ import annotations

import contextlib
import os
import shutil
import time
from collections.abc import Callable
from typing import Any

import attrs
import msgspec
from twisted.application.service import MultiService
from twisted.internet.defer import CancelledError, Deferred, DeferredLock
from twisted.internet.defer import TimeoutError as DeferredTimeout
from twisted.internet.task import deferLater
from twisted.logger import Logger
from twisted.python.failure import Failure

from txraft.admin.operations.entries import describe, spelling_of
from txraft.config.keys import Config
from txraft.core.log import EntryRun
from txraft.deploy.rules.own_code import id_of
from txraft.errors import SnapshotRefused, Stopped, StorageError, TxraftError
from txraft.interfaces import IComparedMachine
from txraft.machine_extras import extras_of
from txraft.node import RaftNode
from txraft.node.snapshots.keeper import HeldSnapshot
from txraft.server.history.replay_plan import RestoreRequest, code_in
from txraft.server.history.replaying import BACKUP
from txraft.server.plan import Plan
from txraft.sessions.active_code import Activate
from txraft.storage.files import FileSystem, Syncs, as_storage_error
from txraft.storage.history import History, Reach
from txraft.storage.history_reader import LogArchive
from txraft.storage.snapshot_store import SnapshotReader
from txraft.storage.stopped import Paths
from txraft.storage.writer import WriterThread
from txraft.user_code.fingerprint import code_of
from txraft.user_code.launching import search_path
from txraft.user_code.references import Reference, reference_to
from txraft.util import space
from txraft.util.clock import Periodic
from txraft.util.directory_guards import require_original

TICK_S = 0.5
PRUNE_S = 5.0
"""How often to prune while no new file is being archived. Files still age, and other programs may fill the disk."""

YIELD_S = 5.0
"""If a backup's client hasn't polled for this long, another client's request cancels that backup."""
ABANDONED_S = 30.0

CATCH_UP_S = 5.0
MIN_SILENCE_S = 600.0
"""The minimum timeout for a replay that shows no progress. It is long, since a migration reports no progress."""

_MAX_CALLS = 3
_MAX_CHARACTERS = 200

_log = Logger()


class Task(msgspec.Struct):
    """
    Tells a worker process which earlier state to back up, where the server's files are, and which limits apply.

    :ivar installed: how to import a built-in state machine. None for a user's machine, which runs from an archive.
    :ivar needed_bytes: the space to leave free, by directory.
    :ivar silence_s: a child process that replays entries counts as failed after this many seconds without a message.
    """

    request: RestoreRequest
    paths: Paths
    installed: Reference | None
    needed_bytes: dict[str, int]
    silence_s: float
    fsync: bool


def make_history(config: Config) -> History:
    """Return the `History` that keeps compacted log segments and old snapshots, within the limits of `config`."""
    paths = Paths(config.data_dir, config.log_file, config.core_map_file, config.snapshot_dir)
    archive = LogArchive(FileSystem(), paths, code_in)
    return History(archive, config.history_age, config.history_bytes, lambda: time.time_ns() // 1_000_000)


@attrs.define
class _Backup:
    """A backup that is being made, or is waiting to be downloaded."""

    id: str
    asked_at: float
    answer: dict[str, Any] = attrs.Factory(lambda: {"state": "running", "step": "starting"})
    entry: dict[str, Any] | None = None
    work: Deferred[None] | None = None
    held: HeldSnapshot | None = None


class HistoryService(MultiService):
    """
    Prunes the history (old log segments and snapshots) regularly, and makes backups of earlier states from it.

    The admin port calls it through `EarlierStates` for `raftctl backup --before`. One backup runs at a time. Start this
    service after the node, which locks the data directory.
    """

    def __init__(self, reactor: Any, plan: Plan, node: RaftNode, history: History) -> None:
        super().__init__()
        self._reactor, self._plan, self._node, self._history = reactor, plan, node, history
        # twistd may change the directory later.
        self._search_path = search_path()
        folders = history.archive.folders_in(os.path.abspath(plan.config.snapshot_dir))
        self._scratch, self._scratch_of_0_6 = (os.path.join(each, "txraft-scratch") for each in folders)
        self._data_dir = os.path.abspath(plan.config.data_dir)
        self._disk = WriterThread(reactor, "txraft-history")
        self._prune_at: float | None = 0.0
        """When to prune next; None while the history is being pruned."""
        self._problem = ""
        self._backup: _Backup | None = None
        self._worker_lock = DeferredLock()
        Periodic(reactor, TICK_S, self._tick).setServiceParent(self)

    def startService(self) -> None:
        """
        Remove leftover temporary files. If the disk is nearly full, also prune old log segments and snapshots, so that
        the starting server can write the archive of its code and its state machine's database.
        """
        if self._node.failure is None:
            # A crash may have left the scratch directory behind.
            with contextlib.suppress(StorageError):
                self._remove_scratch()
            for directory in self._history.archive.directories():
                # `History.move_misplaced` has emptied this folder, unless it has the files of another program.
                with contextlib.suppress(OSError):
                    os.rmdir(self._history.archive.folders_in(directory)[1])
            self._history.make_space(self._data_dir)
            space.space_freers[self._data_dir] = self._history.release_space
        super().startService()

    def stopService(self) -> Deferred[Any]:
        """Cancel a running backup. The Deferred fires when its processes and the pruning thread have ended."""
        super().stopService()
        space.space_freers.pop(self._data_dir, None)
        self._end("the server is stopping")
        return self._worker_lock.run(self._disk.stop)

    @property
    def reach(self) -> Reach | None:
        return self._history.reach

    # -- pruning

    def _tick(self) -> None:
        now = self._reactor.seconds()
        if self._backup is not None and now >= self._backup.asked_at + ABANDONED_S:
            self._end("its client has left")
            self._backup = None
        if self._prune_at is None or self._node.failure is not None:
            return
        if self._history.is_due or now >= self._prune_at:
            self._prune_at = None
            self._disk.run(self._history.prune).addBoth(self._pruned)

    def _pruned(self, failure: Failure | None) -> None:
        problem = failure.getErrorMessage() if failure else ""
        if problem and not self._problem:
            _log.warn("the history can't be pruned: {problem}", problem=problem)
        self._prune_at, self._problem = self._reactor.seconds() + PRUNE_S, problem

    def purge(self) -> Deferred[None]:
        """
        Cancel a running backup, and durably delete all files that were kept for backups of earlier states. The Deferred
        fails with `StorageError` if a file remains.
        """
        self._end("a purge has deleted its history")
        return self._worker_lock.run(self._disk.run, self._erase)

    def _erase(self) -> None:
        self._remove_scratch()
        # This syncs the folder that had the scratch directory.
        self._history.clear(Syncs(self._history.archive.files, self._plan.config.fsync))

    def _remove_scratch(self) -> None:
        for path in (self._scratch, self._scratch_of_0_6):
            with as_storage_error(path, "unlink"):
                require_original(path)
            shutil.rmtree(path, ignore_errors=True)
            if os.path.lexists(path):
                raise StorageError(f"{path} can't be deleted; delete it yourself")

    # -- backups

    def prepare(self, id: str, index: int | None, time_ms: int | None, unverified: bool) -> dict[str, Any]:
        if not self.running:
            raise Stopped("this server is not running")
        backup, now = self._backup, self._reactor.seconds()
        if backup is None or backup.id != id:
            if backup is not None and backup.answer["state"] != "refused" and now < backup.asked_at + YIELD_S:
                return {"state": "running", "step": "waiting for another backup"}
            self._end("its client has left")
            backup = self._backup = _Backup(id, now)
            backup.work = Deferred.fromCoroutine(self._make(backup, index, time_ms, unverified))
        backup.asked_at = now
        return backup.answer | ({"entry": backup.entry} if backup.entry else {})

    def take(self, id: str) -> HeldSnapshot:
        if self._backup is None or self._backup.id != id or self._backup.held is None:
            raise SnapshotRefused("this server has no such backup, or has dropped it; ask for it again")
        held, self._backup = self._backup.held, None
        return held

    def _end(self, why: str) -> None:
        if (backup := self._backup) is not None and backup.work is not None:
            backup.work.cancel()
            if backup.held is not None:
                backup.held.reader.close()
            backup.answer, backup.held = {"state": "refused", "problem": why}, None

    async def _make(self, backup: _Backup, index: int | None, time_ms: int | None, unverified: bool) -> None:
        try:
            complete_ms = await self._catch_up(backup, index, time_ms)
            await self._run_worker(backup, self._request(index, time_ms, unverified, complete_ms))
        except Exception as error:
            if not isinstance(error, TxraftError | CancelledError):
                _log.failure("the backup of an earlier state has failed")
            backup.answer = {"state": "refused", "problem": str(error)}

    async def _catch_up(self, backup: _Backup, index: int | None, time_ms: int | None) -> int:
        """
        Before a backup, wait briefly until this server has stored the log up to `index` or `time_ms`, and a later state
        hash with which the backup can be verified. Return `RestoreRequest.complete_ms`.

        A timeout is no error, so a server without a quorum can still make a backup from the entries that it has.
        """
        node, table, now_ms = self._node, self._node.sessions.comparisons, self._history.wall_ms
        complete_ms, is_far = 0, (time_ms or 0) > now_ms() + CATCH_UP_S * 1000

        def is_digest_missing() -> bool:
            if IComparedMachine(node.machine, None) is None:
                return False
            last_index = node.raft.log.last_index if node.raft else 0
            if (index or 0) > last_index + 1 or is_far:
                # The requested index or time is too far ahead for any replica comparison to cover it. The replay plan
                # will refuse it.
                return False
            rounds = (table.last.previous, table.last.current) if table.last else ()
            checks = [each.at for each in rounds if each and each.compared]
            return not any(at.index >= (index or 0) - 1 and at.time_ms >= (time_ms or 0) for at in checks)

        # With `--before now`, the operator's clock may be a little ahead.
        await self._wait_briefly(lambda: is_far or now_ms() >= (time_ms or 0))
        with contextlib.suppress(TxraftError, DeferredTimeout):
            asked_ms = now_ms()
            await node.catch_up().addTimeout(CATCH_UP_S, self._reactor)
            complete_ms = asked_ms
            if is_digest_missing():
                backup.answer = {"state": "running", "step": "comparing the replicas"}
                await node.replicas.check()
        # A follower or a single server can't request a check, but a periodic one may happen soon.
        is_idle = node.raft and (time_ms or 0) > node.raft.log.last_time_ms and table.last and not table.is_stale
        if (table.code is not None or table.last is not None) and not is_idle:
            await self._wait_briefly(lambda: not is_digest_missing())
        if (raft := node.raft) is not None:
            commit_index = raft.commit_index
            await self._wait_briefly(lambda: raft.log.durable_index >= commit_index)
        return complete_ms if raft and raft.log.durable_index >= commit_index else 0

    async def _wait_briefly(self, condition: Callable[[], bool]) -> None:
        give_up_at = self._reactor.seconds() + CATCH_UP_S
        while not condition() and self._reactor.seconds() < give_up_at:
            await deferLater(self._reactor, self._node.settings.tick_s)

    def _request(self, index: int | None, time_ms: int | None, unverified: bool, complete_ms: int) -> RestoreRequest:
        node, raft = self._node, self._node.raft
        if raft is None or not (head := min(raft.commit_index, raft.log.durable_index)):
            raise SnapshotRefused("it has no committed entries")
        if node.replicas.is_quarantined:
            raise SnapshotRefused("it is quarantined, since its state differs from the others'")
        own = extras_of(node.machine).code or code_of(type(node.machine))
        code = Activate.naming(id_of(own, None)) if own else None
        meta = node.snapshots.describe(max(head, raft.log.base_index))
        last = meta.last_index, meta.last_term
        return RestoreRequest(index, time_ms, unverified, raft.server_id, last, meta, code, complete_ms)

    def _installed(self) -> Reference | None:
        """
        Return how a child imports a built-in state machine, such as the key-value store. None for a user's machine.

        A built-in machine needs no source archive, since each release of txraft replays old entries alike.
        """
        kind = extras_of(self._node.machine).running_class
        if not (kind or type(self._node.machine)).__module__.startswith("txraft."):
            return None
        return reference_to(kind or self._plan.plugin)

    async def _run_worker(self, backup: _Backup, request: RestoreRequest) -> None:
        # Imported only now, since the key-value store needs these modules for nothing else.
        from txraft.deploy.source_archive.channel import Kind, decode_runs
        from txraft.deploy.source_archive.process import Child, Process

        await self._worker_lock.acquire()
        process = Process(self._reactor, Child("", self._scratch, self._search_path, None, f"{__package__}.worker"))
        try:
            task = await self._disk.run(self._task, request, self._installed())
            self._history.is_held = True
            await process.start(task)
            while (frame := await process.receive())[0] is not Kind.END:
                if frame[0] is Kind.RUNS:
                    backup.entry = self._shown(decode_runs(frame[1])[0])
                else:
                    backup.answer = msgspec.msgpack.decode(frame[1])
            answer = msgspec.msgpack.decode(frame[1])
            if answer["state"] == "ready":
                # The file stays open but is about to be unlinked, so a crash leaves nothing behind.
                reader = self._history.archive.open([os.path.join(self._scratch, BACKUP)])
                backup.held = HeldSnapshot(reader.outline(), SnapshotReader(reader, self._disk))
            backup.answer = answer
        finally:
            process.close().addCallback(self._on_worker_ended)

    def _shown(self, entry: EntryRun) -> dict[str, Any]:
        calls = describe(entry.kind, entry.commands[0], spelling_of(self._node.machine, self._plan.plugin))
        shown = [each[:_MAX_CHARACTERS] + "..." * (len(each) > _MAX_CHARACTERS) for each in calls[:_MAX_CALLS]]
        return {"index": entry.first_index, "time_ms": entry.time_ms, "calls": shown, "count": len(calls)}

    def _task(self, request: RestoreRequest, installed: Reference | None) -> Task:
        self._remove_scratch()
        config, paths = self._plan.config, Paths(*map(os.path.abspath, attrs.astuple(self._history.archive.paths)))
        # A child keeps the working copy of a database in the data directory.
        used = [paths.snapshot_dir, *[paths.data_dir] * (extras_of(self._node.machine).txraft_files is not None)]
        for each in used:
            self._history.make_space(each)
        needed = {each: self._history.needed_bytes(each) for each in used}
        silence_s = max(MIN_SILENCE_S, config.snapshot_child_timeout / 1000)
        return Task(request, paths, installed, needed, silence_s, config.fsync)

    def _on_worker_ended(self, _: None) -> None:
        self._history.is_held = False
        self._worker_lock.release()
