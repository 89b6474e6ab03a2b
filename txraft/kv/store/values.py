"""
The keyspace, and the result types that have no built-in Python equivalent.

A key holds bytes (a string), or a collection from `txraft.kv.store.containers`. `Keyspace` looks up and modifies them.
"""

from __future__ import annotations

import math
import re
from collections import OrderedDict
from collections.abc import Callable, Generator, Iterable, Iterator
from itertools import chain, islice
from typing import Any, NamedTuple, TypeVar

from txraft.kv.store.budget import MAX_WORK, WORK_OF_VERSION_3, Budget
from txraft.kv.store.containers import Collection, Container, Hash, PlainSet, SortedSet
from txraft.kv.store.deadlines import Clock, Deadlines
from txraft.kv.store.garbage import Garbage


class Status(NamedTuple):
    """A result that is sent as a Redis simple string, such as the reply to TYPE."""

    text: bytes


class Refused(NamedTuple):
    """
    An error reply for the client. The text starts with a Redis error code, such as ERR.

    The command has changed nothing, unless it is a script that made writes before it failed.
    """

    text: bytes


class SetResult(list[bytes]):
    """A result that is sent as a set in RESP3, and as an array in RESP2."""


class PairsResult(list[Any]):
    """
    Members with their scores or values, as member, score, member, score... RESP3 has an array for each pair.

    The list is flat, because creating and freeing a million tuples would block the server.
    """

    def pairs(self) -> Iterator[tuple[bytes, object]]:
        elements = iter(self)
        return zip(elements, elements, strict=True)


class MapResult(list[object]):
    """A map that a script returns, as key, value, key, value... Its keys may be of any type, and may repeat."""


class Boolean(NamedTuple):
    """RESP3's true or false, which a script returns."""

    value: bool


class BigNumber(NamedTuple):
    """RESP3's number of any length, which a script returns."""

    text: bytes


class MarkedText(NamedTuple):
    """A RESP3 verbatim string returned by a script. `format` is three bytes long, such as `txt`."""

    text: bytes
    format: bytes


class Aborted(NamedTuple):
    """The result of a transaction that wasn't executed, because a watched key has changed."""


class WrongType(Exception):
    """The key holds a different type of value than the command requires."""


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
"""Matches digits with an optional decimal point. It never backtracks, so long non-numeric text is rejected quickly."""

_SCORE = re.compile(rb"[+-]?(?:%b(?:e[+-]?\d++)?|(inf|infinity))" % DIGITS, re.IGNORECASE)


def parse_score(text: bytes) -> float | None:
    """Parse a floating-point score, or return None if it is invalid. The score may be infinite, but never NaN."""
    match = _SCORE.fullmatch(text)
    if match is None:
        return None
    score = float(text)
    return None if math.isinf(score) and not match[1] else score


Kind = TypeVar("Kind", bytes, Hash, PlainSet, SortedSet)


def type_name(value: object) -> bytes:
    """Return Redis's name for the type of a value, which is `none` for None."""
    if value is None:
        return b"none"
    return b"string" if isinstance(value, bytes) else value.type_name  # type: ignore[attr-defined]


KEY_BYTES = 150
"""The accounted overhead per key, beyond the bytes of the key and its value. See `txraft.kv.store.containers`."""


def size_of(key: bytes, value: bytes | Collection) -> int:
    """Return how many bytes a key and its value contribute to `Keyspace.used_bytes`."""
    return KEY_BYTES + len(key) + (len(value) if isinstance(value, bytes) else value.counted)


_FEW_KEYS = 1000
_EMPTY: dict[type, Any] = {kind: kind() for kind in (Hash, PlainSet, SortedSet)}

MAX_WATCHED = 10_000
"""The limit on watched keys. All servers must evict the same watches, so this number must never change."""


class Keyspace:
    """
    All keys with their values and expiry times, and the keys that clients are watching.

    **Watching.** `_watched` maps a key to the log index of its first WATCH since its last change. Any change removes
    the key from `_watched`. So a client's reads are still valid if the key is still there, with an index no higher than
    that of the client's own WATCH. Only WATCH adds keys, so other clients have no overhead.

    **Images.** A snapshot's image shares collections with the machine. `_images` counts the images, and each
    collection's `image` is the count at the time that it was created. An older collection may be part of an image, so a
    command copies it before the first change.

    **Size.** `used_bytes` is the sum of `size_of` over all keys, and is the same on every server. A collection changes
    in place, so its `counted` records the `size` that it had when it was last stored.

    **Expiry.** A key whose deadline is at or before `now_ms` has expired, and doesn't exist for commands and queries.
    It is removed from `_state` a little later. `_has_expired_keys` is false only if no key in `_state` has expired.

    **Events.** An `event` argument is the name of the change in Redis's keyspace notifications, such as `hset`. Some
    changes have no event.

    :ivar version: the version whose rules apply at this point of the log; see `txraft.kv.store.versions`.
    :ivar max_bytes: the limit for `used_bytes`, or 0 for no limit; see `txraft.kv.store.capacity`.
    :ivar max_steps: the step limit of an entry's budget, from version 4 on; see `txraft.kv.store.budget`.
    :ivar is_full: whether the current entry isn't allowed to add any more data.
    :ivar budget: the budget of the running transaction or script query. None at other times, and in version 2.
    :ivar scripts: the cache of Lua scripts, by SHA, with the most recently used script last.
    :ivar now_ms: the time of the last entry; see `Clock`. While no entry can be written, a query may see a later time.
    :ivar read_elapsed_ms: returns this server's estimate of the cluster's current elapsed time. A restart or a new
        leader may set that time back, so it is never used to remove expired keys.
    :ivar notify: called with the event and the key of each change. None if there are no subscribers.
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
        self._has_expired_keys = False
        self.now_ms = 0
        self.read_elapsed_ms: Callable[[], int] = lambda: 0
        self.notify: Callable[[bytes, bytes], None] | None = None
        self.scripts: OrderedDict[bytes, bytes] = OrderedDict()

    def new_budget(self, is_query: bool = False) -> Budget:
        """Return the budget for a script or transaction at this point of the log."""
        return Budget(is_query, self.max_steps if self.version >= 4 else WORK_OF_VERSION_3)

    @property
    def count(self) -> int:
        """The number of keys, excluding expired keys."""
        return len(self._state) - (self.deadlines.count_expired(self.now_ms) if self._has_expired_keys else 0)

    @property
    def time_ms(self) -> int:
        """The time of day that corresponds to `now_ms`, in ms since 1970."""
        return self._clock.began_time_ms + self.now_ms

    def present_ms(self) -> int:
        """Return this server's own estimate of `now_ms`, which may be ahead of the log and differs between servers."""
        began_ms = self._clock.began_elapsed_ms
        return max(self.now_ms, began_ms and self.read_elapsed_ms() - began_ms)

    def left_ms(self, end_ms: int) -> int:
        """Return the time left until the deadline `end_ms` of an unexpired key. A query uses this server's clock."""
        return end_ms - self.now_ms if self._is_in_entry else max(end_ms - self.present_ms(), 1)

    def carry_out(self, is_command: bool, request: bytes) -> object:
        """Execute a command or query within a transaction or script. Errors are returned as the result."""
        raise NotImplementedError

    def fields_of(self, is_command: bool, request: bytes) -> list[bytes]:
        """Decode a request into its name and arguments, in as much detail as `txraft.kv.store.costs` needs."""
        raise NotImplementedError

    def names(self) -> Iterable[bytes]:
        """Return all keys, including those that have expired but haven't been removed yet."""
        return self._state.keys()

    def _is_expired(self, key: bytes) -> bool:
        """Return whether `key` has expired. For speed, callers check `_has_expired_keys` first."""
        end_ms = self.deadlines.get(key)
        return end_ms is not None and end_ms <= self.now_ms

    def get(self, key: bytes) -> Any:
        """Return the value of `key`, of any type, or None."""
        return None if self._has_expired_keys and self._is_expired(key) else self._state.get(key)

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
        """Like `find`, but return a shared empty collection if the key doesn't exist."""
        found = self.find(key, kind)
        return _EMPTY[kind] if found is None else found

    def holds(self, key: bytes) -> bool:
        """Return whether `key` exists and hasn't expired."""
        return key in self._state and not (self._has_expired_keys and self._is_expired(key))

    def random_key(self, draw: Callable[[], float]) -> Generator[None, None, bytes | None]:
        """
        Return a random key, or None if there are no keys, as a generator that yields while it skips many expired keys.

        `draw` returns random floats in [0, 1).

        A dict can't find its n-th key quickly, so queries share a cached list of the keys, which may be missing the
        newest ones. A log entry must get the same key on every server, so it iterates over the dict.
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
        keys = chain(islice(self._state, place, None), islice(self._state, place))
        for key in filter(self.holds, islice(keys, size if self._is_in_entry else _FEW_KEYS)):
            return key
        # Copy the other keys and the deadlines, because they may change between slices.
        rest, deadlines, now_ms = list(keys), self.deadlines.copy(), self.now_ms
        for count, key in enumerate(rest):
            if not count % _FEW_KEYS:
                yield
            if deadlines.get(key, math.inf) > now_ms:
                return key
        return None

    def for_update(self, key: bytes, kind: type[Container]) -> Container:
        """
        Return the collection at `key` for modification, or a new one. Call `changed` after modifying it.

        A collection that a snapshot image may share is copied first.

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
        """Send the notification for a new value, before `key` is overwritten. `notify` must be set."""
        assert self.notify is not None
        if self._has_expired_keys and self._is_expired(key):
            self.notify(b"expired", key)
        self.notify(event, key)

    def changed(self, key: bytes, value: Collection, event: bytes) -> None:
        """Store a new or modified collection at `key`. If it is empty, remove the key, as Redis does."""
        if value:
            value.image = self._images
            self.update(key, value, event)
        else:
            if self.notify is not None and self.holds(key):
                self.notify(event, key)
            self.remove(key)

    def put(self, key: bytes, value: bytes | Collection, event: bytes) -> None:
        """Set `key` to `value`, replacing a value of any type, and clear the key's deadline."""
        if self.notify is not None:
            self._announce(event, key)
        self._store(key, value)
        if self._watched:
            self._watched.pop(key, None)
        if self.deadlines:
            self.deadlines.drop(key)

    def update(self, key: bytes, value: bytes | Collection, event: bytes) -> None:
        """Set `key` to `value`, keeping the key's deadline."""
        if self.notify is not None:
            self._announce(event, key)
        if self._has_expired_keys and self._is_expired(key):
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
        """Replace the whole keyspace. The old keys, and SCAN's sorted list `order`, are freed in slices."""
        parts = [self._state, self.deadlines, *self.deadlines.runs, order, self._listed]
        self._garbage.add(parts, self.used_bytes, used_bytes)
        self._state, self.deadlines, self.used_bytes, self._listed = state, deadlines, used_bytes, []

    def free_slice(self) -> bool:
        """Free some of the memory of removed values. Each call of `apply` does this. Return whether more is left."""
        self._garbage.free(self.used_bytes)
        return bool(self._garbage)

    def remove(self, key: bytes, event: bytes | None = b"del") -> bool:
        """Remove `key`, and return whether it existed."""
        value = self.take(key, event)
        self._discard(value)
        return value is not None

    def take(self, key: bytes, event: bytes | None) -> Any:
        """Remove `key`, and return its value, or None. The value isn't freed, so it can be stored under another key."""
        if self._has_expired_keys and self._is_expired(key):
            return None
        if self.notify is not None and event and key in self._state:
            self.notify(event, key)
        if self._watched and key in self._state:
            self._watched.pop(key, None)
        if self.deadlines:
            self.deadlines.drop(key)
        return self._pop(key)

    def copy_of(self, key: bytes) -> bytes | Collection | None:
        """Return an independent copy of the value at `key`, or None if the key doesn't exist."""
        value = self.get(key)
        if value is None or type(value) is bytes:
            return value
        copied: Collection = value.copy()
        copied.image = self._images
        return copied

    def deadline_of(self, key: bytes) -> int | None:
        """Return the deadline of the existing `key`, or None if it never expires."""
        return self.deadlines.get(key)

    def set_deadline(self, key: bytes, end_ms: int | None, event: bytes | None) -> None:
        """Set the deadline of the existing `key`, or clear it if `end_ms` is None. A past deadline removes the key."""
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
