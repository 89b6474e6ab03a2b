"""
What a key can hold, and the types of results that aren't Python's own.

A key holds bytes (a string), a `Hash`, a `PlainSet` or a `SortedSet`. `Keyspace` finds and changes them.

All servers must keep the same order of members, since results and snapshots show it. So a set is a dict here: a Python
set has another order in each process.
"""

from __future__ import annotations

import math
import re
from bisect import bisect_left, insort
from collections import OrderedDict
from collections.abc import Callable, Iterable, Mapping
from typing import Any, NamedTuple, TypeVar

from txraft.kv.deadlines import Clock, Deadlines


class Status(NamedTuple):
    """A result that is a word instead of a value, such as the answer to TYPE."""

    text: bytes


class Refused(NamedTuple):
    """
    An error for the client. The text starts with an error code of Redis, such as ERR.

    Nothing was changed, except by a script that failed later.
    """

    text: bytes


class SetResult(list[bytes]):
    """A result that RESP3 has a type for: a set."""


class PairsResult(list[tuple[bytes, object]]):
    """Members with their scores. RESP3 has an array for each pair, and RESP2 one flat array."""


class Aborted(NamedTuple):
    """The result of a transaction that wasn't carried out, because a watched key has changed."""


class WrongType(Exception):
    """The key holds another type of value than the command needs."""


WRONG_TYPE = Refused(b"WRONGTYPE Operation against a key holding the wrong kind of value")
NOT_AN_INTEGER = Refused(b"ERR value is not an integer or out of range")
NOT_A_FLOAT = Refused(b"ERR value is not a valid float")
WOULD_OVERFLOW = Refused(b"ERR increment or decrement would overflow")
TOO_LONG = Refused(b"ERR string exceeds maximum allowed size (kv_max_value_bytes)")
SYNTAX_ERROR = Refused(b"ERR syntax error")

MIN_INTEGER = -(2**63)
MAX_INTEGER = 2**63 - 1


def wrong_arity(name: str) -> Refused:
    return Refused(b"ERR wrong number of arguments for '%b' command" % name.encode())


def printable(text: bytes) -> bytes:
    """Return `text` as Redis shows it in an error: up to the first NUL, on one line."""
    return text.partition(b"\0")[0].replace(b"\r", b" ").replace(b"\n", b" ")


def parse_integer(text: bytes) -> int | None:
    """Return the 64-bit integer in `text`, or None. As in Redis, "+1", "01" and " 1" aren't integers."""
    if not 0 < len(text) <= 20 or not text.removeprefix(b"-").isdigit():
        return None
    number = int(text)
    return number if MIN_INTEGER <= number <= MAX_INTEGER and b"%d" % number == text else None


_SCORE = re.compile(rb"[+-]?(?:(?:\d+\.?\d*|\.\d+)(?:[eE][+-]?\d+)?|(inf|infinity))", re.IGNORECASE)


def parse_score(text: bytes) -> float | None:
    """Return the number in `text`, or None. It may be infinite, but never NaN."""
    match = _SCORE.fullmatch(text)
    if match is None:
        return None
    score = float(text)
    return None if math.isinf(score) and not match[1] else score


class Hash(dict[bytes, bytes]):
    """Fields and their values, in the order in which the fields were added. See `Keyspace` for `image`."""

    __slots__ = ("image",)
    image: int
    type_name = b"hash"

    def copy(self) -> Hash:
        return Hash(self)


class PlainSet(dict[bytes, None]):
    """Members in the order in which they were added. See `Keyspace` for `image`."""

    __slots__ = ("image",)
    image: int
    type_name = b"set"

    def copy(self) -> PlainSet:
        return PlainSet(self)


_FEW = 50
"""With more changes at once, it is quicker to make a new list."""


class SortedSet:
    """
    Members with scores. `order` has (score, member), sorted.

    Cost of a change: a binary search, and a move of 8 bytes for each member behind it, which takes 0.2 ms for a
    million. See `Keyspace` for `image`.
    """

    __slots__ = ("image", "order", "scores")
    image: int
    type_name = b"zset"

    def __init__(self) -> None:
        self.scores: dict[bytes, float] = {}
        self.order: list[tuple[float, bytes]] = []

    def __len__(self) -> int:
        return len(self.scores)

    def put(self, member: bytes, score: float) -> None:
        self.remove(member)
        self.scores[member] = score
        insort(self.order, (score, member))

    def remove(self, member: bytes) -> bool:
        """Return False if there is no such member."""
        score = self.scores.pop(member, None)
        if score is None:
            return False
        del self.order[bisect_left(self.order, (score, member))]
        return True

    def remove_all(self, members: Iterable[bytes]) -> int:
        """Return how many of them there were."""
        before = {member: score for member in members if (score := self.scores.pop(member, None)) is not None}
        self.reorder(before)
        return len(before)

    def reorder(self, before: Mapping[bytes, float | None]) -> None:
        """Bring `order` up to date after changes of `scores`. `before` has the old score of each changed member."""
        gone = [(score, member) for member, score in before.items() if score is not None]
        new = [(self.scores[member], member) for member in before if member in self.scores]
        if len(before) <= _FEW:
            for pair in gone:
                del self.order[bisect_left(self.order, pair)]
            for pair in new:
                insort(self.order, pair)
            return
        order, start = self.order, 0
        self.order = []
        for pair, is_gone in sorted([*((pair, True) for pair in gone), *((pair, False) for pair in new)]):
            at = bisect_left(order, pair, start)
            self.order += order[start:at]
            if is_gone:
                at += 1
            else:
                self.order.append(pair)
            start = at
        self.order += order[start:]

    def remove_range(self, start: int, stop: int) -> None:
        """Remove the members at these places of `order`."""
        if stop - start == len(self.order):
            # This is five times as fast.
            self.scores, self.order = {}, []
            return
        for _, member in self.order[start:stop]:
            del self.scores[member]
        del self.order[start:stop]

    def copy(self) -> SortedSet:
        copied = SortedSet()
        copied.scores, copied.order = self.scores.copy(), self.order.copy()
        return copied


Collection = Hash | PlainSet | SortedSet
Kind = TypeVar("Kind", bytes, Hash, PlainSet, SortedSet)
Container = TypeVar("Container", Hash, PlainSet, SortedSet)


def type_name(value: object) -> bytes:
    """Return Redis's name for the type of a value. None is no value."""
    if value is None:
        return b"none"
    return b"string" if isinstance(value, bytes) else value.type_name  # type: ignore[attr-defined]


MAX_WATCHED = 10_000
"""How many keys can be watched at a time. All servers must forget the same ones, so this must never change."""


class Keyspace:
    """
    All keys with their values, when they end, and the keys that clients watch.

    **Watching.** `_watched` has the index of the log at which a key was watched first since its last change. A change
    removes the key. So a client may rely on what it has read if the key is still there, with an index that isn't above
    that of the client's own WATCH. Only WATCH adds keys, so other clients pay nothing for this.

    **Images.** The image of a snapshot shares the collections with the machine. `_images` counts the images, and each
    collection has the count from when it was made. An older collection may be part of an image, so a command copies it
    before the first change.

    **Ends.** A key whose deadline isn't after `now_ms` has ended: for commands and queries, there is no such key. It is
    removed from `_state` a little later. `_has_ended` is false only if no key in `_state` has ended.

    **Events.** Each change has the name that Redis gives it in its keyspace notifications, such as `hset`. Some changes
    have none.

    :ivar version: the version whose rules apply at this point of the log, see `txraft.kv.versions`.
    :ivar scripts: the Lua scripts that clients have sent, by SHA. The last one was used last.
    :ivar now_ms: in a command, the time of its entry, see `Clock`. In a query, the server's own clock may be ahead.
    :ivar notify: called with the event and the key of each change. None if nobody wants to know.
    """

    def __init__(self) -> None:
        self.version = 1
        self._state: dict[bytes, Any] = {}
        self._watched: OrderedDict[bytes, int] = OrderedDict()
        self._images = 0
        self._deadlines = Deadlines()
        self._clock = Clock()
        self._has_ended = False
        self.now_ms = 0
        self.notify: Callable[[bytes, bytes], None] | None = None
        self.scripts: OrderedDict[bytes, bytes] = OrderedDict()

    @property
    def count(self) -> int:
        """How many keys there are."""
        return len(self._state) - (self._deadlines.count_ended(self.now_ms) if self._has_ended else 0)

    @property
    def time_ms(self) -> int:
        """The time of day, in ms since 1970."""
        return self._clock.began_time_ms + self.now_ms

    def carry_out(self, is_command: bool, request: bytes) -> object:
        """Return the result of a command or query that is part of another command. If it fails, that is its result."""
        raise NotImplementedError

    def _is_over(self, key: bytes) -> bool:
        """Return whether `key` has ended. Ask only if `_has_ended`, to save time."""
        end_ms = self._deadlines.get(key)
        return end_ms is not None and end_ms <= self.now_ms

    def get(self, key: bytes) -> Any:
        """Return the value of `key`, of any type, or None."""
        return None if self._has_ended and self._is_over(key) else self._state.get(key)

    def find(self, key: bytes, kind: type[Kind]) -> Kind | None:
        """
        Return the value of `key`, or None. Don't change a collection that this returns.

        :raises WrongType: the value isn't of this kind.
        """
        value = self.get(key)
        if value is not None and type(value) is not kind:
            raise WrongType
        return value

    def holds(self, key: bytes) -> bool:
        """Return whether there is a value, of any type."""
        return key in self._state and not (self._has_ended and self._is_over(key))

    def to_change(self, key: bytes, kind: type[Container]) -> Container:
        """
        Return the collection of `key`, or a new one. Call `changed` after a change.

        :raises WrongType: the value isn't of this kind.
        """
        value = self.find(key, kind)
        if value is None:
            value = kind()
        elif value.image != self._images:
            value = self._state[key] = value.copy()
            value.image = self._images
        return value

    def _announce(self, event: bytes, key: bytes) -> None:
        """Tell of a new value, before `key` gets it. Call this only if there is `notify`."""
        assert self.notify is not None
        if self._has_ended and self._is_over(key):
            self.notify(b"expired", key)
        self.notify(event, key)

    def changed(self, key: bytes, value: Collection, event: bytes) -> None:
        """Store a collection that was made or changed. If it is empty, remove the key, as Redis does."""
        if value:
            value.image = self._images
            self.update(key, value, event)
        else:
            if self.notify is not None and self.holds(key):
                self.notify(event, key)
            self.remove(key)

    def put(self, key: bytes, value: bytes | Collection, event: bytes) -> None:
        """Give `key` a value, whatever it had. It no longer ends."""
        if self.notify is not None:
            self._announce(event, key)
        self._state[key] = value
        if self._watched:
            self._watched.pop(key, None)
        if self._deadlines:
            self._deadlines.drop(key)

    def update(self, key: bytes, value: bytes | Collection, event: bytes) -> None:
        """Change the value of `key`. It ends when it did before."""
        if self.notify is not None:
            self._announce(event, key)
        if self._has_ended and self._is_over(key):
            self._deadlines.drop(key)
        self._state[key] = value
        if self._watched:
            self._watched.pop(key, None)

    def remove(self, key: bytes, event: bytes | None = b"del") -> Any:
        """Remove `key`. Return its value, or None if there is none."""
        if self._has_ended and self._is_over(key):
            return None
        if self.notify is not None and event and key in self._state:
            self.notify(event, key)
        if self._watched and key in self._state:
            self._watched.pop(key, None)
        if self._deadlines:
            self._deadlines.drop(key)
        return self._state.pop(key, None)

    def copy_of(self, key: bytes) -> bytes | Collection | None:
        """Return a value that changes independently of that of `key`, or None if there is none."""
        value = self.get(key)
        if value is None or type(value) is bytes:
            return value
        copied: Collection = value.copy()
        copied.image = self._images
        return copied

    def end_of(self, key: bytes) -> int | None:
        """Return when `key`, which exists, ends. None: never."""
        return self._deadlines.get(key)

    def set_end(self, key: bytes, end_ms: int | None, event: bytes | None) -> None:
        """Let `key`, which exists, end at this time. If that has come, remove it now. None: it never ends."""
        if end_ms is not None and end_ms <= self.now_ms:
            self.remove(key)
            return
        if self.notify is not None and event:
            self.notify(event, key)
        if self._watched:
            self._watched.pop(key, None)
        if end_ms is None:
            self._deadlines.drop(key)
        else:
            self._deadlines.set(key, end_ms)
