"""Converts the scalars that msgpack doesn't support, and enum members, for a snapshot. See `image` for the format."""

from __future__ import annotations

import functools
import re
import zoneinfo
from collections.abc import Callable
from decimal import Decimal
from fractions import Fraction
from operator import attrgetter
from typing import Any
from uuid import UUID

import msgspec

from txraft.errors import WrongVersion
from txraft.typed.snapshots.unwritable import NotStorable
from txraft.typed.values.substitutes import package_of
from txraft.util.real_time import dt

UNDO_ADVICE = "Undo this edit, or write a migration; see docs/migrations.md"


def _plain_time(value: dt.datetime | dt.time) -> object:
    zone = value.tzinfo
    if (zone is None or zone is dt.UTC) and not value.fold:
        # msgspec produces the same text as `isoformat` several times as fast, but rejects subclasses.
        return msgspec.to_builtins(value).replace("Z", "+00:00") if type(value) is dt.datetime else value.isoformat()
    place: object = None
    if isinstance(zone, dt.timezone):
        place = zone.utcoffset(None) // dt.timedelta(microseconds=1), *zone.__getinitargs__()[1:]  # type: ignore[attr-defined]
    elif isinstance(zone, zoneinfo.ZoneInfo) and zone.key:
        place = zone.key
    elif str(zone) == "UTC":
        place = (0,)
    elif zone is not None:
        raise NotStorable(zone, "use datetime.timezone or zoneinfo.ZoneInfo")
    return value.replace(tzinfo=None).isoformat(), value.fold, place


def with_standard_zones(values: list[Any]) -> list[Any]:
    """Return these datetimes or times with a `datetime.timezone` for each fixed offset that pydantic has parsed."""
    parsed = {kind for kind in {*map(type, map(attrgetter("tzinfo"), values))} if package_of(kind) == "pydantic_core"}
    if not parsed:
        return values
    return [it.replace(tzinfo=dt.timezone(it.utcoffset())) if type(it.tzinfo) in parsed else it for it in values]


def _time(kind: Any, plain: Any) -> object:
    if isinstance(plain, str):
        return kind.fromisoformat(plain)
    text, fold, place = plain
    if isinstance(place, list):
        place = dt.timezone(dt.timedelta(microseconds=place[0]), *place[1:])
    return kind.fromisoformat(text).replace(fold=fold, tzinfo=zoneinfo.ZoneInfo(place) if type(place) is str else place)


SCALARS: dict[type, tuple[Callable[[Any], object], Callable[[Any], object]]] = {
    # Integers and strings get here only if msgpack rejects them, for having more than 64 bits or a lone surrogate.
    int: (hex, lambda text: int(text, 16)),
    str: (lambda text: text.encode(errors="surrogatepass"), lambda data: data.decode(errors="surrogatepass")),
    bytearray: (bytes, bytearray),
    memoryview: (bytes, memoryview),
    complex: (attrgetter("real", "imag"), lambda parts: complex(*parts)),
    Decimal: (lambda number: str(number).upper(), Decimal),
    Fraction: (
        lambda ratio: [*map(hex, ratio.as_integer_ratio())],
        lambda parts: Fraction(*map(int, parts, (16, 16))),
    ),
    UUID: (attrgetter("bytes"), lambda data: UUID(bytes=data)),
    dt.date: (dt.date.toordinal, dt.date.fromordinal),
    dt.datetime: (_plain_time, functools.partial(_time, dt.datetime)),
    dt.time: (_plain_time, functools.partial(_time, dt.time)),
    dt.timedelta: (attrgetter("days", "seconds", "microseconds"), lambda parts: dt.timedelta(*parts)),
    re.Pattern: (attrgetter("pattern", "flags"), lambda parts: re.compile(*parts)),
    msgspec.Raw: (bytes, msgspec.Raw),
    msgspec.UnsetType: (lambda _: None, lambda _: msgspec.UNSET),
    msgspec.msgpack.Ext: (lambda ext: (ext.code, bytes(ext.data)), lambda parts: msgspec.msgpack.Ext(*parts)),
}
"""For each scalar type: a function that converts a value to what msgpack can store, and one that converts it back."""
OF_PLAIN = {kind.__name__: back for kind, (_, back) in SCALARS.items()}


def plain_member(member: Any) -> object:
    """Return what a snapshot stores of an enum member: its value if that is simple, or else its name in a list."""
    value = member._value_
    return value if type(value) is str or (type(value) is int and abs(value) < 2**63) else [member._name_]


def members_of(kind: Any, column: list[Any]) -> list[Any]:
    """Return the members of the enum `kind` for these results of `plain_member`."""
    try:
        # `kind(plain)` looks here first, too, but takes ten times as long.
        return [*map(kind._value2member_map_.__getitem__, column)]
    except (KeyError, TypeError):
        return [_member(kind, plain) for plain in column]


def _member(kind: Any, plain: Any) -> object:
    try:
        return kind[plain[0]] if type(plain) is list else kind(plain)
    except (KeyError, ValueError):
        lost = f"the stored {kind.__name__} {plain[0] if type(plain) is list else plain!r} has no member any more"
        raise WrongVersion(f"{lost}. {UNDO_ADVICE}") from None
