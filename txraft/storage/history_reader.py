"""
Reads a running server's log and snapshots, both the live ones and those that `txraft.storage.history` has archived.

It takes no lock, and changes nothing. The server may concurrently move or delete any file, which at worst causes a gap.

Any segment, even a sealed one, can contain entries that were never committed. So an entry is returned only if it is
provably committed. Each record stores the commit index at the time of writing, which proves the entries up to that
index as the log had them then. For the last entries, the caller supplies the proof by naming a committed entry.
"""

from __future__ import annotations

import errno
import os
import re
from bisect import bisect_right
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing
from functools import cached_property, partial
from itertools import accumulate, pairwise
from math import inf
from pathlib import PurePath
from typing import Any, TypeVar

import attrs

from txraft.core.log import EntryRun
from txraft.errors import ProtocolError, StorageError
from txraft.formats import codec
from txraft.seams import Snapshot
from txraft.storage import segment as layout
from txraft.storage.files import IFileSystem, Syncs, closing_handle, directory_of
from txraft.storage.segment import BadHeader, OtherFormat, SegmentHeader
from txraft.storage.snapshot_file import SnapshotFileReader
from txraft.storage.state_file import StateFile
from txraft.storage.stopped import Paths

_VISIBLE, _HIDDEN = "history", ".history"

_TRANSIENT_ERRNOS = (errno.EMFILE, errno.ENFILE, errno.ENOMEM)
"""
Transient errors of a process that is out of file descriptors or memory. They must not make a file count as damaged.
"""

T = TypeVar("T")


@attrs.frozen
class ArchivedFile:
    """
    A log segment, snapshot or zip file of the user's code, from which an earlier state can be recomputed.

    :ivar paths: where to look for the file. A *live* file, which Raft still uses, has two paths: its current path, and
        the path to which compaction may move it.
    :ivar index: a segment's first log index, or a snapshot's last. For a zip file, the last entry that may need its
        code.
    :ivar time_ms: the timestamp of the entry at `index`. None for a zip file, and for an empty segment.
    """

    paths: tuple[str, ...]
    size: int
    index: int
    time_ms: int | None

    @property
    def is_live(self) -> bool:
        return len(self.paths) > 1


@attrs.frozen
class ArchivedSegment(ArchivedFile):
    header: SegmentHeader


@attrs.frozen
class ArchivedSnapshot(ArchivedFile):
    """
    A snapshot from which a replay can start.

    :ivar code: identifies the state machine's code at the snapshot. Storage only compares it for equality.
    """

    snapshot: Snapshot
    code: Any


@attrs.frozen(slots=False)
class Inventory:
    """
    A listing of the files that Raft still uses and the files archived after compaction, by kind and oldest first.

    :ivar copies: the zip files with old versions of the user's code. The storage layer never unpacks them.
    :ivar junk: the paths of archived files to delete: damaged files, and leftovers of an earlier data directory.
    """

    segments: list[ArchivedSegment]
    snapshots: list[ArchivedSnapshot]
    copies: list[ArchivedFile]
    junk: list[str]

    @property
    def starts(self) -> list[ArchivedFile]:
        """The snapshots from which a replay can start. If the log still has entry 1, the empty state comes first."""
        # A server that has joined with a snapshot has an empty first segment, although its header names entry 1.
        filled = [each for each in self.segments if each.time_ms is not None]
        initial = [ArchivedFile((), 0, 0, each.time_ms) for each in filled[:1] if each.index == 1]
        return [*initial, *self.snapshots]

    def segments_from(self, index: int) -> list[ArchivedSegment]:
        """Return the segments that have the entries from `index` on; all of them if the log begins later."""
        return self.segments[max(0, bisect_right(self._lowest, index) - 1) :]

    @cached_property
    def _lowest(self) -> list[float]:
        """
        Sorted keys for finding a log index by bisection: item `i` is the lowest first index in `segments[i:]`.

        The segments' own first indexes may be unsorted, since a later segment can overwrite earlier entries.
        """
        # A crash may have torn the first record of a segment. The first index in its header is then meaningless.
        firsts = [each.index if each.time_ms is not None or each.header.begins_anew else inf for each in self.segments]
        return [*accumulate(reversed(firsts), min)][::-1]

    def log_bytes(self, after: int, last_index: int) -> int | None:
        """Return the bytes of the log between two indexes, counting whole segments; None if entries are missing."""
        segments = self.segments_from(after + 1)
        if not segments or segments[0].index > after + 1:
            return None
        size = 0
        for before, each in pairwise(segments):
            if each.header.sequence != before.header.sequence + 1:
                return None
            if each.index > last_index + 1:
                break
            if each.header.begins_anew:
                return None
            size += before.size
        return size


class LogArchive:
    """
    Reads a server's snapshots and committed entries, both from Raft's current files and from archived older files.

    All methods block, and any thread may call them. They raise only `StorageError`.

    :param code_in: extracts the version of the user's code from a snapshot's serialized session table, which stores it.
    """

    def __init__(
        self, files: IFileSystem, paths: Paths, code_in: Callable[[Iterator[bytes]], object] = lambda chunks: None
    ) -> None:
        self.files, self.paths, self._code_in = files, paths, code_in
        self.log_id: int | None = None
        self._kinds: list[tuple[str, str, Callable[[tuple[str, ...], str], ArchivedFile]]] = [
            (directory_of(paths.log_file), re.escape(os.path.basename(paths.log_file)) + r"\.\d{16}", self._segment),
            (paths.snapshot_dir, r"\d{20}-\d{20}\.snapshot", self._snapshot),
            (paths.data_dir, r"\d{20}-\d{8,}-[0-9a-f]{16}\.zip", self._copy),
        ]
        self._known: dict[tuple[str, ...], ArchivedFile] = {}

    # -- files

    def folders_in(self, directory: str) -> tuple[str, str]:
        """
        Return two subfolders of `directory`: where old files are archived now, and where txraft 0.6 may have put them.

        The first is normally the hidden `.history`, so that `cp snapshots/* DEST` matches only files. In a parent of
        the snapshot directory it is `history`, so that `rm -r data/*` leaves no data behind. The second has the other
        of these two names. txraft 0.6 always used `history`.
        """
        is_parent = PurePath(os.path.abspath(directory)) in PurePath(os.path.abspath(self.paths.snapshot_dir)).parents
        visible, hidden = os.path.join(directory, _VISIBLE), os.path.join(directory, _HIDDEN)
        return (visible, hidden) if is_parent else (hidden, visible)

    def path_for(self, directory: str, name: str) -> str:
        """
        Return the path at which to archive a file. The name has the log's id, to keep files of earlier logs apart.
        """
        return os.path.join(self.folders_in(directory)[0], f"{self.log_id:016x}-{name}")

    def look(self) -> Inventory:
        """
        List the log segments, snapshots and source archives that a replay can use, including Raft's current files.

        Cost: lists the directories, and reads the header of each file that is new since the last call.
        """
        if self.log_id is None:
            if (state := StateFile(self.files, Syncs(self.files, False), self.paths.core_map_file).look()) is None:
                raise StorageError(f"{self.paths.core_map_file}: missing")
            self.log_id = state[0].incarnation
        found: list[list[Any]] = []
        junk: list[str] = []
        for directory, pattern, read in self._kinds:
            # List the live files first, so that a file that is archived concurrently appears in at least one list.
            prefix = self.path_for(directory, "")
            live = [(path, prefix + os.path.basename(path)) for path in self._listed(directory, pattern)]
            retired = self._retired(self.folders_in(directory), pattern)
            # After a power failure, a moved file may have two paths. Only one of them counts.
            by_name = {os.path.basename(at[-1]): at for at in [*((path,) for path in reversed(retired)), *live]}
            places = [by_name[name] for name in sorted(by_name) if name.startswith(os.path.basename(prefix))]
            found.append(
                [*filter(None, (self._known.get(at) or _read_first_intact(at, partial(read, at)) for at in places))]
            )
            junk += sorted({*retired} - {each.paths[-1] for each in found[-1]})
        self._known = {each.paths: each for files in found for each in files if each.time_ms}
        return Inventory(found[0], found[1], found[2], junk)

    def retired(self) -> list[str]:
        """Return the paths of all archived files, even if damaged or left over from an earlier data directory."""
        return [path for at, pattern, _ in self._kinds for path in self._retired(self.folders_in(at), pattern)]

    def misplaced(self) -> Iterator[tuple[str, str]]:
        """
        Yield (current path, correct path) for each archived file in the wrong folder, as txraft 0.6 has left them.
        """
        for directory, pattern, _ in self._kinds:
            folder, other = self.folders_in(directory)
            for path in self._retired([other], pattern):
                yield path, os.path.join(folder, os.path.basename(path))

    def directories(self) -> list[str]:
        """Return the log, snapshot and data directories. Each may have a subfolder with archived files."""
        return sorted({directory for directory, _, _ in self._kinds})

    def folders(self) -> list[str]:
        """Return the paths of the existing `history` and `.history` folders, which hold the archived files."""
        return [path for each in self.directories() for path in self._listed(each, f"{_VISIBLE}|{re.escape(_HIDDEN)}")]

    def _retired(self, folders: Sequence[str], pattern: str) -> list[str]:
        return [path for folder in folders for path in self._listed(folder, "[0-9a-f]{16}-" + pattern)]

    def _listed(self, directory: str, pattern: str) -> list[str]:
        try:
            names = self.files.list_directory(directory)
        except (FileNotFoundError, StorageError) as error:
            if isinstance(error.__cause__ or error, FileNotFoundError | NotADirectoryError):
                return []
            raise
        return [os.path.join(directory, name) for name in filter(re.compile(pattern).fullmatch, names)]

    def _segment(self, paths: tuple[str, ...], path: str) -> ArchivedSegment:
        with closing_handle(self.files, self.files.open(path)) as handle:
            data = self.files.pread(handle, 0, layout.HEADER_BYTES + layout.RECORD_HEADER_BYTES)
            header, offset = SegmentHeader.decode(data), layout.HEADER_BYTES
            # Entry 1 is identical on all servers, so it has no timestamp. The next entry shows when the cluster
            # started.
            for _ in range(2 if header.first_index == 1 else 1):
                if record := layout.decode_record_header(header, data, offset):
                    offset += layout.extent(record.length)
                    data = self.files.pread(handle, 0, offset + layout.RECORD_HEADER_BYTES)
            times = [run.time_ms for runs, _, _ in _records(header, data, layout.HEADER_BYTES) for run in runs]
            time_ms = next(filter(None, times), 0) if times else None
            return ArchivedSegment(paths, self.files.size(handle), header.first_index, time_ms, header)

    def _snapshot(self, paths: tuple[str, ...], path: str) -> ArchivedSnapshot:
        with closing(SnapshotFileReader(self.files, path)) as reader:
            found, code = reader.outline(), self._code_in(reader.sessions())
        return ArchivedSnapshot(paths, found.size, found.meta.last_index, found.meta.time_ms, found, code)

    def _copy(self, paths: tuple[str, ...], path: str) -> ArchivedFile:
        with closing_handle(self.files, self.files.open(path)) as handle:
            return ArchivedFile(paths, self.files.size(handle), int(path.split("-")[-3]), None)

    def open(self, paths: Sequence[str]) -> SnapshotFileReader:
        """Open a snapshot at the first of these paths that exists."""
        if (reader := _read_first_intact(paths, partial(SnapshotFileReader, self.files))) is None:
            raise StorageError(f"{paths[0]}: this snapshot was deleted, or can't be read")
        return reader

    # -- entries

    def runs(self, head: tuple[int, int], first_index: int = 0, since_ms: int = 0) -> Iterator[EntryRun]:
        """
        Yield batches of the committed entries at or after both `first_index` and `since_ms`, in log order.

        Entries that this server lacks are skipped, so the caller must check for gaps between the batches. Only one
        segment is in memory at a time.

        :param head: the index and the term of the last entry to read. It must be committed, and on this disk.
        """
        found = self.look()
        earlier = [each.index for each in found.segments if each.time_ms is not None and each.time_ms < since_ms]
        for run in self._committed_runs(found.segments_from(max([first_index, *earlier[-1:]])), head, first_index):
            if run.first_index > head[0]:
                return
            if min(run.last_index, head[0]) >= first_index and run.time_ms >= since_ms:
                yield run.starting_at(first_index).before(head[0] + 1)
                first_index = run.last_index + 1

    def last_entry(self) -> tuple[int, int]:
        """Return the index and the term of the log's last entry, which may be uncommitted; (0, 0) if it's empty."""
        for segment in reversed(self.look().segments):
            records = _records(segment.header, self.read(segment), layout.HEADER_BYTES)
            for run in deque((run for runs, _, _ in records for run in runs), maxlen=1):
                return run.last_index, run.term
        return 0, 0

    def read(self, segment: ArchivedSegment) -> bytes:
        """Return the content of a segment's file; empty if the server has deleted it."""
        return _read_first_intact(segment.paths, self._content) or b""

    def _committed_runs(
        self, segments: list[ArchivedSegment], head: tuple[int, int], first_index: int
    ) -> Iterator[EntryRun]:
        """
        Yield only the committed entries of these log segments, which may also contain uncommitted entries.

        The proof is the commit index stored with each write, or `head`: the index and term of a committed entry.
        Entries before `first_index` may be skipped.
        """
        # A segment replaces the log from its first entry on. After `raftctl recover`, it can even replace committed
        # entries.
        limits = [head[0] if each.time_ms is None else each.index - 1 for each in segments[1:]]
        limits = [*accumulate(reversed(limits), min, initial=head[0])]
        pending: deque[EntryRun] = deque()
        checksum = None
        for segment, limit in zip(segments, reversed(limits), strict=False):
            if segment.header.begins_anew or segment.header.previous_checksum != checksum:
                # A snapshot has replaced the pending entries, or a missing record may have replaced them.
                pending.clear()
            checksum = segment.header.previous_checksum
            data = self.read(segment)
            for record in _records(segment.header, data, _seek(segment.header, data, first_index)):
                runs, commit_index, checksum = record
                _replace(pending, runs)
                yield from _take(pending, min(commit_index, limit))
        if any(run.first_index <= head[0] <= run.last_index and run.term == head[1] for run in pending):
            yield from _take(pending, head[0])

    def _content(self, path: str) -> bytes:
        with closing_handle(self.files, self.files.open(path)) as handle:
            return self.files.pread(handle, 0, self.files.size(handle))


def _read_first_intact(paths: Sequence[str], read: Callable[[str], T]) -> T | None:
    """Read a file that compaction may move: return `read(path)` for the first intact file in `paths`, or None."""
    for path in paths:
        try:
            return read(path)
        except (FileNotFoundError, StorageError, BadHeader, OtherFormat, ValueError) as error:
            if getattr(error.__cause__, "errno", None) in _TRANSIENT_ERRNOS:
                raise
    return None


def _seek(header: SegmentHeader, data: bytes, index: int) -> int:
    """
    Return the offset in a segment from which to read to get the entries from `index` on. See `Recovery._skip_unwanted`.
    """

    def first_index_at(offset: int) -> int:
        return next((run.first_index for runs, _, _ in _records(header, data, offset) for run in runs), index + 1)

    offsets = [*layout.record_offsets(data)] if index > header.first_index else []
    position = bisect_right(offsets, index, key=first_index_at)
    return offsets[position - 1] if position else layout.HEADER_BYTES


def _records(header: SegmentHeader, data: bytes, offset: int) -> Iterator[tuple[list[EntryRun], int, int]]:
    """Yield (entries, commit index, checksum) for a segment's records from `offset` on. Stop at a damaged record."""
    while (record := layout.decode_record_header(header, data, offset)) and not record.is_seal:
        if (payload := layout.decode_payload(header, data, offset, record)) is None:
            return
        try:
            runs, commit_index = codec.decode_record(payload)
        except ProtocolError:
            return
        yield runs, commit_index, record.checksum
        offset += layout.extent(record.length)


def _replace(pending: deque[EntryRun], runs: Sequence[EntryRun]) -> None:
    for run in runs:
        while pending and pending[-1].first_index >= run.first_index:
            pending.pop()
        if pending:
            pending[-1] = pending[-1].before(run.first_index)
        pending.append(run)


def _take(pending: deque[EntryRun], last_index: int) -> Iterator[EntryRun]:
    while pending and pending[0].first_index <= last_index:
        run = pending.popleft()
        if run.last_index > last_index:
            pending.appendleft(run.starting_at(last_index + 1))
        yield run.before(last_index + 1)
