"""
What a key can hold, and the types of results that aren't Python's own.

A key holds bytes (a string), or one of `txraft.kv.store.containers`. `Keyspace` finds and changes them.
"""

from __future__ import annotations

import math
import re
from collections import OrderedDict
from collections.abc import Callable, Iterable
from itertools import chain, islice
from typing import Any, NamedTuple, TypeVar

from txraft.kv.store.budget import MAX_WORK, WORK_OF_VERSION_3, Budget
from txraft.kv.store.containers import Collection, Container, Hash, PlainSet, SortedSet
from txraft.kv.store.deadlines import Clock, Deadlines
from txraft.kv.store.garbage import Garbage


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


class MapResult(list[object]):
    """A map that a script returns, as key, value, key, value... Its keys may be of any type, and may repeat."""


class Boolean(NamedTuple):
    """RESP3's true or false, which a script returns."""

    value: bool


class BigNumber(NamedTuple):
    """RESP3's number of any length, which a script returns."""

    text: bytes


class MarkedText(NamedTuple):
    """RESP3's verbatim string, which a script returns. `format` has three bytes, such as `txt`."""

    text: bytes
    format: bytes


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


DIGITS = rb"(?:\d++(?:\.\d*+)?|\.\d++)"
"""Matches digits with an optional point. It never goes back, so a long text that is no number is refused quickly."""

_SCORE = re.compile(rb"[+-]?(?:%b(?:e[+-]?\d++)?|(inf|infinity))" % DIGITS, re.IGNORECASE)


def parse_score(text: bytes) -> float | None:
    """Return the number in `text`, or None. It may be infinite, but never NaN."""
    match = _SCORE.fullmatch(text)
    if match is None:
        return None
    score = float(text)
    return None if math.isinf(score) and not match[1] else score


Kind = TypeVar("Kind", bytes, Hash, PlainSet, SortedSet)


def type_name(value: object) -> bytes:
    """Return Redis's name for the type of a value. None is no value."""
    if value is None:
        return b"none"
    return b"string" if isinstance(value, bytes) else value.type_name  # type: ignore[attr-defined]


KEY_BYTES = 150
"""What a key and its value count beside their text. See `txraft.kv.store.containers`."""


def size_of(key: bytes, value: bytes | Collection) -> int:
    """Return what a key with its value counts in `Keyspace.used_bytes`."""
    return KEY_BYTES + len(key) + (len(value) if isinstance(value, bytes) else value.counted)


_FEW_KEYS = 1000
_EMPTY: dict[type, Any] = {kind: kind() for kind in (Hash, PlainSet, SortedSet)}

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

    **Size.** `used_bytes` is the sum of `size_of` for all keys, and the same on every server. A collection changes in
    place, so its `counted` is the `size` that it had when it was last stored.

    **Ends.** A key whose deadline isn't after `now_ms` has ended: for commands and queries, there is no such key. It is
    removed from `_state` a little later. `_has_ended` is false only if no key in `_state` has ended.

    **Events.** Each change has the name that Redis gives it in its keyspace notifications, such as `hset`. Some changes
    have none.

    :ivar version: the version whose rules apply at this point of the log, see `txraft.kv.store.versions`.
    :ivar max_bytes: the limit for `used_bytes`, see `txraft.kv.store.capacity`. 0: there is none.
    :ivar max_steps: the work that the budget of an entry has from version 4 on, see `txraft.kv.store.budget`.
    :ivar is_full: whether the present entry may add no more data.
    :ivar budget: that of the transaction or script query that is running. None at other times, and in version 2.
    :ivar scripts: the Lua scripts that clients have sent, by SHA. The last one was used last.
    :ivar now_ms: the time of the last entry, see `Clock`. While no entry can be written, a query may see a later one.
    :ivar read_elapsed_ms: returns the cluster's elapsed time now, as far as this server knows it. A restart or a new
        leader may set that time back, so no key expires by it.
    :ivar notify: called with the event and the key of each change. None if nobody wants to know.
    """

    def __init__(self) -> None:
        self.version = 1
        self._state: dict[bytes, Any] = {}
        self._watched: OrderedDict[bytes, int] = OrderedDict()
        self.used_bytes = 0
        self.max_bytes = 0
        self.max_steps = MAX_WORK
        self.is_full = False
        self.budget: Budget | None = None
        self._garbage = Garbage()
        self._is_in_entry = False
        # See `random_key`.
        self._listed: list[bytes] = []
        self._draws_left = 0
        self._images = 0
        self.deadlines = Deadlines()
        self._clock = Clock()
        self._has_ended = False
        self.now_ms = 0
        self.read_elapsed_ms: Callable[[], int] = lambda: 0
        self.notify: Callable[[bytes, bytes], None] | None = None
        self.scripts: OrderedDict[bytes, bytes] = OrderedDict()

    def new_budget(self, is_query: bool = False) -> Budget:
        """Return the budget for a script or transaction at this point of the log."""
        return Budget(is_query, self.max_steps if self.version >= 4 else WORK_OF_VERSION_3)

    @property
    def count(self) -> int:
        """How many keys there are."""
        return len(self._state) - (self.deadlines.count_ended(self.now_ms) if self._has_ended else 0)

    @property
    def time_ms(self) -> int:
        """The time of day, in ms since 1970."""
        return self._clock.began_time_ms + self.now_ms

    def present_ms(self) -> int:
        """Return `now_ms` by this server's own clock, which may be ahead of the log. It differs between servers."""
        began_ms = self._clock.began_elapsed_ms
        return max(self.now_ms, began_ms and self.read_elapsed_ms() - began_ms)

    def left_ms(self, end_ms: int) -> int:
        """Return the time until the deadline of a key that hasn't expired. A query uses this server's clock."""
        return end_ms - self.now_ms if self._is_in_entry else max(end_ms - self.present_ms(), 1)

    def carry_out(self, is_command: bool, request: bytes) -> object:
        """Return the result of a command or query that is part of another command. If it fails, that is its result."""
        raise NotImplementedError

    def fields_of(self, is_command: bool, request: bytes) -> list[bytes]:
        """Return the name and the arguments of a command or query, as far as `txraft.kv.store.costs` needs them."""
        raise NotImplementedError

    def names(self) -> Iterable[bytes]:
        """Return all keys, also those that have expired but aren't removed yet."""
        return self._state.keys()

    def _is_over(self, key: bytes) -> bool:
        """Return whether `key` has ended. Ask only if `_has_ended`, to save time."""
        end_ms = self.deadlines.get(key)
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

    def collection(self, key: bytes, kind: type[Container]) -> Container:
        """Return what `find` does, but an empty collection instead of None."""
        found = self.find(key, kind)
        return _EMPTY[kind] if found is None else found

    def holds(self, key: bytes) -> bool:
        """Return whether there is a value, of any type."""
        return key in self._state and not (self._has_ended and self._is_over(key))

    def random_key(self, draw: Callable[[], float]) -> bytes | None:
        """
        Return a random key, or None if there is none. `draw` returns numbers from 0 to below 1.

        A dict can't find its n-th key quickly. So queries share a list of the keys, which may lack the newest ones. An
        entry must get the same key on every server, and goes through the dict.
        """
        size = len(self._state)
        if not self._is_in_entry and size > _FEW_KEYS:
            self._draws_left -= 1
            for _ in range(10 if self._draws_left > 0 and len(self._listed) > size // 2 else 0):
                if self.holds(key := self._listed[int(draw() * len(self._listed))]):
                    return key
            self._garbage.add([self._listed], self.used_bytes, self.used_bytes)
            self._listed, self._draws_left = list(self._state), size // 100
        place = int(draw() * size)
        return next(filter(self.holds, chain(islice(self._state, place, None), islice(self._state, place))), None)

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
        self._store(key, value)
        if self._watched:
            self._watched.pop(key, None)
        if self.deadlines:
            self.deadlines.drop(key)

    def update(self, key: bytes, value: bytes | Collection, event: bytes) -> None:
        """Change the value of `key`. It ends when it did before."""
        if self.notify is not None:
            self._announce(event, key)
        if self._has_ended and self._is_over(key):
            self.deadlines.drop(key)
        self._store(key, value)
        if self._watched:
            self._watched.pop(key, None)

    def _store(self, key: bytes, value: bytes | Collection) -> None:
        old = self._state.get(key)
        self._state[key] = value
        if old is not None:
            self.used_bytes -= size_of(key, old)
        if not isinstance(value, bytes):
            value.counted = value.size
        self.used_bytes += size_of(key, value)
        if old is not value:
            self._discard(old)

    def _pop(self, key: bytes) -> Any:
        value = self._state.pop(key, None)
        if value is not None:
            self.used_bytes -= size_of(key, value)
        return value

    def _discard(self, value: Any) -> None:
        """Free a value that no key holds any more. A large one is freed in slices."""
        if value and type(value) is not bytes and (parts := self._garbage.parts_of(value)):
            self._garbage.add(parts, self.used_bytes + value.counted, self.used_bytes)

    def _replace(self, state: dict[bytes, Any], deadlines: Deadlines, used_bytes: int, order: list[bytes]) -> None:
        """Replace all keys. The old ones are freed in slices, and so is SCAN's `order` of them."""
        parts = [self._state, self.deadlines, *self.deadlines.runs, order, self._listed]
        self._garbage.add(parts, self.used_bytes, used_bytes)
        self._state, self.deadlines, self.used_bytes, self._listed = state, deadlines, used_bytes, []

    def free_slice(self) -> bool:
        """Free some of the memory of removed values. Each call of `apply` does this. Return whether more is left."""
        self._garbage.free(self.used_bytes)
        return bool(self._garbage)

    def remove(self, key: bytes, event: bytes | None = b"del") -> bool:
        """Remove `key`. Return False if there is none."""
        value = self.take(key, event)
        self._discard(value)
        return value is not None

    def take(self, key: bytes, event: bytes | None) -> Any:
        """Remove `key`. Return its value for another key, or None if there is none."""
        if self._has_ended and self._is_over(key):
            return None
        if self.notify is not None and event and key in self._state:
            self.notify(event, key)
        if self._watched and key in self._state:
            self._watched.pop(key, None)
        if self.deadlines:
            self.deadlines.drop(key)
        return self._pop(key)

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
        return self.deadlines.get(key)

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
            self.deadlines.drop(key)
        else:
            self.deadlines.set(key, end_ms)
