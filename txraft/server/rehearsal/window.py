"""Chooses the entries that a rehearsal compares, and copies their log segments from the running server."""

from __future__ import annotations

import os
from pathlib import Path

import attrs

from txraft import features
from txraft.admin.cli.recovery_target import RecoveryTarget
from txraft.core.levels import CURRENT
from txraft.core.log import EntryKind, EntryRun
from txraft.core.snapshot import SnapshotMeta
from txraft.errors import StorageError
from txraft.server.history.replay_plan import Refused, ReplayPlan, RestoreRequest, code_in
from txraft.server.history.worker import require_space
from txraft.sessions.active_code import Activate
from txraft.storage.files import FileSystem
from txraft.storage.history_reader import ArchivedFile, ArchivedSnapshot, LogArchive
from txraft.storage.recovery import segment_path
from txraft.storage.stopped import Paths, ReadOnlyFiles

NO_CODE = Activate("", {}, 0)
"""Stands for the code of the entries for which the log names no active code."""


class Window(ReplayPlan):
    """
    Reads the log from a snapshot to its end, and finds the entries to compare.

    The window starts after the last change of the version or the SQL schema, since a release needs the present ones.

    :ivar first_index: the window's first entry. It is after the log's end if the window is empty.
    :ivar active_index: the window's first entry after the last deployment. Digests before it are of earlier code.
    :ivar call_index: the first call from `since` on, which may be before the window.
    """

    def __init__(
        self, archive: LogArchive, request: RestoreRequest, start: ArchivedFile, since: RecoveryTarget, is_typed: bool
    ) -> None:
        self.request, self._since, self._is_typed = request, since, is_typed
        self._since_index = self.call_index = request.head[0] + 1
        self._fit_index = 1
        super().__init__(archive, request, lambda index: None, start)
        self.first_index = min(max(self._since_index, self._fit_index + 1), self.index)
        deployed_index = self.ranges[-1].first_index if len(self.ranges) > 1 else 0
        self.active_index = min(max(self.first_index, deployed_index + 1), self.index)

    def _record_run(self, run: EntryRun) -> None:
        super()._record_run(run)
        is_call = run.kind in (EntryKind.COMMAND, EntryKind.SESSION)
        for index, entry in enumerate(run.commands, run.first_index) if run.kind is EntryKind.COMMAND else ():
            if self._is_typed and features.may_change_fit(entry):
                self._fit_index, is_call = index, False
        if not is_before(self._since, run.last_index, run.time_ms):
            self._since_index = min(self._since_index, max(run.first_index, self._since.index or 0))
            if is_call:
                self.call_index = min(self.call_index, max(run.first_index, self._since_index))


def is_before(since: RecoveryTarget, index: int, time_ms: int | None) -> bool:
    """Return whether the entry with this index and time precedes `--since`."""
    return index < since.index if since.index else (time_ms or 0) < (since.time_ms or 0)


def copy_log(paths: Paths, since: RecoveryTarget, scratch: str, needed_bytes: dict[str, int]) -> LogArchive:
    """
    Return a server's history, with private copies of the log segments that a replay of the entries from `since` needs.

    The server may recycle a segment at any time, so even an open file wouldn't keep its entries.
    """
    live = LogArchive(ReadOnlyFiles(), paths, code_in)
    found, log_file = live.look(), os.path.join(scratch, "raft.log")
    segments = found.segments_from(max((each.index for each in _starts(found.starts, since)[:1]), default=0) + 1)
    require_space(needed_bytes, sum(each.size for each in segments))
    # Newest first, so that only the last copy can be of a segment that was still being written.
    for each in reversed(segments):
        Path(segment_path(log_file, each.header.sequence)).write_bytes(live.read(each))
    return LogArchive(_ReadingFiles(), attrs.evolve(paths, log_file=log_file), code_in)


class _ReadingFiles(FileSystem):
    """Can create temporary files, but opens an existing file, which may be the server's, only for reading."""

    open = ReadOnlyFiles.open


def find_window(archive: LogArchive, server_id: str, since: RecoveryTarget, is_typed: bool) -> Window:
    """Return the longest window from `since` on that has no gap. :raises StorageError: there is none."""
    starts, why = _starts(archive.look().starts, since), "this server has no entries yet"
    ends = [(it.index, it.snapshot.meta.last_term) for it in starts[:1] if isinstance(it, ArchivedSnapshot)]
    head = max([archive.last_entry(), *ends])
    meta = SnapshotMeta("", 0, 0, 0, b"", 0, level=CURRENT)
    request = RestoreRequest(head[0] + 1, None, True, server_id, head, meta, NO_CODE)
    while starts and starts[0].index <= head[0]:
        try:
            return Window(archive, request, starts[0], since, is_typed)
        except Refused as error:
            why = f"this server's log can't be replayed: {error}"
            starts = [each for each in starts[1:] if each.index >= (error.nearest.index if error.nearest else 0)]
    raise StorageError(why)


def _starts(starts: list[ArchivedFile], since: RecoveryTarget) -> list[ArchivedFile]:
    """Return the last snapshot before `since`, if there is one, and all later snapshots."""
    earlier = [each for each in starts if is_before(since, each.index, each.time_ms)]
    return earlier[-1:] + [each for each in starts if each not in earlier]
