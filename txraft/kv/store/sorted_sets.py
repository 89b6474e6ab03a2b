"""The commands for sorted sets. Results and errors are those of Redis."""

from __future__ import annotations

import math
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterable, Sequence
from itertools import chain
from operator import itemgetter

import attrs

from txraft.kv.store.calls import (
    SLICE_MEMBERS,
    Access,
    CallRefused,
    CommandSpec,
    begun,
    count_of,
    in_slices,
    integer,
    matching,
    scan_filter,
    scanned,
)
from txraft.kv.store.containers import SortedSet
from txraft.kv.store.values import (
    NOT_A_FLOAT,
    SYNTAX_ERROR,
    Keyspace,
    PairsResult,
    Refused,
    parse_score,
)

_NOT_A_NUMBER = Refused(b"ERR resulting score is not a number (NaN)")


def _score(text: bytes, version: int) -> float:
    score = parse_score(text)
    # Redis refuses a nonzero number that underflows to 0.
    if score is None or (score == 0 and version >= 3 and text.lower().partition(b"e")[0].strip(b"+-.0")):
        raise CallRefused(NOT_A_FLOAT)
    return score


def _zadd(keys: Keyspace, arguments: Sequence[bytes]) -> object:
    """ZADD key [NX|XX] [GT|LT] [CH] [INCR] score member [score member...]"""
    key, *rest = arguments
    options: set[bytes] = set()
    while rest and rest[0].upper() in (b"NX", b"XX", b"GT", b"LT", b"CH", b"INCR"):
        options.add(rest.pop(0).upper())
    if not rest or len(rest) % 2:
        return SYNTAX_ERROR
    if {b"NX", b"XX"} <= options:
        return Refused(b"ERR XX and NX options at the same time are not compatible")
    if len(options & {b"GT", b"LT", b"NX"}) > 1:
        return Refused(b"ERR GT, LT, and/or NX options at the same time are not compatible")
    if b"INCR" in options and len(rest) > 2:
        return Refused(b"ERR INCR option supports a single increment-element pair")
    scores = [_score(text, keys.version) for text in rest[::2]]
    members = keys.for_update(key, SortedSet)
    before, updated = len(members), 0
    score: float | None = None
    for score, member in zip(scores, rest[1::2], strict=True):
        old = members.scores.get(member)
        if b"INCR" in options and old is not None:
            score += old
            if math.isnan(score):
                return _NOT_A_NUMBER
        if not _is_allowed(options, old, score):
            score = None
        elif score != old:
            members.put(member, score)
            updated += 1
    if updated:
        keys.changed(key, members, b"zincr" if b"INCR" in options else b"zadd")
    if b"INCR" in options:
        return score
    return updated if b"CH" in options else len(members) - before


def _is_allowed(options: set[bytes], old: float | None, new: float) -> bool:
    if old is None:
        return b"XX" not in options
    is_lower = b"GT" in options and new <= old
    is_higher = b"LT" in options and new >= old
    return not (b"NX" in options or is_lower or is_higher)


def _zincrby(keys: Keyspace, arguments: Sequence[bytes]) -> object:
    key, amount, member = arguments
    return _zadd(keys, (key, b"INCR", amount, member))


def _zrem(keys: Keyspace, arguments: Sequence[bytes]) -> object:
    key, *removed = arguments
    members = keys.for_update(key, SortedSet)
    count = members.remove_all(removed)
    if count:
        keys.changed(key, members, b"zrem")
    return count


def _zscore(keys: Keyspace, arguments: Sequence[bytes]) -> object:
    return keys.collection(arguments[0], SortedSet).scores.get(arguments[1])


def _zmscore(keys: Keyspace, arguments: Sequence[bytes]) -> object:
    return list(map(keys.collection(arguments[0], SortedSet).scores.get, arguments[1:]))


def _zcard(keys: Keyspace, arguments: Sequence[bytes]) -> object:
    return len(keys.collection(arguments[0], SortedSet))


def _rank(members: SortedSet, member: bytes) -> int | None:
    score = members.scores.get(member)
    return None if score is None else int(members.order.bisect_left((score, member)))


def _zrank(keys: Keyspace, arguments: Sequence[bytes]) -> object:
    return _rank(keys.collection(arguments[0], SortedSet), arguments[1])


def _zrevrank(keys: Keyspace, arguments: Sequence[bytes]) -> object:
    members = keys.collection(arguments[0], SortedSet)
    rank = _rank(members, arguments[1])
    return None if rank is None else len(members) - 1 - rank


Slice = Callable[[SortedSet], tuple[int, int]]
"""A function that resolves a command's range to (start, stop) positions in `SortedSet.order`."""


def _by_rank(first: bytes, last: bytes, is_reversed: bool = False) -> Slice:
    start, end = integer(first), integer(last)

    def find(members: SortedSet) -> tuple[int, int]:
        count = len(members)
        low = max(start + count if start < 0 else start, 0)
        high = min(end + count if end < 0 else end, count - 1) + 1
        if low >= high:
            return 0, 0
        return (count - high, count - low) if is_reversed else (low, high)

    return find


def _by_score(minimum: bytes, maximum: bytes) -> Slice:
    low, high = parse_score(minimum.removeprefix(b"(")), parse_score(maximum.removeprefix(b"("))
    if low is None or high is None:
        raise CallRefused(Refused(b"ERR min or max is not a float"))

    def find(members: SortedSet) -> tuple[int, int]:
        start = _count_below(members, low, or_equal=minimum[:1] == b"(")
        return start, max(start, _count_below(members, high, or_equal=maximum[:1] != b"("))

    return find


def _count_below(members: SortedSet, score: float, or_equal: bool) -> int:
    if or_equal and score == math.inf:
        return len(members)
    return int(members.order.bisect_left((math.nextafter(score, math.inf) if or_equal else score,)))


def _by_member(minimum: bytes, maximum: bytes) -> Slice:
    """Parse a lexicographical range (BYLEX). As in Redis, it is meaningful only if all members have the same score."""
    for bound in (minimum, maximum):
        if bound not in (b"-", b"+") and bound[:1] not in (b"[", b"("):
            raise CallRefused(Refused(b"ERR min or max not valid string range item"))
    if minimum == b"+" or maximum == b"-":
        return lambda members: (0, 0)

    def find(members: SortedSet) -> tuple[int, int]:
        order = members.order
        low = b"" if minimum == b"-" else minimum[1:]
        start = (bisect_right if minimum[:1] == b"(" else bisect_left)(order, low, key=itemgetter(1))
        if maximum == b"+":
            return start, len(order)
        stop = (bisect_left if maximum[:1] == b"(" else bisect_right)(order, maximum[1:], key=itemgetter(1))
        return start, max(start, stop)

    return find


_SLICES = {b"BYSCORE": _by_score, b"BYLEX": _by_member}


@attrs.define
class _Options:
    """The options of ZRANGE. `by` is empty for a range of ranks."""

    by: bytes = b""
    is_reversed: bool = False
    offset: int = 0
    limit: int = -1
    with_scores: bool = False


def _parse_options(arguments: Sequence[bytes], by: bytes | None, is_reversed: bool) -> _Options:
    """
    Parse `[BYSCORE|BYLEX] [REV] [LIMIT offset count] [WITHSCORES]`.

    :param by: the range type implied by a command name such as ZRANGEBYSCORE, in which case the options BYSCORE, BYLEX
        and REV aren't allowed. None for ZRANGE.
    """
    options = _Options(by or b"", is_reversed)
    rest = list(arguments)
    while rest:
        name = rest.pop(0).upper()
        if name == b"WITHSCORES":
            options.with_scores = True
        elif name == b"LIMIT" and len(rest) >= 2:
            options.offset, options.limit = integer(rest.pop(0)), integer(rest.pop(0))
        elif by is None and name == b"REV" and not options.is_reversed:
            options.is_reversed = True
        elif by is None and name in _SLICES and not options.by:
            options.by = name
        else:
            raise CallRefused(SYNTAX_ERROR)
    if options.limit != -1 and not options.by:
        text = b"ERR syntax error, LIMIT is only supported in combination with either BYSCORE or BYLEX"
        raise CallRefused(Refused(text))
    if options.with_scores and options.by == b"BYLEX":
        raise CallRefused(Refused(b"ERR syntax error, WITHSCORES not supported in combination with BYLEX"))
    return options


def _range(by: bytes | None = None, is_reversed: bool = False) -> Callable[[Keyspace, Sequence[bytes]], object]:
    """Build the handler for ZRANGE, or for an older variant such as ZRANGEBYSCORE. See `_parse_options`."""

    def zrange(keys: Keyspace, arguments: Sequence[bytes]) -> object:
        key, first, last = arguments[:3]
        options = _parse_options(arguments[3:], by, is_reversed)
        if not options.by:
            find = _by_rank(first, last, options.is_reversed)
        else:
            find = _SLICES[options.by](*((last, first) if options.is_reversed else (first, last)))
        members = keys.collection(key, SortedSet)
        start, stop = find(members)
        return _page(members.order, start, stop, options)

    return zrange


def _page(order: list[tuple[float, bytes]], start: int, stop: int, options: _Options) -> object:
    if options.by:
        size = stop - start
        skipped = size if options.offset < 0 else min(options.offset, size)
        taken = size - skipped if options.limit < 0 else min(options.limit, size - skipped)
        start = stop - skipped - taken if options.is_reversed else start + skipped
        stop = start + taken
    found = order[start:stop]
    if options.is_reversed:
        found.reverse()
    kind, elements_of = (PairsResult, _with_scores) if options.with_scores else (list, _without_scores)
    if len(found) <= SLICE_MEMBERS:
        return kind(elements_of(found))
    return in_slices(len(found), lambda part: elements_of(found[part]), kind())


def _without_scores(pairs: Iterable[tuple[float, bytes]]) -> Iterable[object]:
    return map(itemgetter(1), pairs)


def _with_scores(pairs: Iterable[tuple[float, bytes]]) -> Iterable[object]:
    return chain.from_iterable(map(itemgetter(1, 0), pairs))


def _counted(make: Callable[[bytes, bytes], Slice]) -> Callable[[Keyspace, Sequence[bytes]], object]:
    def count(keys: Keyspace, arguments: Sequence[bytes]) -> object:
        key, first, last = arguments
        start, stop = make(first, last)(keys.collection(key, SortedSet))
        return stop - start

    return count


def _remove_range(keys: Keyspace, key: bytes, members: SortedSet, start: int, stop: int, event: bytes) -> None:
    if start == stop:
        return
    if stop - start == len(members):
        members = SortedSet()
    elif 2 * (stop - start) >= max(len(members), SLICE_MEMBERS):
        # Copying the rest is quicker, because the old set is freed in slices, as after DEL.
        members = SortedSet(members.order[:start] + members.order[stop:])
    else:
        members.remove_range(start, stop)
    keys.changed(key, members, event)


def _removed(make: Callable[[bytes, bytes], Slice], event: bytes) -> Callable[[Keyspace, Sequence[bytes]], object]:
    def remove(keys: Keyspace, arguments: Sequence[bytes]) -> object:
        key, first, last = arguments
        find = make(first, last)
        members = keys.for_update(key, SortedSet)
        start, stop = find(members)
        _remove_range(keys, key, members, start, stop, event)
        return stop - start

    return remove


def _popped(is_highest: bool) -> Callable[[Keyspace, Sequence[bytes]], object]:
    def pop(keys: Keyspace, arguments: Sequence[bytes]) -> object:
        key, *counts = arguments
        if len(counts) > 1:
            return SYNTAX_ERROR
        count = count_of(counts[0]) if counts else 1
        members = keys.for_update(key, SortedSet)
        start, stop = (max(len(members) - count, 0), len(members)) if is_highest else (0, min(count, len(members)))
        found = members.order[start:stop]
        _remove_range(keys, key, members, start, stop, b"zpopmax" if is_highest else b"zpopmin")
        pairs = _with_scores(reversed(found) if is_highest else found)
        # Without a count, the pair isn't nested in an array, even in RESP3.
        return PairsResult(pairs) if counts else list(pairs)

    return pop


def _zscan(keys: Keyspace, arguments: Sequence[bytes]) -> object:
    matches = scan_filter(arguments[1:])
    order = keys.collection(arguments[0], SortedSet).order[:]
    return begun(scanned(matching(order, matches, itemgetter(1), lambda pair: (pair[1], b"%.17g" % pair[0]))))


CALLS = (
    CommandSpec("zadd", -4, Access.WRITE, _zadd, grows=True),
    CommandSpec("zcard", 2, Access.READ, _zcard),
    CommandSpec("zcount", 4, Access.READ, _counted(_by_score)),
    CommandSpec("zincrby", 4, Access.WRITE, _zincrby, grows=True),
    CommandSpec("zlexcount", 4, Access.READ, _counted(_by_member)),
    CommandSpec("zmscore", -3, Access.READ, _zmscore),
    CommandSpec("zpopmax", -2, Access.WRITE, _popped(is_highest=True)),
    CommandSpec("zpopmin", -2, Access.WRITE, _popped(is_highest=False)),
    CommandSpec("zrange", -4, Access.READ, _range()),
    CommandSpec("zrangebylex", -4, Access.READ, _range(b"BYLEX")),
    CommandSpec("zrangebyscore", -4, Access.READ, _range(b"BYSCORE")),
    CommandSpec("zrank", 3, Access.READ, _zrank),
    CommandSpec("zrem", -3, Access.WRITE, _zrem),
    CommandSpec("zremrangebylex", 4, Access.WRITE, _removed(_by_member, b"zremrangebylex")),
    CommandSpec("zremrangebyrank", 4, Access.WRITE, _removed(_by_rank, b"zremrangebyrank")),
    CommandSpec("zremrangebyscore", 4, Access.WRITE, _removed(_by_score, b"zremrangebyscore")),
    CommandSpec("zrevrange", -4, Access.READ, _range(b"", is_reversed=True)),
    CommandSpec("zrevrangebylex", -4, Access.READ, _range(b"BYLEX", is_reversed=True)),
    CommandSpec("zrevrangebyscore", -4, Access.READ, _range(b"BYSCORE", is_reversed=True)),
    CommandSpec("zrevrank", 3, Access.READ, _zrevrank),
    CommandSpec("zscan", -3, Access.READ, _zscan),
    CommandSpec("zscore", 3, Access.READ, _zscore),
)
