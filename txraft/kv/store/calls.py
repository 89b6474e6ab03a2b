"""
The general mechanism for Redis commands, `CommandSpec`, and helpers for implementing them.

Most commands are a function plus a `CommandSpec` row in their module's table. The log stores the name and the arguments
as the client sent them, so a new command needs no encoding of its own. A command's behavior must never change, because
servers replay old logs. The oldest commands, such as SET, have a more compact encoding in `txraft.kv.store.entries`
instead.
"""

from __future__ import annotations

import random
from bisect import bisect_left
from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from enum import Enum
from itertools import accumulate, chain, compress, islice
from typing import Any

import attrs

from txraft.kv.store.containers import Hash, PlainSet
from txraft.kv.store.glob import MAX_PATTERN_BYTES, glob_matcher
from txraft.kv.store.values import NOT_AN_INTEGER, SYNTAX_ERROR, Keyspace, Refused, Status, parse_integer


class Access(Enum):
    """Whether a command only reads keys, or may write them."""

    READ = "read"
    WRITE = "write"


class Given(Enum):
    """The extra first argument that the receiving server adds to a command, so that all servers get the same result."""

    NOTHING = "nothing"
    SEED = "seed"
    """Eight random bytes."""
    LIMIT = "limit"
    """`kv_max_value_bytes` as text."""
    CONTEXT = "context"
    """
    The context for commands in a script: `kv_max_key_bytes`, `kv_max_value_bytes` and 8 random bytes, as text.

    If the client's user has restricted permissions, `r` or `w` and the user's key prefix follow.
    """


class CallRefused(Exception):
    """A command was refused because of an invalid argument or request. `reply` is the reply for the client."""

    def __init__(self, reply: Refused | Status) -> None:
        super().__init__(reply)
        self.reply = reply


def counts_of(arity: int, most: int) -> range:
    """Return the range of valid argument counts, including the command name. As in Redis, arity -3 means 3 or more."""
    return range(arity, arity + 1) if arity > 0 else range(-arity, most + 1)


NO_KEYS, ONE_KEY, TWO_KEYS, ALL_KEYS = (0, 0, 0), (1, 1, 1), (1, 2, 1), (1, -1, 1)
COUNTED_KEYS = (2, -1, 1)
"""A value for `CommandSpec.keys`, for commands whose first argument is the number of keys that follow."""


@attrs.frozen
class CommandSpec:
    """
    The definition of one Redis command. See `Command` for the fields that aren't described here.

    `function` receives the extra argument specified by `given`, followed by the client's arguments without the command
    name. It returns the result, or raises `CallRefused` or `WrongType` before it changes anything. `grows` means that
    the command may add data, so it is refused while the state is at its size limit.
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
        """Return whether the number of `arguments` is valid. They include the extra argument specified by `given`."""
        count = len(arguments) + (self.given is Given.NOTHING)
        return count == self.arity if self.arity > 0 else count >= -self.arity


Steps = Generator[None, None, Any]
"""A generator that runs a long query in slices. It yields between slices, and returns the query's result."""

SLICE_MEMBERS = 2000


def in_slices(count: int, part: Callable[[slice], Iterable[Any]], found: list[Any]) -> Steps:
    """
    Run a query over a collection of `count` members, one slice per step. Add its matches to `found`, and return that.

    A query over a small collection never yields.

    :param part: returns the query's matches within one slice of the members. It must not see later changes to the
        collection.
    """
    for start in range(0, count, SLICE_MEMBERS):
        if start:
            yield
        found += part(slice(start, start + SLICE_MEMBERS))
    return found


SLICE_BYTES = 32 * 1024
"""How many bytes of text are matched against a pattern in one step."""


def matching(
    items: Sequence[Any],
    matches: Callable[[bytes], object],
    text_of: Callable[[Any], bytes] | None = None,
    reply_of: Callable[[Any], Iterable[bytes]] | None = None,
) -> Steps:
    """
    Filter `items` in slices, as a generator that returns the list of matches. A short search never yields.

    :param text_of: returns the text of an item. Without it, the items are texts.
    :param reply_of: returns the elements that replace a matching item in the result.
    """
    found: list[bytes] = []
    start = 0
    while start < len(items):
        if start:
            yield
        some = items[start : start + SLICE_MEMBERS // 2]
        texts = some if text_of is None else list(map(text_of, some))
        texts = texts[: bisect_left(list(accumulate(map(len, texts))), SLICE_BYTES) + 1]
        matched = compress(some, map(matches, texts))
        found += matched if reply_of is None else chain.from_iterable(map(reply_of, matched))
        start += len(texts)
    return found


def begun(steps: Steps) -> object:
    """Run the first step of a sliced query. Return its result if it has finished, and otherwise the generator."""
    try:
        next(steps)
    except StopIteration as end:
        return end.value
    return steps


def finish(steps: Steps) -> Any:
    """Run a sliced query to completion without pausing, and return its result."""
    while True:
        try:
            next(steps)
        except StopIteration as end:
            return end.value


def scanned(search: Steps) -> Steps:
    """Run the search of HSCAN, SSCAN or ZSCAN, and return the reply, whose cursor always ends the scan."""
    return [b"0", (yield from search)]


def draw_from(seed: bytes) -> Callable[[], float]:
    """
    Return a seeded function that produces random floats in [0, 1).

    Only `Random.random` is used, because no other method gives the same results in all Python versions.
    """
    return random.Random(int.from_bytes(seed)).random


MAX_REPEATED = 100_000


def choose(members: Hash | PlainSet, count: int, seed: bytes) -> Steps:
    """
    Choose `count` distinct random members, or all members in stored order if there are at most `count`.

    The choice depends on `seed`, so it is the same on all servers. A negative count allows repeated members.

    :raises CallRefused: in the first step, if `count` is below `-MAX_REPEATED`.
    """
    size, draw = len(members), draw_from(seed)
    if count >= size or not size:
        return list(members)
    if count < -MAX_REPEATED:
        raise CallRefused(Refused(b"ERR value is out of range, must be at least -%d" % MAX_REPEATED))
    places = (int(draw() * size) for _ in range(-count)) if count < 0 else _shuffled(size, count, draw)
    if abs(count) <= SLICE_MEMBERS:
        return members.at(list(places))
    chosen = map(list(members).__getitem__, places)
    return (yield from in_slices(abs(count), lambda _: islice(chosen, SLICE_MEMBERS), []))


def _shuffled(size: int, count: int, draw: Callable[[], float]) -> Iterator[int]:
    """Yield the first `count` places of a Fisher-Yates shuffle, which stores only the places that it has swapped."""
    swapped: dict[int, int] = {}
    for place in range(count):
        other = place + int(draw() * (size - place))
        yield swapped.get(other, other)
        swapped[other] = swapped.get(place, place)


def integer(text: bytes, error: Refused = NOT_AN_INTEGER) -> int:
    """
    Parse an integer argument.

    :raises CallRefused: with `error`, if `text` isn't an integer.
    """
    number = parse_integer(text)
    if number is None:
        raise CallRefused(error)
    return number


_NEGATIVE = Refused(b"ERR value is out of range, must be positive")


def count_of(text: bytes, error: Refused = _NEGATIVE) -> int:
    """
    Parse a count argument, such as the number of members to pop.

    :raises CallRefused: with `error`, if `text` is negative or isn't an integer.
    """
    number = parse_integer(text)
    if number is None or number < 0:
        raise CallRefused(error)
    return number


def scan_filter(arguments: Sequence[bytes]) -> Callable[[bytes], object]:
    """
    Parse `cursor [MATCH pattern] [COUNT count]` for HSCAN, SSCAN and ZSCAN, and return a predicate for the pattern.

    These commands return all members in one reply, so the cursor and count are only validated.

    :raises CallRefused: an argument is invalid.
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
    Check the length of a glob pattern, and return the pattern.

    :raises CallRefused: the pattern is too long.
    """
    if len(pattern) > MAX_PATTERN_BYTES:
        raise CallRefused(Refused(b"ERR pattern is longer than %d bytes" % MAX_PATTERN_BYTES))
    return pattern


def check_cursor(text: bytes) -> int:
    """
    Parse a SCAN cursor.

    :raises CallRefused: `text` isn't an unsigned 64-bit integer.
    """
    if not text.isdigit() or len(text) > 20 or int(text) >= 2**64:
        raise CallRefused(Refused(b"ERR invalid cursor"))
    return int(text)
