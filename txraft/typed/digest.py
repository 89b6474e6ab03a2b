"""
A digest of a typed machine's attributes, for the comparison of replicas.

Values that Python calls equal have the same digest, in every process and on every version of Python. So the order of
a set or a dict doesn't count, 1 equals 1.0, and it doesn't matter which objects are shared. Of a record, only the
fields count: a query may have cached something else in it. Snapshots keep more than that, so their bytes won't do.
"""

from __future__ import annotations

import dataclasses
import datetime as dt
import functools
import hashlib
import re
from collections import deque
from collections.abc import Callable, Collection, Iterable
from decimal import Decimal
from enum import Enum
from fractions import Fraction
from operator import itemgetter
from typing import Any

import msgspec

METHOD = "typed 1"
"""Change this whenever a value gets another digest. Otherwise, a rolling upgrade raises a false alarm."""

MAX_DEPTH = 60
"""An attribute that is nested deeper, such as one with a cycle, is digested as a graph."""

_encode = msgspec.msgpack.Encoder().encode
_PLAIN = frozenset({type(None), bool, int, str, bytes})
_SHORT_BYTES = 64


class _TooDeep(Exception):
    pass


def digest_of(value: object, progress: Callable[[int], None]) -> bytes:
    """Return the digest of a value. See `IComparedMachine.digest` for `progress`."""
    try:
        return _Tree(progress).digest(value, MAX_DEPTH)
    except _TooDeep:
        return _Graph(progress).digest(value, MAX_DEPTH)


class _Tree:
    """Digests a value as a tree: an object that occurs twice is digested twice."""

    def __init__(self, progress: Callable[[int], None]) -> None:
        self._progress = progress

    def digest(self, value: Any, depth: int) -> bytes:
        """Return bytes that no other value has. They are short, unless the value is a long string."""
        kind: Any = type(value)
        if kind in _PLAIN:
            return _of_plain(value)
        if not depth:
            raise _TooDeep(f"an item of a set, or a key, is nested more than {MAX_DEPTH} deep")
        if fields := _fields_of(kind):
            self._progress(len(fields))
            return _joined(b"r", self._each([getattr(value, name, None) for name in fields], depth))
        if isinstance(value, dict):
            self._progress(2 * len(value))
            pairs = map(bytes.__add__, self._each(value, depth), self._each(value.values(), depth))
            return _joined(b"d", sorted(pairs))
        if isinstance(value, set | frozenset):
            self._progress(len(value))
            return _joined(b"s", sorted(self._each(value, depth)))
        if isinstance(value, list | tuple | deque):
            self._progress(len(value))
            return _joined(b"l", self._each(value, depth))
        return self._of_other(value, depth)

    def _each(self, values: Collection[Any], depth: int) -> list[bytes]:
        if {*map(type, values)} <= _PLAIN:
            try:
                return [*map(_encode, values)]
            except (OverflowError, UnicodeError):
                pass
        return [self.digest(value, depth - 1) for value in values]

    def _of_other(self, value: Any, depth: int) -> bytes:
        if isinstance(value, Enum):
            return self.digest(value.value, depth - 1)
        if isinstance(value, float):
            return _of_plain(int(value)) if value.is_integer() else _encode(value if value == value else "NaN")
        if isinstance(value, Decimal | Fraction):
            return _of_ratio(value)
        if isinstance(value, bytes | bytearray | memoryview):
            return _encode(bytes(value))
        if isinstance(value, int | str):
            return _of_plain(int.__int__(value) if isinstance(value, int) else str.__str__(value))
        if isinstance(value, dt.datetime) and value.utcoffset() is not None:
            return self.digest(("instant", value - dt.datetime(1970, 1, 1, tzinfo=dt.UTC)), depth)
        if isinstance(value, dt.timedelta):
            return _encode(("duration", value.days, value.seconds, value.microseconds))
        if isinstance(value, dt.date | dt.time):
            return _encode(value.isoformat())
        if value is msgspec.UNSET:
            return _encode(("unset",))
        if isinstance(value, complex):
            return self.digest(("complex", value.real, value.imag) if value.imag else value.real, depth)
        if isinstance(value, re.Pattern):
            return self.digest(("pattern", value.pattern, value.flags), depth)
        if dataclasses.is_dataclass(value) or isinstance(value, msgspec.Struct):
            return _joined(b"r", [])
        # Such as a UUID. This raises a TypeError that names an unknown type.
        return _encode(value)


class _Graph(_Tree):
    """Digests each mutable object once, and names it by the order in which it was reached."""

    def __init__(self, progress: Callable[[int], None]) -> None:
        super().__init__(progress)
        # For sets and keys, whose order must not decide any numbers.
        self._tree = _Tree(progress)
        self._numbers: dict[int, int] = {}
        self._reached: list[object] = []

    def digest(self, value: Any, depth: int) -> bytes:
        kind: Any = type(value)
        if not isinstance(value, dict | list | tuple | deque) and not _fields_of(kind):
            return self._tree.digest(value, MAX_DEPTH)
        is_first = not self._reached
        # A restore doesn't keep which immutable objects are shared.
        number = len(self._reached)
        if not _is_immutable(value):
            number = self._numbers.setdefault(id(value), number)
        if number == len(self._reached):
            self._reached.append(value)
        # The list grows meanwhile.
        return _joined(b"g", map(self._of_node, self._reached)) if is_first else _encode(("object", number))

    def _of_node(self, value: Any) -> bytes:
        if not isinstance(value, dict):
            return super().digest(value, MAX_DEPTH)
        keys = [self._tree.digest(key, MAX_DEPTH) for key in value]
        pairs = sorted(zip(keys, value.values(), strict=True), key=itemgetter(0))
        self._progress(len(pairs))
        return _joined(b"d", [key + self.digest(item, MAX_DEPTH) for key, item in pairs])


def _is_immutable(value: Any) -> bool:
    options = getattr(value, "__dataclass_params__", None) or getattr(value, "__struct_config__", None)
    return isinstance(value, tuple) or bool(getattr(options, "frozen", False))


def _of_plain(value: Any) -> bytes:
    try:
        return _encode(value)
    except OverflowError:
        return _encode(("integer", hex(value)))
    except UnicodeError:
        return _encode(("text", value.encode(errors="surrogatepass")))


def _of_ratio(value: Decimal | Fraction) -> bytes:
    """A restore may turn the 0 that a command has assigned into Decimal(0)."""
    if isinstance(value, Decimal) and (not value.is_finite() or abs(value.adjusted()) > 1000):
        return _encode(("decimal", str(value).upper()))
    numerator, denominator = value.as_integer_ratio()
    return _of_plain(numerator) if denominator == 1 else _encode(("ratio", hex(numerator), hex(denominator)))


def _joined(tag: bytes, items: Iterable[bytes]) -> bytes:
    """Return one value of msgpack for these values of msgpack, so that neighbours can't be mixed up."""
    data = b"".join(items)
    if len(data) > _SHORT_BYTES:
        tag, data = tag.upper(), hashlib.blake2b(data, digest_size=16).digest()
    return _encode((tag, data))


@functools.cache
def _fields_of(kind: type) -> tuple[str, ...]:
    """Return the sorted names of a record's fields; nothing if `kind` is no record."""
    if issubclass(kind, msgspec.Struct):
        return tuple(sorted(kind.__struct_fields__))
    if dataclasses.is_dataclass(kind):
        return tuple(sorted(field.name for field in dataclasses.fields(kind)))
    return tuple(sorted(field.name for field in getattr(kind, "__attrs_attrs__", ())))
