"""`raftctl user`: the users of the cluster, their passwords and their rights."""

from __future__ import annotations

import argparse
from typing import Any

from txraft.admin import tables
from txraft.admin.cli import connection
from txraft.admin.cli.manhole_password import ask_password
from txraft.admin.cli.mistakes import checking_usage
from txraft.admin.cli.screen import Screen
from txraft.admin.client.admin_client import AdminClient
from txraft.admin.client.asking import Answer
from txraft.sessions.passwords import PasswordHash, check_user
from txraft.sessions.users import DEFAULT

_FIRST_USER = (
    "From now on, clients that don't log in are refused. To let them in as before, run `raftctl user {action} default "
    "--no-password`."
)


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.description = (
        "Manage the users of the cluster. Once there is a user, all clients have to log in, on every server."
    )
    parser.epilog = "Example: raftctl user add alice --read-only --config raft.conf"
    actions = parser.add_subparsers(dest="action", metavar="ACTION", required=True)
    connection.add_arguments(actions.add_parser("list", help="list the users", description="List the users."))
    _add_action(
        actions,
        "add",
        "add a user",
        "The command asks for the password twice. If standard input is not a terminal, the first line is the password.",
    )
    change = _add_action(
        actions,
        "change",
        "change a user's password or rights",
        "Change a user's password or rights. Other settings stay.",
    )
    change.add_argument("--password", action="store_true", help="ask for a new password")
    remove = actions.add_parser("remove", help="remove a user", description="Remove a user, and close its connections.")
    remove.add_argument("name", metavar="USER")
    remove.add_argument("--last", action="store_true", help="allow removing the last user, which lets all clients in")
    connection.add_arguments(remove)


def _add_action(actions: Any, name: str, summary: str, description: str) -> argparse.ArgumentParser:
    parser: argparse.ArgumentParser = actions.add_parser(name, help=summary, description=description)
    parser.add_argument("name", metavar="USER", help="1 to 64 characters from A-Z a-z 0-9 _ . -")
    rights = parser.add_mutually_exclusive_group()
    rights.add_argument("--read-only", dest="may_write", action="store_false", default=None, help="allow no changes")
    rights.add_argument("--read-write", dest="may_write", action="store_true", help="allow changes (default for add)")
    parser.add_argument(
        "--scripts",
        dest="may_run_scripts",
        action=argparse.BooleanOptionalAction,
        help="allow Lua scripts (default for add), or deny them",
    )
    parser.add_argument(
        "--keys", dest="prefix", metavar="PREFIX", help="allow only keys with this prefix; '' allows all keys"
    )
    parser.add_argument(
        "--no-password",
        action="store_true",
        help="only for the user `default`: clients that don't log in have the rights of this user",
    )
    connection.add_arguments(parser)
    return parser


def run(options: argparse.Namespace) -> int:
    if options.action == "list":
        return connection.run(options, _list)
    with checking_usage():
        check_user(options.name)
        body = _body(options)
    return connection.run(options, lambda client, screen: change(client, screen, options.action, body))


async def change(client: AdminClient, screen: Screen, action: str, body: Answer) -> int:
    """Add, change or remove a user, and show the result. Return the exit status."""
    answer = await client.change_user(action, body)
    users = answer["users"]
    note = []
    if action == "add" and len(users) == 1 and users[0]["has_password"]:
        note = ["", _FIRST_USER.format(action="change" if body["name"] == DEFAULT else "add")]
    screen.answer(answer, ["Done. These are the users now:", "", *_lines(answer), *note])
    return 0


def _body(options: argparse.Namespace) -> Answer:
    """
    Build the request body for the admin port. It contains the password's hash, never the password.

    :raises ValueError: the new password or key prefix is invalid, or there is nothing to change.
    """
    if options.action == "remove":
        return {"name": options.name, "last": options.last}
    if (options.prefix or "").endswith("*"):
        raise ValueError(f"--keys takes a key prefix, not a pattern; use --keys '{options.prefix[:-1]}'")
    given = {"may_write": options.may_write, "prefix": options.prefix, "may_run_scripts": options.may_run_scripts}
    if options.no_password:
        given["password"] = ""
    elif options.action == "add" or options.password:
        given["password"] = str(PasswordHash.of(ask_password(options.name)))
    body = {name: value for name, value in given.items() if value is not None}
    if not body:
        raise ValueError(
            "nothing to change; use --password, --read-only, --read-write, --scripts, --no-scripts or --keys"
        )
    return {"name": options.name, **body}


async def _list(client: AdminClient, screen: Screen) -> int:
    answer = await client.users()
    screen.answer(answer, _lines(answer))
    return 0


def _lines(answer: Answer) -> list[str]:
    if not answer["users"]:
        return ["There are no users, so every client that a server admits can do everything."]
    rows = [
        (
            user["name"],
            ("read and write" if user["may_write"] else "read")
            + ("" if user.get("may_run_scripts", True) else ", no scripts"),
            f"{user['prefix']}*" if user["prefix"] else "all",
            "yes" if user["has_password"] else "none",
        )
        for user in answer["users"]
    ]
    return tables.table(("user", "rights", "keys", "password"), rows)
