"""
The binary encoding of the kv machine's commands and queries.

The first byte is the `Op` or the `Query`. Most encodings continue with *fields*, each prefixed by its length as a
big-endian uint32. Others have one field, the key, followed by an unprefixed *rest*. Commands are stored in the log on
disk, so their format must never change. For any input, every `unpack_*` function either returns a value or raises
`CorruptCommand`.

Most commands are a `CALL`, which consists of a name and arguments; see `txraft.kv.store.calls`. Commands with a
dedicated encoding are either older or more frequent.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from enum import IntEnum, IntFlag
from struct import Struct

from txraft.kv.store.values import MAX_INTEGER

_NOTHING = Struct("")
_FLAGS = Struct("B")
_LENGTH = Struct(">I")
_INCREMENT = Struct(">q")
_SCAN = Struct(">QI")
_HEAD = Struct(">BI")
_INDEX = Struct(">Q")


class Op(IntEnum):
    """First byte of a command. These numbers are in the log on disk."""

    SET = 1  # key, rest = value
    SET_WITH = 2  # key, rest = one byte of SetFlag, then the value
    SET_NEW = 3  # key, rest = value
    SET_MANY = 4  # fields: key, value, key, value...
    DELETE = 5  # fields: keys
    INCREMENT = 6  # key, rest = int64
    APPEND = 7  # key, rest = uint32, the longest value allowed, then the bytes to append
    FLUSH = 8  # nothing
    CALL = 9  # fields: name, arguments
    WATCH = 10  # fields: keys
    TRANSACTION = 11  # fields: see `pack_transaction`
    UPGRADE = 12  # one byte: the version of the machine that is active from now on
    SET_EXPIRING = 13  # key, rest = uint64, after how many ms the key expires, then the value
    LIMIT = 14  # uint64: `kv_max_state_bytes` from now on; 0 is no limit
    MAX_STEPS = 15  # uint64: `kv_max_script_steps` from now on


LAST_OP_OF_VERSION_1 = int(Op.FLUSH)
"""
The highest opcode of version 1 of the machine.

Servers that run version 1 skip higher opcodes, so all servers skip them until version 2 is active. See `upgrade`.
"""


class SetFlag(IntFlag):
    """Options of SET_WITH. These numbers are in the log on disk."""

    IF_ABSENT = 1
    IF_PRESENT = 2
    RETURN_OLD = 4


class Query(IntEnum):
    """First byte of a query. The log has queries only inside a `TRANSACTION`, which allows GET to CALL, except SCAN."""

    GET = 1  # the rest is the key
    GET_MANY = 2  # fields: keys
    EXISTS = 3  # fields: keys
    LENGTH = 4  # the rest is the key
    TYPE = 5  # the rest is the key
    SIZE = 6  # nothing
    KEYS = 7  # the rest is the pattern
    SCAN = 8  # uint64 cursor, uint32 count, fields: pattern, type or nothing
    CALL = 9  # fields: name, arguments
    TRANSACTION = 10  # as `Op.TRANSACTION`. Its only commands are scripts, which may not write
    SCRIPT = 11  # the rest is the command of a script, which may not write


GET_PREFIX = bytes([Query.GET])


class CorruptCommand(ValueError):
    """Bytes that aren't a command or query of this version."""


def pack_fields(op: int, fields: Sequence[bytes]) -> bytes:
    """Encode a command or query as the opcode `op`, followed by length-prefixed fields."""
    parts = [bytes([op])] * (2 * len(fields) + 1)
    parts[1::2], parts[2::2] = map(_LENGTH.pack, map(len, fields)), fields
    return b"".join(parts)


def unpack_fields(command: bytes) -> list[bytes]:
    """Decode the length-prefixed fields that follow the opcode byte."""
    fields = []
    unpack = _LENGTH.unpack_from
    start, end = 1, len(command)
    while start < end:
        if start + 4 > end:
            raise CorruptCommand("cut in a length")
        stop = start + 4 + unpack(command, start)[0]
        if stop > end:
            raise CorruptCommand("a field is longer than the command")
        fields.append(command[start + 4 : stop])
        start = stop
    return fields


def pack_keyed(op: Op, key: bytes, rest: bytes, value: bytes = b"") -> bytes:
    """Encode a command as `op`, a length-prefixed key, `rest` and `value`. A separate `value` saves one copy."""
    return _HEAD.pack(op, len(key)) + key + rest + value


MAX_OVERHEAD_BYTES = 9
"""
The encoding overhead that is allowed for when the key and value limits are checked against `max_command_bytes`.

It covers SET, SET_WITH, SET_NEW and APPEND. SET_EXPIRING and CALL need a few bytes more.
"""


def pack_set(key: bytes, value: bytes) -> bytes:
    """Encode a SET command. This is `pack_keyed` inlined, because SET is the most frequent command."""
    return _HEAD.pack(1, len(key)) + key + value


def unpack_keyed(command: bytes) -> tuple[bytes, bytes]:
    """Decode a command made by `pack_keyed` into its key and the bytes that follow the key."""
    key, _, rest = _unpack_with(_NOTHING, command)
    return key, rest


def _unpack_with(numbers: Struct, command: bytes) -> tuple[bytes, tuple[int, ...], bytes]:
    """Decode a keyed command into its key, the fixed-size `numbers` after the key, and the remaining bytes."""
    stop = 5 + int.from_bytes(command[1:5])
    if stop + numbers.size > len(command):
        raise CorruptCommand("too short for its key and numbers")
    return command[5:stop], numbers.unpack_from(command, stop), command[stop + numbers.size :]


def pack_set_with(key: bytes, value: bytes, flags: SetFlag) -> bytes:
    """Return a SET command with options."""
    return pack_keyed(Op.SET_WITH, key, bytes([flags]), value)


def pack_set_expiring(key: bytes, value: bytes, expires_ms: int) -> bytes:
    """Encode a SET command with a TTL of `expires_ms`, which must be at least 1."""
    return pack_keyed(Op.SET_EXPIRING, key, _INDEX.pack(expires_ms), value)


def unpack_set_expiring(command: bytes) -> tuple[bytes, bytes, int]:
    """Decode a SET_EXPIRING command into (key, value, TTL in ms)."""
    key, [expires_ms], value = _unpack_with(_INDEX, command)
    if not 0 < expires_ms <= MAX_INTEGER:
        raise CorruptCommand("the time is out of range")
    return key, value, expires_ms


def unpack_set_with(command: bytes) -> tuple[bytes, bytes, SetFlag]:
    """Return (key, value, flags)."""
    key, [flags], value = _unpack_with(_FLAGS, command)
    if flags > 7:
        raise CorruptCommand("unknown flags")
    return key, value, SetFlag(flags)


def pack_increment(key: bytes, amount: int) -> bytes:
    """Return a command that adds `amount`, a signed 64-bit integer."""
    return pack_keyed(Op.INCREMENT, key, _INCREMENT.pack(amount))


def unpack_increment(command: bytes) -> tuple[bytes, int]:
    """Return (key, amount)."""
    key, [amount], rest = _unpack_with(_INCREMENT, command)
    if rest:
        raise CorruptCommand("an increment has 8 bytes")
    return key, amount


def pack_append(key: bytes, addition: bytes, max_value_bytes: int) -> bytes:
    """
    Return an APPEND command.

    It contains the limit, so that all servers decide the same, even if their configurations differ.
    """
    return pack_keyed(Op.APPEND, key, _LENGTH.pack(max_value_bytes), addition)


def unpack_append(command: bytes) -> tuple[bytes, bytes, int]:
    """Return (key, addition, longest value allowed)."""
    key, [max_value_bytes], addition = _unpack_with(_LENGTH, command)
    return key, addition, max_value_bytes


def pack_limit(max_bytes: int) -> bytes:
    """Encode a command that sets the state's size limit. 0 means no limit."""
    return bytes([Op.LIMIT]) + _INDEX.pack(max_bytes)


def unpack_limit(command: bytes) -> int:
    """Decode the number in a LIMIT or MAX_STEPS command."""
    if len(command) != 1 + _INDEX.size:
        raise CorruptCommand("a limit has 8 bytes")
    return int.from_bytes(command[1:])


def pack_max_steps(steps: int) -> bytes:
    """Encode a command that sets the step limit for later scripts and transactions. `unpack_limit` decodes it."""
    return bytes([Op.MAX_STEPS]) + _INDEX.pack(steps)


def pack_scan(cursor: int, count: int, pattern: bytes, kind: bytes = b"") -> bytes:
    """Return a SCAN query. `cursor` is a uint64, and `count` a uint32. An empty `kind` means all types."""
    return bytes([Query.SCAN]) + _SCAN.pack(cursor, count) + pack_fields(Query.SCAN, [pattern, kind])


def unpack_scan(request: bytes) -> tuple[int, int, bytes, bytes]:
    """Return (cursor, count, pattern, kind)."""
    if len(request) < 1 + _SCAN.size:
        raise CorruptCommand("too short")
    cursor, count = _SCAN.unpack_from(request, 1)
    fields = unpack_fields(request[1 + _SCAN.size :])
    if len(fields) != 2:
        raise CorruptCommand("pattern or type is missing")
    return cursor, count, fields[0], fields[1]


_WATCHED, _COMMAND, _QUERY = b"!", b"c", b"q"


def pack_transaction(watched: Mapping[bytes, int], requests: Sequence[tuple[bool, bytes]]) -> bytes:
    """
    Encode a command that executes `requests` unless a watched key has changed.

    :param watched: maps each watched key to the result of its WATCH command, which is a log index.
    :param requests: pairs of (is_command, encoded command or query).
    """
    conditions = [_WATCHED + _INDEX.pack(index) + key for key, index in watched.items()]
    return pack_fields(
        Op.TRANSACTION, conditions + [(_COMMAND if is_command else _QUERY) + data for is_command, data in requests]
    )


def unpack_transaction(command: bytes) -> tuple[list[tuple[bytes, int]], list[tuple[bool, bytes]]]:
    """Return the watched keys with their indexes, and the requests."""
    watched, requests = [], []
    for field in unpack_fields(command):
        tag, data = field[:1], field[1:]
        if tag == _WATCHED:
            watched.append((data[_INDEX.size :], int.from_bytes(data[: _INDEX.size])))
        else:
            requests.append((tag == _COMMAND, data))
    return watched, requests
