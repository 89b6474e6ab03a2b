"""
The console script `reconfigure`. It has the same options as raftcore's `reconfigure.py`, and works in the same order.

It shows the servers, transfers leadership, adds servers, and then removes servers, one at a time. At the first step
that fails, it exits with status 1.
"""

from __future__ import annotations

import argparse
import sys
from collections.abc import Callable, Sequence
from functools import partial

import attrs
from twisted.internet.defer import Deferred

from txraft.admin import tables
from txraft.admin.cli import connection
from txraft.admin.cli.connection import admin_address, server_id
from txraft.admin.cli.membership import plan_change, plan_transfer
from txraft.admin.cli.output import run_script
from txraft.admin.cli.screen import Screen
from txraft.admin.client.admin_client import AdminClient
from txraft.admin.client.asking import Answer, problem_in
from txraft.errors import TxraftError


def parse(arguments: Sequence[str] | None) -> argparse.Namespace:
    """
    Parse the command line.

    :raises SystemExit: the command line is wrong (status 2), or asks for help (status 0).
    """
    parser = argparse.ArgumentParser(
        prog="reconfigure",
        description="Show the servers of a cluster, add and remove servers, and change the leader. For scripts that "
        "used raftcore; `raftctl` does more.",
    )
    parser.add_argument(
        "-l",
        "--leader_address",
        dest="server",
        type=lambda text: [admin_address(text)],
        default=[admin_address("localhost")],
        metavar="HOST[:PORT]",
        help="admin port of any server of the cluster (default: localhost:29998)",
    )
    parser.add_argument("-s", "--show_servers", action="store_true", help="show the servers of the cluster")
    parser.add_argument("-t", "--target_server", type=server_id, metavar="SERVER", help="make this server the leader")
    parser.add_argument(
        "-a",
        "--add_servers",
        type=_server_ids,
        default=[],
        metavar="SERVERS",
        help="add these servers: host[:rpc_port],...",
    )
    parser.add_argument(
        "-d",
        "--del_servers",
        type=_server_ids,
        default=[],
        metavar="SERVERS",
        help="remove these servers: host[:rpc_port],...",
    )
    parser.add_argument(
        "--plan",
        action="store_true",
        help="dry run: change nothing, and show what the changes would do; exit status 1 if one would fail now",
    )
    connection.add_request_arguments(parser, "no token")
    parser.set_defaults(config=None, json=False)
    options = parser.parse_args(arguments)
    if not (options.show_servers or options.target_server or options.add_servers or options.del_servers):
        parser.error("nothing to do; use -s, -t, -a or -d")
    return options


def _server_ids(text: str) -> list[str]:
    return [server_id(part.strip()) for part in text.split(",")]


async def reconfigure(client: AdminClient, screen: Screen, options: argparse.Namespace) -> int:
    """
    Perform the steps that `options` ask for, with the same output wording as raftcore's script. Return the exit status.
    """
    if options.show_servers:
        members = (await client.members())["members"]
        screen.line(f"server address list: {','.join(member['server_id'] for member in members)}")
    if options.plan:
        return await _plan(client, screen, options)
    for step in steps(client, options):
        screen.line(f"request the leader[{client.last_asked}] to {step.what}")
        try:
            answer = await step.request()
        except TxraftError as error:
            problem = problem_in(error)
            screen.line(f"failed to {step.what}: {problem.kind.original}")
            screen.failed(error)
            return 1
        for note in answer.get("notes", ()):
            screen.line(tables.printable(note))
        screen.line("succeed")
    return 0


async def _plan(client: AdminClient, screen: Screen, options: argparse.Namespace) -> int:
    """Do a dry run of the transfer, then one of all membership changes together. Return the exit status."""
    status = 0
    if options.target_server:
        status |= await plan_transfer(client, screen, options.target_server)
    if options.add_servers or options.del_servers:
        status |= await plan_change(screen, client.plan(add=options.add_servers, remove=options.del_servers))
    return status


@attrs.frozen
class Step:
    """One change to the cluster: `what` describes it in raftcore's wording, and `request` performs it."""

    what: str
    request: Callable[[], Deferred[Answer]]


def steps(client: AdminClient, options: argparse.Namespace) -> list[Step]:
    """Return the changes that `options` ask for, in raftcore's order."""
    targets = [options.target_server] if options.target_server else []
    transfers = [Step(f"transfer leadership to server {each}", partial(client.transfer, each)) for each in targets]
    adds = [Step(f"add server {each}", partial(client.add, [each])) for each in options.add_servers]
    removes = [Step(f"delete server {each}", partial(client.remove, [each])) for each in options.del_servers]
    return transfers + adds + removes


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the console script `reconfigure`. Return the exit status: 0 success, 1 failure, 2 wrong command line."""
    return run_script("reconfigure", lambda: _run(parse(arguments)))


def _run(options: argparse.Namespace) -> int:
    return connection.run(options, lambda client, screen: reconfigure(client, screen, options))


if __name__ == "__main__":
    sys.exit(main())
