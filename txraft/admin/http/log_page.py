"""
The web page `/stat`: the cluster's verdict, this server's status, and its log as `raftctl log --all` prints it.

The page is rendered on the server, and needs a script only to append an entry. `twisted.web.template` escapes every
value. A page with content, with many rows or with entries from disk is read and rendered in a forked child.
"""

from __future__ import annotations

from datetime import UTC
from typing import Any
from urllib.parse import urlencode

import attrs
from twisted.web.http import Request
from twisted.web.template import Element, Tag, XMLString, flattenString, renderer, tags

from txraft.admin.http.endpoints import (
    Response,
    is_monitor,
    json_response,
    properties_of,
    query_of,
    read_json,
    read_query,
)
from txraft.admin.http.schema import Append, LogView
from txraft.admin.operations.entries import spelling_of
from txraft.admin.operations.log_search import PAGE_S, Wanted, matcher
from txraft.admin.operations.log_window import Row, Window, read_window
from txraft.admin.operations.operations import Answer, Operations
from txraft.admin.problems import BadRequest, CallUnknown
from txraft.admin.tables import duration, printable, timestamp
from txraft.errors import OutcomeUnknown, Stopped
from txraft.interfaces import ITextPlugin

_FEW_ROWS = 50
"""The server itself renders up to this many rows without content, so that polling the page doesn't cause forks."""

_COLUMNS = {"index": "number", "term": "number minor", "kind": "", "time": "", "bytes": "number minor"}
"""The CSS classes of each column before the content. A narrow screen hides the minor columns."""


async def show_log(operations: Operations, request: Request, template: bytes) -> str:
    """Return the HTML of the page that `request` asks for. Fails with `BadRequest`, `Forbidden` or `Stopped`."""
    query = read_query(request, query_of(request, only=properties_of(LogView)), LogView)
    query["payloads"] |= bool(query["grep"])
    if "first" in query and "last" in query:
        raise BadRequest("first and last can't be combined; leave out one of them")
    if (raft := operations.node.raft) is None:
        raise Stopped("this server is not running")
    is_operator, plugin = not is_monitor(request), operations.log_search.plugin
    status = (operations if is_operator else operations.for_monitoring()).status()
    may_append = is_operator and ITextPlugin.providedBy(plugin) and not operations.health.ready()
    spell = spelling_of(operations.node.machine, plugin) if query["payloads"] else None
    start = query.get("first", query.get("last", raft.commit_index))
    loader = XMLString(template)  # This imports the XML parser, which could hang in a forked child.

    def render() -> str:
        wanted = Wanted(grep=[query["grep"]] if query["grep"] else [], full=query["full"], all=True)
        calls_in = matcher(wanted, spell) if spell else None
        # Only a search needs a short time limit, because `count` limits the other pages.
        seconds = operations.log_search.page_s if wanted.grep else PAGE_S
        window = read_window(raft, operations.archive, start, "first" in query, query["count"], calls_in, seconds)
        page = _LogPage(loader, status, query, window, raft.commit_index, is_operator, may_append)
        # The page contains no Deferred, so the result is available immediately.
        flat: Any = flattenString(None, page)
        return f"<!DOCTYPE html>\n{flat.result.decode()}\n"

    is_in_memory = raft.log.first_index == 1 or min(start, raft.commit_index) - _FEW_ROWS >= raft.log.first_index
    is_quick = spell is None and is_in_memory and query["count"] <= _FEW_ROWS
    return render() if is_quick else await operations.log_search.read(render)


async def append(operations: Operations, request: Request) -> Response:
    """Execute the command in the page's form, at most once."""
    form = read_json(request, Append)
    operations.refuse_repeat(form["id"])
    try:
        return json_response(await operations.append(form["content"]))
    except OutcomeUnknown as error:
        raise CallUnknown(error) from None


@attrs.define
class _LogPage(Element):
    loader: XMLString
    _status: Answer
    _query: dict[str, Any]
    _window: Window
    _commit_index: int
    _is_operator: bool
    _may_append: bool

    @renderer
    def page(self, request: object, tag: Tag) -> Tag:
        """Fill the slots of `log.html`."""
        status, query, rows = self._status, self._query, self._window.rows
        return tag.fillSlots(
            server=status["server_id"],
            state=status["verdict"]["state"],
            summary=status["verdict"]["summary"],
            facts=_facts(status),
            links=self._links(),
            grep=query["grep"],
            payloads="true" if query["payloads"] else "",
            notes=[tags.p(note) for note in self._notes()],
            table=_table(rows, query["payloads"]) if rows else "",
        )

    @renderer
    def if_operator(self, request: object, tag: Tag) -> Tag | str:
        return tag if self._is_operator else ""

    @renderer
    def if_appendable(self, request: object, tag: Tag) -> Tag | str:
        return tag if self._may_append else ""

    def _links(self) -> list[Tag]:
        """Return the links to other pages of the log, and to other views of this page."""
        query, window = self._query, self._window
        view = {name: value for name, value in query.items() if name not in ("first", "last")}
        has_newer, has_content = window.stop <= self._commit_index, query["payloads"]
        links = [
            ("newest", has_newer, view),
            ("newer", has_newer, view | {"first": window.stop}),
            ("older", window.has_older, view | {"last": window.first - 1}),
            ("shorten" if query["full"] else "don't shorten", has_content, query | {"full": not query["full"]}),
            ("hide content", has_content, query | {"payloads": False, "grep": ""}),
            ("show content", not has_content and self._is_operator, query | {"payloads": True}),
        ]
        return [tags.a(text, href=_address(values)) for text, is_offered, values in links if is_offered]

    def _notes(self) -> list[str]:
        """Return sentences about the entries that the page doesn't show."""
        query, window = self._query, self._window
        notes = [f"This server no longer has {_entries(gap)}. Another member may." for gap in window.gaps]
        if query.get("first", query.get("last", 0)) > self._commit_index or not self._commit_index:
            notes.append(f"This server's log is committed up to entry {self._commit_index}.")
        read = range(window.first, window.stop)
        searched = f"Nothing found in {_entries(read)}." if query["grep"] and read else "Nothing found."
        if window.is_late:
            link = "newer" if "first" in query else "older"
            so_far = f"This page covers only {_entries(read)}." if window.rows else searched
            notes.append(f"{so_far} Follow “{link}” to continue, or use raftctl log for the whole log.")
        elif not window.rows:
            notes.append(searched)
        return notes


def _entries(indexes: range) -> str:
    return f"entry {indexes[0]}" if len(indexes) == 1 else f"the entries {indexes[0]} to {indexes[-1]}"


def _facts(status: Answer) -> list[Tag]:
    facts = {
        "role": status["role"],
        "term": status["term"],
        "leader": status["leader_id"] or "unknown",
        "last index": status["last_index"],
        "commit index": status["commit_index"],
        "applied index": status["applied_index"],
        "uptime": duration(status["uptime_s"]),
        "cluster id": status["cluster_id"] or "none yet",
    }
    return [tags.div(tags.dt(name), tags.dd(str(value))) for name, value in facts.items()]


def _table(rows: list[Row], has_content: bool) -> Tag:
    titles = [tags.th(title, class_=classes) for title, classes in _COLUMNS.items()]
    header = tags.tr(titles, tags.th("content", class_="minor") if has_content else "")
    return tags.div(tags.table(header, *map(_row, rows)), id="entries", class_="panel")


def _row(row: Row) -> Tag:
    # A cluster's first entry wasn't appended by a leader, so it has no timestamp.
    when = timestamp(row.run.time_ms, UTC) if row.run.time_ms else ""
    values = (row.index, row.run.term, row.run.kind.name.lower(), when, row.size)
    cells = [tags.td(str(value), class_=classes) for value, classes in zip(values, _COLUMNS.values(), strict=True)]
    calls = [tags.pre(printable(call)) for call in row.calls]
    return tags.tr(cells, tags.td(calls, class_="content") if calls else "")


def _address(query: dict[str, Any]) -> str:
    given = {name: value for name, value in query.items() if value is not False and value != ""}
    return "stat?" + urlencode({name: "true" if value is True else value for name, value in given.items()})
