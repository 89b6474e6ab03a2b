"""
Generates random calls of a typed machine for the simulator.

Arguments are drawn from a small set of names and small numbers, so that the commands interact with each other.
"""

from __future__ import annotations

import datetime as dt
import math
import random
import uuid
from collections.abc import Callable, Sequence
from typing import Any

import msgspec
from msgspec import inspect as kinds

from txraft.typed.calls.methods import signature_of
from txraft.typed.values.encoding import type_info

WORDS = ("ann", "bob", "cleo", "")
TIMES = [dt.datetime(2026, 1, day, tzinfo=dt.UTC) for day in (1, 2, 3)]
SCALARS: dict[type, Sequence[object]] = {
    kinds.BoolType: (False, True),
    kinds.BytesType: [word.encode() for word in WORDS],
    kinds.ByteArrayType: [word.encode() for word in WORDS],
    kinds.DateTimeType: TIMES,
    kinds.DateType: [time.date() for time in TIMES],
    kinds.TimeType: [dt.time(hour) for hour in (0, 12)],
    kinds.TimeDeltaType: [dt.timedelta(days) for days in (0, 1)],
    kinds.DecimalType: ("0", "1.50", "-1"),
    kinds.UUIDType: [uuid.UUID(int=number) for number in (1, 2, 3)],
}
MAX_DEPTH = 5


def invent_call(method: Callable[..., Any], rng: random.Random) -> bytes:
    """Return an encoded call of `method` with random arguments."""
    call, _ = rng.choice([*signature_of(method).calls.values()])
    return msgspec.msgpack.encode(_invent(type_info(call), rng, 0))


def invent_value(kind: kinds.Type, rng: random.Random) -> Any:
    """Return a random value of the type `kind` as plain data: records are dicts, and sequences are lists."""
    return _invent(kind, rng, 0)


def _invent(kind: Any, rng: random.Random, depth: int) -> Any:
    """Return random plain data that encodes like a value of this type."""

    def inner(kind: Any) -> Any:
        return _invent(kind, rng, depth + 1)

    def several() -> range:
        fewest = kind.min_length or 0
        return range(rng.randint(fewest, fewest + 3) if depth < MAX_DEPTH else fewest)

    match kind:
        case kinds.UnionType():
            may_end = depth >= MAX_DEPTH and kind.includes_none
            return None if may_end else inner(rng.choice(kind.types))
        case kinds.ListType() | kinds.SetType() | kinds.FrozenSetType() | kinds.VarTupleType():
            return [inner(kind.item_type) for _ in several()]
        case kinds.DictType():
            return {inner(kind.key_type): inner(kind.value_type) for _ in several()}
        case kinds.TupleType():
            return [inner(item) for item in kind.item_types]
        case kinds.NamedTupleType():
            return [inner(field.type) for field in kind.fields]
        case kinds.StructType() if kind.array_like:
            return [*filter(None, [kind.tag]), *(inner(field.type) for field in kind.fields)]
        case kinds.StructType() | kinds.DataclassType() | kinds.TypedDictType():
            tag = {kind.tag_field: kind.tag} if isinstance(kind, kinds.StructType) and kind.tag_field else {}
            return tag | {field.encode_name: inner(field.type) for field in kind.fields}
        case kinds.LiteralType():
            return rng.choice(kind.values)
        case kinds.EnumType():
            return rng.choice(list(kind.cls))
        case kinds.IntType() | kinds.FloatType():
            return _invent_number(kind, rng)
        case kinds.StrType():
            return rng.choice(WORDS)[: kind.max_length].ljust(kind.min_length or 0, "x")
    return rng.choice(SCALARS.get(type(kind), (None,)))


def _invent_number(kind: kinds.IntType | kinds.FloatType, rng: random.Random) -> int | float:
    """Return a random whole number, usually a small one, that satisfies the type's constraints."""
    least = kind.ge if kind.ge is not None else -1 if kind.gt is None else kind.gt + 1
    most = kind.le if kind.le is not None else least + 20 if kind.lt is None else kind.lt - 1
    return rng.randint(math.ceil(least), max(math.ceil(least), math.floor(most))) * (kind.multiple_of or 1)
