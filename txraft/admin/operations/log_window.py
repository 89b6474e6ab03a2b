"""
Reads a window of the committed log for the dashboard, from any index, towards older or newer entries.

The calls are formatted and searched by the same functions as for `raftctl log`.
"""

from __future__ import annotations

import time
from collections.abc import Iterator
from itertools import takewhile

import attrs

from txraft.admin.operations.log_search import LINE_BYTES, PAGE_BYTES, STEP_ENTRIES, Calls, runs_between
from txraft.core.log import EntryRun
from txraft.core.raft import Raft
from txraft.storage.history_reader import LogArchive

PATIENCE = 5
"""Until its first match, a search continues for this many times its time limit. Other searches wait for it."""

_Found = tuple[EntryRun, int, bytes]


@attrs.frozen
class Row:
    run: EntryRun
    index: int
    size: int
    calls: list[str]


@attrs.frozen
class Window:
    """
    The result of reading the indexes `[first, stop)`.

    :ivar rows: the matching entries, newest first.
    :ivar gaps: the ranges in the window that this server no longer has.
    :ivar is_late: whether the window ends only because the time for reading is up.
    """

    rows: list[Row]
    first: int
    stop: int
    gaps: list[range]
    has_older: bool
    is_late: bool


def read_window(
    raft: Raft,
    archive: LogArchive | None,
    start: int,
    is_forward: bool,
    count: int,
    calls_in: Calls | None,
    seconds: float,
) -> Window:
    """
    Read up to `count` entries, from the index `start` onwards or backwards.

    :param calls_in: entries without a matching call are skipped. If None, no content is read, and all entries match.
    :param seconds: the time limit, counted from the first match. See `PATIENCE` for the time until then.
    """
    end = raft.commit_index + 1
    step = 1 if is_forward else -1
    start = min(max(start, 1), end) if is_forward else min(start, end - 1)
    entries = _between(raft, archive, start, end) if is_forward else _backwards(raft, archive, start + 1)

    def between(near: int, far: int) -> range:
        return range(near, far) if is_forward else range(far + 1, near + 1)

    rows: list[Row] = []
    gaps, position, size, began, is_late = [], start, 0, 0.0, False
    for run, index, data in entries:
        if index != position:
            gaps.append(between(position, index))
        position = index
        # Start the clock at the first entry, so that each window advances, however slow the seek was.
        if is_late := began > 0 and time.monotonic() - began >= seconds * (1 if rows else PATIENCE):
            break
        began = began or time.monotonic()
        calls = calls_in(run.kind, data) if calls_in else []
        if calls or not calls_in:
            # A full window ends only at the next match, so that no link leads to an empty page.
            if len(rows) == count or size >= PAGE_BYTES:
                break
            began = began if rows else time.monotonic()
            rows.append(Row(run, index, len(data), calls))
            size += sum(len(call) + LINE_BYTES for call in calls)
        position += step
    else:
        gaps.append(between(position, position := end if is_forward else 0))
    read = between(start, position)
    has_older = any(_backwards(raft, archive, start)) if is_forward else position > 0
    return Window(rows[::-step], read.start, read.stop, [*filter(None, gaps)], has_older, is_late)


def _between(raft: Raft, archive: LogArchive | None, first: int, stop: int) -> Iterator[_Found]:
    for run in takewhile(lambda run: run.first_index < stop, runs_between(raft, archive, first, stop)):
        for index, data in zip(range(run.first_index, stop), run.commands, strict=False):
            yield run, index, data


def _backwards(raft: Raft, archive: LogArchive | None, stop: int) -> Iterator[_Found]:
    """Yield the entries before `stop`, newest first. A file can only be read forwards, so one at a time is buffered."""

    def piece_starts() -> Iterator[int]:
        yield from reversed(range(raft.log.first_index, stop, STEP_ENTRIES))
        if archive is not None and min(stop, raft.log.first_index) > 1:
            yield from sorted((each.index for each in archive.look().segments), reverse=True)

    for first in piece_starts():
        if first < stop:
            yield from reversed([*_between(raft, archive, first, stop)])
            stop = first
