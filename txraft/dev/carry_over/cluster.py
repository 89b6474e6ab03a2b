"""
Replaces the state of a stopped cluster whose servers are all on this host.

The most up-to-date log contains every committed entry. The new state is placed after the end of that log, as one entry
of a new term, and is installed on each server as a snapshot. To Raft, this looks like a snapshot from a leader that all
servers have elected. The cluster keeps its id, its users and its sessions. So running clients can continue, and a
retried call still takes effect only once.
"""

from __future__ import annotations

import dataclasses
import itertools
import os
import shutil
import sys
import tempfile
from collections.abc import Collection, Mapping, Sequence
from contextlib import ExitStack, closing
from typing import Any, NamedTuple

import msgspec

from txraft.core.levels import CURRENT, Feature
from txraft.core.log import EntryKind
from txraft.core.membership import Membership
from txraft.core.messages import HardState
from txraft.core.snapshot import SnapshotMeta
from txraft.deploy.source_archive.channel import Kind
from txraft.deploy.source_archive.process import Child
from txraft.dev.carry_over.state import CarriedState
from txraft.dev.channel import Carried
from txraft.errors import TxraftError
from txraft.server.history.replay_plan import RestoreRequest
from txraft.server.history.replaying import BACKUP
from txraft.server.history.service import MIN_SILENCE_S, Task
from txraft.sessions.comparisons import ComparisonTable
from txraft.sessions.table import SessionTable
from txraft.storage.backup_file import open_backup
from txraft.storage.files import FileSystem, Syncs, sync
from txraft.storage.snapshots import SnapshotDirectory, last_entry_of, snapshot_paths
from txraft.storage.state_file import StateFile
from txraft.storage.stopped import Paths, StoppedServer
from txraft.typed.replica.chunks import heads
from txraft.typed.versions.migration import lineage_of


class _End(NamedTuple):
    """
    The end of a server's log. `snapshot` is the path of a snapshot with the state there; empty if a replay is needed.
    """

    paths: Paths
    meta: SnapshotMeta
    snapshot: str


class CarryOver:
    """
    Converts the data of the servers at `paths` to the edited class `machine`, whose id is `machine_id`.

    :param initial: see `CarriedState`.
    :param directory: for backups and temporary files.
    """

    def __init__(
        self, machine: Any, machine_id: str, paths: Sequence[Paths], initial: Mapping[str, Any], directory: str
    ) -> None:
        self._machine, self._machine_id, self._paths = machine, machine_id, paths
        self._initial, self._directory = initial, directory
        self._files = FileSystem()
        self._syncs = Syncs(self._files, enabled=True)

    def dry_run(self) -> Carried:
        """
        Return the data that converting the newest snapshot would lose. This is read-only, so the servers may be
        running.
        """
        found = [path for each in self._paths for path in snapshot_paths(self._files, each.snapshot_dir)]
        with ExitStack() as stack:
            return Carried(self._carry(max(found, key=last_entry_of), stack).losses if found else {})

    def run(self, agreed: Collection[str], undone: Carried | None = None) -> Carried:
        """
        Convert the state and install it on all servers, keeping the old state as a backup.

        If data would be lost that isn't named in `agreed`, change nothing, and only return the losses.

        :param undone: the result of an earlier conversion to undo. If the state hasn't changed since, start from its
            backup.
        :raises TxraftError: a server is running, or the data can't be read.
        """
        with ExitStack() as stack:
            servers = [stack.enter_context(closing(StoppedServer(self._files, each))) for each in self._paths]
            end = max(map(self._end_of, servers), key=lambda each: (each.meta.last_term, each.meta.last_index))
            is_unchanged = undone and end.snapshot and last_entry_of(end.snapshot)[0] == undone.last_index
            path = undone.backup if undone and is_unchanged else end.snapshot or self._replay(end, stack)
            state = self._carry(path, stack)
            if not state.losses.keys() <= {*agreed}:
                return Carried(state.losses)
            backup = path if is_unchanged else self._back_up(path, is_kept=bool(state.losses))
            self._install(state, path, end.meta, servers)
        notes = [f"{name} is now {value!r} where it had no value" for name, value in state.filled.items()]
        if undone and undone.losses and not is_unchanged:
            notes.append("the dropped data wasn't restored, since the new code has already served calls")
        if state.may_repeat_migration:
            notes.append(
                "warning: lowering the version doesn't undo a migration. If the migration runs again, it converts "
                "the data twice"
            )
        return Carried(state.losses, end.meta.last_index + 1, backup, notes)

    def _end_of(self, server: StoppedServer) -> _End:
        found = server.log()
        meta = found.snapshot.meta if found.snapshot else SnapshotMeta("", 0, 0, 0, b"", 0, server.state()[0].machine)
        runs = [] if found.is_void else [each for each in found.log.runs if each.last_index > meta.last_index]
        is_whole = found.snapshot and all(each.kind in (EntryKind.NOOP, EntryKind.CHECK) for each in runs)
        path = self._snapshots(server).path_of(meta) if is_whole else ""
        for run in runs[-1:]:
            meta = dataclasses.replace(
                meta, last_index=run.last_index, last_term=run.term, time_ms=run.time_ms, elapsed_ms=run.elapsed_ms
            )
        return _End(server.paths, dataclasses.replace(meta, chain=b"", level=CURRENT), path)

    def _replay(self, end: _End, stack: ExitStack) -> str:
        """
        Replay the log with the archived old code, as `raftctl backup --before` does. Return the resulting snapshot's
        path.
        """
        scratch = os.path.join(stack.enter_context(tempfile.TemporaryDirectory("", ".", self._directory)), "replay")
        last = end.meta.last_index, end.meta.last_term
        request = RestoreRequest(last[0] + 1, None, False, "", last, end.meta, None)
        worker = stack.enter_context(closing(Child("", scratch, sys.path, None, "txraft.server.history.worker")))
        worker.start(Task(request, end.paths, None, {}, MIN_SILENCE_S, fsync=False))
        while (frame := worker.receive())[0] is not Kind.END:
            pass
        if (answer := msgspec.msgpack.decode(frame[1]))["state"] != "ready":
            raise TxraftError(f"the old code can't replay the end of its log: {answer['problem']}")
        return os.path.join(scratch, BACKUP)

    def _carry(self, path: str, stack: ExitStack) -> CarriedState:
        """
        Convert the snapshot at `path`. If a migration is pending, convert it to the old class that the migration reads.
        """
        with open_backup(path) as reader:
            first = reader.next_chunk() or b""
            if (active := heads.decode(first).in_force) is None or active.level < Feature.EXACT_TYPED_STATE:
                raise TxraftError("it was written by txraft 0.2; first run the old code once")
            machine = lineage_of(self._machine).class_for(active.schemas)
            chunks = itertools.chain([first], iter(reader.next_chunk, None))
            return stack.enter_context(closing(CarriedState(machine, chunks, self._initial, self._directory)))

    def _back_up(self, path: str, is_kept: bool) -> str:
        """
        Copy a snapshot to a backup file, and return the backup's path.

        With `is_kept`, the backup gets a new numbered name. Otherwise it overwrites `before-edit.backup`.
        """
        numbered = (os.path.join(self._directory, f"before-edit-{number}.backup") for number in itertools.count(1))
        last = os.path.join(self._directory, "before-edit.backup")
        backup = next(itertools.filterfalse(os.path.exists, numbered)) if is_kept else last
        with open(shutil.copy(path, backup), "rb") as file:
            sync(file.fileno())
        self._syncs.directory_of(backup)
        return backup

    def _install(self, state: CarriedState, path: str, end: SnapshotMeta, servers: Sequence[StoppedServer]) -> None:
        sessions = SessionTable()
        with open_backup(path) as reader:
            old = reader.outline().meta
            for chunk in reader.sessions():
                sessions.add(chunk)
        # Discard the digests and the record of the active code, which belong to the old class.
        sessions.comparisons = ComparisonTable()
        identities, states = zip(*(each.state() for each in servers), strict=True)
        if others := {*Membership.decode(old.membership).members} - {each.server_id for each in identities}:
            raise TxraftError(f"{', '.join(sorted(others))} isn't a server of `raftctl dev`; remove that member first")
        meta = dataclasses.replace(
            end,
            cluster_id=old.cluster_id,
            membership=old.membership,
            membership_index=old.membership_index,
            last_index=end.last_index + 1,
            last_term=max(each.term for each in states) + 1,
            machine=self._machine_id,
        )
        for server, identity in zip(servers, identities, strict=True):
            with closing(self._snapshots(server).create(meta)) as writer:
                for chunk in sessions.chunks():
                    writer.write_sessions(chunk)
                for chunk in state.replica.chunks():
                    writer.write(chunk)
                writer.finish()
            state_file = StateFile(self._files, self._syncs, server.paths.core_map_file)
            state_file.read()
            state_file.write(identity, HardState(meta.last_term))
        # All servers must get the new state, so do the renames back to back, and sync afterwards.
        for snapshots in map(self._snapshots, servers):
            self._files.rename(snapshots.temporary_path(meta), snapshots.path_of(meta))
        for snapshots in map(self._snapshots, servers):
            self._syncs.directory_of(snapshots.path_of(meta))

    def _snapshots(self, server: StoppedServer) -> SnapshotDirectory:
        return SnapshotDirectory(self._files, self._syncs, server.paths.snapshot_dir, keep=1)
