"""
Reads the data that a server would start from, even while it is running. It takes no lock, and changes nothing.

It reads only the beginning of the newest snapshot, and the log after it. So its cost doesn't grow with the state.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import closing

import attrs

from txraft.core.cluster_id import is_restored_to
from txraft.core.log import EntryKind, EntryRun
from txraft.errors import StorageError
from txraft.storage.files import IFileSystem, Syncs
from txraft.storage.recovery import Recovery, find_segments
from txraft.storage.snapshot_file import SnapshotFileReader
from txraft.storage.snapshots import last_entry_of, snapshot_paths
from txraft.storage.state_file import StateFile
from txraft.storage.stopped import Paths

ATTEMPTS = 5
"""How many times `peek` tries. A running server may delete files after a new snapshot, which a retry then finds."""


@attrs.frozen
class Peeked:
    """
    What `peek` has read from a data directory.

    :ivar first_chunk: the state machine's first chunk in the newest snapshot; None if there is none.
    :ivar sessions: the chunks of that snapshot's session table.
    :ivar runs: the log after the snapshot. Its last entries may not be committed yet.
    :ivar is_backup: whether this is a restored backup to which no command has been added yet.
    :ivar membership: the snapshot's encoded membership; empty without a snapshot.
    """

    first_chunk: bytes | None = None
    sessions: Sequence[bytes] = ()
    runs: Sequence[EntryRun] = ()
    is_backup: bool = False
    membership: bytes = b""

    def entries(self, kind: EntryKind) -> Iterator[tuple[int, bytes]]:
        """Yield the index and the bytes of each entry of this kind."""
        for run in self.runs:
            if run.kind is kind:
                yield from enumerate(run.commands, run.first_index)


def peek(files: IFileSystem, paths: Paths, with_log: bool = True) -> Peeked:
    """
    Read the start of the newest snapshot and, if `with_log`, the log after it. An unused directory gives an empty
    result.

    :raises StorageError: a file is damaged, or this user may not read it.
    """
    for _ in range(ATTEMPTS):
        try:
            return _peek(files, paths, with_log)
        except FileNotFoundError as error:
            problem = StorageError(f"{error.filename}: missing")
        except StorageError as error:
            problem = error
    raise problem


def _peek(files: IFileSystem, paths: Paths, with_log: bool) -> Peeked:
    syncs = Syncs(files, enabled=False)
    state = StateFile(files, syncs, paths.core_map_file).look()
    if state is None:
        return Peeked()
    found, last_index, last_term = Peeked(), 0, 0
    for path in snapshot_paths(files, paths.snapshot_dir)[-1:]:
        with closing(SnapshotFileReader(files, path)) as reader:
            # A restore drops the log's checksums, and each later snapshot has them again.
            meta = reader.outline().meta
            is_backup = is_restored_to(state[0].cluster_id, state[0].incarnation) and not meta.chain
            found = Peeked(reader.next_chunk(), [*iter(reader.next_sessions, None)], (), is_backup, meta.membership)
        last_index, last_term = last_entry_of(path)
    if not with_log:
        return found
    sequences = find_segments(files, paths.log_file)
    runs = Recovery(files, syncs, paths.log_file, state[0].incarnation, last_index + 1, repair=False).peek(sequences)
    if any(run.first_index <= last_index <= run.last_index and run.term != last_term for run in runs):
        # The log conflicts with the snapshot, which came from the leader and replaces it.
        return found
    later = [run.starting_at(last_index + 1) for run in runs if run.last_index > last_index]
    has_commands = any(run.kind in (EntryKind.COMMAND, EntryKind.SESSION) for run in later)
    return attrs.evolve(found, runs=later, is_backup=found.is_backup and not has_commands)
