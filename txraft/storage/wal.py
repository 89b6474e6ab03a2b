"""
Writes the log, with one record, one write and one sync per flush.

Records overwrite zeros in a file that already has its full length, so a sync needn't write file system metadata. While
records are large, the space is only preallocated, so that the disk doesn't write everything twice.

The next segment is prepared ahead of time as `<log_file>.next.tmp`, by writing some zeros after each record. When it is
needed, it gets its header, and then its final name. Then the old segment is sealed. `txraft.storage.recovery` describes
what a crash leaves at each point. All methods block.

If the disk is full, the part of the next segment that is already prepared becomes a shorter segment.

The files may be deleted while the server runs, for example by a job that cleans up `*.log*`. The current and the next
segment are still open, so they can be written again.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Sequence
from contextlib import ExitStack, suppress

import attrs

from txraft.core.log import EntryRun
from txraft.errors import NoSpace, StorageError
from txraft.formats import codec
from txraft.storage import segment as layout
from txraft.storage.files import IFileSystem, Syncs, directory_of, make_directory, unlink_if_there
from txraft.storage.recovery import RecoveredLog, Recovery, Segment, find_segments, segment_path
from txraft.storage.run_list import RunList
from txraft.storage.segment import SegmentHeader

_MIN_FILL_BYTES = 1 << 14
_FILL_SYNC_BYTES = 1 << 18
_SHORT_BYTES = 1 << 12
_LARGE_BYTES = 1 << 16
"""For records of at least this size, zero-filling in advance costs more than the metadata writes that it saves."""


@attrs.define
class _Spare:
    """
    The file that is being zero-filled to become the next segment.

    :ivar filled: how many bytes of zeros have been written.
    :ivar synced: how many of them are durable.
    :ivar is_new: whether the file contains only these zeros. Otherwise it is a recycled segment, at full length
        already.
    :ivar torn: how many bytes at its start a failed attempt to use it may have overwritten.
    """

    handle: object
    filled: int = 0
    synced: int = 0
    is_new: bool = False
    torn: int = 0


class WriteAheadLog:
    """
    The log's segment files, `<log_path>.<sequence>`. Call `create` or `recover` first.

    After an exception from any method, only call `close`, and recover the files with a new object. This doesn't apply
    to a documented `NoSpace`: nothing has changed then, and the call can be repeated.

    :ivar retire: called with the path of a segment that is no longer needed. Returns whether it has moved the file
        away.
    :ivar on_segment: called with the path of each segment just before it is opened for appending.
    """

    def __init__(self, files: IFileSystem, syncs: Syncs, log_path: str, segment_bytes: int, log_id: int) -> None:
        self._files = files
        self._syncs = syncs
        self._log_path = log_path
        self._segment_bytes = segment_bytes
        self._log_id = log_id
        self._spare_path = log_path + ".next.tmp"
        self._spare: _Spare | None = None
        self._last_extent = 0
        self._torn_bytes = 0  # Length of an incomplete record that a full disk has left at the end.
        self._handle: object | None = None
        self._checksum = 0
        self._next_index = 1
        self._reset_index = 0  # The first index of a `reset` that is pending because the disk is full; else 0.
        self._cut_sequence = 0  # The sequence number of the segment that the last `cut` started.
        self._committed_on_disk = 0  # The last committed index that `recover` found; 0 after the first `append`.
        self.commit_index = 0
        """The highest commit index that `recover` found in the log."""
        self.segments: list[Segment] = []
        self.retire: Callable[[str], bool] = lambda path: False
        self.on_segment: Callable[[str], None] = lambda path: None

    @property
    def used_bytes(self) -> int:
        """Return how many bytes headers and records take, without the zeros after them."""
        return sum(segment.stop_offset for segment in self.segments)

    def create(self, first_index: int = 1) -> None:
        """Create an empty log. Its first entry will have `first_index`."""
        unlink_if_there(self._files, self._syncs, self._spare_path)
        self._next_index = first_index
        self._add_segment(1, self._next_index, needed=0)

    def recover(
        self, first_index: int = 1, previous_term: int | None = None, damaged_snapshot: str = "", wanted_index: int = 0
    ) -> RunList:
        """
        Read an existing log and return its entries. They may begin before `first_index`, but not after it.

        :param previous_term: the term of the last entry in the snapshot, which is at `first_index - 1`. None if there
            is no snapshot. If the log doesn't agree with the snapshot, it is deleted, and this returns [].
        :param damaged_snapshot: see `RecoveredLog.require_entries_of`.
        :param wanted_index: see `Recovery`. It must be below `first_index`.
        :raises txraft.errors.DamagedLog: a part of the log is damaged or missing. Nothing was changed.
        """
        unlink_if_there(self._files, self._syncs, self._spare_path)
        recovery = Recovery(
            self._files, self._syncs, self._log_path, self._log_id, first_index, wanted_index=wanted_index
        )
        recovered: RecoveredLog = recovery.run(find_segments(self._files, self._log_path))
        recovered.require_entries_of(damaged_snapshot)
        self.segments, self._checksum = recovered.segments, recovered.checksum
        self._open_current(self.segments[-1])
        self._next_index = recovered.last_index + 1
        self.commit_index = recovered.commit_index
        if previous_term is not None and not recovered.agrees(first_index - 1, previous_term):
            with suppress(NoSpace):
                self.reset(first_index)
                self.release(0)
            return RunList()
        self._committed_on_disk = min(recovered.commit_index, recovered.last_index)
        return recovered.runs

    def _open_current(self, segment: Segment) -> None:
        self.on_segment(segment.path)
        self._handle = self._files.open(segment.path)

    def read_all(self, first_index: int) -> RunList:
        """Return all entries on disk, and change nothing. They may begin before `first_index`, but not after it."""
        recovery = Recovery(self._files, self._syncs, self._log_path, self._log_id, first_index, repair=False)
        return recovery.run([segment.header.sequence for segment in self.segments]).runs

    def append(self, runs: Sequence[EntryRun], commit_index: int = 0) -> None:
        """
        Make `runs` durable. This takes one write and one sync, and a few more if a new segment is needed.

        A run that starts at or below the last index replaces the log from there on. `commit_index` is stored with it.

        :raises NoSpace: the disk is full. The log is unchanged.
        """
        if self._reset_index:
            self._finish_reset()
            self.release(0)
        assert runs[0].first_index <= self._next_index, (runs[0].first_index, self._next_index)
        self._remove_torn_record()
        payload = codec.encode_record(runs, commit_index)
        extent = layout.extent(len(payload))
        segment = self.segments[-1]
        is_full = segment.stop_offset + extent + layout.SEAL_BYTES > segment.size
        # A crash may have torn the record for which this segment was created, leaving a first index in its header that
        # is too low. If this became the log's first segment, it would appear to contain entries that it never had.
        is_too_early = segment.stop_offset == layout.HEADER_BYTES and segment.header.first_index < runs[0].first_index
        # Only `raftctl recover` replaces committed entries. Readers of the history learn that from a segment's header.
        if is_full or is_too_early or runs[0].first_index <= self._committed_on_disk:
            segment = self._add_segment(segment.header.sequence + 1, runs[0].first_index, extent)
        data, checksum = layout.encode_record(segment.header, segment.stop_offset, self._checksum, payload)
        # Record this first, since on some file systems even overwriting can fail for lack of space.
        self._torn_bytes = extent
        self._files.pwrite(self._handle, segment.stop_offset, data)
        self._torn_bytes = 0
        self._syncs.data(self._handle)
        segment.stop_offset += extent
        self._checksum = checksum
        for run in runs:
            self._next_index = run.last_index + 1
            segment.last_index = max(segment.last_index, self._next_index - 1)
        self._last_extent, self._committed_on_disk = extent, 0

    def _remove_torn_record(self) -> None:
        """
        Zero out the partial record of a failed write, if any. Otherwise, recovery could mistake its remains for damage.
        """
        if self._torn_bytes:
            self._files.pwrite(self._handle, self.segments[-1].stop_offset, bytes(self._torn_bytes))
            self._syncs.data(self._handle)
            self._torn_bytes = 0

    def _add_segment(
        self, sequence: int, first_index: int, needed: int, begins_anew: bool = False, payload: bytes = b""
    ) -> Segment:
        """
        Start a new segment with room for a record of `needed` bytes. `payload` becomes its first record.

        :raises NoSpace: the disk is full. The log is unchanged.
        """
        spare, size = self._filled_spare(layout.HEADER_BYTES + needed + layout.SEAL_BYTES)
        header = SegmentHeader(self._log_id, sequence, first_index, self._checksum, begins_anew)
        segment = Segment(segment_path(self._log_path, sequence), header, size, first_index - 1)
        checksum = self._checksum
        content = header.encode()
        if payload:
            record, checksum = layout.encode_record(header, segment.stop_offset, checksum, payload)
            content += record
            segment.stop_offset += needed
        spare.torn = max(spare.torn, len(content))
        self._files.pwrite(spare.handle, 0, content.ljust(spare.torn, b"\0"))
        self._syncs.file(spare.handle)
        try:
            self._files.rename(self._spare_path, segment.path)
        except FileNotFoundError:
            make_directory(self._files, self._syncs, directory_of(self._log_path))
            self._restore_current()
            self._copy(spare.handle, segment)
        self._syncs.directory_of(segment.path)
        try:
            if self._handle is not None:
                self._seal(self.segments[-1], self._checksum)
            # Open it under its new name, so that errors show that name.
            self._spare = None
            self._files.close(spare.handle)
            self._open_current(segment)
        except NoSpace as error:
            # It is too late to roll back and report `NoSpace`, since the new segment already exists.
            raise StorageError(str(error)) from error
        self.segments.append(segment)
        self._checksum = checksum
        return segment

    def _filled_spare(self, needed: int) -> tuple[_Spare, int]:
        """
        Finish zero-filling the next segment, and return it with its size: at least `needed`, but short on a full disk.
        """
        size = max(self._segment_bytes, needed)
        try:
            self._complete_spare(size)
        except NoSpace:
            if self._spare is None or not self._spare.is_new:
                raise
            size = max(self._spare.filled, needed, _SHORT_BYTES)
            self._fill_spare(size, size)
        assert self._spare is not None
        return self._spare, size

    def _seal(self, segment: Segment, checksum: int) -> None:
        """Mark the old segment as complete. Without the seal, the loss of the next one would go unnoticed."""
        seal = layout.encode_seal(segment.header, segment.stop_offset, checksum)
        self._files.pwrite(self._handle, segment.stop_offset, seal)
        self._syncs.data(self._handle)
        # Forget the handle before closing it. A second close might hit another file that got the same descriptor.
        handle, self._handle = self._handle, None
        self._files.close(handle)

    def prepare(self) -> None:
        """
        Prepare a part of the next segment. Call this after each `append`, when no write is waiting.

        It writes twice as many bytes as the last record had. So the next segment is ready when this one is half full.
        After a large record, it reserves the whole rest instead.

        :raises NoSpace: the disk is full. The current segment can still be written.
        """
        if (spare := self._spare) is not None:
            if spare.synced >= self._segment_bytes:
                return
            # A recycled segment still contains old records, which `allocate` wouldn't erase.
            if self._last_extent >= _LARGE_BYTES and spare.is_new and spare.filled < self._segment_bytes:
                self._files.allocate(spare.handle, spare.filled, self._segment_bytes - spare.filled)
                spare.filled = self._segment_bytes
        self._fill_spare(self._segment_bytes, max(_MIN_FILL_BYTES, 2 * self._last_extent))

    def complete_next(self) -> bool:
        """
        Prepare the whole next segment, if the disk has space for it. Return whether it is complete.

        :raises NoSpace: there is less space than the file system reported.
        """
        # This fails if the server has lost access to its directory, in which case the next segment couldn't be renamed.
        self._files.list_directory(directory_of(self._log_path))
        if self._spare is None or self._spare.is_new:
            # Use the file's size instead of `filled`, since a failed allocation keeps the space that it did get.
            missing = self._segment_bytes - (self._files.size(self._spare.handle) if self._spare is not None else 0)
            if self._files.free_bytes(directory_of(self._log_path)) < missing:
                return False
        self._complete_spare(self._segment_bytes)
        return True

    def _complete_spare(self, size: int) -> None:
        """
        Zero-fill the next segment up to `size` bytes. A single sync is enough, since the next record has to wait
        anyway.
        """
        while not self._fill_spare(size, _FILL_SYNC_BYTES, sync_bytes=size):
            pass

    def _fill_spare(self, size: int, chunk_bytes: int, sync_bytes: int = _FILL_SYNC_BYTES) -> bool:
        """
        Write up to `chunk_bytes` more zeros to the next segment. Return whether it has `size` bytes, all durable.

        :param sync_bytes: sync as soon as this many bytes are unsynced.
        """
        if self._spare is None:
            self._spare = _Spare(self._files.create(self._spare_path), is_new=True)
        spare = self._spare
        chunk_bytes = min(chunk_bytes, size - spare.filled)
        if chunk_bytes > 0:
            self._files.pwrite(spare.handle, spare.filled, bytes(chunk_bytes))
            spare.filled += chunk_bytes
        unsynced = spare.filled - spare.synced
        # Sync now and then. A single sync at the end would delay the next record.
        if unsynced >= sync_bytes or (unsynced and spare.filled >= size):
            self._syncs.file(spare.handle)
            spare.synced = spare.filled
        return spare.filled >= size

    def release(self, first_index: int) -> None:
        """
        Delete the segments that only have entries before `first_index`, and those that a `reset` has replaced. One of
        them is reused as the next segment, unless `retire` takes it.

        The deleted entries must be committed and in a snapshot. The oldest segment goes first, and each deletion is
        durable before the next one. So a crash leaves no gap.

        :raises NoSpace: the server may not change its directory now. The rest stays until the next call.
        """
        while self.release_one(first_index):
            pass

    def release_one(self, first_index: int) -> bool:
        """Like `release`, but only for the oldest segment. Return False if that segment is still needed."""
        is_obsolete = any(segment.header.begins_anew for segment in self.segments[1:])
        is_needed = len(self.segments) == 1 or (self.segments[0].last_index >= first_index and not is_obsolete)
        if not is_needed:
            self._release(1)
        return not is_needed

    def _release(self, count: int) -> None:
        for _ in range(count):
            segment = self.segments[0]
            if not self.retire(segment.path):
                self._discard(segment)
            del self.segments[0]
            self._syncs.directory_of(segment.path)

    def _discard(self, segment: Segment) -> None:
        if self._spare is None and segment.size == self._segment_bytes:
            with suppress(FileNotFoundError):
                self._files.rename(segment.path, self._spare_path)
                self._spare = _Spare(self._files.open(self._spare_path))
        else:
            self._files.unlink(segment.path)

    def cut(self) -> int:
        """
        Start a new segment, so that `purge` can delete all existing ones. Return the index of the last entry.

        :raises NoSpace: the disk is full. The log is unchanged.
        """
        if self._reset_index:
            self._finish_reset()
        self._remove_torn_record()
        sequence = self.segments[-1].header.sequence + 1
        self._add_segment(sequence, self._next_index, needed=0)
        self._cut_sequence = sequence
        return self._next_index - 1

    def purge(self, first_index: int) -> None:
        """
        Delete all log files from before the last `cut`. The entries before `first_index` must be in a snapshot.

        :raises NoSpace: the disk is full. The log still has all entries from `first_index` on.
        """
        self.release(first_index)
        if self.segments[0].header.sequence < self._cut_sequence:
            # An old segment remains because it once held later entries, which a new leader has replaced. The log can't
            # simply start with the next segment, so rewrite it.
            self._remove_torn_record()
            runs = self.read_all(first_index)
            self.replace(first_index, [run.starting_at(first_index) for run in runs if run.last_index >= first_index])
        if self._spare is not None and not self._spare.is_new:
            # The spare is a recycled segment, which keeps its old records until it is zero-filled.
            self._files.unlink(self._spare_path)
            spare, self._spare = self._spare, None
            self._files.close(spare.handle)
            self._syncs.directory_of(self._spare_path)

    def reset(self, first_index: int) -> None:
        """
        Replace the log by an empty one that starts with `first_index`. Earlier entries must be in a snapshot.

        A crash leaves either the old log or the new one. The old segments stay until `release`.

        :raises NoSpace: the disk is full. The reset is then completed by the next `append`. If the server restarts
            first, `recover` completes it, because the old log doesn't match the snapshot.
        """
        self._reset_index = first_index
        self._finish_reset()

    def _finish_reset(self) -> None:
        try:
            self._begin_anew(self._reset_index, [])
        except NoSpace:
            # The snapshot may have used the last free space. It covers these segments' entries, so delete them and
            # retry.
            self.release(self._reset_index)
            self._begin_anew(self._reset_index, [])
        self._reset_index = 0

    def replace(self, first_index: int, runs: Sequence[EntryRun]) -> None:
        """Replace the log by one that starts with `first_index` and has the entries `runs`. See `reset`."""
        self._begin_anew(first_index, runs)
        self._release(len(self.segments) - 1)

    def _begin_anew(self, first_index: int, runs: Sequence[EntryRun]) -> None:
        # After a seal, the remains of a torn record would be mistaken for damage.
        self._remove_torn_record()
        payload = codec.encode_record(runs) if runs else b""
        needed = layout.extent(len(payload)) if runs else 0
        segment = self._add_segment(self.segments[-1].header.sequence + 1, first_index, needed, True, payload)
        segment.last_index = runs[-1].last_index if runs else first_index - 1
        self._next_index = segment.last_index + 1

    def restore_files(self) -> list[str]:
        """
        Rewrite the current segment if its file was deleted externally. Return the paths of all missing segments.

        Missing earlier segments are lost. The log then starts after them, and the server can't restart until a snapshot
        covers their entries.

        :raises NoSpace: the disk is full. Try again later.
        """
        missing = self._missing()
        if not missing:
            return []
        if self._spare is not None:
            # Discard the spare file: it may have been deleted, too, and `_copy` needs its name.
            spare, self._spare = self._spare, None
            self._files.close(spare.handle)
            self._files.unlink(self._spare_path)
        self._restore_current()
        self._syncs.directory_of(self._log_path)
        lost = [number for number, segment in enumerate(self.segments[:-1]) if segment.path in missing]
        self._release(lost[-1] + 1 if lost else 0)
        return missing

    def _missing(self) -> list[str]:
        names = {*self._files.list_directory(directory_of(self._log_path))}
        return [segment.path for segment in self.segments if os.path.basename(segment.path) not in names]

    def _restore_current(self) -> None:
        segment = self.segments[-1]
        if segment.path in self._missing():
            self._copy(self._handle, segment)
            handle, self._handle = self._handle, None
            self._files.close(handle)
            self._open_current(segment)

    def _copy(self, handle: object, segment: Segment) -> None:
        """
        Recreate a deleted segment file from its still open `handle`. The file for the next segment must not exist,
        since its path is used for the temporary copy.
        """
        copy = self._files.create(self._spare_path)
        try:
            self._files.pwrite(copy, 0, self._files.pread(handle, 0, segment.size))
            self._syncs.file(copy)
        except NoSpace:
            self._files.unlink(self._spare_path)
            raise
        finally:
            self._files.close(copy)
        self._files.rename(self._spare_path, segment.path)

    def close(self) -> None:
        """Close all files, even if closing one of them fails. What was appended is already durable."""
        handles = self._handle, self._spare and self._spare.handle
        self._handle = self._spare = None
        with ExitStack() as stack:
            for handle in filter(None, handles):
                stack.callback(self._files.close, handle)
