"""
Reads the log at startup, repairs what a crash has left, and logs how many bytes it has discarded.

The log's format is described in `txraft.storage.segment`. A crash can leave these states, which are repaired:

- **The server was not writing.** Only zeros follow the last record. Nothing to do.
- **It crashed while it wrote a record.** The last record of the last segment is incomplete: some of its sectors are
  still zero. It was never acknowledged, so it is cut, that is, overwritten with zeros. The server logs this.
- **It crashed between creating a segment and sealing the previous one.** The seal is missing. It is added.
- **It crashed while a snapshot replaced the whole log.** The new segment, in which the log starts anew, comes after old
  ones. The entries of the old ones are ignored.

Anything else is damage: a bad record that others follow, a complete record with a wrong checksum, a missing or
misplaced segment. The damaged entries may have been acknowledged. So the server changes nothing and doesn't start.
"""

from __future__ import annotations

import os
import re
from bisect import bisect_right
from collections.abc import Callable, Sequence

import attrs
from twisted.logger import Logger

from txraft.core.log import EntryRun
from txraft.errors import DamagedLog, DamagedSnapshot, ProtocolError
from txraft.formats import codec
from txraft.storage import segment as layout
from txraft.storage.files import IFileSystem, Syncs, closing_handle, directory_of, other_format
from txraft.storage.run_list import RunList
from txraft.storage.segment import BadHeader, OtherFormat, SegmentHeader
from txraft.storage.snapshots import last_entry_of

_log = Logger()

_CHUNK_BYTES = 1 << 20

REMEDY = (
    "Nothing was changed. Don't use this log, or an outdated copy: that can lose acknowledged writes. If you have a "
    "copy of the log and the snapshots from when the server last stopped, restore both. Otherwise, if a majority of "
    "the servers is running, move the data directory away and add the server to the cluster again. As a last resort, "
    "a cluster's only server can `raftctl restore` the backup in a *.rescued-* folder, or else its newest intact "
    "snapshot, which loses all later writes. Keep a copy of the directory first. A member of a larger cluster must "
    "not do that. See "
    "docs/lost-servers.md#a-server-has-lost-its-disk"
)


@attrs.define
class Segment:
    """
    A log segment file on disk.

    `stop_offset` is where its last record ends. `last_index` is the highest index ever written to it, even if a later
    record replaced that entry. It ignores the records that startup skips, which are always followed by later records in
    the same segment.
    """

    path: str
    header: SegmentHeader
    size: int
    last_index: int
    stop_offset: int = layout.HEADER_BYTES


@attrs.define
class RecoveredLog:
    """
    The recovered log, with what is needed to append to it.

    The next record goes to the last segment, and must refer to `checksum`, which is that of the last record.
    """

    runs: RunList
    segments: list[Segment]
    checksum: int
    base_index: int
    """Index of the entry before the first one in `runs`."""
    commit_index: int
    """The highest commit index in any record that was decoded. More may be committed. 0 if unknown."""

    @property
    def last_index(self) -> int:
        return self.runs[-1].last_index if self.runs else self.base_index

    def agrees(self, index: int, term: int) -> bool:
        """
        Return whether the log has an entry at `index` and that entry has this term.

        The index before the first entry counts as a match, since its term isn't known.
        """
        if self.runs and index >= self.runs[0].first_index:
            run = self.runs.run_at(index)
            return run is not None and run.term == term
        return index == self.base_index

    def require_entries_of(self, damaged_snapshot: str) -> None:
        """
        Check that the log contains the last entry of a damaged snapshot, so that the snapshot isn't needed.

        The log may not have that entry, because a server acknowledges a leader's snapshot before it has replaced its
        log. On a full disk, the old log may remain for a long time.

        :param damaged_snapshot: path of the newest snapshot if it is damaged, otherwise an empty string.
        :raises DamagedSnapshot: the log doesn't contain the snapshot's last entry.
        """
        if not damaged_snapshot:
            return
        index, term = last_entry_of(damaged_snapshot)
        if not self.agrees(index, term):
            raise DamagedSnapshot(
                f"{damaged_snapshot}: this snapshot is damaged, and the log lacks its entry {index} of term {term}. "
                f"{REMEDY}"
            )


def segment_path(log_path: str, sequence: int) -> str:
    """Return the path of the segment with this sequence number."""
    return f"{log_path}.{sequence:016d}"


def find_segments(files: IFileSystem, log_path: str) -> list[int]:
    """Return the sequence numbers of the existing segments, ascending."""
    pattern = re.compile(re.escape(os.path.basename(log_path)) + r"\.(\d{16})")
    names: Sequence[str] = files.list_directory(directory_of(log_path))
    return sorted(int(match[1]) for name in names if (match := pattern.fullmatch(name)))


def is_untouched(files: IFileSystem, log_path: str, sequences: Sequence[int]) -> bool:
    """
    Return whether the log is only one segment without records.

    That is what a server leaves if it crashes during its very first start.
    """
    if list(sequences) != [1]:
        return False
    data, _ = _read(files, segment_path(log_path, 1))
    return len(data) <= layout.HEADER_BYTES


def has_unsealed_segment(files: IFileSystem, log_path: str, segments: Sequence[Segment]) -> bool:
    """
    Return whether a segment file before the last of `segments`, which are those of an open log, has no seal.

    That is the mark of a copy from the time when that segment was being written. An emptied file doesn't count.
    Cost: a small read for each of `segments`. A file that the log has already released is read whole.
    """
    stops = {each.header.sequence: each.stop_offset for each in segments}
    for sequence in (each for each in find_segments(files, log_path) if each < segments[-1].header.sequence):
        path = segment_path(log_path, sequence)
        with closing_handle(files, files.open(path)) as handle:
            stop = stops.get(sequence) or max(layout.HEADER_BYTES, len(_read(files, path)[0]) - layout.SEAL_BYTES)
            header, end = files.pread(handle, 0, layout.HEADER_BYTES), files.pread(handle, stop, layout.SEAL_BYTES)
        if any(header) and (not any(end) or end.endswith(layout.END_MARK)):
            return True
    return False


def _read(files: IFileSystem, path: str) -> tuple[bytes, int]:
    """
    Read a segment file. Return its content without the trailing zeros but padded to a multiple of 16 bytes, and the
    file's full length.
    """
    with closing_handle(files, files.open(path)) as handle:
        size: int = files.size(handle)
        # Search from the end of the file. Most of it may be zeros, and this way they take no memory.
        start, tail = size, b""
        while start > 0 and not tail:
            stop, start = start, max(0, start - _CHUNK_BYTES)
            tail = files.pread(handle, start, stop - start).rstrip(b"\0")
        stop = start + len(tail)
        return files.pread(handle, 0, stop + -stop % layout.ALIGNMENT), size


def replay(runs: RunList, base_index: int, new_runs: Sequence[EntryRun]) -> None:
    """
    Add `new_runs` to the log `runs`, which starts after `base_index`.

    A new run replaces the entries from its first index on.

    :raises ValueError: entries are missing between the log and a new run.
    """
    for run in new_runs:
        last_index = runs[-1].last_index if runs else base_index
        if run.first_index > last_index + 1:
            raise ValueError(f"entry {run.first_index} follows entry {last_index}; the entries between are missing")
        while runs and runs[-1].first_index >= run.first_index:
            runs.pop()
        if runs and runs[-1].last_index >= run.first_index:
            runs.append(runs.pop().before(run.first_index))
        runs.append(run)


class Recovery:
    """
    Reads and verifies the log at startup, and repairs what a crash has left. Use each instance only once.

    :param first_index: the first index that the log must have. Earlier entries are in a snapshot.
    :param repair: if False, nothing is changed on disk.
    :param wanted_index: the first entry that the caller needs. Earlier records are verified, but mostly not decoded.
    :ivar torn_bytes: the length of an incomplete record at the end of the log, or 0.
    """

    def __init__(
        self,
        files: IFileSystem,
        syncs: Syncs,
        log_path: str,
        log_id: int,
        first_index: int,
        repair: bool = True,
        wanted_index: int = 0,
    ) -> None:
        self.torn_bytes = 0
        self._repair = repair
        self._files = files
        self._syncs = syncs
        self._log_path = log_path
        self._log_id = log_id
        self._first_index = first_index
        self._wanted_index = wanted_index
        self._runs = RunList()
        self._segments: list[Segment] = []
        self._unsealed: list[tuple[Segment, int]] = []
        self._checksum = 0
        self._base_index = 0
        self._commit_index = 0

    def run(self, sequences: Sequence[int], progress: Callable[[int], None] = lambda size: None) -> RecoveredLog:
        """
        Read the log and repair what a crash left.

        :param sequences: sequence numbers of all existing segments, at least one.
        :param progress: called with the size of each segment after it was read.
        :raises DamagedLog: a part of the log is damaged or missing. Nothing was changed.

        Cost: reads each segment once. Apart from the entries, one segment at a time is in memory.
        """
        for sequence in sequences:
            self._recover_segment(sequence, is_last=sequence == sequences[-1])
            progress(self._segments[-1].size)
        for segment, checksum in self._unsealed if self._repair else ():
            # Without the seal, the loss of the next segment would go unnoticed.
            seal = layout.encode_seal(segment.header, segment.stop_offset, checksum)
            self._write(segment, segment.stop_offset, seal)
        return RecoveredLog(self._runs, self._segments, self._checksum, self._base_index, self._commit_index)

    def peek(self, sequences: Sequence[int]) -> RunList:
        """
        Return the entries from `first_index` on, and possibly some earlier ones, while a server may be writing the log.

        Reading stops at the first incomplete record, and skips the segments that a snapshot has replaced.

        :raises DamagedLog: a segment doesn't continue the previous one, or the log starts after `first_index`.
        :raises FileNotFoundError: the server has deleted a segment in the meantime.
        """
        start = len(sequences) - 1
        while start > 0 and self._first_index_of(sequences[start]) > self._first_index:
            start -= 1
        for sequence in sequences[start:]:
            self._read_records(*self._open_segment(sequence))
        self._require_first_index()
        return self._runs

    def _first_index_of(self, sequence: int) -> int:
        path = segment_path(self._log_path, sequence)
        with closing_handle(self._files, self._files.open(path)) as handle:
            return self._header(path, self._files.pread(handle, 0, layout.HEADER_BYTES)).first_index

    def _open_segment(self, sequence: int) -> tuple[Segment, bytes]:
        path = segment_path(self._log_path, sequence)
        data, size = _read(self._files, path)
        segment = Segment(path, self._checked_header(path, sequence, data), size, 0)
        segment.last_index = segment.header.first_index - 1
        self._segments.append(segment)
        return segment, data

    def _require_first_index(self) -> None:
        if self._base_index >= self._first_index:
            problem = (
                f"entries {self._first_index} to {self._base_index} are missing: the log begins at entry "
                f"{self._base_index + 1}, and no snapshot in snapshot_dir has them"
            )
            remedy = f"If snapshot_dir has its own disk, undo its last mount or unmount. {REMEDY}"
            raise DamagedLog(self._segments[0].path, 0, problem, remedy)

    def _recover_segment(self, sequence: int, is_last: bool) -> None:
        segment, data = self._open_segment(sequence)
        if is_last:
            self._require_first_index()
        self._read_records(segment, data)
        if is_last:
            self._check_end(segment, data)
        elif len(data) > segment.stop_offset + layout.SEAL_BYTES:
            raise self._damaged(segment, "this record is damaged, and the log continues in the next segment")
        elif not self._is_sealed(segment, data):
            # A crash may also leave a part of the seal. The next segment's header confirms which record was the last.
            self._unsealed.append((segment, self._checksum))

    @staticmethod
    def _is_sealed(segment: Segment, data: bytes) -> bool:
        record = layout.decode_record_header(segment.header, data, segment.stop_offset)
        return record is not None and record.is_seal

    @staticmethod
    def _header(path: str, data: bytes) -> SegmentHeader:
        try:
            return SegmentHeader.decode(data)
        except BadHeader as error:
            raise DamagedLog(path, 0, str(error), REMEDY) from None
        except OtherFormat as error:
            raise other_format(path, error.args[0], layout.FORMAT_VERSION) from None

    def _checked_header(self, path: str, sequence: int, data: bytes) -> SegmentHeader:
        header = self._header(path, data)
        if problem := self._misplaced(header, sequence):
            raise DamagedLog(path, 0, problem, REMEDY)
        if not self._segments:
            self._checksum = header.previous_checksum
        if not self._segments or header.begins_anew:
            self._runs = RunList()
            self._base_index = header.first_index - 1
        return header

    def _misplaced(self, header: SegmentHeader, sequence: int) -> str:
        """Return why this segment can't follow the ones read so far, or an empty string if it can."""
        if header.log_id != self._log_id:
            return "this segment belongs to another data directory"
        if header.sequence != sequence:
            return f"the file's name says segment {sequence}, but it contains segment {header.sequence}"
        if not self._segments:
            return ""
        last = self._segments[-1]
        if sequence != last.header.sequence + 1:
            return f"the segment before this one is missing; the last one before the gap is {last.path}"
        if header.previous_checksum != self._checksum:
            return f"records are missing between the end of {last.path} and this segment"
        return ""

    def _read_records(self, segment: Segment, data: bytes) -> None:
        """Verify the intact records, and add the wanted ones to the log. `segment.stop_offset` is then their end."""
        offsets, stop_offset, checksum = layout.verify_records(segment.header, data, self._checksum)
        try:
            for offset in offsets[self._skip_unwanted(segment, data, offsets) :]:
                self._replay(segment, self._decode(segment, data, offset))
        except (ProtocolError, ValueError) as error:
            raise self._damaged(segment, str(error)) from None
        segment.stop_offset = stop_offset
        self._checksum = checksum
        record = layout.decode_record_header(segment.header, data, stop_offset)
        if record is not None and record.previous_checksum != self._checksum:
            raise self._damaged(segment, "this record doesn't belong after the one before it")

    def _skip_unwanted(self, segment: Segment, data: bytes, offsets: Sequence[int]) -> int:
        """
        Skip the records of a segment that precede `wanted_index`. Return the position in `offsets` at which to start
        decoding.

        If any are skipped, the log recovered so far is discarded. A record replaces the log from its first entry on, so
        any record that starts at or before `wanted_index` is a valid starting point. Bisection finds such a record even
        if the indexes aren't monotonic, as after a leader change.
        """

        def first_index_at(offset: int) -> int:
            return min(run.first_index for run in self._decode(segment, data, offset))

        at = bisect_right(offsets, self._wanted_index, key=first_index_at) - 1 if self._wanted_index else 0
        if at <= 0:
            return 0
        self._runs = RunList()
        self._base_index = first_index_at(offsets[at]) - 1
        return at

    def _decode(self, segment: Segment, data: bytes, offset: int) -> list[EntryRun]:
        segment.stop_offset = offset  # Errors report this offset.
        runs, commit_index = codec.decode_record(layout.payload_at(data, offset))
        if commit_index > self._commit_index:
            self._commit_index = commit_index
        return runs

    def _replay(self, segment: Segment, runs: Sequence[EntryRun]) -> None:
        log = self._runs
        for run in runs:
            if run.first_index == log.stop_index:
                log.append(run)
            else:
                replay(log, self._base_index, [run])
            if log.stop_index > segment.last_index:
                segment.last_index = log.stop_index - 1

    def _check_end(self, segment: Segment, data: bytes) -> None:
        """
        Check the bytes after the log's last intact record, and erase them if they are a torn (incomplete) record.

        :raises DamagedLog: they aren't a torn record, so they may have been acknowledged.
        """
        offset, stop = segment.stop_offset, len(data)
        if stop <= offset:
            return
        record = layout.decode_record_header(segment.header, data, offset)
        if record is not None and record.is_seal:
            missing = segment_path(self._log_path, segment.header.sequence + 1)
            raise self._damaged(segment, f"the next segment of the log, {missing}, is missing")
        behind = offset + (layout.RECORD_HEADER_BYTES if record is None else layout.extent(record.length))
        for later in range(behind, stop, layout.ALIGNMENT):
            # A record is written only after the previous one is durable. So a later header proves that this one was
            # complete.
            if layout.decode_record_header(segment.header, data, later) is not None:
                raise self._damaged(segment, f"this record is damaged, and another one follows at offset {later}")
        if record is not None:
            is_torn = stop <= behind and layout.is_torn(data, offset, record)
        else:
            # Without a header, the length is unknown. If nothing follows the header's place, the record is incomplete.
            is_torn = stop <= behind or not any(data[offset:behind])
        if not is_torn:
            raise self._damaged(segment, "this record is damaged, and not because a write was interrupted")
        self.torn_bytes = stop - offset
        if self._repair:
            self._cut(segment, stop)

    def _cut(self, segment: Segment, stop: int) -> None:
        self._write(segment, segment.stop_offset, bytes(stop - segment.stop_offset))
        _log.warn(
            "{path}: cut an incomplete record of {count} bytes at offset {offset}. The server had stopped while "
            "writing it, so it was never acknowledged",
            path=segment.path,
            offset=segment.stop_offset,
            count=stop - segment.stop_offset,
        )

    def _write(self, segment: Segment, offset: int, data: bytes) -> None:
        with closing_handle(self._files, self._files.open(segment.path)) as handle:
            self._files.pwrite(handle, offset, data)
            self._syncs.data(handle)

    def _damaged(self, segment: Segment, problem: str) -> DamagedLog:
        return DamagedLog(segment.path, segment.stop_offset, problem, REMEDY)
