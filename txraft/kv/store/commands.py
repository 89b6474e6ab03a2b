"""
The Redis commands. `COMMANDS` is the table of them.

A command that reads or changes keys is checked here, then encoded for the state machine. To add one, write a function
that encodes it and a line in the table. If it needs a new `Op` or `Query`, add that to `txraft.kv.store.machine`.
Commands about the connection are in `txraft.kv.server.connection`, and those about the server in
`txraft.kv.server.info`. Most commands need none of this, because the state machine knows them by name, see
`txraft.kv.store.calls`. Error messages that Redis has, too, are Redis's own.

Scripts use this table, too, on every server. So a change of a command needs a new version of the state machine, see
`txraft.kv.store.scripts`.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from enum import Enum
from typing import Any

import attrs

from txraft.kv.server.connection import (
    WRONG_DATABASE,
    Arguments,
    Limits,
    Session,
    WrongRequest,
    acl,
    auth,
    check_key,
    check_keys,
    check_value,
    client,
    echo,
    hello,
    missing_command,
    ping,
    quit_,
    reset,
    select,
    unknown_subcommand,
)
from txraft.kv.server.info import cluster, config, info, mode_of_cluster_clients, role, time_, wait
from txraft.kv.server.notifications import psubscribe, punsubscribe, subscribe, unsubscribe
from txraft.kv.store import expiry, hashes, objects, scripts, sets, sorted_sets, strings
from txraft.kv.store.calls import COUNTED_KEYS, Access, Call, CallRefused, Given, check_cursor, counts_of
from txraft.kv.store.fields import pack_fields
from txraft.kv.store.glob import MAX_PATTERN_BYTES
from txraft.kv.store.machine import (
    GET_PREFIX,
    KeyValueMachine,
    Op,
    Query,
    SetFlag,
    pack_append,
    pack_increment,
    pack_keyed,
    pack_scan,
    pack_set,
    pack_set_expiring,
    pack_set_with,
)
from txraft.kv.store.transactions import Transaction, discard, exec_, is_script_query, multi, sources_in, unwatch, watch
from txraft.kv.store.values import (
    MIN_INTEGER,
    NOT_AN_INTEGER,
    SYNTAX_ERROR,
    Refused,
    Status,
    parse_integer,
    printable,
    wrong_arity,
)
from txraft.kv.store.versions import VERSION

_MAX_COUNT = 2**32 - 1

SCRIPTS_ARE_OFF = Refused(b"ERR scripts are switched off on this server (kv_scripts=no)")

MAX_ARGUMENTS = 20_001
"""The most arguments of a command, including its name. More would take longer than the time between two heartbeats."""


class Kind(Enum):
    """How a request is carried out."""

    WRITE = "write"
    """Proposed to the cluster."""
    READ = "read"
    """Answered by the leader's state machine, after the leader has confirmed that it still leads."""
    SEARCH = "search"
    """A read that looks at many keys. It runs in slices, and each request alone."""
    LOCAL = "local"
    """Answered by this server alone, unless the result is an `InOrder`."""
    IN_ORDER = "in order"
    """Proposed when all earlier requests of the connection are answered. See `InOrder`."""


@attrs.frozen
class Command:
    """
    One Redis command.

    `arity` is the number of arguments, including the name. As in Redis, -3 means 3 or more. `keys` says which arguments
    are keys, as (first, last, step), like the answer to COMMAND. For a local command, `handler(session, arguments)`
    returns the result. For others, `handler(limits, arguments)` returns the bytes for the state machine, or raises
    `WrongRequest`. `arguments` always include the name. `counts` has the valid numbers of arguments. `since`
    is the first version of the machine in which scripts know the command.
    """

    name: str
    arity: int
    kind: Kind
    handler: Callable[[Any, Arguments], Any]
    keys: tuple[int, int, int] = (0, 0, 0)
    since: int = 2
    counts: range = attrs.field(init=False)

    @counts.default
    def _counts(self) -> range:
        return counts_of(self.arity, MAX_ARGUMENTS)

    def keys_in(self, arguments: Arguments) -> Arguments:
        """Return the keys of a request with a valid number of arguments."""
        first, last, step = self.keys
        if self.keys == COUNTED_KEYS:
            count = parse_integer(arguments[first - 1]) or 0
            return arguments[first : first + count] if 0 < count <= len(arguments) - first else ()
        return arguments[first : last + 1 or None : step] if first else ()


def find_command(name: bytes, version: int = VERSION) -> Command | None:
    """Return the command with this name, or None if that version lacks it. Upper and lower case are the same."""
    command = COMMANDS.get(name) or COMMANDS.get(name.upper())
    return command if command is not None and command.since <= version else None


def wrong_count(session: Session, command: Command, count: int) -> Refused:
    """Return the error for a number of arguments that isn't in `command.counts`."""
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
    """Return the reply to a command after MULTI, or None if it must be carried out now, such as EXEC."""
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
    """Queue a command that this server answers alone. Return the error if it aborts the transaction."""
    draft = transaction.draft = transaction.draft or attrs.evolve(session)
    result = command.handler(draft, arguments)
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
    # For a user that may only read, not even SCRIPT LOAD takes the transaction's scripts into the log.
    if is_script_query(user, name) or (name == "script" and not user.may_write):
        transaction.add_script(request, sources_in(name, arguments))
    else:
        transaction.add_request(command.kind is Kind.WRITE, request)
    return None


def _is_about_subcommand(result: object) -> bool:
    """Return whether `result` is the error for an unknown subcommand, or for its number of arguments."""
    return isinstance(result, Refused) and _SUBCOMMAND_ERROR.match(result.text) is not None


_SUBCOMMAND_ERROR = re.compile(rb"ERR (?:unknown subcommand|wrong number of arguments for '\w+\|)")


def _integer(text: bytes) -> int:
    number = parse_integer(text)
    if number is None:
        raise WrongRequest(NOT_AN_INTEGER)
    return number


def _get(limits: Limits, arguments: Arguments) -> bytes:
    key = arguments[1]
    return GET_PREFIX + (key if len(key) <= limits.key_bytes else check_key(limits, key))


def _of_key(ask: Query) -> Callable[[Limits, Arguments], bytes]:
    return lambda limits, arguments: bytes([ask]) + check_key(limits, arguments[1])


def _of_keys(op: Op | Query) -> Callable[[Limits, Arguments], bytes]:
    return lambda limits, arguments: pack_fields(op, check_keys(limits, arguments[1:]))


def _set(limits: Limits, arguments: Arguments) -> bytes:
    key, value = arguments[1], arguments[2]
    if len(key) > limits.key_bytes or len(value) > limits.value_bytes:
        check_key(limits, key)
        check_value(limits, value)
    if len(arguments) == 3:
        return pack_set(key, value)
    expires_ms = _expires_ms(arguments[3], arguments[4]) if len(arguments) == 5 else 0
    return pack_set_expiring(key, value, expires_ms) if expires_ms else _set_with_options(limits, arguments)


_SCALES = {b"EX": 1000, b"ex": 1000, b"PX": 1, b"px": 1}


def _expires_ms(unit: bytes, amount: bytes) -> int:
    """Return after how many ms a key expires, or 0 if that needs a closer look."""
    scale = _SCALES.get(unit, 0)
    return scale * int(amount) if scale and len(amount) < 15 and amount.isdigit() and amount[0] != 0x30 else 0


def _setex(call: Call, unit: bytes) -> Callable[[Limits, Arguments], bytes]:
    def encode(limits: Limits, arguments: Arguments) -> bytes:
        _, key, amount, value = arguments
        check_key(limits, key)
        check_value(limits, value)
        expires_ms = _expires_ms(unit, amount)
        if expires_ms:
            return pack_set_expiring(key, value, expires_ms)
        return pack_fields(Op.CALL, [call.name.encode(), *arguments[1:]])

    return encode


_FLAGS_OF = {b"": SetFlag(0), b"NX": SetFlag.IF_ABSENT, b"XX": SetFlag.IF_PRESENT}


def _set_with_options(limits: Limits, arguments: Arguments) -> bytes:
    try:
        options = expiry.parse_options(arguments[3:])
    except CallRefused as error:
        raise WrongRequest(error.reply) from error
    flags = _FLAGS_OF.get(options.condition)
    if flags is None or options.unit:
        check_value(limits, options.other)
        return pack_fields(Op.CALL, [b"set if", *arguments[1:]])
    return pack_set_with(arguments[1], arguments[2], flags | (SetFlag.RETURN_OLD if options.returns_old else 0))


def _setnx(limits: Limits, arguments: Arguments) -> bytes:
    return pack_keyed(Op.SET_NEW, check_key(limits, arguments[1]), check_value(limits, arguments[2]))


def _mset(limits: Limits, arguments: Arguments) -> bytes:
    if len(arguments) % 2 == 0:
        raise WrongRequest(wrong_arity("mset"))
    check_keys(limits, arguments[1::2])
    check_value(limits, max(arguments[2::2], key=len))
    return pack_fields(Op.SET_MANY, arguments[1:])


def _increment(limits: Limits, arguments: Arguments) -> bytes:
    return pack_increment(check_key(limits, arguments[1]), 1)


def _increment_by(limits: Limits, arguments: Arguments) -> bytes:
    return pack_increment(check_key(limits, arguments[1]), _integer(arguments[2]))


def _decrement(limits: Limits, arguments: Arguments) -> bytes:
    return pack_increment(check_key(limits, arguments[1]), -1)


def _decrement_by(limits: Limits, arguments: Arguments) -> bytes:
    amount = _integer(arguments[2])
    if amount == MIN_INTEGER:
        raise WrongRequest(Refused(b"ERR decrement would overflow"))
    return pack_increment(check_key(limits, arguments[1]), -amount)


def _append(limits: Limits, arguments: Arguments) -> bytes:
    addition = check_value(limits, arguments[2])
    return pack_append(check_key(limits, arguments[1]), addition, limits.value_bytes)


def _flush(limits: Limits, arguments: Arguments) -> bytes:
    if len(arguments) > 2 or (len(arguments) == 2 and arguments[1].upper() not in (b"SYNC", b"ASYNC")):
        raise WrongRequest(SYNTAX_ERROR)
    return bytes([Op.FLUSH])


def _size(limits: Limits, arguments: Arguments) -> bytes:
    return bytes([Query.SIZE])


def _pattern(pattern: bytes) -> bytes:
    if len(pattern) > MAX_PATTERN_BYTES:
        raise WrongRequest(Refused(b"ERR pattern is longer than %d bytes" % MAX_PATTERN_BYTES))
    return pattern


def _keys(limits: Limits, arguments: Arguments) -> bytes:
    return bytes([Query.KEYS]) + _pattern(arguments[1])


def _scan(limits: Limits, arguments: Arguments) -> bytes:
    """SCAN cursor [MATCH pattern] [COUNT count] [TYPE type]"""
    try:
        cursor = check_cursor(arguments[1])
    except CallRefused as error:
        raise WrongRequest(error.reply) from error
    count, pattern, kind = 10, b"*", b""
    options = list(arguments[2:])
    while options:
        if len(options) < 2:
            raise WrongRequest(SYNTAX_ERROR)
        name, value = options.pop(0).upper(), options.pop(0)
        if name == b"COUNT":
            count = _integer(value)
        elif name == b"MATCH":
            pattern = _pattern(value)
        elif name == b"TYPE":
            kind = value.lower() or b"none"
        else:
            raise WrongRequest(SYNTAX_ERROR)
    if count < 1:
        raise WrongRequest(SYNTAX_ERROR)
    return pack_scan(cursor, min(count, _MAX_COUNT), pattern, kind)


def _command_of(call: Call) -> Command:
    """Return the command that the state machine knows by name."""
    op: Op | Query = Op.CALL if call.access is Access.WRITE else Query.CALL
    kind = Kind.WRITE if call.access is Access.WRITE else Kind.READ
    first, last, step = call.keys
    keys = slice(first, last + 1 or None, step or None)
    name = call.name.encode()

    def encode(limits: Limits, arguments: Arguments) -> bytes:
        check_keys(limits, arguments[keys])
        check_value(limits, max(arguments[1:], key=len, default=b""))
        if call.given is Given.NOTHING:
            return pack_fields(op, [name, *arguments[1:]])
        given = limits.draw_seed() if call.given is Given.SEED else b"%d" % limits.value_bytes
        if call.given is Given.CONTEXT:
            given = b"%d %d %b" % (limits.key_bytes, limits.value_bytes, limits.draw_seed().hex().encode())
            if limits.user.is_limited:
                given += b" %b%b" % (b"w" if limits.user.may_write else b"r", limits.user.prefix.hex().encode())
        return pack_fields(op, [name, given, *arguments[1:]])

    return Command(call.name, call.arity, kind, encode, call.keys, call.since)


def _command(session: Session, arguments: Arguments) -> object:
    return lambda: _describe_table(arguments)


def _describe_table(arguments: Arguments) -> object:
    """COMMAND [COUNT | LIST | DOCS [name...] | INFO [name...] | GETKEYS command [argument...]]."""
    if len(arguments) == 1:
        return [_described(command) for command in _TABLE]
    subcommand, names = arguments[1].upper(), arguments[2:]
    if subcommand == b"GETKEYS":
        return _keys_of_request(names) if len(names) > 1 else wrong_arity("command|getkeys")
    if subcommand == b"INFO":
        wanted = map(find_command, names) if names else _TABLE
        return [_described(command) if command else None for command in wanted]
    if subcommand == b"DOCS":
        found = map(find_command, names) if names else _TABLE
        return {command.name.encode(): {b"group": b"txraft"} for command in found if command}
    if subcommand not in (b"COUNT", b"LIST"):
        return unknown_subcommand(arguments)
    if names:
        return wrong_arity(f"command|{subcommand.decode().lower()}")
    return len(_TABLE) if subcommand == b"COUNT" else [command.name.encode() for command in _TABLE]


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

_ONE_KEY = (1, 1, 1)
_ALL_KEYS = (1, -1, 1)

_TABLE = (
    Command("acl", -2, Kind.LOCAL, acl),
    Command("append", 3, Kind.WRITE, _append, _ONE_KEY),
    Command("asking", 1, Kind.LOCAL, mode_of_cluster_clients),
    Command("auth", -2, Kind.LOCAL, auth),
    Command("client", -2, Kind.LOCAL, client),
    Command("cluster", -2, Kind.LOCAL, cluster),
    Command("command", -1, Kind.LOCAL, _command),
    Command("config", -2, Kind.LOCAL, config),
    Command("dbsize", 1, Kind.READ, _size),
    Command("decr", 2, Kind.WRITE, _decrement, _ONE_KEY),
    Command("decrby", 3, Kind.WRITE, _decrement_by, _ONE_KEY),
    Command("del", -2, Kind.WRITE, _of_keys(Op.DELETE), _ALL_KEYS),
    Command("discard", 1, Kind.LOCAL, discard),
    Command("echo", 2, Kind.LOCAL, echo),
    Command("exec", 1, Kind.LOCAL, exec_),
    Command("exists", -2, Kind.READ, _of_keys(Query.EXISTS), _ALL_KEYS),
    Command("flushall", -1, Kind.WRITE, _flush),
    Command("flushdb", -1, Kind.WRITE, _flush),
    Command("get", 2, Kind.READ, _get, _ONE_KEY),
    Command("hello", -1, Kind.LOCAL, hello),
    Command("incr", 2, Kind.WRITE, _increment, _ONE_KEY),
    Command("incrby", 3, Kind.WRITE, _increment_by, _ONE_KEY),
    Command("info", -1, Kind.LOCAL, info),
    Command("keys", 2, Kind.SEARCH, _keys),
    Command("mget", -2, Kind.READ, _of_keys(Query.GET_MANY), _ALL_KEYS),
    Command("mset", -3, Kind.WRITE, _mset, (1, -1, 2)),
    Command("multi", 1, Kind.LOCAL, multi),
    Command("ping", -1, Kind.LOCAL, ping),
    Command("psetex", 4, Kind.WRITE, _setex(expiry.PSETEX, b"PX"), _ONE_KEY),
    Command("psubscribe", -2, Kind.LOCAL, psubscribe),
    Command("punsubscribe", -1, Kind.LOCAL, punsubscribe),
    Command("quit", -1, Kind.LOCAL, quit_),
    Command("readonly", 1, Kind.LOCAL, mode_of_cluster_clients),
    Command("readwrite", 1, Kind.LOCAL, mode_of_cluster_clients),
    Command("reset", 1, Kind.LOCAL, reset),
    Command("role", 1, Kind.LOCAL, role),
    Command("scan", -2, Kind.SEARCH, _scan),
    Command("select", 2, Kind.LOCAL, select),
    Command("set", -3, Kind.WRITE, _set, _ONE_KEY),
    Command("setex", 4, Kind.WRITE, _setex(expiry.SETEX, b"EX"), _ONE_KEY),
    Command("setnx", 3, Kind.WRITE, _setnx, _ONE_KEY),
    Command("strlen", 2, Kind.READ, _of_key(Query.LENGTH), _ONE_KEY),
    Command("subscribe", -2, Kind.LOCAL, subscribe),
    Command("time", 1, Kind.LOCAL, time_),
    Command("touch", -2, Kind.READ, _of_keys(Query.EXISTS), _ALL_KEYS),
    Command("type", 2, Kind.READ, _of_key(Query.TYPE), _ONE_KEY),
    Command("unlink", -2, Kind.WRITE, _of_keys(Op.DELETE), _ALL_KEYS),
    Command("unsubscribe", -1, Kind.LOCAL, unsubscribe),
    Command("unwatch", 1, Kind.LOCAL, unwatch),
    Command("wait", 3, Kind.LOCAL, wait),
    Command("watch", -2, Kind.LOCAL, watch, _ALL_KEYS),
    *map(_command_of, (*expiry.CALLS, *hashes.CALLS, *objects.CALLS, *scripts.CALLS, *sets.CALLS)),
    *map(_command_of, (*sorted_sets.CALLS, *strings.CALLS)),
)

# Clients send either all upper or all lower case. With both in the table, one lookup finds the command.
COMMANDS: dict[bytes, Command] = {
    name: command for command in _TABLE for name in (command.name.upper().encode(), command.name.encode())
}
