"""
Searches the committed entries of a running server, in its history and its log, for `raftctl log`.

Each page of results is produced in a forked child, so that the server isn't delayed by the disk, a million calls or a
slow pattern. The server keeps no state between pages, so the next page may come from a different member.
"""

from __future__ import annotations

import contextlib
import json
import re
import time
from collections.abc import Callable, Iterator, Sequence
from functools import cached_property, partial
from typing import Any, TypeVar, cast

import attrs
import msgspec
from twisted.internet import defer

from txraft.admin.answers import FoundLine, FoundLines
from txraft.admin.operations.entries import Spell, describe, spelling_of
from txraft.admin.operations.watching import CALLER
from txraft.admin.problems import BadRequest
from txraft.core.log import EntryKind, EntryRun
from txraft.core.raft import Raft
from txraft.errors import ChildFailed, Stopped
from txraft.node import RaftNode
from txraft.node.forking import Bounded, IForker
from txraft.storage.history_reader import LogArchive
from txraft.util.presence import Presence

PAGE_S = 1.0
PAGE_BYTES = 1 << 20
"""A page ends after `PAGE_S` seconds of searching, or at this size. An entry is never split across pages."""

LIMIT_S = 20
MAX_BYTES = 1 << 30
"""The time and memory limits for the forked child that searches one page."""

SHOWN_CHARACTERS = 200

LINE_BYTES = 80
"""What a line adds to the size of a page, besides its text."""

STEP_ENTRIES = 1000

T = TypeVar("T")

Calls = Callable[[EntryKind, bytes], list[str]]
"""A function that returns the matching calls in an entry, formatted and truncated for display."""


@attrs.frozen
class Wanted:
    """
    The filters of a log search: ranges of indexes and times, and patterns. `schema.LogSearch` describes each field.
    """

    first: int = 1
    last: int = 2**63
    since_ms: int = 0
    until_ms: int = 2**63
    grep: Sequence[str] = ()
    full: bool = False
    all: bool = False


class LogSearch:
    """
    Answers the requests of `raftctl log` on one server, one at a time, each in a forked child.

    Without a `forker`, the server searches in its own process, and keeps the pages short to stay responsive.
    """

    def __init__(self, node: RaftNode, forker: IForker | None, plugin: object = None) -> None:
        self._node, self._forker, self.plugin, self._lock = node, forker, plugin, defer.DeferredLock()

    @cached_property
    def page_s(self) -> float:
        """How long the search for one page may take."""
        return self._node.settings.apply_slice_ms / 1000 if self._forker is None else PAGE_S

    async def page(self, archive: LogArchive | None, **request: Any) -> bytes:
        """
        Search the log, and return one page of matches as JSON (`FoundLines`). Fails with `Stopped` or `BadRequest`.
        """
        async with self._lock:
            node, wanted = self._node, Wanted(**request)
            if (raft := node.live_raft()) is None:
                raise Stopped("this server is not running")
            work = partial(_page, raft, archive, wanted, spelling_of(node.machine, self.plugin), self.page_s)
            if wanted.first > min(wanted.last, raft.commit_index):
                return work()
            stuck = BadRequest(f"the search was stuck for {LIMIT_S} s; use a simpler pattern, or check the disk")
            return await self._run(work, stuck)

    async def read(self, work: Callable[[], T]) -> T:
        """
        Run `work`, any function that reads the log files, in a forked child if possible. Fails with `Stopped`.

        Return the result of `work`, which must be JSON-serializable.
        """
        advice = "check its disk, or search with a simpler pattern"
        stuck = Stopped(f"this server couldn't read its log within {LIMIT_S} s; {advice}")
        async with self._lock:
            return cast(T, json.loads(await self._run(lambda: json.dumps(work()).encode(), stuck)))

    async def _run(self, work: Callable[[], bytes], stuck: Exception) -> bytes:
        """Run `work` in a forked child if possible, and raise `stuck` after `LIMIT_S`. The caller holds the lock."""
        if self._forker is None:
            return work()
        # Each reload of a slow page abandons a request. Serve it if nobody waits, since it may be only half-closed.
        if self._lock.waiting and (presence := CALLER.get()) and presence() is not Presence.WAITING:
            raise Stopped("the client has closed the connection, and other searches are waiting")
        try:
            child = self._forker.run(Bounded(work, MAX_BYTES))
            return await child.addTimeout(LIMIT_S, self._node.inspector.clock) or b""
        except defer.TimeoutError:
            raise stuck from None
        except ChildFailed as error:
            raise Stopped(f"this server can't read its log: {error}") from None


def _page(raft: Raft, archive: LogArchive | None, wanted: Wanted, spell: Spell, seconds: float) -> bytes:
    page = FoundLines(
        lines=[],
        next_index=wanted.first,
        is_done=True,
        commit_index=raft.commit_index,
        has_leader=raft.leader_id is not None,
        lacks_before=0,
    )
    if wanted.first <= min(wanted.last, raft.commit_index):
        calls_in, size, deadline = matcher(wanted, spell), 0, 0.0
        for run, index, data in _entries(raft, archive, wanted, page):
            # Start the clock at the first entry, so that a slow seek doesn't make every page short.
            deadline = deadline or time.monotonic() + seconds
            for text in calls_in(run.kind, data):
                kind: Any = run.kind.name.lower()
                page["lines"].append(FoundLine(index=index, term=run.term, kind=kind, time_ms=run.time_ms, call=text))
                size += len(text) + LINE_BYTES
            if size >= PAGE_BYTES or time.monotonic() >= deadline:
                page["is_done"] = False
                break
    return msgspec.json.encode(page)


def _entries(
    raft: Raft, archive: LogArchive | None, wanted: Wanted, page: FoundLines
) -> Iterator[tuple[EntryRun, int, bytes]]:
    """Yield the entries in the requested range, up to the next gap in the log. Update `page` with where to continue."""
    first, has_begun = wanted.first, False
    if archive is not None and wanted.since_ms:
        earlier = (
            each for each in archive.look().segments if each.time_ms is not None and each.time_ms < wanted.since_ms
        )
        first = max([first, *(each.index for each in earlier if each.index <= raft.commit_index)])
    page["next_index"] = first
    for run in runs_between(raft, archive, first, raft.commit_index + 1):
        if page["next_index"] > wanted.last:
            return
        if run.time_ms < wanted.since_ms:
            page["next_index"] = run.last_index + 1
            continue
        if run.first_index > page["next_index"]:
            if has_begun:
                page["is_done"] = False
                return
            page["lacks_before"] = page["next_index"] = run.first_index
        if run.time_ms > wanted.until_ms:
            return
        for index, data in zip(range(run.first_index, wanted.last + 1), run.commands, strict=False):
            page["next_index"], has_begun = index + 1, True
            yield run, index, data


def runs_between(raft: Raft, archive: LogArchive | None, first: int, stop: int) -> Iterator[EntryRun]:
    """
    Yield this server's entries from index `first` onwards: first those on disk, then those in memory before `stop`.
    """
    log = raft.log
    if archive is not None and first < log.first_index:
        head = max(log.base_index, min(raft.commit_index, log.durable_index))
        for run in archive.runs((head, log.term(head) or 0), first):
            yield run
            first = run.last_index + 1
            if first >= log.first_index:
                break
    if first < log.first_index:
        # An empty run marks the gap, even if no entries follow it.
        yield EntryRun(log.first_index, 0, EntryKind.NOOP, log.time_ms(log.base_index), [])
    for start in range(max(first, log.first_index), stop, STEP_ENTRIES):
        yield from log.runs(start, min(start + STEP_ENTRIES, stop))


def matcher(wanted: Wanted, spell: Spell) -> Calls:
    """Return the `Calls` function for a search. Patterns see only the formatted text, so they can't find a secret."""
    patterns = []
    for each in wanted.grep:
        # Also match it literally, since `deposit("ann"` and `price * 2` aren't meant as regular expressions.
        for source in dict.fromkeys([r"\s+".join(map(re.escape, re.split(" +", each))), each]):
            with contextlib.suppress(re.error, OverflowError, RecursionError, ValueError):
                patterns.append(re.compile(source, re.IGNORECASE | re.MULTILINE))

    def shorten(text: str) -> str:
        found = None
        for pattern in patterns:
            found = found or pattern.search(text)
        if wanted.grep and found is None:
            return ""
        if wanted.full or len(text) <= SHOWN_CHARACTERS:
            return text
        shown, half = text[:SHOWN_CHARACTERS], SHOWN_CHARACTERS // 2
        if found is not None and found.start() > half + 20:
            shown = f"{text[:half]} ... {text[found.start() - 20 :][:half]}"
        return f"{shown} ... ({len(text):,} characters)"

    return lambda kind, data: [*filter(None, map(shorten, describe(kind, data, spell, wanted.all)))]
