"""
The byte format of digests: how a scalar is encoded, and how a container combines the digests of its items.

Each digest is one msgpack value, so concatenated digests have unambiguous boundaries. Short data is kept verbatim, and
only long data is hashed.

Logs store digests, and servers of different releases compare them, so any change here needs a new `digest.METHOD`.
"""

from __future__ import annotations

import contextlib
import datetime as dt
import re
import zoneinfo
from collections.abc import Callable, Iterable, Iterator
from decimal import Decimal
from fractions import Fraction
from hashlib import blake2b
from itertools import accumulate, chain, islice, pairwise
from operator import add
from typing import Any, TypeVar
from uuid import UUID

import msgspec

from txraft.typed.values.objects import LOCKS
from txraft.typed.values.texts import text_of

Progress = Callable[[int], None]
_T = TypeVar("_T")

LIST, SET, DICT = b"l", b"s", b"d"
PLAIN = frozenset({type(None), bool, int, str, bytes})
BATCH = 1024
LONG_BYTES = 1000
_SHORT_BYTES = 64
_BYTES_PER_VALUE = 200
"""For progress reports: hashing this many bytes takes as long as visiting one value."""
_EPOCH = dt.datetime(1970, 1, 1, tzinfo=dt.UTC)

encode = msgspec.msgpack.Encoder().encode
_new_hash = blake2b(digest_size=16).copy

find_nested = re.compile(rb"\xc4(?<=[\x92\x93].).[lsdrt]", re.DOTALL).search
"""
Searches a container's content for the digest of a nested container or of a long value: an array that starts with a tag.

False positives are possible, so this is only a heuristic for which digests are worth memoizing.
"""


# -- containers


def tag_of_record(kind: type) -> bytes:
    """Return the tag that identifies a record class in a digest, just as `LIST` identifies a list."""
    return b"r" + encode(kind.__name__)


def of_container(tag: bytes, items: list[bytes], progress: Progress) -> bytes:
    """Return a container's digest, given its items' digests. For a dict, keys and values alternate in `items`."""
    if tag is DICT:
        return unordered(tag, map(add, each := iter(items), each), len(items) // 2, progress)
    if tag is SET:
        return unordered(tag, items, len(items), progress)
    if len(items) <= BATCH:
        return of_content(tag, b"".join(items))
    return joined(tag + b"+", [joined(tag, batch) for batch in batches(items, progress)])


def contents_of(tag: bytes, columns: list[list[bytes]], lengths: list[int]) -> list[bytes]:
    """
    Reassemble columns of item digests into each container's content: its concatenated digests, for `of_content`.

    :param columns: the digests of the items, either in one column per position, or all in a single column. For dicts,
        the key columns are followed by the value columns.
    :param lengths: the number of items in each container, which must be at most `BATCH`.
    """
    if tag is DICT:
        half = len(columns) // 2
        columns = [[*map(add, *pair)] for pair in zip(columns[:half], columns[half:], strict=True)]
    rows: Iterable[Iterable[bytes]] = zip(*columns, strict=True)
    if len(columns) < 2:
        items = columns[0] if columns else []
        rows = [items[first:stop] for first, stop in pairwise(accumulate(lengths, initial=0))]
    return [*map(b"".join, map(sorted, rows) if tag in (SET, DICT) else rows)]


def unordered(tag: bytes, items: Iterable[bytes], count: int, progress: Progress) -> bytes:
    """Combine the digests of items into one digest that doesn't depend on their order."""
    if count <= BATCH:
        return of_content(tag, b"".join(sorted(items)))
    # A sum of hashes is also order-independent, and unlike a long sort, it can report progress.
    total = sum(map(int.from_bytes, map(blake2b.digest, map(blake2b, counted(items, progress)))))
    return joined(tag + b"+", [b"%x" % total])


def joined(tag: bytes, items: Iterable[bytes]) -> bytes:
    """Combine the digests of items, in order, into one digest."""
    return of_content(tag, b"".join(items))


def of_content(tag: bytes, data: bytes) -> bytes:
    """Return the digest of a container from its *content*: the concatenated digests of its items."""
    if len(data) > _SHORT_BYTES:
        return encode((tag, True, _hash(data)))
    return encode((tag, data))


def of_contents(tag: bytes, contents: list[bytes]) -> list[bytes]:
    """Return `of_content` for each content. This is faster than a loop, since it encodes the common prefix once."""
    short = encode((tag, None))[:-1]
    long = encode((tag, True, None))[:-1]
    return [long + encode(_hash(data)) if len(data) > _SHORT_BYTES else short + encode(data) for data in contents]


def _hash(data: bytes) -> bytes:
    hashed = _new_hash()
    hashed.update(data)
    return hashed.digest()


def batches(items: Iterable[_T], progress: Progress) -> Iterator[list[_T]]:
    """Yield the items in lists of at most `BATCH`, and report each list's length to `progress` first."""
    remaining = iter(items)
    while batch := [*islice(remaining, BATCH)]:
        progress(len(batch))
        yield batch


def counted(items: Iterable[_T], progress: Progress) -> Iterable[_T]:
    """Pass the items through unchanged, reporting their number to `progress` as they are consumed."""
    if type(items) is list and len(items) <= BATCH:
        progress(len(items))
        return items
    return chain.from_iterable(batches(items, progress))


# -- scalars


def of_scalars(kind: type, values: list[Any], progress: Progress) -> list[bytes]:
    """Return the digests of scalars that all have the type `kind`, which must not be an enum."""
    # A character takes up to four bytes, and a string also has a header.
    if kind in PLAIN and (kind not in (str, bytes) or max(map(len, values)) <= LONG_BYTES // 5):
        with contextlib.suppress(OverflowError, UnicodeError):
            return [*map(encode, values)]
    encoder = ENCODERS.get(kind, of_scalar)
    digests = []
    for value in values:
        data = encoder(value)
        if len(data) > LONG_BYTES:
            data = of_long(data, progress)
        digests.append(data)
    return digests


def of_long(data: bytes, progress: Progress) -> bytes:
    """Return the digest of a value whose encoding has more than `LONG_BYTES`."""
    progress(len(data) // _BYTES_PER_VALUE)
    return of_content(b"t", data)


def of_plain(value: Any) -> bytes:
    """Encode a value whose type is in `PLAIN`."""
    try:
        return encode(value)
    except OverflowError:
        return encode(("integer", hex(value)))
    except UnicodeError:
        return encode(("text", value.encode(errors="surrogatepass")))


def of_scalar(value: Any) -> bytes:
    """Return the digest encoding of any scalar, including instances of subclasses."""
    if (text := text_of(value.__class__)) is not None:
        # Always hash the text, because a short digest is kept verbatim, and logs store digests.
        return encode((text.name, _hash(of_plain(text.to_plain(value)))))
    if type(value) in LOCKS:
        return encode(("lock",))
    if isinstance(value, float):
        return _of_float(value)
    if isinstance(value, Decimal | Fraction):
        return _of_ratio(value)
    if isinstance(value, bytes | bytearray | memoryview):
        return encode(bytes(value))
    if isinstance(value, int | str):
        return of_plain(int.__int__(value) if isinstance(value, int) else str.__str__(value))
    if isinstance(value, dt.datetime | dt.time | dt.date | dt.timedelta):
        return _of_time(value)
    if value is msgspec.UNSET:
        return encode(("unset",))
    if isinstance(value, complex):
        return joined(b"c", map(of_scalar, (value.real, value.imag))) if value.imag else of_scalar(value.real)
    if isinstance(value, re.Pattern):
        return joined(b"p", map(of_plain, (value.pattern, value.flags)))
    # For example, a UUID. For an unsupported type, this raises a TypeError that names it.
    return encode(value)


def _of_float(value: float) -> bytes:
    return of_plain(int(value)) if value.is_integer() else encode(float(value) if value == value else ("NaN",))


def _of_datetime(value: dt.datetime) -> bytes:
    return _of_instant(value) if value.tzinfo is dt.UTC else _of_time(value)


def _of_instant(value: dt.datetime) -> bytes:
    since = value - _EPOCH
    return encode(("instant", since.days, since.seconds, since.microseconds))


def _of_time(value: dt.date | dt.time | dt.timedelta) -> bytes:
    if isinstance(value, (dt.datetime, dt.time)):
        zone = value.tzinfo
        if isinstance(zone, zoneinfo.ZoneInfo) and zone.key not in (None, "UTC"):
            # Don't hash the offset: it comes from this host's time zone files, and another host may have newer ones.
            return encode(("local", value.replace(tzinfo=None).isoformat(), value.fold, zone.key))
        if isinstance(value, dt.datetime) and value.utcoffset() is not None:
            return _of_instant(value)
    elif isinstance(value, dt.timedelta):
        return encode(("duration", value.days, value.seconds, value.microseconds))
    return encode(value.isoformat())


def _of_ratio(value: Decimal | Fraction) -> bytes:
    """
    Return the digest of a `Decimal` or a `Fraction`.

    A whole number gets the digest of the equal `int`, because a restore may turn a command's 0 into `Decimal(0)`.
    """
    if isinstance(value, Decimal) and (not value.is_finite() or abs(value.adjusted()) > 1000):
        return encode(("decimal", str(value).upper()))
    numerator, denominator = value.as_integer_ratio()
    return of_plain(numerator) if denominator == 1 else encode(("ratio", hex(numerator), hex(denominator)))


ENCODERS: dict[type, Callable[[Any], bytes]] = {
    **dict.fromkeys(PLAIN, of_plain),
    **dict.fromkeys([dt.date, dt.time, dt.timedelta], _of_time),
    dt.datetime: _of_datetime,
    float: _of_float,
    Decimal: _of_ratio,
    UUID: encode,
    bytearray: encode,
}
"""The encoder for each common scalar type (but not its subclasses), as a shortcut past the tests in `of_scalar`."""
