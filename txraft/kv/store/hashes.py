"""The commands for hashes. Results and errors are those of Redis."""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from itertools import chain

from txraft.kv.store.calls import (
    SLICE_MEMBERS,
    Access,
    CallRefused,
    CommandSpec,
    Given,
    Steps,
    begun,
    choose,
    finish,
    in_slices,
    integer,
    matching,
    scan_filter,
    scanned,
)
from txraft.kv.store.containers import Hash
from txraft.kv.store.decimals import add_decimals, parse_decimal
from txraft.kv.store.values import (
    MAX_INTEGER,
    MIN_INTEGER,
    NOT_A_FLOAT,
    SYNTAX_ERROR,
    WOULD_OVERFLOW,
    Keyspace,
    PairsResult,
    Refused,
    parse_integer,
    parse_score,
    wrong_arity,
)


def _add_pairs(keys: Keyspace, arguments: Sequence[bytes], name: str, event: bytes = b"hset") -> int:
    key, *pairs = arguments
    if len(pairs) % 2:
        raise CallRefused(wrong_arity(name))
    fields = keys.for_update(key, Hash)
    before = len(fields)
    fields.put_all(zip(pairs[::2], pairs[1::2], strict=True))
    keys.changed(key, fields, event)
    return len(fields) - before


def _hset(keys: Keyspace, arguments: Sequence[bytes]) -> object:
    return _add_pairs(keys, arguments, "hset")


def _hmset(keys: Keyspace, arguments: Sequence[bytes]) -> object:
    _add_pairs(keys, arguments, "hmset")
    return True


def _hsetnx(keys: Keyspace, arguments: Sequence[bytes]) -> object:
    key, field, value = arguments
    if field in keys.collection(key, Hash):
        return 0
    return _add_pairs(keys, (key, field, value), "hsetnx")


def _hget(keys: Keyspace, arguments: Sequence[bytes]) -> object:
    return keys.collection(arguments[0], Hash).get(arguments[1])


def _hmget(keys: Keyspace, arguments: Sequence[bytes]) -> object:
    return list(map(keys.collection(arguments[0], Hash).get, arguments[1:]))


def _hgetall(keys: Keyspace, arguments: Sequence[bytes]) -> object:
    return dict.copy(keys.collection(arguments[0], Hash))


def _hkeys(keys: Keyspace, arguments: Sequence[bytes]) -> object:
    return list(keys.collection(arguments[0], Hash))


def _hvals(keys: Keyspace, arguments: Sequence[bytes]) -> object:
    return list(keys.collection(arguments[0], Hash).values())


def _hlen(keys: Keyspace, arguments: Sequence[bytes]) -> object:
    return len(keys.collection(arguments[0], Hash))


def _hexists(keys: Keyspace, arguments: Sequence[bytes]) -> object:
    return int(arguments[1] in keys.collection(arguments[0], Hash))


def _hstrlen(keys: Keyspace, arguments: Sequence[bytes]) -> object:
    return len(keys.collection(arguments[0], Hash).get(arguments[1], b""))


def _hdel(keys: Keyspace, arguments: Sequence[bytes]) -> object:
    key, *names = arguments
    fields = keys.for_update(key, Hash)
    removed = fields.remove_all(names)
    if removed:
        keys.changed(key, fields, b"hdel")
    return removed


def _hincrby(keys: Keyspace, arguments: Sequence[bytes]) -> object:
    key, field, text = arguments
    amount = integer(text)
    old = parse_integer(keys.collection(key, Hash).get(field, b"0"))
    if old is None:
        return Refused(b"ERR hash value is not an integer")
    if not MIN_INTEGER <= old + amount <= MAX_INTEGER:
        return WOULD_OVERFLOW
    _add_pairs(keys, (key, field, b"%d" % (old + amount)), "hincrby", b"hincrby")
    return old + amount


def _hincrbyfloat(keys: Keyspace, arguments: Sequence[bytes]) -> object:
    key, field, amount = arguments
    # Redis checks the amount first here, but last in INCRBYFLOAT.
    if keys.version >= 3:
        is_infinite = parse_decimal(amount, NOT_A_FLOAT, keys.version) is None
    elif (score := parse_score(amount)) is None:
        return NOT_A_FLOAT
    else:
        is_infinite = math.isinf(score)
    if is_infinite:
        return Refused(b"ERR value is NaN or Infinity")
    old = keys.collection(key, Hash).get(field, b"0")
    new = add_decimals(old, amount, Refused(b"ERR hash value is not a float"), keys.version)
    _add_pairs(keys, (key, field, new), "hincrbyfloat", b"hincrbyfloat")
    return new


def _hscan(keys: Keyspace, arguments: Sequence[bytes]) -> object:
    matches = scan_filter(arguments[1:])
    fields = keys.collection(arguments[0], Hash)
    names, values = list(fields), list(fields.values())
    return begun(scanned(matching(range(len(names)), matches, names.__getitem__, lambda at: (names[at], values[at]))))


def _hrandfield(keys: Keyspace, arguments: Sequence[bytes]) -> object:
    """HRANDFIELD key [count [WITHVALUES]]"""
    seed, key, *options = arguments
    count = integer(options[0]) if options else 1
    if len(options) > 2 or (len(options) == 2 and options[1].upper() != b"WITHVALUES"):
        return SYNTAX_ERROR
    fields = keys.collection(key, Hash)
    if not options:
        return finish(choose(fields, 1, seed))[0] if fields else None
    return begun((_choose_pairs if len(options) == 2 else choose)(fields, count, seed))


def _choose_pairs(fields: Hash, count: int, seed: bytes) -> Steps:
    # Copy the fields, because they may change between slices.
    values = dict.copy(fields) if abs(count) > SLICE_MEMBERS else fields
    names = yield from choose(fields, count, seed)

    def pairs(part: slice) -> Iterable[bytes]:
        return chain.from_iterable((name, values[name]) for name in names[part])

    return (yield from in_slices(len(names), pairs, PairsResult()))


CALLS = (
    CommandSpec("hdel", -3, Access.WRITE, _hdel),
    CommandSpec("hexists", 3, Access.READ, _hexists),
    CommandSpec("hget", 3, Access.READ, _hget),
    CommandSpec("hgetall", 2, Access.READ, _hgetall),
    CommandSpec("hincrby", 4, Access.WRITE, _hincrby, grows=True),
    CommandSpec("hincrbyfloat", 4, Access.WRITE, _hincrbyfloat, grows=True),
    CommandSpec("hkeys", 2, Access.READ, _hkeys),
    CommandSpec("hlen", 2, Access.READ, _hlen),
    CommandSpec("hmget", -3, Access.READ, _hmget),
    CommandSpec("hmset", -4, Access.WRITE, _hmset, grows=True),
    CommandSpec("hrandfield", -2, Access.READ, _hrandfield, given=Given.SEED, since=3),
    CommandSpec("hscan", -3, Access.READ, _hscan),
    CommandSpec("hset", -4, Access.WRITE, _hset, grows=True),
    CommandSpec("hsetnx", 4, Access.WRITE, _hsetnx, grows=True),
    CommandSpec("hstrlen", 3, Access.READ, _hstrlen),
    CommandSpec("hvals", 2, Access.READ, _hvals),
)
