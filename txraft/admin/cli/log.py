"""`raftctl log`: search the log and the history of a running cluster. `offline` prints the log of a stopped server."""

from __future__ import annotations

import argparse
import contextlib
import json
import os
import re
import sys
from collections import deque
from collections.abc import Callable

from txraft.admin.cli import connection, offline
from txraft.admin.cli.mistakes import WrongUsage
from txraft.admin.cli.recovery_target import EXAMPLES, show_local, target_argument
from txraft.admin.cli.screen import Screen
from txraft.admin.client.admin_client import AdminClient
from txraft.admin.client.asking import Answer
from txraft.storage.stopped import is_in_use
from txraft.util.system import IS_WINDOWS

FOLLOW_S = 1.0
_END = 2**63 - 1
_ONLINE_OPTIONS = ("server", "token_file", "tls_dir", "since", "until", "grep", "tail", "follow", "full", "all")
_OFFLINE_OPTIONS = ("data_dir", "log_file", "core_map_file", "snapshot_dir")


def add_arguments(parser: argparse.ArgumentParser) -> None:
    offline.add_log_arguments(parser)
    parser.description = (
        "Print the commands that a running cluster has committed, as far back as its history reaches: the index, the "
        "time, and the call with its arguments. For a stopped server, print the entries in its files. Changes nothing."
    )
    parser.epilog = "Example: raftctl log --since 1h --grep DELETE"
    add = parser.add_argument
    add(
        "--since",
        type=target_argument,
        metavar="WHEN",
        help=f"begin at an index or a time, such as {EXAMPLES}; times are local by default",
    )
    add("--until", type=target_argument, metavar="WHEN", help="end at this index or time")
    add(
        "--grep",
        type=_pattern,
        action="append",
        metavar="PATTERN",
        help="only calls that contain this text or regular expression, in upper or lower case. Repeat it for "
        "alternatives",
    )
    add("-n", "--tail", type=_count, metavar="LINES", help="only the last lines")
    add(
        "-f",
        "--follow",
        action="store_true",
        help="keep printing new entries; without a starting point, implies --tail 10",
    )
    add("--full", action="store_true", help="don't shorten long calls")
    add("--all", action="store_true", help="also show txraft's routine entries: sessions, timers and comparisons")
    connection.add_server_argument(parser)
    connection.add_request_arguments(parser, "the one in --config, else no token")


def _count(text: str) -> int:
    if not text.isascii() or not text.isdigit() or int(text) > 1_000_000:
        raise argparse.ArgumentTypeError(f"{text!r} is not a number of lines; use 0 to 1000000")
    return int(text)


def _pattern(text: str) -> str:
    """Return a `--grep` pattern with its non-UTF-8 bytes escaped, as they are in the printed entries."""
    return os.fsencode(text).decode(errors="backslashreplace")


def run(options: argparse.Namespace) -> int:
    """Run `raftctl log`. Return the exit status, which is 1 if nothing was found."""
    if _is_offline(options):
        return offline.log(options)
    request = request_of(options)
    if hasattr(sys.stdout, "reconfigure"):
        sys.stdout.reconfigure(errors="backslashreplace")
    screen = Screen(sys.stdout, sys.stderr, options.json)
    screen.if_interrupted = "Interrupted."
    return connection.run(options, lambda client, _: Search(client, screen, options).run(request), screen)


def _is_offline(options: argparse.Namespace) -> bool:
    given = [name for name in _ONLINE_OPTIONS if getattr(options, name) or (name == "tail" and options.tail == 0)]
    if any(getattr(options, name) is not None for name in _OFFLINE_OPTIONS):
        if given:
            raise WrongUsage(
                f"--{given[0].replace('_', '-')} is for a running cluster; leave out the data paths. For a stopped "
                "server, use --from, --to and `| grep`"
            )
        return True
    if given or IS_WINDOWS:
        return False
    with contextlib.suppress(WrongUsage):
        data_dir = offline.find_data(options).data_dir
        if os.path.exists(data_dir):
            return not is_in_use(data_dir)
    return options.config is not None or not os.path.isdir(connection.DEV_DIR)


def request_of(options: argparse.Namespace) -> Answer:
    """
    Turn the flags into the request for the first page of results. Raise `WrongUsage` if they contradict each other.
    """
    request = {
        "first": min(options.first, _END),
        "last": min(options.last or _END, _END),
        "since_ms": 0,
        "until_ms": _END,
    }
    if (since := options.since) is not None:
        request |= {"first": max(since.index, request["first"])} if since.index else {"since_ms": since.time_ms}
    if (until := options.until) is not None:
        request |= {"last": min(until.index, request["last"])} if until.index else {"until_ms": until.time_ms}
    if options.follow and (until or options.last):
        raise WrongUsage("--follow can't be combined with --until or --to")
    if request["first"] > request["last"] or request["since_ms"] > request["until_ms"]:
        raise WrongUsage(" ".join(["the range ends before it begins.", *_readings(options)]))
    return request | {"grep": options.grep or [], "full": options.full or options.json, "all": options.all}


def _readings(options: argparse.Namespace) -> list[str]:
    return [each.reading(name) for name, each in (("--since", options.since), ("--until", options.until)) if each]


class Search:
    """Fetches the results of `raftctl log` from the cluster page by page, and prints them."""

    def __init__(self, client: AdminClient, screen: Screen, options: argparse.Namespace) -> None:
        self._client, self._screen, self._options = client, screen, options
        self._has_found = False
        self._has_leader = True

    async def run(self, request: Answer) -> int:
        """Print the log entries that match the request. Return the exit status: 0 if any matched, else 1."""
        options, say = self._options, self._screen.say
        for sentence in _readings(options):
            say(sentence)
        # Fix the end of the range now, since clients may write faster than we can read.
        last = min(request["last"], (await self._client.search_log({"last": 0}))["commit_index"])
        has_start = options.since or options.first > 1
        count = 10 if options.tail is None and options.follow and not has_start else options.tail
        if count is None:
            await self._read(request | {"last": last}, self._print, say)
        else:
            await self._print_tail(request | {"last": last}, count)
        first = max(request["first"], last + 1)
        while options.follow:
            first = await self._read(request | {"first": first}, self._print, say, FOLLOW_S)
        if not self._has_found:
            is_sql = re.search("insert|update|delete|drop", " ".join(request["grep"]), re.IGNORECASE)
            hint = " The log has the calls of your methods, and not the SQL that they run." if is_sql else ""
            say(f"Nothing found, up to entry {last}.{hint}")
        return 0 if self._has_found else 1

    async def _print_tail(self, request: Answer, count: int) -> None:
        """
        Print the last `count` matches, by searching the end of the log and widening the range until it contains enough.
        """
        length = count
        while True:
            lines: deque[Answer] = deque(maxlen=count)
            gaps: list[str] = []
            first = max(request["first"], request["last"] + 1 - length)
            await self._read(request | {"first": first}, lines.append, gaps.append)
            if len(lines) == count or first == request["first"]:
                break
            length *= 16
        for gap in gaps:
            self._screen.say(gap)
        for line in lines:
            self._print(line)

    async def _read(
        self, request: Answer, take: Callable[[Answer], None], on_gap: Callable[[str], None], pause_s: float = 0
    ) -> int:
        """
        Fetch all pages of a search, and call `take` with each match. Return the index of the first unread entry.

        `on_gap` is called with a message for each range of entries that is no longer available on any server.
        """
        bar_start = 0
        while True:
            page = await self._client.search_log(request, pause_s)
            if self._has_leader and not page["has_leader"]:
                self._screen.say(f"{self._client.last_asked} knows no leader, so it may lack the newest entries.")
            self._has_leader, first = page["has_leader"], page["next_index"]
            if page["lacks_before"]:
                start = f"from {request['first']} " if request["first"] > 1 else "up "
                on_gap(f"No reachable server still has the entries {start}to {page['lacks_before'] - 1}.")
            for line in page["lines"]:
                take(line)
            # After a failover, the server that we now ask may not have committed the last entries yet.
            is_behind = page["commit_index"] < first <= request["last"] < _END and page["has_leader"]
            if page["is_done"] and not is_behind:
                self._screen.progress.end()
                return int(first)
            bar_start = bar_start or first
            total = min(request["last"], page["commit_index"]) + 1 - bar_start
            self._screen.progress.show_bar(first - bar_start, total, "entries")
            request, pause_s = request | {"first": first}, FOLLOW_S * is_behind

    def _print(self, line: Answer) -> None:
        self._has_found = True
        # A cluster's first entry wasn't appended by a leader, so it has no timestamp.
        when = show_local(line["time_ms"]) if line["time_ms"] else "-"
        self._screen.line(json.dumps(line) if self._options.json else f"{line['index']} {when} {line['call']}")
