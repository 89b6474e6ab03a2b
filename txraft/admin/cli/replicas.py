"""
`raftctl check`, `rebuild` and `migrate`: compare the servers' states, replace a state that differs, or retry a failed
migration.
"""

from __future__ import annotations

import argparse

from txraft.admin import tables
from txraft.admin.cli import connection
from txraft.admin.cli.connection import server_id
from txraft.admin.cli.screen import Screen
from txraft.admin.client.admin_client import AdminClient

EXIT_STATUS = {"equal": 0, "not checked": 1, "differs": 3}
_EXIT_HELP = "Exit status: 0 all states are equal, 3 they differ, 1 not all could be compared, 2 wrong command line."


def add_check_arguments(parser: argparse.ArgumentParser) -> None:
    parser.description = (
        "Compare the states of all members now. The cluster does so by itself after writes, but rarely if the state is "
        "large. Clients are served meanwhile."
    )
    parser.epilog = _EXIT_HELP
    connection.add_arguments(parser)


def add_rebuild_arguments(parser: argparse.ArgumentParser) -> None:
    parser.description = (
        "Repair a server whose state differs: give it the majority's state, and compare again. The server keeps "
        "running, and keeps its old state in before-rebuild-INDEX in its snapshot directory. If you need --keep, use "
        "it before you restart any server, since a restart can change its state."
    )
    parser.epilog = _EXIT_HELP
    parser.add_argument("target", type=server_id, metavar="SERVER", help="the server whose state is replaced")
    parser.add_argument(
        "--keep",
        action="store_true",
        help="if no majority agrees: keep the state of SERVER, and rebuild all other servers",
    )
    parser.add_argument("--force", action="store_true", help="with --keep: even if SERVER is quarantined")
    connection.add_arguments(parser)


def add_migrate_arguments(parser: argparse.ArgumentParser) -> None:
    parser.description = (
        "Try a failed migration again with the same code, after you have removed the cause. New or corrected code "
        "doesn't need this: its migration begins once all members have it."
    )
    connection.add_arguments(parser)


def migrate(options: argparse.Namespace) -> int:
    async def work(client: AdminClient, screen: Screen) -> int:
        answer = await client.migrate()
        text = f"The servers are retrying the {answer['migration']}. `raftctl why` shows the progress."
        screen.answer(answer, [tables.printable(text)])
        return 0

    return connection.run(options, work)


def check(options: argparse.Namespace) -> int:
    return connection.run(options, _check)


def rebuild(options: argparse.Namespace) -> int:

    async def work(client: AdminClient, screen: Screen) -> int:
        await client.rebuild(options.target, options.keep, options.force)
        return await _check(client, screen)

    return connection.run(options, work)


async def _check(client: AdminClient, screen: Screen) -> int:
    answer = await client.check()
    comparison = answer["comparison"]
    lines = [f"Replicas: {tables.comparison(comparison)}.", *answer["alarms"]]
    screen.answer(answer, [*map(tables.printable, lines)])
    return EXIT_STATUS.get(comparison["result"], 1)
