"""
The kind of command that most Redis commands are: a function, and a row in the table of its module.

The log has the name and the arguments, as the client sent them. So a new command needs no format of its own. What a
command does must never change, because servers carry out old logs again. The oldest commands, such as SET, are in
`txraft.kv.store.entries` instead. They have a shorter format.
"""

from __future__ import annotations

import random
from bisect import bisect_left
from collections.abc import Callable, Generator, Iterable, Sequence
from enum import Enum
from itertools import accumulate, chain, compress
from typing import Any

import attrs

from txraft.kv.store.containers import Hash, PlainSet
from txraft.kv.store.glob import MAX_PATTERN_BYTES, glob_matcher
from txraft.kv.store.values import NOT_AN_INTEGER, SYNTAX_ERROR, Keyspace, Refused, Status, parse_integer


class Access(Enum):
    """What a command does with the keys."""

    READ = "read"
    WRITE = "write"


class Given(Enum):
    """What the server adds to a command as its first argument, so that all servers do the same."""

    NOTHING = "nothing"
    SEED = "seed"
    """Eight random bytes."""
    LIMIT = "limit"
    """`kv_max_value_bytes` as text."""
    CONTEXT = "context"
    """
    What commands in a script need: `kv_max_key_bytes`, `kv_max_value_bytes` and 8 random bytes, as text.

    If the client's user may not do everything, it goes on with `r` or `w` and the prefix of the user's keys.
    """


class CallRefused(Exception):
    """A wrong argument or request. `reply` is the result."""

    def __init__(self, reply: Refused | Status) -> None:
        super().__init__(reply)
        self.reply = reply


def counts_of(arity: int, most: int) -> range:
    """Return the valid numbers of arguments, including the name. As in Redis, -3 means 3 or more."""
    return range(arity, arity + 1) if arity > 0 else range(-arity, most + 1)


NO_KEYS, ONE_KEY, TWO_KEYS, ALL_KEYS = (0, 0, 0), (1, 1, 1), (1, 2, 1), (1, -1, 1)
COUNTED_KEYS = (2, -1, 1)
"""For `Call.keys`: the first argument says how many keys follow it."""


@attrs.frozen
class Call:
    """
    One command. `function` gets what `given` says, then the arguments without the name. See `Command` for the rest.

    The function returns the result, or raises `CallRefused` or `WrongType` before it changes anything. `grows` says
    that the command may add data, so it is refused while the state is at its limit.
    """

    name: str
    arity: int
    access: Access
    function: Callable[[Keyspace, Sequence[bytes]], object]
    keys: tuple[int, int, int] = ONE_KEY
    given: Given = Given.NOTHING
    since: int = 2
    grows: bool = False

    def accepts(self, arguments: Sequence[bytes]) -> bool:
        """Return whether `arguments`, which include what is `given`, have a valid number."""
        count = len(arguments) + (self.given is Given.NOTHING)
        return count == self.arity if self.arity > 0 else count >= -self.arity


Steps = Generator[None, None, Any]
"""A query that runs in slices, and returns its result."""

SLICE_MEMBERS = 2000


def in_slices(count: int, part: Callable[[slice], Iterable[Any]], make: Callable[[list[Any]], object]) -> object:
    """
    Return `make` of all parts of a result. If the collection is large, return the `Steps` to that.

    :param part: returns what a query finds among these of `count` members. It must not see later changes.
    """
    if count <= SLICE_MEMBERS:
        return make(list(part(slice(0, count))))

    def steps() -> Steps:
        found: list[Any] = []
        for start in range(0, count, SLICE_MEMBERS):
            found += part(slice(start, start + SLICE_MEMBERS))
            yield
        return make(found)

    return steps()


SLICE_BYTES = 32 * 1024
"""How much text is compared with a pattern in one step."""


Pick = Callable[[int], Iterable[bytes]]


def matching(texts: Sequence[bytes], matches: Callable[[bytes], object], pick: Pick | None = None) -> Steps:
    """Return the texts that match, or all that `pick` makes of their places. A short search has no step."""
    found: list[bytes] = []
    start = 0
    while start < len(texts):
        if start:
            yield
        some = texts[start : start + SLICE_MEMBERS // 2]
        some = some[: bisect_left(list(accumulate(map(len, some))), SLICE_BYTES) + 1]
        if pick is None:
            found += filter(matches, some)
        else:
            found += chain.from_iterable(map(pick, compress(range(start, start + len(some)), map(matches, some))))
        start += len(some)
    return found


def begun(steps: Steps) -> object:
    """Take the first step. Return the result if that was all, or else the other steps."""
    try:
        next(steps)
    except StopIteration as end:
        return end.value
    return steps


def finish(steps: Steps) -> object:
    """Run all steps now. Return the result."""
    while True:
        try:
            next(steps)
        except StopIteration as end:
            return end.value


def scanned(texts: Sequence[bytes], matches: Callable[[bytes], object], pick: Pick | None = None) -> object:
    """Return the result of HSCAN, SSCAN or ZSCAN, or the `Steps` to it. See `matching`."""

    def steps() -> Steps:
        return [b"0", (yield from matching(texts, matches, pick))]

    return begun(steps())


def draw_from(seed: bytes) -> Callable[[], float]:
    """Return a source of numbers from 0 to below 1. Only `random` gives the same in all versions of Python."""
    return random.Random(int.from_bytes(seed)).random


MAX_REPEATED = 100_000


def choose(members: Hash | PlainSet, count: int, seed: bytes) -> list[bytes]:
    """
    Return `count` different members in a random order, or all members in their own order. All servers choose the same.

    A negative count allows the same member several times.

    :raises CallRefused: the count is too far below 0.
    """
    size, draw = len(members), draw_from(seed)
    if count >= size or not size:
        return list(members)
    if count < -MAX_REPEATED:
        raise CallRefused(Refused(b"ERR value is out of range, must be at least -%d" % MAX_REPEATED))
    if count < 0:
        return members.at([int(draw() * size) for _ in range(-count)])
    # The first steps of a Fisher-Yates shuffle, which stores only the places that it has swapped.
    places: list[int] = []
    swapped: dict[int, int] = {}
    for place in range(count):
        other = place + int(draw() * (size - place))
        places.append(swapped.get(other, other))
        swapped[other] = swapped.get(place, place)
    return members.at(places)


def integer(text: bytes, error: Refused = NOT_AN_INTEGER) -> int:
    """
    Return the integer in `text`.

    :raises CallRefused: it isn't one.
    """
    number = parse_integer(text)
    if number is None:
        raise CallRefused(error)
    return number


_NEGATIVE = Refused(b"ERR value is out of range, must be positive")


def count_of(text: bytes, error: Refused = _NEGATIVE) -> int:
    """
    Return the integer in `text`, which says how many members to take.

    :raises CallRefused: it is negative, or no integer.
    """
    number = parse_integer(text)
    if number is None or number < 0:
        raise CallRefused(error)
    return number


def scan_filter(arguments: Sequence[bytes]) -> Callable[[bytes], object]:
    """
    Return the test for members that HSCAN, SSCAN and ZSCAN make of `cursor [MATCH pattern] [COUNT count]`.

    These commands return all members at once, so cursor and count are only checked.

    :raises CallRefused: an argument is wrong.
    """
    check_cursor(arguments[0])
    pattern = b"*"
    if len(arguments) % 2 == 0:
        raise CallRefused(SYNTAX_ERROR)
    for name, value in zip(arguments[1::2], arguments[2::2], strict=True):
        if name.upper() == b"MATCH":
            pattern = value
        elif name.upper() != b"COUNT" or integer(value) < 1:
            raise CallRefused(SYNTAX_ERROR)
    return glob_matcher(check_pattern(pattern))


def check_pattern(pattern: bytes) -> bytes:
    """
    Return `pattern`.

    :raises CallRefused: it is too long.
    """
    if len(pattern) > MAX_PATTERN_BYTES:
        raise CallRefused(Refused(b"ERR pattern is longer than %d bytes" % MAX_PATTERN_BYTES))
    return pattern


def check_cursor(text: bytes) -> int:
    """
    Return the cursor in `text`.

    :raises CallRefused: it isn't one.
    """
    if not text.isdigit() or len(text) > 20 or int(text) >= 2**64:
        raise CallRefused(Refused(b"ERR invalid cursor"))
    return int(text)
