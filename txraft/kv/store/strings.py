"""Commands for strings, and for keys of any type. Results and errors are those of Redis."""

from __future__ import annotations

from collections.abc import Sequence

from txraft.kv.store.calls import (
    NO_KEYS,
    TWO_KEYS,
    Access,
    CommandSpec,
    Given,
    begun,
    draw_from,
    integer,
)
from txraft.kv.store.decimals import add_decimals
from txraft.kv.store.values import (
    NOT_A_FLOAT,
    SYNTAX_ERROR,
    TOO_LONG,
    Keyspace,
    Refused,
    WrongType,
    wrong_arity,
)


def _getset(keys: Keyspace, arguments: Sequence[bytes]) -> object:
    key, value = arguments
    old = keys.find(key, bytes)
    keys.put(key, value, b"set")
    return old


def _getdel(keys: Keyspace, arguments: Sequence[bytes]) -> object:
    (key,) = arguments
    old = keys.find(key, bytes)
    keys.remove(key)
    return old


def _getrange(keys: Keyspace, arguments: Sequence[bytes]) -> object:
    key, first, last = arguments
    start, end = integer(first), integer(last)
    value = keys.find(key, bytes) or b""
    if start < 0 and end < 0 and start > end:
        return b""
    start = max(start + len(value) if start < 0 else start, 0)
    end = max(end + len(value) if end < 0 else end, 0)
    return value[start : end + 1]


def _setrange(keys: Keyspace, arguments: Sequence[bytes]) -> object:
    limit, key, text, part = arguments
    offset = integer(text)
    if offset < 0:
        return Refused(b"ERR offset is out of range")
    old = keys.find(key, bytes) or b""
    if not part:
        return len(old)
    if offset + len(part) > int(limit):
        return TOO_LONG
    new = old[:offset].ljust(offset, b"\0") + part + old[offset + len(part) :]
    keys.update(key, new, b"setrange")
    return len(new)


def _incrbyfloat(keys: Keyspace, arguments: Sequence[bytes]) -> object:
    key, amount = arguments
    old = keys.find(key, bytes)
    new = add_decimals(b"0" if old is None else old, amount, NOT_A_FLOAT, keys.version)
    keys.update(key, new, b"incrbyfloat")
    return new


def _msetnx(keys: Keyspace, arguments: Sequence[bytes]) -> object:
    if len(arguments) % 2:
        return wrong_arity("msetnx")
    if any(map(keys.holds, arguments[::2])):
        return 0
    for key, value in zip(arguments[::2], arguments[1::2], strict=True):
        keys.put(key, value, b"set")
    return 1


def _delex(keys: Keyspace, arguments: Sequence[bytes]) -> object:
    """DELEX key [IFEQ|IFNE other]"""
    key, *condition = arguments
    if not condition:
        return int(keys.remove(key))
    if len(condition) != 2:
        return wrong_arity("delex")
    if not keys.holds(key):
        return 0
    try:
        is_equal = keys.find(key, bytes) == condition[1]
    except WrongType:
        return Refused(b"ERR Key should be of string type if conditions are specified")
    name = condition[0].upper()
    if name not in (b"IFEQ", b"IFNE"):
        return Refused(b"ERR Invalid condition. Use IFEQ or IFNE")
    if is_equal is not (name == b"IFEQ"):
        return 0
    keys.remove(key)
    return 1


def _rename(keys: Keyspace, arguments: Sequence[bytes]) -> object:
    source, destination = arguments
    if not keys.holds(source):
        return Refused(b"ERR no such key")
    if source != destination:
        end_ms = keys.deadline_of(source)
        keys.put(destination, keys.take(source, b"rename_from"), b"rename_to")
        keys.set_deadline(destination, end_ms, None)
    return True


def _renamenx(keys: Keyspace, arguments: Sequence[bytes]) -> object:
    source, destination = arguments
    if keys.holds(source) and keys.holds(destination):
        return 0
    renamed = _rename(keys, arguments)
    return 1 if renamed is True else renamed


def _copy(keys: Keyspace, arguments: Sequence[bytes]) -> object:
    """COPY source destination [DB 0] [REPLACE]"""
    source, destination, *options = arguments
    replaces = False
    while options:
        name = options.pop(0).upper()
        if name == b"REPLACE":
            replaces = True
        elif name != b"DB" or not options:
            return SYNTAX_ERROR
        elif integer(options.pop(0)) != 0:
            return Refused(b"ERR DB index is out of range")
    if source == destination:
        return Refused(b"ERR source and destination objects are the same")
    copied = keys.copy_of(source)
    if copied is None or (keys.holds(destination) and not replaces):
        return 0
    keys.put(destination, copied, b"copy_to")
    keys.set_deadline(destination, keys.deadline_of(source), None)
    return 1


def _randomkey(keys: Keyspace, arguments: Sequence[bytes]) -> object:
    return begun(keys.random_key(draw_from(arguments[0])))


CALLS = (
    CommandSpec("copy", -3, Access.WRITE, _copy, TWO_KEYS, grows=True),
    CommandSpec("delex", -2, Access.WRITE, _delex),
    CommandSpec("getdel", 2, Access.WRITE, _getdel),
    CommandSpec("getrange", 4, Access.READ, _getrange),
    CommandSpec("getset", 3, Access.WRITE, _getset, grows=True),
    CommandSpec("incrbyfloat", 3, Access.WRITE, _incrbyfloat, grows=True),
    CommandSpec("msetnx", -3, Access.WRITE, _msetnx, (1, -1, 2), grows=True),
    CommandSpec("randomkey", 1, Access.READ, _randomkey, NO_KEYS, Given.SEED, since=3),
    CommandSpec("rename", 3, Access.WRITE, _rename, TWO_KEYS),
    CommandSpec("renamenx", 3, Access.WRITE, _renamenx, TWO_KEYS),
    CommandSpec("setrange", 4, Access.WRITE, _setrange, given=Given.LIMIT, grows=True),
    CommandSpec("substr", 4, Access.READ, _getrange),
)
