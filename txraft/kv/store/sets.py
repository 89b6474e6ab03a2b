"""The commands for sets. Results and errors are those of Redis."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Sequence
from itertools import chain, filterfalse

from txraft.kv.store.calls import (
    ALL_KEYS,
    COUNTED_KEYS,
    SLICE_MEMBERS,
    TWO_KEYS,
    Access,
    CallRefused,
    CommandSpec,
    Given,
    Steps,
    begun,
    choose,
    count_of,
    finish,
    in_slices,
    integer,
    matching,
    scan_filter,
    scanned,
)
from txraft.kv.store.containers import PlainSet
from txraft.kv.store.values import SYNTAX_ERROR, Keyspace, Refused, SetResult, parse_integer


def _sadd(keys: Keyspace, arguments: Sequence[bytes]) -> object:
    key, *added = arguments
    members = keys.for_update(key, PlainSet)
    count = members.add_all(added)
    if count:
        keys.changed(key, members, b"sadd")
    return count


def _srem(keys: Keyspace, arguments: Sequence[bytes], event: bytes = b"srem") -> object:
    key, *removed = arguments
    members = keys.for_update(key, PlainSet)
    count = members.remove_all(removed)
    if count:
        keys.changed(key, members, event)
    return count


def _sismember(keys: Keyspace, arguments: Sequence[bytes]) -> object:
    return int(arguments[1] in keys.collection(arguments[0], PlainSet))


def _smismember(keys: Keyspace, arguments: Sequence[bytes]) -> object:
    members = keys.collection(arguments[0], PlainSet)
    return [int(member in members) for member in arguments[1:]]


def _smembers(keys: Keyspace, arguments: Sequence[bytes]) -> object:
    return SetResult(keys.collection(arguments[0], PlainSet))


def _scard(keys: Keyspace, arguments: Sequence[bytes]) -> object:
    return len(keys.collection(arguments[0], PlainSet))


def _smove(keys: Keyspace, arguments: Sequence[bytes]) -> object:
    source, destination, member = arguments
    is_member = member in keys.collection(source, PlainSet)
    # Redis checks the destination's type only if the source exists.
    if keys.holds(source):
        keys.collection(destination, PlainSet)
    if not is_member:
        return 0
    if source != destination:
        _srem(keys, (source, member))
        _sadd(keys, (destination, member))
    return 1


def _spop(keys: Keyspace, arguments: Sequence[bytes]) -> object:
    seed, key, *counts = arguments
    if len(counts) > 1:
        raise CallRefused(SYNTAX_ERROR)
    count = count_of(counts[0]) if counts else 1
    members = keys.collection(key, PlainSet)
    chosen = finish(choose(members, count, seed))
    if len(chosen) == len(members):
        keys.changed(key, PlainSet(), b"spop")
    else:
        _srem(keys, (key, *chosen), b"spop")
    if counts:
        return SetResult(chosen)
    return chosen[0] if chosen else None


def _srandmember(keys: Keyspace, arguments: Sequence[bytes]) -> object:
    seed, key, *counts = arguments
    if len(counts) > 1:
        raise CallRefused(SYNTAX_ERROR)
    count = integer(counts[0]) if counts else 1
    members = keys.collection(key, PlainSet)
    if counts:
        return begun(choose(members, count, seed))
    return finish(choose(members, 1, seed))[0] if members else None


def _distinct(keys: Keyspace, names: Sequence[bytes]) -> list[PlainSet]:
    """
    Return the sets stored at `names`, without duplicates, since a request may name a large set thousands of times.
    """
    return [keys.collection(name, PlainSet) for name in dict.fromkeys(names)]


def _of_intersection(keys: Keyspace, names: Sequence[bytes]) -> tuple[PlainSet, list[PlainSet]]:
    """
    Return the operands of an intersection: the set to iterate over, and the other sets.

    The smallest set is iterated over, except in version 2, whose results have the order of the first set.
    """
    sets = _distinct(keys, names)
    first, *others = sorted(sets, key=len) if keys.version >= 3 else sets
    return first, sorted(others, key=len)


def _of_difference(keys: Keyspace, names: Sequence[bytes]) -> tuple[PlainSet, list[PlainSet]]:
    return keys.collection(names[0], PlainSet), _distinct(keys, names[1:])


def _intersection(members: Collection[bytes], others: Sequence[Collection[bytes]]) -> Collection[bytes]:
    for other in others:
        members = list(filter(other.__contains__, members))
    return members


def _difference(members: Collection[bytes], others: Sequence[Collection[bytes]]) -> Collection[bytes]:
    """
    Return the `members` that are in none of `others`.

    The cost for each other set is proportional to its size or to that of `members`, whichever is smaller.
    """
    merged: set[bytes] = set()
    for other in others:
        if 4 * len(other) <= len(members):
            merged.update(other)
        else:
            members = list(filterfalse(other.__contains__, members))
    return list(filterfalse(merged.__contains__, members)) if merged else members


Combine = Callable[[Collection[bytes], Sequence[Collection[bytes]]], Collection[bytes]]


def _sunion(keys: Keyspace, arguments: Sequence[bytes]) -> object:
    members = list(chain.from_iterable(_distinct(keys, arguments)))
    found: dict[bytes, None] = {}

    def new(part: slice) -> Iterable[bytes]:
        added = dict.fromkeys(filterfalse(found.__contains__, members[part]))
        found.update(added)
        return added

    return begun(in_slices(len(members), new, SetResult()))


def _combined(combine: Combine, first: PlainSet, others: list[PlainSet]) -> Steps:
    if len(first) <= SLICE_MEMBERS:
        return SetResult(combine(first, others))
    # Copy the sets, because they may change between slices.
    members, fixed = list(first), list(map(dict.copy, others))
    return (yield from in_slices(len(members), lambda part: combine(members[part], fixed), SetResult()))


def _sinter(keys: Keyspace, arguments: Sequence[bytes]) -> object:
    return begun(_combined(_intersection, *_of_intersection(keys, arguments)))


def _sdiff(keys: Keyspace, arguments: Sequence[bytes]) -> object:
    return begun(_combined(_difference, *_of_difference(keys, arguments)))


def _sintercard(keys: Keyspace, arguments: Sequence[bytes]) -> object:
    """SINTERCARD numkeys key... [LIMIT limit]"""
    count = parse_integer(arguments[0]) or 0
    if count < 1:
        return Refused(b"ERR numkeys should be greater than 0")
    if count >= len(arguments):
        return Refused(b"ERR Number of keys can't be greater than number of args")
    limit, options = 0, arguments[count + 1 :]
    for at in range(0, len(options), 2):
        if options[at].upper() != b"LIMIT" or at + 1 == len(options):
            return SYNTAX_ERROR
        limit = count_of(options[at + 1], Refused(b"ERR LIMIT can't be negative"))

    def counted() -> Steps:
        size = len((yield from _combined(_intersection, *_of_intersection(keys, arguments[1 : count + 1]))))
        return min(size, limit or size)

    return begun(counted())


def _store(keys: Keyspace, destination: bytes, members: Iterable[bytes], event: bytes) -> int:
    made = PlainSet()
    made.add_all(members)
    keys.remove(destination, None if made else b"del")
    keys.changed(destination, made, event)
    return len(made)


def _sunionstore(keys: Keyspace, arguments: Sequence[bytes]) -> object:
    return _store(keys, arguments[0], chain.from_iterable(_distinct(keys, arguments[1:])), b"sunionstore")


def _sinterstore(keys: Keyspace, arguments: Sequence[bytes]) -> object:
    return _store(keys, arguments[0], _intersection(*_of_intersection(keys, arguments[1:])), b"sinterstore")


def _sdiffstore(keys: Keyspace, arguments: Sequence[bytes]) -> object:
    return _store(keys, arguments[0], _difference(*_of_difference(keys, arguments[1:])), b"sdiffstore")


def _sscan(keys: Keyspace, arguments: Sequence[bytes]) -> object:
    matches, members = scan_filter(arguments[1:]), list(keys.collection(arguments[0], PlainSet))
    return begun(scanned(matching(members, matches)))


CALLS = (
    CommandSpec("sadd", -3, Access.WRITE, _sadd, grows=True),
    CommandSpec("scard", 2, Access.READ, _scard),
    CommandSpec("sdiff", -2, Access.READ, _sdiff, ALL_KEYS),
    CommandSpec("sdiffstore", -3, Access.WRITE, _sdiffstore, ALL_KEYS, grows=True),
    CommandSpec("sinter", -2, Access.READ, _sinter, ALL_KEYS),
    CommandSpec("sintercard", -3, Access.READ, _sintercard, COUNTED_KEYS, since=3),
    CommandSpec("sinterstore", -3, Access.WRITE, _sinterstore, ALL_KEYS, grows=True),
    CommandSpec("sismember", 3, Access.READ, _sismember),
    CommandSpec("smembers", 2, Access.READ, _smembers),
    CommandSpec("smismember", -3, Access.READ, _smismember),
    CommandSpec("smove", 4, Access.WRITE, _smove, TWO_KEYS),
    CommandSpec("spop", -2, Access.WRITE, _spop, given=Given.SEED),
    CommandSpec("srandmember", -2, Access.READ, _srandmember, given=Given.SEED),
    CommandSpec("srem", -3, Access.WRITE, _srem),
    CommandSpec("sscan", -3, Access.READ, _sscan),
    CommandSpec("sunion", -2, Access.READ, _sunion, ALL_KEYS),
    CommandSpec("sunionstore", -3, Access.WRITE, _sunionstore, ALL_KEYS, grows=True),
)
