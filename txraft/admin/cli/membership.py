"""
`raftctl bootstrap`, `add`, `remove`, `replace`, `move`, `cancel` and `transfer`: change the members or the leader.
"""

from __future__ import annotations

import argparse
import contextlib
from collections.abc import Callable, Sequence
from typing import Any

from twisted.internet.defer import Deferred

from txraft.admin import tables
from txraft.admin.cli import connection
from txraft.admin.cli.connection import server_id
from txraft.admin.cli.screen import Screen
from txraft.admin.client.admin_client import AdminClient
from txraft.admin.client.asking import Answer
from txraft.errors import TxraftError
from txraft.formats.sentences import LINKED
from txraft.net.addresses import format_address, parse_address

_SERVER_HELP = "host[:rpc_port], the address for other servers (default port: the leader's)"


def add_bootstrap_arguments(parser: argparse.ArgumentParser) -> None:
    parser.description = (
        "Start a new, empty cluster without waiting for all the servers listed under `servers` in raft.conf. The "
        "missing servers are left out; add them later. Use this on one server only, and never for a cluster that has "
        "had data: a missing server may still have it."
    )
    parser.epilog = "Example: raftctl bootstrap --config raft.conf"
    connection.add_arguments(parser)


def add_add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.description = (
        "Add servers to the cluster, and wait until they are members. A new server gets no vote until it has caught up "
        "with the log. If it can't catch up, the members stay unchanged."
    )
    parser.epilog = "Example: raftctl add 10.0.0.2 10.0.0.3 --config raft.conf"
    parser.add_argument("servers", type=server_id, nargs="+", metavar="SERVER", help=_SERVER_HELP)
    parser.add_argument(
        "--learner",
        action="store_true",
        help="add them without a vote; a server that is a voter becomes a learner (default: add voters)",
    )
    _add_common(parser)


def add_remove_arguments(parser: argparse.ArgumentParser) -> None:
    parser.description = (
        "Remove servers from the cluster, and wait until that is committed. The leader can be removed, too, and the "
        "servers may be down. Removed servers keep running; stop them afterwards."
    )
    parser.epilog = "Example: raftctl remove 10.0.0.3 --config raft.conf"
    parser.add_argument("servers", type=server_id, nargs="+", metavar="SERVER", help=_SERVER_HELP)
    _add_common(parser)


def add_replace_arguments(parser: argparse.ArgumentParser) -> None:
    parser.description = (
        "Replace servers with new ones in a single change. The old servers may be down. Each new server becomes a "
        "voter or a learner, like the old one. It gets no vote until it has caught up."
    )
    parser.epilog = "Example: raftctl replace 10.0.0.3 10.0.0.4 --config raft.conf"
    parser.add_argument(
        "servers", type=server_id, nargs="+", action=_Pairs, metavar="OLD NEW", help=f"pairs of servers: {_SERVER_HELP}"
    )
    _add_common(parser)


def add_move_arguments(parser: argparse.ArgumentParser) -> None:
    parser.description = (
        "Tell the cluster that a member has a new address. The member keeps its data, its id and its role. Its own "
        "raft.conf needs the line server_id=SERVER."
    )
    parser.epilog = "Example: raftctl move 10.0.0.3 10.0.0.9 --config raft.conf"
    parser.add_argument(
        "servers",
        type=server_id,
        nargs="+",
        action=_Pairs,
        metavar="SERVER ADDRESS",
        help=f"pairs of a member's id, as `raftctl members` shows it, and its new address: {_SERVER_HELP}",
    )
    _add_common(parser)


def add_cancel_arguments(parser: argparse.ArgumentParser) -> None:
    parser.description = (
        "Cancel a change whose new servers are still catching up, such as after a mistyped address. The members stay "
        "as they were. Once the new servers have caught up, it is too late."
    )
    connection.add_arguments(parser)


def add_transfer_arguments(parser: argparse.ArgumentParser) -> None:
    parser.description = (
        "Transfer the leadership to another voter, and wait until it leads. New writes wait meanwhile; pending writes "
        "may get an unknown outcome. A leader that you stop cleanly does this by itself."
    )
    parser.epilog = "Example: raftctl transfer 10.0.0.2 --config raft.conf"
    parser.add_argument("target", type=server_id, metavar="SERVER", help=f"the new leader: {_SERVER_HELP}")
    _add_common(parser)


def _add_common(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--plan",
        action="store_true",
        help="dry run: change nothing, and show what the change would do; exit status 1 if it would fail now",
    )
    connection.add_arguments(parser)


class _Pairs(argparse.Action):
    """
    An argparse action that turns pairs of arguments into a dict, and rejects a duplicate key or an unpaired argument.
    """

    def __call__(self, parser: argparse.ArgumentParser, namespace: argparse.Namespace, values: Any, *_: Any) -> None:
        if len(values) % 2:
            parser.error(f"expected pairs, {self.metavar}, but {values[-1]!r} has no partner")
        pairs = dict(zip(values[::2], values[1::2], strict=True))
        if len(pairs) * 2 < len(values):
            twice = next(server for server in values[::2] if values[::2].count(server) > 1)
            parser.error(f"{twice!r} is named twice; name each server once")
        setattr(namespace, self.dest, pairs)


def bootstrap(options: argparse.Namespace) -> int:
    return connection.run(options, lambda client, screen: change(client, screen, client.bootstrap()))


def add(options: argparse.Namespace) -> int:
    planned = {"learners" if options.learner else "add": options.servers}
    return _run(options, lambda client: client.add(options.servers, options.learner), **planned)


def remove(options: argparse.Namespace) -> int:
    return _run(options, lambda client: client.remove(options.servers), remove=options.servers)


def replace(options: argparse.Namespace) -> int:
    return _run(options, lambda client: client.replace(options.servers), replace=options.servers)


def move(options: argparse.Namespace) -> int:
    return _run(options, lambda client: client.move(options.servers), move=options.servers)


def cancel(options: argparse.Namespace) -> int:
    return connection.run(options, lambda client, screen: change(client, screen, client.cancel()))


def transfer(options: argparse.Namespace) -> int:
    if options.plan:
        return connection.run(options, lambda client, screen: plan_transfer(client, screen, options.target))
    return connection.run(options, lambda client, screen: change(client, screen, client.transfer(options.target)))


def _run(options: argparse.Namespace, request: Callable[[AdminClient], Deferred[Answer]], **planned: Any) -> int:
    """
    Run the membership change `request`. With `--plan`, do a dry run instead, passing `planned` to `AdminClient.plan`.
    """
    if options.plan:
        return connection.run(options, lambda client, screen: plan_change(screen, client.plan(**planned)))
    return connection.run(options, lambda client, screen: change(client, screen, request(client)))


async def change(client: AdminClient, screen: Screen, pending: Deferred[Answer]) -> int:
    """Wait for a pending change, and print the resulting members. Return the exit status."""
    answer = await pending
    members = answer["members"]
    if any(member["lag"] is None for member in members):
        # The server that made the change has removed itself or stepped down. It no longer knows the other members' lag,
        # so ask the new leader.
        with contextlib.suppress(TxraftError):
            members = (await client.members())["members"]
    done = "These are the members now:" if answer.get("notes") else "Done. These are the members now:"
    screen.answer(answer, [*tables.remarks(answer), done, "", *tables.members(members)])
    return 0


async def plan_change(screen: Screen, pending: Deferred[Answer]) -> int:
    """Show the result of a dry run. Return the exit status: 0 if the change would work now, else 1."""
    answer = await pending
    screen.answer(answer, tables.plan(answer))
    is_reachable = all(server["is_reachable"] for server in answer["servers"])
    return 0 if is_reachable and answer["is_quorum_left"] and not answer["refusal"] else 1


async def plan_transfer(client: AdminClient, screen: Screen, target: str) -> int:
    """Show what a leadership transfer to `target` would do. Return the exit status: 0 if it would work now, else 1."""
    members = (await client.members())["members"]
    leader_id = next((member["server_id"] for member in members if member["is_leader"]), None)
    refusal, lag, target_id = None, None, target
    if leader_id is None:
        refusal = "no leader is known"
    else:
        target_id = format_address(*parse_address(target, parse_address(leader_id, None)[1]))
        member = next((member for member in members if member["server_id"] == target_id), None)
        refusal, lag = _obstacle(member, target_id), member and member["lag"]
        if refusal is None and target_id != leader_id:
            refusal = _why_would_step_down(members, target_id, await client.status())
    answer = {"leader_id": leader_id, "target": target_id, "lag": lag, "refusal": refusal}
    screen.answer(answer, _transfer_lines(answer))
    return 0 if refusal is None else 1


def _obstacle(member: Answer | None, target_id: str) -> str | None:
    """Return why the server can't become the leader now, or None if it can. `member` is None if it isn't a member."""
    if member is None:
        return f"{target_id} is not a member of this cluster"
    if member["role"] != "voter":
        return f"{target_id} is not a voter; its role is {member['role']}"
    if member["lag"] is None:
        return "the leader does not answer"
    if member["link"] not in LINKED:
        return f"the leader cannot reach {target_id}: {member['link']}"
    if member["is_silent"]:
        return f"{target_id} has not answered the leader for {member['silent_s']:.1f} s"
    return None


def _why_would_step_down(members: Sequence[Answer], target_id: str, status: Answer) -> str | None:
    """Return why the target would immediately give up leadership again, or None if it wouldn't."""
    has_active_code = {each["server_id"]: each["has_active_code"] for each in members if each["role"] == "voter"}
    if target_id in status["comparison"]["quarantined"]:
        return f"{target_id} is quarantined, so it would give the leadership straight back"
    if has_active_code[target_id] is False and any(has_active_code.values()):
        return f"{target_id} is on standby, so it would give the leadership straight back"
    return None


def _transfer_lines(answer: Answer) -> list[str]:
    if answer["leader_id"] == answer["target"]:
        return [tables.printable(f"{answer['target']} is already the leader: nothing would change.")]
    lines = [
        f"The leadership would go from {answer['leader_id'] or '(no leader)'} to {answer['target']}.",
        "The members would not change.",
    ]
    if answer["lag"]:
        lines.append(f"{answer['target']} lacks {answer['lag']:,} entries, and would catch up first.")
    if answer["refusal"]:
        lines.append(f"REFUSED: {answer['refusal']}.")
    return [tables.printable(line) for line in lines]
