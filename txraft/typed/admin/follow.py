"""`raftctl follow`: print the events of a `Feed`. The servers convert them to JSON, so it doesn't need the class."""

from __future__ import annotations

import argparse
import json
from typing import Any

import msgspec
from twisted.internet.defer import CancelledError

from txraft.admin.cli import connection
from txraft.admin.cli.screen import Screen
from txraft.admin.client.admin_client import AdminClient
from txraft.admin.client.asking import Answer, problem_in
from txraft.admin.client.failover import is_server_specific, is_transient
from txraft.admin.problems import KINDS, BadArgument, BadRequest, NotShown
from txraft.errors import TxraftError
from txraft.typed.json.description import quoted, suggestion
from txraft.typed.json.json_values import printable


class _Replaced(BadRequest):
    """A different cluster answers after an outage. Its numbers may have started again."""


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.description = (
        "Print each event of a Feed once and in order, as one line with its number and its JSON, until Ctrl-C. With "
        '--json, a line is {"number": ..., "event": ...}. If the next event is gone, the exit status is 1.'
    )
    parser.epilog = "Example: raftctl follow changes --after 1200"
    parser.add_argument("feed", nargs="?", default="", metavar="FEED", help="the feed's name (default: the only feed)")
    parser.add_argument("--after", type=_number, metavar="N", help="start after this event (default: the present)")
    connection.add_arguments(parser)


def _number(text: str) -> int:
    if not text.isdecimal() or int(text) > 2**53:
        raise argparse.ArgumentTypeError(f"{quoted(text)} isn't the number of an event; 0 is the feed's beginning")
    return int(text)


def run(options: argparse.Namespace) -> int:
    """Run `raftctl follow`. Return the exit status: 0 after Ctrl-C, 1 after a failure, 2 if there is no such feed."""

    async def work(client: AdminClient, screen: Screen) -> int:
        screen.json_indent = None  # An error is one line, too.
        about = await client.methods()
        feeds = about.get("feeds", [])
        options.feed = options.feed or (feeds[0] if len(feeds) == 1 else "")
        if options.feed not in feeds:
            advice = suggestion(options.feed, feeds) or "; `raftctl call` lists its parts"
            screen.failed(BadArgument(f"{about['name']} has no feed {quoted(options.feed)}{advice}", ""))
            return 2
        try:
            await _follow(client, screen, options)
        except CancelledError:
            return 0
        except TxraftError as error:
            screen.failed(error)
            facts: Any = problem_in(error).facts
            if facts.get("exception") == "EventsLost":
                screen.say(f"To accept the loss, add --after {json.loads(facts['attributes_json'])['resume_after']}.")
            elif _has_no_json(error):
                screen.say(f"To skip the next event, add --after {options.after + 1}.")
            elif options.after is not None and not isinstance(error, _Replaced):
                screen.say(f"To continue without a gap, add --after {options.after}.")
        return 1

    return connection.run(options, work)


async def _follow(client: AdminClient, screen: Screen, options: argparse.Namespace) -> None:
    """Print events forever, and keep the last printed number in `options.after`."""
    prefix, empty, limit = options.feed and f"{options.feed}.", "", 1000
    line = b'{"number": %d, "event": %b}' if options.json else b"%d %b"
    if options.after is None:
        options.after = int((await client.call({"method": f"{prefix}last_number"}, is_command=False))["result_json"])
    cluster_id = (await client.status())["cluster_id"]
    while True:
        request = {"method": f"{prefix}read", "arguments": {"after": options.after, "limit": limit}}
        try:
            answer = await _watch_through_outages(client, screen, request, empty, cluster_id)
        except TxraftError as error:
            # Halve the page until only the failing event is left, so that the events before it are printed.
            if _has_no_json(error) and (limit := limit // 2):
                continue
            raise
        if page := msgspec.json.decode(answer["result_json"], type=list[tuple[int, msgspec.Raw]]):
            text = b"\n".join([line % each for each in page]).decode()
            screen.long_line(text, lambda piece, is_ascii: printable(piece, "\n", is_ascii))
            options.after = page[-1][0]
        else:
            empty = answer["digest"]  # All empty pages have this digest, so the watch waits until there is an event.


async def _watch_through_outages(client: AdminClient, screen: Screen, request: Answer, seen: str, id: str) -> Answer:
    """Like `AdminClient.watch`, but wait while the cluster with this id is down."""
    has_failed = False
    while True:
        try:
            answer = await client.watch(request, seen)
            if has_failed and (await client.status())["cluster_id"] != id:
                raise _Replaced("the cluster was restored or replaced, so events may be gone; read the state again")
            return answer
        except TxraftError as error:
            if not (is_server_specific(error) or is_transient(error)):
                raise
            if not has_failed:
                screen.say(f"raftctl can't reach the cluster, and keeps trying: {error}")
            has_failed = True
        await client.pause(1)


def _has_no_json(error: TxraftError) -> bool:
    return problem_in(error).code == KINDS[NotShown].code
