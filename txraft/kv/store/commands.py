"""
The table of Redis commands, and the functions that validate a request and encode it for the state machine.

Most commands need no row here, because the state machine knows them by name; see `calls`. Commands that a server
answers locally do have a row, and their handlers are in `txraft.kv.server.dispatch`. Errors that also exist in Redis
use Redis's wording.

Scripts use this table on every server. So a new row needs a new version of the state machine as its `since`, even if
scripts may not call the command, because a script gets different errors for unknown and for disallowed commands.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Sequence
from enum import Enum
from functools import partial

import attrs

from txraft.kv.store import expiry, hashes, objects, sets, sorted_sets, strings
from txraft.kv.store.calls import (
    ALL_KEYS,
    COUNTED_KEYS,
    NO_KEYS,
    ONE_KEY,
    Access,
    CallRefused,
    CommandSpec,
    Given,
    check_cursor,
    check_pattern,
    counts_of,
    integer,
)
from txraft.kv.store.entries import (
    GET_PREFIX,
    Op,
    Query,
    SetFlag,
    pack_append,
    pack_fields,
    pack_increment,
    pack_keyed,
    pack_scan,
    pack_set,
    pack_set_expiring,
    pack_set_with,
)
from txraft.kv.store.values import (
    MIN_INTEGER,
    SYNTAX_ERROR,
    Refused,
    parse_integer,
    wrong_arity,
)
from txraft.kv.store.versions import VERSION
from txraft.sessions.users import ANYBODY, User

Arguments = Sequence[bytes]

_MAX_COUNT = 2**32 - 1

EVALS = ("eval", "eval_ro", "evalsha", "evalsha_ro")
"""The commands that run a script."""

MAX_ARGUMENTS = 20_001
"""The limit on a command's arguments, including its name. Processing more would exceed the heartbeat interval."""


_DRAW_SEED = partial(os.urandom, 8)


@attrs.frozen
class Limits:
    """
    The context for validating and encoding a request: the maximum key and value lengths in bytes, and the user.

    `draw_seed` returns 8 random bytes. Within a script, they are the same on every server. The permissions of `user`
    determine what scripts may do.
    """

    key_bytes: int
    value_bytes: int
    draw_seed: Callable[[], bytes] = _DRAW_SEED
    user: User = ANYBODY


WrongRequest = CallRefused
"""The Redis port's alias for `CallRefused`: a request is invalid regardless of the stored data."""


def check_key(limits: Limits, key: bytes) -> bytes:
    """
    Check a key's length against `limits`, and return the key.

    :raises WrongRequest: the key is too long.
    """
    if len(key) > limits.key_bytes:
        problem = b"ERR the key has %d bytes, but kv_max_key_bytes=%d" % (len(key), limits.key_bytes)
        raise WrongRequest(Refused(problem))
    return key


def check_keys(limits: Limits, keys: Arguments) -> Arguments:
    """
    Check the length of each key against `limits`, and return the keys.

    :raises WrongRequest: a key is too long.
    """
    if max(map(len, keys), default=0) > limits.key_bytes:
        check_key(limits, max(keys, key=len))
    return keys


def check_value(limits: Limits, value: bytes) -> bytes:
    """
    Check a value's length against `limits`, and return the value.

    :raises WrongRequest: the value is too long.
    """
    if len(value) > limits.value_bytes:
        problem = b"ERR the value has %d bytes, but kv_max_value_bytes=%d" % (len(value), limits.value_bytes)
        raise WrongRequest(Refused(problem))
    return value


class Kind(Enum):
    """How a request is executed."""

    WRITE = "write"
    """Proposed to the cluster."""
    READ = "read"
    """
    A linearizable query. This server's own state machine answers it, once the node has confirmed that its state is
    current.
    """
    SEARCH = "search"
    """A read that scans many keys. It runs in slices, and is never batched with other requests."""
    LOCAL = "local"
    """Answered locally by this server, unless the handler returns an `InOrder`."""
    IN_ORDER = "in order"
    """Sent to the node only after all of the connection's earlier requests have been answered. See `InOrder`."""


Encode = Callable[[Limits, Arguments], bytes]


def _not_encoded(limits: Limits, arguments: Arguments) -> bytes:
    raise TypeError(f"{arguments[0]!r} is a local command, which never reaches the state machine")


@attrs.frozen
class Command:
    """
    One row of the table of Redis commands.

    `arity` is the number of arguments, including the name. As in Redis, -3 means 3 or more. `counts` is the resulting
    range of valid argument counts. `keys` gives the positions of the key arguments as (first, last, step), as in the
    reply to COMMAND. Unless the command is local, `handler(limits, arguments)` returns the bytes for the state machine,
    or raises `WrongRequest`; `arguments` always includes the name. `since` is the first version of the machine in which
    scripts know the command.
    """

    name: str
    arity: int
    kind: Kind
    handler: Encode = _not_encoded
    keys: tuple[int, int, int] = NO_KEYS
    since: int = 2
    counts: range = attrs.field(init=False)

    @counts.default
    def _counts(self) -> range:
        return counts_of(self.arity, MAX_ARGUMENTS)

    def keys_in(self, arguments: Arguments) -> Arguments:
        """Return the keys among a request's arguments. The number of arguments must be valid."""
        first, last, step = self.keys
        if self.keys == COUNTED_KEYS:
            count = parse_integer(arguments[first - 1]) or 0
            return arguments[first : first + count] if 0 < count <= len(arguments) - first else ()
        return arguments[first : last + 1 or None : step] if first else ()


def find_command(name: bytes, version: int = VERSION) -> Command | None:
    """Look up a command by name, ignoring case. Return None if it doesn't exist in this `version` of the machine."""
    command = COMMANDS.get(name) or COMMANDS.get(name.upper())
    return command if command is not None and command.since <= version else None


def _get(limits: Limits, arguments: Arguments) -> bytes:
    key = arguments[1]
    return GET_PREFIX + (key if len(key) <= limits.key_bytes else check_key(limits, key))


def _of_key(ask: Query) -> Encode:
    return lambda limits, arguments: bytes([ask]) + check_key(limits, arguments[1])


def _of_keys(op: Op | Query) -> Encode:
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
    """Return the TTL in ms for a plain `EX seconds` or `PX ms` option, or 0 if the option needs full validation."""
    scale = _SCALES.get(unit, 0)
    return scale * int(amount) if scale and len(amount) < 15 and amount.isdigit() and amount[0] != 0x30 else 0


def _setex(call: CommandSpec, unit: bytes) -> Encode:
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
    options = expiry.parse_options(arguments[3:])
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


def _adding(amount: int) -> Encode:
    return lambda limits, arguments: pack_increment(check_key(limits, arguments[1]), amount)


def _increment_by(limits: Limits, arguments: Arguments) -> bytes:
    return pack_increment(check_key(limits, arguments[1]), integer(arguments[2]))


def _decrement_by(limits: Limits, arguments: Arguments) -> bytes:
    amount = integer(arguments[2])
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


def _keys(limits: Limits, arguments: Arguments) -> bytes:
    return bytes([Query.KEYS]) + check_pattern(arguments[1])


def _scan(limits: Limits, arguments: Arguments) -> bytes:
    """SCAN cursor [MATCH pattern] [COUNT count] [TYPE type]"""
    cursor = check_cursor(arguments[1])
    count, pattern, kind = 10, b"*", b""
    options = list(arguments[2:])
    while options:
        if len(options) < 2:
            raise WrongRequest(SYNTAX_ERROR)
        name, value = options.pop(0).upper(), options.pop(0)
        if name == b"COUNT":
            count = integer(value)
        elif name == b"MATCH":
            pattern = check_pattern(value)
        elif name == b"TYPE":
            kind = value.lower() or b"none"
        else:
            raise WrongRequest(SYNTAX_ERROR)
    if count < 1:
        raise WrongRequest(SYNTAX_ERROR)
    return pack_scan(cursor, min(count, _MAX_COUNT), pattern, kind)


def _command_of(call: CommandSpec) -> Command:
    kind = Kind.WRITE if call.access is Access.WRITE else Kind.READ
    return _by_name(call.name, call.arity, kind, call.keys, call.given, call.since)


def _by_name(name: str, arity: int, kind: Kind, keys: tuple[int, int, int], added: Given, since: int = 2) -> Command:
    """Build the table row for a command that is encoded as its name and arguments. See `CommandSpec`."""
    op: Op | Query = Op.CALL if kind is Kind.WRITE else Query.CALL
    first, last, step = keys
    places, word = slice(first, last + 1 or None, step or None), name.encode()

    def encode(limits: Limits, arguments: Arguments) -> bytes:
        check_keys(limits, arguments[places])
        check_value(limits, max(arguments[1:], key=len, default=b""))
        if added is Given.NOTHING:
            return pack_fields(op, [word, *arguments[1:]])
        given = limits.draw_seed() if added is Given.SEED else b"%d" % limits.value_bytes
        if added is Given.CONTEXT:
            given = b"%d %d %b" % (limits.key_bytes, limits.value_bytes, limits.draw_seed().hex().encode())
            if limits.user.is_limited:
                given += b" %b%b" % (b"w" if limits.user.may_write else b"r", limits.user.prefix.hex().encode())
        return pack_fields(op, [word, given, *arguments[1:]])

    return Command(name, arity, kind, encode, keys, since)


TABLE = (
    Command("acl", -2, Kind.LOCAL),
    Command("append", 3, Kind.WRITE, _append, ONE_KEY),
    Command("asking", 1, Kind.LOCAL),
    Command("auth", -2, Kind.LOCAL),
    Command("client", -2, Kind.LOCAL),
    Command("cluster", -2, Kind.LOCAL),
    Command("command", -1, Kind.LOCAL),
    Command("config", -2, Kind.LOCAL),
    Command("dbsize", 1, Kind.READ, _size),
    Command("decr", 2, Kind.WRITE, _adding(-1), ONE_KEY),
    Command("decrby", 3, Kind.WRITE, _decrement_by, ONE_KEY),
    Command("del", -2, Kind.WRITE, _of_keys(Op.DELETE), ALL_KEYS),
    Command("discard", 1, Kind.LOCAL),
    Command("echo", 2, Kind.LOCAL),
    Command("exec", 1, Kind.LOCAL),
    Command("exists", -2, Kind.READ, _of_keys(Query.EXISTS), ALL_KEYS),
    Command("flushall", -1, Kind.WRITE, _flush),
    Command("flushdb", -1, Kind.WRITE, _flush),
    Command("get", 2, Kind.READ, _get, ONE_KEY),
    Command("hello", -1, Kind.LOCAL),
    Command("incr", 2, Kind.WRITE, _adding(1), ONE_KEY),
    Command("incrby", 3, Kind.WRITE, _increment_by, ONE_KEY),
    Command("info", -1, Kind.LOCAL),
    Command("keys", 2, Kind.SEARCH, _keys),
    Command("mget", -2, Kind.READ, _of_keys(Query.GET_MANY), ALL_KEYS),
    Command("mset", -3, Kind.WRITE, _mset, (1, -1, 2)),
    Command("multi", 1, Kind.LOCAL),
    Command("ping", -1, Kind.LOCAL),
    Command("psetex", 4, Kind.WRITE, _setex(expiry.PSETEX, b"PX"), ONE_KEY),
    Command("psubscribe", -2, Kind.LOCAL),
    Command("punsubscribe", -1, Kind.LOCAL),
    Command("quit", -1, Kind.LOCAL),
    Command("readonly", 1, Kind.LOCAL),
    Command("readwrite", 1, Kind.LOCAL),
    Command("reset", 1, Kind.LOCAL),
    Command("role", 1, Kind.LOCAL),
    Command("scan", -2, Kind.SEARCH, _scan),
    Command("select", 2, Kind.LOCAL),
    Command("set", -3, Kind.WRITE, _set, ONE_KEY),
    Command("setex", 4, Kind.WRITE, _setex(expiry.SETEX, b"EX"), ONE_KEY),
    Command("setnx", 3, Kind.WRITE, _setnx, ONE_KEY),
    Command("strlen", 2, Kind.READ, _of_key(Query.LENGTH), ONE_KEY),
    Command("subscribe", -2, Kind.LOCAL),
    Command("time", 1, Kind.LOCAL),
    Command("touch", -2, Kind.READ, _of_keys(Query.EXISTS), ALL_KEYS),
    Command("type", 2, Kind.READ, _of_key(Query.TYPE), ONE_KEY),
    Command("unlink", -2, Kind.WRITE, _of_keys(Op.DELETE), ALL_KEYS),
    Command("unsubscribe", -1, Kind.LOCAL),
    Command("unwatch", 1, Kind.LOCAL),
    Command("wait", 3, Kind.LOCAL),
    Command("watch", -2, Kind.LOCAL, keys=ALL_KEYS),
    *map(_command_of, (*expiry.CALLS, *hashes.CALLS, *objects.CALLS)),
    # `scripts` imports this table, so these rows can't be imported from there.
    *(_by_name(name, -3, Kind.WRITE, NO_KEYS, Given.CONTEXT) for name in EVALS),
    _by_name("script", -2, Kind.WRITE, NO_KEYS, Given.NOTHING),
    *map(_command_of, (*sets.CALLS, *sorted_sets.CALLS, *strings.CALLS)),
)

# Clients send either all upper or all lower case. With both in the table, one lookup finds the command.
COMMANDS: dict[bytes, Command] = {
    name: command for command in TABLE for name in (command.name.upper().encode(), command.name.encode())
}
