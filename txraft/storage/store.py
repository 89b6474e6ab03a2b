"""One data directory as the node sees it: the log, the state file, the snapshots, and the lock."""

from __future__ import annotations

import os
from collections.abc import Callable, Generator, Sequence
from contextlib import ExitStack, suppress
from functools import partial
from typing import Any, TypeVar

import attrs
from twisted.internet.defer import Deferred, fail, inlineCallbacks, succeed
from twisted.logger import Logger
from twisted.python.failure import Failure
from zope.interface import implementer

from txraft.core.cluster_id import name_of
from txraft.core.log import EntryKind, EntryRun
from txraft.core.machine_id import is_other_machine, machine_name
from txraft.core.messages import HardState
from txraft.core.snapshot import SnapshotMeta
from txraft.errors import DamagedLog, NoSpace, OutdatedData, StorageError
from txraft.formats import codec
from txraft.seams import Identity, ILogStore, IPurgeableStore, Recovered, Snapshot, StorageStatus
from txraft.storage.bar import refuse_if_barred, set_bar
from txraft.storage.clean_stop import take_served, write_served
from txraft.storage.files import IFileSystem, Syncs, directory_of, make_directory
from txraft.storage.recovery import REMEDY, find_segments, is_untouched, segment_path
from txraft.storage.replacement import DirectoryGuard
from txraft.storage.run_list import RunList
from txraft.storage.snapshot_store import SnapshotStore
from txraft.storage.snapshots import file_name_of
from txraft.storage.state_file import VOTE_REMEDY, StateFile
from txraft.storage.wal import WriteAheadLog
from txraft.storage.writer import IWriter
from txraft.util.space import FULL

_log = Logger()

_Result = TypeVar("_Result")


@attrs.frozen
class StartNeeds:
    """
    Determines which entries a starting server must load even though its newest snapshot covers them.

    Decoding the others would be wasted, since the server would drop them immediately.

    :ivar keep_entries: `log_keep_entries`.
    :ivar is_timed: given the bytes of the replica check (a CHECK entry) at which a snapshot ends, returns whether that
        snapshot was taken to compare replicas.
    """

    keep_entries: int
    is_timed: Callable[[bytes], bool]

    def wanted_index(self, meta: SnapshotMeta) -> int:
        """
        Return the first log index to decode at startup, given the newest snapshot's `meta`; 0 to decode all entries.
        """
        # This entry only supplies the term of the log's base. The server drops the next entry, and thereby releases the
        # old files.
        index = meta.last_index - self.keep_entries - 1
        # After a recent membership change, only the log has the earlier members. A removed server needs them to learn
        # that it was removed.
        return index if meta.membership_index <= index else 0

    def may_skip_snapshot(self, meta: SnapshotMeta, runs: RunList) -> bool:
        """
        Return whether this snapshot was taken to compare replicas, in which case the server may skip it.

        The server then replays the log instead, so all entries must be loaded.
        """
        index = meta.last_index
        run = runs.run_at(index)
        return run is not None and run.kind is EntryKind.CHECK and self.is_timed(run.commands[index - run.first_index])


@implementer(ILogStore, IPurgeableStore)
class LogStore:
    """
    The log store on disk, see `ILogStore`. `open` blocks. All later disk access is on the writer thread.

    :param data_dir: contains the lock file. This directory, and those of the other files, are created if missing.
    :param log_file: the segments are named `<log_file>.<sequence>`.
    :param cluster_id: the cluster id for a new data directory. Empty, unless the cluster is known before the first
        start.
    :param segment_bytes: length of a segment. A longer record gets a longer segment.
    :param snapshots: not yet open. This class opens and closes it.
    :param machine: the id of this server's state machine, see `txraft.core.machine_id`. If empty, any data is accepted.
    :param fsync: False skips all syncs. A crash of the host may then lose or damage anything.
    :param new_incarnation: returns a random number below 2**64 that identifies a new data directory.
    :param monotonic: returns seconds, for `status`.
    :param needs: which entries `open` must return; None for all entries on disk.
    :param guard: detects if a directory is replaced while the store is open. None for tools and simulated disks.
    :ivar full: see `ILogStore`. Set on the writer thread, and read on the reactor thread.
    """

    def __init__(
        self,
        data_dir: str,
        log_file: str,
        core_map_file: str,
        server_id: str,
        cluster_id: str,
        segment_bytes: int,
        fsync: bool,
        files: IFileSystem,
        writer: IWriter,
        new_incarnation: Callable[[], int],
        monotonic: Callable[[], float],
        snapshots: SnapshotStore,
        machine: str = "",
        needs: StartNeeds | None = None,
        guard: DirectoryGuard | None = None,
    ) -> None:
        self._guard = guard
        self._needs = needs
        self.snapshots = snapshots
        self._history = snapshots.history
        self.full = ""
        self._lacks_space = False  # Whether deleting files could fix the last `NoSpace`.
        self._data_dir = data_dir
        self._lock_path = os.path.join(data_dir, "lock")
        self._log_file = log_file
        self._segment_bytes = segment_bytes
        self._files = files
        self._writer = writer
        self._monotonic = monotonic
        self._syncs = Syncs(files, fsync)
        self.sync_times = self._syncs.times
        self._state_file = StateFile(files, self._syncs, core_map_file)
        self._directories = [data_dir, directory_of(log_file), directory_of(core_map_file), snapshots.path]
        self._new_identity = lambda: Identity(cluster_id, server_id, new_incarnation(), machine)
        self._configured = Identity(cluster_id, server_id, 0, machine)
        self._identity = self._configured
        self._hard_state = HardState()
        self._lock: object | None = None
        self._wal: WriteAheadLog | None = None
        self._failure: StorageError | None = None
        self._write_started: float | None = None
        self._is_closing = False

    # -- opening

    def open(self, must_exist: bool = False) -> Recovered:
        """
        Lock the data directory, and recover its state, snapshot and log. See `ILogStore`.

        :param must_exist: for tools: don't create a new data directory, don't store the machine's id in an existing
            one, and ignore DO_NOT_START.txt.
        """
        if not self._syncs.enabled:
            _log.warn("UNSAFE: fsync=no: a crash may lose acknowledged writes in {path}", path=self._data_dir)
        if must_exist and not self._state_file.exists():
            raise StorageError(
                f"{self._state_file.path}: missing; no server has ever started with this data directory. Check data_dir"
            )
        self._make_directories()
        self._lock = self._files.lock(self._lock_path)
        try:
            if not must_exist:
                for directory in dict.fromkeys(self._directories):
                    refuse_if_barred(self._files, directory)
            recovered = self._recover(records_machine=not must_exist)
            if not must_exist:
                recovered = attrs.evolve(recovered, served_index=take_served(self._files, self._syncs, self._data_dir))
            self._identity, self._hard_state = recovered.identity, recovered.hard_state
            if self._guard is not None:
                self._guard.hold("lock", self._lock_path)
                first = recovered.snapshot.meta if recovered.snapshot else None
                self._guard.start(lambda: self._identity, first, self._fits)
        except BaseException:
            self._close_files()
            raise
        _log.info(
            "{path}: term {term}, snapshot at {snapshot}, log to {last_index}, {segments} segments, server {server}",
            path=self._data_dir,
            term=recovered.hard_state.term,
            last_index=recovered.runs[-1].last_index if recovered.runs else recovered.base_index,
            snapshot=recovered.snapshot.meta.last_index if recovered.snapshot else 0,
            segments=len(self._wal.segments) if self._wal else 0,
            server=recovered.identity.server_id,
        )
        return recovered

    def _make_directories(self) -> None:
        for path in self._directories:
            make_directory(self._files, self._syncs, path)

    def _recover(self, records_machine: bool) -> Recovered:
        state = self._state_file.read()
        sequences = find_segments(self._files, self._log_file)
        if state is not None and self._history is not None:
            self._history.archive.log_id = state[0].incarnation
            self._history.move_misplaced()
        snapshot = self.snapshots.recover()
        if state is None:
            return self._start_new(sequences, snapshot)
        identity, hard_state = state
        self._check_identity(identity)
        self._check_snapshot(identity, snapshot)
        if not sequences:
            raise StorageError(
                f"{segment_path(self._log_file, 1)}: missing, but {self._state_file.path} shows that this server had "
                f"a log. If you have changed log_file, change it back. {REMEDY}"
            )
        wal = self._open_wal(identity)
        runs = self._recover_log(wal, snapshot)
        if snapshot is not None or any(run.kind in (EntryKind.COMMAND, EntryKind.SESSION) for run in runs):
            self._check_machine(identity, snapshot)
        self._state_file.reserve()
        machine = self._configured.machine or identity.machine
        if machine != identity.machine:
            identity = attrs.evolve(identity, machine=machine)
            if records_machine:
                self._state_file.write(identity, hard_state)
        based = _with_base(self.snapshots.kept(), runs)
        return Recovered(identity, hard_state, *based, commit_index=wal.commit_index)

    def _recover_log(self, wal: WriteAheadLog, snapshot: Snapshot | None) -> RunList:
        try:
            if snapshot is None:
                return wal.recover(1, None, self.snapshots.skipped)
            return self._recover_after(wal, snapshot.meta)
        except DamagedLog as error:
            if not self.snapshots.problem:
                raise
            # The newer snapshot may have had the missing entries.
            raise StorageError(f"{error}. A newer snapshot can't be used: {self.snapshots.problem}") from error

    def _recover_after(self, wal: WriteAheadLog, meta: SnapshotMeta) -> RunList:
        needs = self._needs
        wanted_index = needs.wanted_index(meta) if needs else 0
        runs = wal.recover(meta.last_index + 1, meta.last_term, self.snapshots.skipped, wanted_index)
        if needs and wanted_index and needs.may_skip_snapshot(meta, runs):
            return wal.read_all(meta.last_index + 1)
        return runs

    def _start_new(self, sequences: Sequence[int], snapshot: Snapshot | None) -> Recovered:
        """
        Create a new data directory: first the log, then the state file, which completes the first start.

        A crash between the two leaves an empty log without a state file. The next start replaces that log.
        """
        is_log = sequences and not is_untouched(self._files, self._log_file, sequences)
        if is_log or snapshot is not None or self.snapshots.problem:
            found = segment_path(self._log_file, sequences[0]) if is_log else f"a snapshot in {self.snapshots.path}"
            raise StorageError(f"{self._state_file.path}: missing, but {found} exists. {VOTE_REMEDY}")
        for sequence in sequences:
            self._files.unlink(segment_path(self._log_file, sequence))
        identity, hard_state = self._new_identity(), HardState()
        self._open_wal(identity).create()
        self._state_file.write(identity, hard_state)
        self._state_file.reserve()
        return Recovered(identity, hard_state, [])

    def _open_wal(self, identity: Identity) -> WriteAheadLog:
        # The incarnation is also the log id. So a log and a state file of different directories can't be mixed.
        self._wal = WriteAheadLog(
            self._files, self._syncs, self._log_file, self._segment_bytes, log_id=identity.incarnation
        )
        if self._history is not None:
            self._history.archive.log_id, self._wal.retire = identity.incarnation, self._history.keep
        if self._guard is not None:
            self._wal.on_segment = partial(self._guard.hold, "segment")
        return self._wal

    def _check_identity(self, found: Identity) -> None:
        """Raise `StorageError` if the data directory belongs to a different server."""
        wanted = self._configured
        if found.server_id != wanted.server_id:
            raise StorageError(
                f"{self._state_file.path}: this data directory belongs to server {found.server_id!r}, but the "
                f"configuration says that this is {wanted.server_id!r}. If this server has a new address, set "
                f"server_id={found.server_id}, start it, and run `raftctl move {found.server_id} {wanted.server_id}`. "
                "Otherwise, give it its own data_dir"
            )

    def _check_snapshot(self, found: Identity, snapshot: Snapshot | None) -> None:
        # Only the names must match. After a recovery the epoch is new, and older snapshots stay valid.
        if snapshot is not None and name_of(found.cluster_id) not in ("", name_of(snapshot.meta.cluster_id)):
            raise StorageError(
                f"{self.snapshots.path}: has a snapshot of cluster {snapshot.meta.cluster_id!r}, but this server "
                f"belongs to cluster {found.cluster_id!r}. Give each server its own snapshot_dir"
            )

    def _check_machine(self, found: Identity, snapshot: Snapshot | None) -> None:
        """
        Raise `StorageError` if the data belongs to a different state machine.

        Data without a machine id is accepted. A directory that has no commands or snapshot yet isn't checked, and
        adopts the configured state machine.
        """
        wanted = self._configured.machine
        for path, machine in (
            (self._state_file.path, found.machine),
            (self.snapshots.path, snapshot.meta.machine if snapshot is not None else ""),
        ):
            if is_other_machine(machine, wanted):
                raise StorageError(
                    f"{path}: this is data of the state machine {machine_name(machine)!r}, but the configuration says "
                    f"{machine_name(wanted)!r}. Correct state_machine, or give this server another data_dir"
                )

    # -- writing

    def write(self, hard_state: HardState | None, runs: Sequence[EntryRun], commit_index: int = 0) -> Deferred[None]:
        assert self._write_started is None, "a write is outstanding"
        if self._wal is None:
            return fail(self._not_open())
        for run in runs:
            codec.encode_run(run)
        identity, self._hard_state = self._identity, hard_state or self._hard_state

        def persist(wal: WriteAheadLog) -> None:
            """Write the state first: the log must never have an entry of a term that the state file doesn't know."""
            if self._guard is not None:
                self._guard.check_log(wal.segments[-1].stop_offset)
            if hard_state is not None:
                self._state_file.write(identity, hard_state)
            if runs:
                wal.append(runs, commit_index)
                if self._guard is not None:
                    self._guard.wrote(wal.segments[-1].stop_offset)

        self._write_started = self._monotonic()
        done = self._writer.run(self._attempt, persist, True, afterwards=self._prepare)
        return done.addBoth(self._written, runs)

    def _written(self, result: Failure | None, runs: Sequence[EntryRun]) -> Failure | None:
        self._write_started = None
        # Dropping the cached encoding halves the log's memory use. Peers that keep up were sent these bytes before the
        # write finished.
        for run in runs:
            run.encoded = None
        return result

    def wait(self) -> None:
        if self._write_started is not None:
            self._writer.wait()

    @inlineCallbacks
    def compact(self, first_index: int) -> Generator[Deferred[Any], Any, None]:
        kept = self.snapshots.kept()
        covered = kept[-1].meta.last_index + 1 if kept else 1
        yield self._release(min(first_index, covered))
        if not self._is_closing:
            self.snapshots.renew_reserve()

    @inlineCallbacks
    def reset(self, meta: SnapshotMeta) -> Generator[Deferred[Any], Any, None]:
        yield self._on_writer(lambda wal: self._postpone_if_full(wal.reset, meta.last_index + 1))
        yield self._release(0)

    def cut(self) -> Deferred[int]:
        return self._run_allowing_no_space(WriteAheadLog.cut)

    @inlineCallbacks
    def purge(self, snapshot: Snapshot) -> Generator[Deferred[Any], Any, list[str]]:
        if self._is_closing:
            raise self._not_open()
        # Purge the snapshots first, because the log must reach back to each remaining one.
        set_aside: list[str] = yield self.snapshots.purge(snapshot)
        first_index = snapshot.meta.last_index + 1
        yield self._release(first_index)
        yield self._run_allowing_no_space(lambda wal: wal.purge(first_index))
        if self._is_closing:
            raise self._not_open()
        yield self.snapshots.clear_history()
        return set_aside

    def _run_allowing_no_space(self, job: Callable[[WriteAheadLog], _Result]) -> Deferred[_Result]:
        """Run a job on the writer thread. If it fails with `NoSpace`, the store remains usable."""
        if self._wal is None or self._is_closing:
            return fail(self._not_open())
        return self._writer.run(self._attempt, job, True)

    @inlineCallbacks
    def _release(self, first_index: int) -> Generator[Deferred[Any], Any, None]:
        """Delete the files that have only entries before `first_index`, and those that a `reset` has replaced."""
        while not self._is_closing:
            # Use one job per file, because each deletion needs a sync, and a write must not wait for hundreds of them.
            if not (yield self._on_writer(lambda wal: self._postpone_if_full(wal.release_one, first_index))):
                return

    def _postpone_if_full(self, job: Callable[[int], _Result], first_index: int) -> _Result | None:
        """
        Run a job that can be deferred if the disk is full, because it only deletes entries that a snapshot covers.

        Return the job's result, or None if the disk is full, in which case the log catches up on it later.
        """
        try:
            return job(first_index)
        except NoSpace as error:
            self._on_disk_full(error)
            return None

    def _on_disk_full(self, error: NoSpace) -> bool:
        """
        Handle `NoSpace` by deleting old history, and return True so that the caller can retry.

        If there is no history, or deleting files can't fix this error, set `full` and return False. The server then
        refuses commands.
        """
        self._lacks_space = getattr(error.__cause__, "errno", None) in FULL
        if self._shorten_history():
            return True
        self.full = str(error)
        return False

    def _shorten_history(self) -> bool:
        return (
            self._lacks_space
            and self._history is not None
            and self._history.release_space(directory_of(self._log_file))
        )

    def _on_writer(self, job: Callable[[WriteAheadLog], _Result]) -> Deferred[_Result]:
        return self._writer.run(self._attempt, job) if self._wal is not None else fail(self._not_open())

    def _not_open(self) -> StorageError:
        return StorageError(f"{self._data_dir}: this data directory is not open")

    def join(self, cluster_id: str) -> Deferred[None]:
        identity, hard_state = attrs.evolve(self._identity, cluster_id=cluster_id), self._hard_state
        self._identity = identity

        def store(_: WriteAheadLog) -> None:
            # If the disk is full, the next term change stores the cluster id.
            with suppress(NoSpace):
                self._state_file.write(identity, hard_state)

        return self._on_writer(store)

    @property
    def join_mark(self) -> bytes:
        """The marker that `auto_join` has stored in the state file; empty if there is none."""
        return self._state_file.join_mark

    def set_join_mark(self, mark: bytes) -> Deferred[None]:
        """Store the `auto_join` marker in the state file, next to the cluster id. Errors are handled as in `join`."""
        self._state_file.join_mark = mark
        return self.join(self._identity.cluster_id)

    def bar(self, reason: str) -> Deferred[None]:
        return self._writer.run(set_bar, self._files, self._syncs, self._data_dir, reason)

    def note_served(self, index: int) -> Deferred[None]:
        if self._wal is None or self._is_closing:
            return fail(self._not_open())
        return self._writer.run(write_served, self._files, self._syncs, self._data_dir, index)

    def _attempt(self, job: Callable[[WriteAheadLog], _Result], may_lack_space: bool = False) -> _Result:
        """
        Run a job on the log, unless an earlier job has failed the store. This runs on the writer thread.

        :param may_lack_space: if True, `NoSpace` doesn't fail the store, and the job is retried after deleting history.
        """
        if self._failure is not None:
            raise StorageError(f"nothing is written after an earlier failure: {self._failure}")
        assert self._wal is not None
        while True:
            try:
                return job(self._wal)
            except Exception as error:
                if not (may_lack_space and isinstance(error, NoSpace)):
                    self._failure = self._as_storage_error(error)
                    raise self._failure from error
                if not self._on_disk_full(error):
                    raise

    def _prepare(self) -> None:
        """Prepare the next segment. Runs on the writer, when no write is waiting. The next write reports a failure."""
        assert self._wal is not None
        try:
            if not self.full:
                self._wal.prepare()
        except NoSpace as error:
            self._on_disk_full(error)
        except Exception as error:
            self._failure = self._as_storage_error(error)

    def restore_files(self) -> Deferred[bool]:

        def restore(failure: Failure | None) -> Deferred[bool]:
            if self._is_closing or self._wal is None:
                return succeed(False)
            return self._writer.run(self._restore_files, self._identity, self._hard_state, failure)

        return self.snapshots.restore_directory().addBoth(restore)

    def _restore_files(self, identity: Identity, hard_state: HardState, of_snapshots: Failure | None) -> bool:
        if (replaced := self._find_replacement()) is not None:
            raise replaced
        if of_snapshots is not None:
            of_snapshots.raiseException()
        if self._wal is None or self._failure is not None:
            return False
        try:
            if self._guard is not None:
                self._guard.check_log(self._wal.segments[-1].stop_offset)
                self._guard.remove_emptied(self._wal.segments)
            self._make_directories()
            missing = self._restore_lock()
            if not self._state_file.exists():
                self._state_file.write(identity, hard_state)
                missing.append(self._state_file.path)
            missing += self._wal.restore_files()
        except NoSpace:
            # The store is still intact. If the disk stays full, the next write reports it.
            return False
        except Exception as error:
            self._failure = self._as_storage_error(error)
            return False
        if missing:
            _log.error(
                "somebody has deleted {count} files that this server needs, such as {path}. The server recreates them. "
                "Find out what deletes them, such as a job that cleans up *.log* files",
                count=len(missing),
                path=missing[-1],
            )
        # A new snapshot also replaces an unknown one, which the next start would otherwise use unchecked.
        adopted, kept = self._guard.adopted_snapshot if self._guard else "", self.snapshots.kept()
        return adopted > (file_name_of(kept[0].meta) if kept else "") or not self._reaches_regular_snapshot()

    def _fits(self, index: int) -> bool:
        """
        Return whether the server can continue in a snapshot directory whose newest snapshot ends at `index`.

        A start would discard the log for a snapshot that is ahead of it. If the snapshot is too old for the log, the
        server must take a new one, which it can't do while it is closing.
        """
        assert self._wal is not None
        last_index = max(self._wal.segments[-1].last_index, self._wal.segments[-1].header.first_index - 1)
        return (self.first_index - 1 if self._is_closing else 0) <= index <= last_index

    def _reaches_regular_snapshot(self) -> bool:
        kept = [each for each in self.snapshots.kept() if not each.meta.extra]
        return self.first_index <= (kept[0].meta.last_index + 1 if kept else 1)

    def removable_snapshot(self) -> str:
        """
        Return the newest timed snapshot's file name if a start could replay the log without it; else an empty string.
        """
        kept = self.snapshots.kept()
        if kept and kept[0].meta.extra and self._reaches_regular_snapshot():
            return file_name_of(kept[0].meta)
        return ""

    def _restore_lock(self) -> list[str]:
        """Lock the data directory again if the lock file is missing. Otherwise, a second process could use it."""
        is_there = os.path.basename(self._lock_path) in self._files.list_directory(self._data_dir)
        if is_there and not (self._guard and self._guard.has_lost_lock):
            return []
        old, self._lock = self._lock, self._files.lock(self._lock_path)
        if self._guard is not None:
            self._guard.hold("lock", self._lock_path)
        self._files.close(old)
        return [self._lock_path]

    def find_room(self) -> None:
        self._writer.run(self._find_room)

    def _find_room(self) -> None:
        if self._wal is None or self._failure is not None:
            return
        try:
            if self._state_file.reserve() and self._wal.complete_next():
                self.full = ""
            else:
                self._shorten_history()
        except NoSpace as error:
            self._on_disk_full(error)
        except Exception as error:
            self._failure = self._as_storage_error(error)

    def _find_replacement(self) -> OutdatedData | None:
        """
        If a directory was replaced, abandon it, refuse all further writes, and return the error. Otherwise return None.
        """
        if self._guard is not None and not isinstance(self._failure, OutdatedData):
            state = partial(self._state_file.encode, self._identity, self._hard_state)
            # The caller reports the errors of a broken disk.
            with suppress(OSError):
                if self._wal is not None:
                    self._guard.check_sealed(self._wal.segments)
                if message := self._guard.abandon_replaced(state):
                    self._failure = OutdatedData(message)
        return self._failure if isinstance(self._failure, OutdatedData) else None

    def _as_storage_error(self, error: Exception) -> StorageError:
        if (replaced := self._find_replacement()) is not None:
            return replaced
        if isinstance(error, StorageError):
            return error
        return StorageError(f"{self._log_file}: {type(error).__name__}: {error}")

    # -- status and closing

    @property
    def first_index(self) -> int:
        """The first entry in the log's files, not counting the history; 0 if the store is closed."""
        return self._wal.segments[0].header.first_index if self._wal else 0

    def status(self) -> StorageStatus:
        """See `ILogStore`. `log_bytes` doesn't count the zeros after the last record."""
        started = self._write_started
        return StorageStatus(
            path=self._data_dir,
            segments=len(self._wal.segments) if self._wal else 0,
            log_bytes=self._wal.used_bytes if self._wal else 0,
            syncs=self._syncs.count,
            unsafe=not self._syncs.enabled,
            write_seconds=None if started is None else self._monotonic() - started,
            full=self.full,
        )

    def close(self) -> Deferred[None]:
        if self._lock is None:
            return succeed(None)
        self._is_closing = True
        stopped = self._writer.stop().addBoth(lambda _: self.snapshots.close())
        return stopped.addBoth(lambda _: self._check_at_close()).addBoth(lambda _: self._close_files())

    def _check_at_close(self) -> None:
        """
        Check once more for a replaced directory, and block starts in it, since a restart often follows a replacement.

        After any replacement, also save a backup. By now, the node accepts no commands and takes no snapshots.
        """
        is_known = isinstance(self._failure, OutdatedData)
        if self._guard is not None and (replaced := self._find_replacement()) is not None:
            # The node reports this same error once the store is closed.
            replaced.args = (self._guard.save_backup(),)
            if not is_known:
                _log.critical("{error}", error=str(replaced))

    def _close_files(self) -> None:
        wal, lock = self._wal, self._lock
        self._wal = self._lock = None
        if self._guard is not None:
            self._guard.stop()
        try:
            with ExitStack() as stack:
                if lock is not None:
                    stack.callback(self._files.close, lock)
                if wal is not None:
                    stack.callback(wal.close)
        except StorageError as error:
            # All acknowledged writes are durable, and the end of the process closes the rest.
            _log.warn("{path}: a file could not be closed: {error}", path=self._data_dir, error=error)


def _with_base(kept: Sequence[Snapshot], runs: RunList) -> tuple[RunList, Snapshot | None, int, int]:
    """Return (runs, snapshot, base index, base term) for `Recovered`. The base is the entry just before `runs`."""
    if not kept:
        return runs, None, 0, 0
    snapshot = kept[0]
    terms = {0: 0} | {each.meta.last_index: each.meta.last_term for each in kept}
    base_index = runs[0].first_index - 1 if runs else snapshot.meta.last_index
    if base_index in terms:
        return runs, snapshot, base_index, terms[base_index]
    # The term before the first entry isn't known. So the first entry itself becomes the base, and leaves the runs.
    base = runs[0]
    runs.drop_first_entry()
    return runs, snapshot, base.first_index, base.term
