"""Command dispatch on the Redis port: local command handlers, COMMAND, error replies, and queueing after MULTI."""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from typing import Any

import attrs

from txraft.kv.server import connection, transactions
from txraft.kv.server.connection import WRONG_DATABASE, Session, missing_command, unknown_subcommand
from txraft.kv.server.info import cluster, config, info, mode_of_cluster_clients, role, time_, wait
from txraft.kv.server.notifications import psubscribe, punsubscribe, subscribe, unsubscribe
from txraft.kv.server.transactions import Transaction, is_script_query, sources_in
from txraft.kv.store import scripts
from txraft.kv.store.calls import COUNTED_KEYS
from txraft.kv.store.commands import MAX_ARGUMENTS, TABLE, Arguments, Command, Kind, WrongRequest, find_command
from txraft.kv.store.entries import Op
from txraft.kv.store.machine import KeyValueMachine
from txraft.kv.store.values import Refused, Status, parse_integer, printable, wrong_arity
from txraft.kv.store.versions import VERSION

SCRIPTS_ARE_OFF = Refused(b"ERR scripts are switched off on this server (kv_scripts=no)")


def wrong_count(session: Session, command: Command, count: int) -> Refused:
    """
    Return the error for a wrong number of arguments.

    For SELECT, also block the session's later commands. For EXEC, also discard the transaction.
    """
    if command.name == "select":
        session.block = WRONG_DATABASE
    if command.name == "exec":
        session.transaction, session.watched = None, {}
        return Refused(b"EXECABORT Transaction discarded because of: wrong number of arguments for 'exec' command")
    if count <= MAX_ARGUMENTS:
        return wrong_arity(command.name)
    return Refused(
        b"ERR %b with %d arguments is too long; use several requests of at most %d"
        % (command.name.upper().encode(), count - 1, MAX_ARGUMENTS - 1)
    )


def unknown_command(arguments: Arguments) -> Refused:
    """Return Redis's error for an unknown command. Like Redis, it shows at most about 128 bytes of the arguments."""
    shown = b""
    for argument in arguments[1:]:
        if len(shown) >= 128:
            break
        shown += b"'%b' " % printable(argument[: 128 - len(shown)])
    name = printable(arguments[0][:128])
    return Refused(b"ERR unknown command '%b', with args beginning with: %b" % (name, shown))


def queue_command(session: Session, arguments: Arguments) -> object:
    """Queue a command received after MULTI, and return its reply. Return None if it must run now, as EXEC must."""
    transaction, command = session.transaction, find_command(arguments[0])
    assert transaction is not None
    if command is None:
        transaction.is_broken = True
        return missing_command(session, arguments[0]) or unknown_command(arguments)
    if len(arguments) not in command.counts:
        transaction.is_broken = True
        return wrong_count(session, command, len(arguments))
    if command.name in ("multi", "exec", "discard", "watch", "quit", "reset"):
        return None
    if command.name.endswith("subscribe"):
        transaction.is_broken = True
        return Refused(b"ERR %b is not supported in a transaction" % arguments[0].upper())
    if command.kind is Kind.SEARCH:
        transaction.is_broken = True
        return Refused(b"ERR %b may take long, so it is not supported in a transaction" % arguments[0].upper())
    refused = (_queue_local if command.kind is Kind.LOCAL else _queue_request)(session, transaction, command, arguments)
    transaction.is_broken |= refused is not None
    return refused or Status(b"QUEUED")


def _queue_local(session: Session, transaction: Transaction, command: Command, arguments: Arguments) -> object:
    """Queue a locally answered command. Return the error if it aborts the transaction, and otherwise None."""
    draft = transaction.draft = transaction.draft or attrs.evolve(session)
    result: Any = LOCAL[command.name](draft, arguments)
    if command.name == "command" and len(arguments) > 1:
        result = result()
    if draft.block is not None or draft.is_closing:
        session.block, session.is_closing = draft.block, draft.is_closing
        return result
    if _is_about_subcommand(result):
        return result
    transaction.add_result(result)
    return None


_EMPTY_MACHINE = KeyValueMachine()
_EMPTY_MACHINE.apply(1, [bytes([Op.UPGRADE, VERSION])], 0)


def _queue_request(session: Session, transaction: Transaction, command: Command, arguments: Arguments) -> object:
    """Queue a command for the state machine. Return the error if it aborts the transaction."""
    name, user = command.name, session.limits.user
    if name in scripts.NAMES and not session.context.allows_scripts:
        return SCRIPTS_ARE_OFF
    if name == "script" and (refused := scripts.wrong_subcommand(arguments[1:])):
        return refused
    try:
        request = command.handler(session.limits, arguments)
    except WrongRequest as error:
        # In Redis, too, a wrong argument only fails its own command.
        transaction.add_result(error.reply)
        return None
    if name in ("memory", "object") and _is_about_subcommand(result := _EMPTY_MACHINE.query(request)):
        return result
    # For a read-only user, the transaction stays a query even if it contains SCRIPT LOAD, so that its scripts don't run
    # in the log.
    if is_script_query(user, name) or (name == "script" and not user.may_write):
        transaction.add_script(request, sources_in(name, arguments))
    else:
        transaction.add_request(command.kind is Kind.WRITE, request)
    return None


def _is_about_subcommand(result: object) -> bool:
    """Return whether `result` is the error for an unknown subcommand, or for a subcommand's wrong argument count."""
    return isinstance(result, Refused) and _SUBCOMMAND_ERROR.match(result.text) is not None


_SUBCOMMAND_ERROR = re.compile(rb"ERR (?:unknown subcommand|wrong number of arguments for '\w+\|)")


def _command(session: Session, arguments: Arguments) -> object:
    return lambda: _describe_table(arguments)


def _describe_table(arguments: Arguments) -> object:
    """COMMAND [COUNT | LIST | DOCS [name...] | INFO [name...] | GETKEYS command [argument...]]."""
    if len(arguments) == 1:
        return [_described(command) for command in TABLE]
    subcommand, names = arguments[1].upper(), arguments[2:]
    if subcommand == b"GETKEYS":
        return _keys_of_request(names) if len(names) > 1 else wrong_arity("command|getkeys")
    if subcommand == b"INFO":
        wanted = map(find_command, names) if names else TABLE
        return [_described(command) if command else None for command in wanted]
    if subcommand == b"DOCS":
        found = map(find_command, names) if names else TABLE
        return {command.name.encode(): {b"group": b"txraft"} for command in found if command}
    if subcommand not in (b"COUNT", b"LIST"):
        return unknown_subcommand(arguments)
    if names:
        return wrong_arity(f"command|{subcommand.decode().lower()}")
    return len(TABLE) if subcommand == b"COUNT" else [command.name.encode() for command in TABLE]


def _keys_of_request(arguments: Arguments) -> object:
    command = find_command(arguments[0])
    if command is None:
        return Refused(b"ERR Invalid command specified")
    is_script = command.name.startswith("eval")
    if not command.keys[0] and not is_script:
        return Refused(b"ERR The command has no key arguments")
    if len(arguments) not in command.counts:
        return Refused(b"ERR Invalid number of arguments specified for command")
    if is_script:
        count = parse_integer(arguments[2]) or 0
        return list(arguments[3 : 3 + count]) if 0 <= count <= len(arguments) - 3 else []
    return list(command.keys_in(arguments)) or Refused(b"ERR Invalid arguments specified for command")


def _described(command: Command) -> Sequence[object]:
    flags = _FLAGS[command.kind]
    keys = command.keys
    if keys == COUNTED_KEYS:
        flags, keys = [*flags, b"movablekeys"], (0, 0, 0)
    words = [Status(flag) for flag in flags]
    return [command.name.encode(), command.arity, words, *keys, [], [], [], []]


_FLAGS = {
    Kind.WRITE: [b"write", b"denyoom"],
    Kind.READ: [b"readonly"],
    Kind.SEARCH: [b"readonly"],
    Kind.LOCAL: [b"fast"],
}

LOCAL: dict[str, Callable[[Session, Arguments], object]] = {
    "acl": connection.acl,
    "asking": mode_of_cluster_clients,
    "auth": connection.auth,
    "client": connection.client,
    "cluster": cluster,
    "command": _command,
    "config": config,
    "discard": transactions.discard,
    "echo": connection.echo,
    "exec": transactions.exec_,
    "hello": connection.hello,
    "info": info,
    "multi": transactions.multi,
    "ping": connection.ping,
    "psubscribe": psubscribe,
    "punsubscribe": punsubscribe,
    "quit": connection.quit_,
    "readonly": mode_of_cluster_clients,
    "readwrite": mode_of_cluster_clients,
    "reset": connection.reset,
    "role": role,
    "select": connection.select,
    "subscribe": subscribe,
    "time": time_,
    "unsubscribe": unsubscribe,
    "unwatch": transactions.unwatch,
    "wait": wait,
    "watch": transactions.watch,
}
"""The handler of each `Kind.LOCAL` command, by name. A handler returns the command's result."""
