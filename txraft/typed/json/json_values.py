"""
Writes Python values as JSON. `docs/json.md` defines the mapping, and `txraft.typed.json.json_types` reverses it.

The output depends only on the value and not on an annotation, because the state may hold values that don't match their
annotations.
"""

from __future__ import annotations

import base64
import codecs
import contextlib
import datetime as dt
import enum
import functools
import math
import re
import reprlib
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence, Sized
from decimal import Decimal
from fractions import Fraction
from itertools import islice
from typing import Any
from uuid import UUID

import msgspec

from txraft.typed.values.encoding import sorted_items
from txraft.typed.values.records import RECORD, family_of, record_of
from txraft.util.duplicates import require_unique_names

NOT_FINITE = ("NaN", "Infinity", "-Infinity")
"""The strings that represent non-finite floats, which JSON numbers can't express."""

MAX_DIGITS = 4300
"""The maximum number of digits in a number. Python rejects longer integers, because parsing takes quadratic time."""

_BATCH = 1000
_MICROSECOND = dt.timedelta(microseconds=1)
_encode = msgspec.json.Encoder().encode
_decode = msgspec.json.Decoder(float_hook=Decimal).decode


def loads(data: bytes | str) -> Any:
    """
    Parse a JSON text. A number with a fraction or an exponent becomes a `Decimal`, so that it loses no precision.

    Bytes may start with a byte order mark, as written by Windows programs.

    :raises ValueError: the text isn't valid JSON, and the message says why. The subclass `DuplicateName` means that an
        object repeats a key, so a value would be lost.
    """
    try:
        data = data.encode() if isinstance(data, str) else data.removeprefix(codecs.BOM_UTF8)
        value = _decode(data)
        require_unique_names(data, _encode(value))
        return value
    except RecursionError:
        raise ValueError("it is nested too deeply") from None
    except UnicodeError:
        raise ValueError("it isn't valid UTF-8") from None
    except (ArithmeticError, msgspec.ValidationError):
        raise ValueError(f"a number has more than {MAX_DIGITS} digits") from None
    except msgspec.DecodeError as error:
        raise ValueError(_why_no_json(data, str(error).removeprefix("JSON is malformed: "))) from None


def _why_no_json(data: Any, why: str) -> str:
    """Return why `data` is invalid JSON: msgspec's message, with a hint for common mistakes such as single quotes."""
    if data[:2] in (codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE) or b"\0" in data[:2]:
        return "it looks like UTF-16 or UTF-32; send UTF-8"
    if "surrogate" in why or re.search(rb'\\u[dD][89abAB]\w\w"[]}]*$', data[-12:]):
        return "a text has half of a surrogate pair, which isn't valid Unicode"
    if not (found := re.search(r"\(byte (\d+)\)", why)):
        return why
    rest = data[int(found[1]) :][:20]
    cause = next((f"; {cause}" for beginnings, cause in _CAUSES if rest.startswith(beginnings)), "")
    return f"{why} at `{printable(rest.decode(errors='replace'))}`{cause}" if rest else why


_CAUSES = (
    ((b"NaN", b"Infinity"), "a number must be finite"),
    ((b"'", "\u201c".encode()), "a text needs straight double quotes"),
    ((b"True", b"False", b"None"), "write true, false or null"),
    ((b"//", b"/*"), "JSON has no comments"),
)


def dumps(value: object) -> bytes:
    """Serialize any value as compact JSON, in UTF-8."""
    try:
        return _encode(to_json(value))
    except RecursionError:
        return b"".join(_encode_cyclic(value, "#", {}))


def pieces(value: object, progress: Callable[[int], None] = lambda count: None) -> Iterator[bytes]:
    """
    Serialize a large value as JSON incrementally, yielding the output in pieces.

    :param progress: called with the number of items that have been written since the last call; see `count_items`.
    """
    return _Pieces(progress).of(value, _BATCH, "#")


def count_items(value: object, share: int = _BATCH) -> int:
    """Return the total for a progress bar: how many items `pieces` will report while it writes this value."""
    if not _is_streamed(value, share):
        return 1
    if isinstance(value, Sized) and len(value) > _BATCH:
        return len(value)
    items = children_of(value)[1]
    return sum(count_items(item, share // (len(items) + 1)) for item in items)


def to_json(value: Any) -> Any:
    """
    Convert a value to plain data that `msgspec.json.encode` can write, following txraft's mapping to JSON.

    :raises RecursionError: the value contains itself, or is nested very deeply. `dumps` can write those, too.
    """
    kind: Any = type(value)
    if (kind is str and value.isascii()) or (kind is int and value.bit_length() < 64) or kind is bool or value is None:
        return value
    if kind is list:
        return [*map(to_json, value)]
    if scalar := _scalar_writer(kind):
        return scalar(value)
    if fields := _plain_fields(kind):
        # A fast path for the most common kind of state. It is equivalent to the code below, but three times as fast.
        found = {}
        for key, name in fields:
            if (item := getattr(value, name, msgspec.UNSET)) is not msgspec.UNSET:
                found[key] = to_json(item)
        return found
    names, items = children_of(value)
    return [*map(to_json, items)] if names is None else dict(zip(names, map(to_json, items), strict=True))


def is_scalar(value: object) -> bool:
    """Return whether a value is neither an array nor an object in JSON."""
    kind: Any = type(value)
    return _scalar_writer(kind) is not None


def children_of(value: Any) -> tuple[Sequence[str] | None, Sequence[Any]]:
    """Return a container's or record's children: `(names, values)` for a JSON object, `(None, items)` for an array."""
    if isinstance(value, list | tuple):
        return None, value
    if isinstance(value, Mapping):
        return names_of(value), [*value.values()]
    if isinstance(value, set | frozenset):
        return None, [*sorted_items(value)]
    if isinstance(value, deque):
        return None, [*value]
    kind: Any = type(value)
    tag, fields, is_array = _layout(kind)
    found = {**tag}
    for key, name in fields:
        if (item := getattr(value, name, msgspec.UNSET)) is not msgspec.UNSET:
            found[key] = item
    return None if is_array else [*found], [*found.values()]


def names_of(keys: Iterable[object]) -> list[str]:
    """Convert a dict's keys to distinct JSON object keys. Collisions, as of 1 and "1", get a suffix such as ` (2)`."""
    names = [*map(name_of, keys)]
    taken = {*names}
    if len(taken) < len(names):
        counts: dict[str, int] = {}
        for place, name in enumerate(names):
            if name in counts:
                while names[place] in taken:
                    counts[name] += 1
                    names[place] = f"{name} ({counts[name]})"
                taken.add(names[place])
            else:
                counts[name] = 1
    return names


def name_of(key: object) -> str:
    """Convert a dict key to a JSON object key. A key that isn't a string in JSON is represented by its JSON text."""
    if type(key) is int and key.bit_length() < 64:
        return str(key)
    written = to_json(key) if is_scalar(key) else None
    return written if isinstance(written, str) else dumps(key).decode()


def printable(text: str, keep: str = "", only_ascii: bool = False) -> str:
    """Make a string safe for a terminal by JSON-escaping its unprintable characters, except for those in `keep`."""
    if text.isprintable() and not only_ascii:
        return text

    def escape(found: re.Match[str]) -> str:
        return "".join(each if each.isprintable() and not only_ascii else _escape(each) for each in found[0])

    return re.sub(f"[^ -~{re.escape(keep)}]+", escape, text)


def readable(data: bytes) -> str:
    """Format JSON as one human-readable line, with a space after each comma and colon."""
    with contextlib.suppress(RecursionError, msgspec.DecodeError):
        data = msgspec.json.format(data, indent=0)
    return printable(data.decode())


def _escape(character: str) -> str:
    units = character.encode("utf-16-be", "surrogatepass")
    return "".join(f"\\u{units[start : start + 2].hex()}" for start in range(0, len(units), 2))


# -- scalars


def _text(value: str) -> str:
    return str.encode(value, errors="backslashreplace").decode()


def _integer(value: int) -> object:
    # Python's own conversion refuses more than `MAX_DIGITS`.
    return int(value) if value.bit_length() < 3 * MAX_DIGITS else msgspec.Raw(f"{Decimal(value):f}".encode())


def _float(value: float) -> object:
    if math.isfinite(value):
        return float(value)
    return NOT_FINITE[0 if math.isnan(value) else 1 if value > 0 else 2]


def _seconds(value: dt.timedelta) -> object:
    microseconds = value // _MICROSECOND
    seconds, rest = divmod(abs(microseconds), 1_000_000)
    if not rest:
        return microseconds // 1_000_000
    return msgspec.Raw(f"{'-' if microseconds < 0 else ''}{seconds}.{rest:06}".rstrip("0").encode())


def _time(value: dt.date | dt.time) -> str:
    return value.isoformat().replace("+00:00", "Z") if _has_plain_offset(value) else msgspec.to_builtins(value)


def _has_plain_offset(value: Any) -> bool:
    """
    Return whether a time's UTC offset, if it has one, is in whole minutes, as RFC 3339 requires.

    Historical time zones have offsets with seconds, which msgspec rounds.
    """
    offset = value.utcoffset() if hasattr(value, "utcoffset") else None
    return offset is None or not offset % dt.timedelta(minutes=1)


def _member(member: enum.Enum) -> object:
    return to_json(member.value) if is_scalar(member.value) else member.name


_SCALARS: tuple[tuple[Any, Callable[[Any], object]], ...] = (
    (enum.Enum, _member),
    (bool | None, lambda value: value),
    (str, _text),
    (int, _integer),
    (float, _float),
    (bytes | bytearray | memoryview, lambda value: base64.b64encode(value).decode()),
    (dt.timedelta, _seconds),
    (dt.date | dt.time, _time),
    (Decimal | UUID | Fraction | complex, str),
)


@functools.cache
def _scalar_writer(kind: type) -> Callable[[Any], object] | None:
    for kinds, writer in _SCALARS:
        if issubclass(kind, kinds):
            return writer
    if issubclass(kind, list | tuple | set | frozenset | deque | Mapping) or family_of(kind) == RECORD:
        return None
    return lambda value: _text(reprlib.repr(value))


@functools.cache
def _layout(kind: Any) -> tuple[dict[str, Any], list[tuple[str, str]], bool]:
    """
    Return how a record class is written as JSON: its tag, its fields, and whether it is an array.

    Each field is a pair of its JSON key and its attribute name.
    """
    fields = [*record_of(kind).fields.items()]
    if not issubclass(kind, msgspec.Struct):
        return {}, fields, False
    options = kind.__struct_config__
    return {options.tag_field: options.tag} if options.tag_field else {}, fields, options.array_like


@functools.cache
def _plain_fields(kind: Any) -> list[tuple[str, str]]:
    """Return the fields of a record class that is an untagged JSON object, for the fast path. Empty for other types."""
    if family_of(kind) != RECORD or issubclass(kind, Mapping | deque):
        return []
    tag, fields, is_array = _layout(kind)
    return [] if tag or is_array else fields


# -- large, cyclic and deeply nested values


def _is_streamed(value: Any, share: int) -> bool:
    """
    Return whether a value's JSON is streamed in several pieces, instead of being encoded in one call.

    A container with more than `_BATCH` items is always split. A smaller container may hold a large one, so it is split
    as long as its budget `share` is positive. The budget is divided among its items, so only about `_BATCH` small
    containers are split in total.
    """
    return not is_scalar(value) and (share > 0 or (isinstance(value, Sized) and len(value) > _BATCH))


class _Pieces:
    def __init__(self, progress: Callable[[int], None]) -> None:
        self._progress = progress
        # The location at which each object was first written, by `id`. It stays empty until a value turns out to be
        # cyclic or too deeply nested.
        self._places: dict[int, tuple[object, _Place]] = {}

    def of(self, value: object, share: int, place: _Place) -> Iterator[bytes]:
        if not _is_streamed(value, share):
            yield self._batch(None, [value], [place])
            return
        names, items = children_of(value)
        yield b"[" if names is None else b"{"
        steps = iter(range(len(items)) if names is None else names)
        size = _BATCH if len(items) > _BATCH else 1
        for start in range(0, len(items), size):
            yield b"," if start else b""
            some: list[Any] = [*islice(steps, size)]
            if size > 1:
                yield self._batch(names and some, items[start : start + size], ((place, step) for step in some))
            else:
                yield b"" if names is None else _encode(some[0]) + b":"
                yield from self.of(items[start], share // (len(items) + 1), (place, some[0]))
        yield b"]" if names is None else b"}"

    def _batch(self, names: Sequence[str] | None, items: Sequence[Any], places: Iterable[_Place]) -> bytes:
        """Return the JSON of some items of an array or an object, without the brackets."""
        self._progress(len(items))
        if not self._places:
            try:
                written = map(to_json, items)
                return _encode([*written] if names is None else dict(zip(names, written, strict=True)))[1:-1]
            except RecursionError:
                pass
        texts = [b"".join(_encode_cyclic(item, place, self._places)) for item, place in zip(items, places, strict=True)]
        if names is not None:
            texts = [_encode(name) + b":" + text for name, text in zip(names, texts, strict=True)]
        return b",".join(texts)


_Place = Any
"""A location in a JSON document: `#` for the root, or a pair of the parent's location and a key or index."""


def _encode_cyclic(whole: object, start: _Place, places: dict[int, tuple[object, _Place]]) -> Iterator[bytes]:
    """
    Yield the JSON of a cyclic or very deeply nested value, without recursion.

    An object that has already been written is replaced by `{"$ref": its JSON pointer}`.
    """
    waiting: list[tuple[bytes, Any, _Place]] = [(b"", whole, start)]
    while waiting:
        text, value, place = waiting.pop()
        yield text
        if place is None:
            continue
        if is_scalar(value):
            yield _encode(to_json(value))
        elif id(value) in places:
            yield _encode({"$ref": _pointer(places[id(value)][1])})
        else:
            if not isinstance(value, tuple | frozenset):
                places[id(value)] = value, place
            names, items = children_of(value)
            yield b"[" if names is None else b"{"
            waiting.append((b"]" if names is None else b"}", None, None))
            for number in reversed(range(len(items))):
                label = b"" if names is None else _encode(names[number]) + b":"
                step = number if names is None else names[number]
                waiting.append((b"," + label if number else label, items[number], (place, step)))


def _pointer(place: _Place) -> str:
    steps = []
    while isinstance(place, tuple):
        place, step = place
        steps.append(str(step).replace("~", "~0").replace("/", "~1"))
    return "/".join([place, *reversed(steps)])
