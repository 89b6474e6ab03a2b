"""Converts Python values to SQL parameters, and rows to objects. Clients import this, so it must not need apsw."""

from __future__ import annotations

import datetime as dt
import enum
import functools
import struct
from collections.abc import Sequence
from decimal import Decimal
from typing import Any, NamedTuple, NotRequired, TypedDict, cast
from uuid import UUID

import msgspec
from msgspec import inspect as kinds

from txraft.errors import DatabaseError, InvalidStatement
from txraft.parts.database.revision_rules import Rules
from txraft.parts.database.times import in_rfc_3339
from txraft.typed.calls.withheld import NEEDS_VERSION
from txraft.typed.model.scope import RUNNING
from txraft.typed.values.encoding import type_info
from txraft.typed.values.generics import class_of
from txraft.typed.values.records import ROW, family_of, field_types
from txraft.typed.values.stand_ins import Source, convert, has_attrs
from txraft.util.fields import fields_of

_NATIVE = frozenset([type(None), bool, int, float, str, bytes])
_STATEMENT_ERRORS = (KeyError, TypeError, OverflowError, ValueError, DatabaseError)
"""
The errors that `Connection` attributes to the statement rather than to the server.

Their messages are in the results of old entries, so they must not change.
"""
_SERVER_ERRORS = (MemoryError, RecursionError)
_BINARY = (kinds.BytesType, kinds.ByteArrayType, kinds.MemoryViewType)
_TIMES = {kinds.DateTimeType: "datetime", kinds.DateType: "date", kinds.TimeType: "time"}


# -- parameters


class _UnreadableParameter(NamedTuple):
    """A placeholder for a parameter that can't be read. It causes an error only if the statement uses it."""

    kind: str
    problem: str


def checked(parameters: Any) -> Any:
    """
    Return the parameters, substituting an `_UnreadableParameter` for any whose binding error would look like a server
    failure.
    """
    if type(parameters) is dict:
        if _NATIVE.issuperset(map(type, parameters.values())):
            return parameters
        return {name: _checked(value) for name, value in parameters.items()}
    return parameters if _NATIVE.issuperset(map(type, parameters)) else tuple(map(_checked, parameters))


def _checked(value: Any) -> Any:
    try:
        if not isinstance(value, int | float | str | dt.date | None):
            # This requests the value's buffer as apsw does, without reading any bytes.
            struct.unpack_from("", value)
    except _SERVER_ERRORS:
        raise
    except _STATEMENT_ERRORS:
        return value
    except Exception as error:
        return _UnreadableParameter(type(value).__name__, f"{error}; pass bytes(...) of it")
    return value


def stored(number: int, value: object, rules: Rules) -> Any:
    """Convert parameter `number` to a type that SQLite supports. :raises TypeError: there is no such conversion."""
    if isinstance(value, Decimal) and rules.refuses_decimals:
        raise TypeError(
            f"parameter {number} is a Decimal, which SQLite can't compare or add exactly; pass whole cents as an int, "
            "or str(price) if SQL never compares or adds the value"
        )
    try:
        return _stored(number, value)
    except (*_SERVER_ERRORS, *_STATEMENT_ERRORS):
        raise
    except Exception as error:
        # The error came from the value's own code, such as its time zone object.
        return _stored(number, _UnreadableParameter(type(value).__name__, f"{type(error).__name__}: {error}"))


def _stored(number: int, value: object) -> Any:
    if isinstance(value, dt.datetime):
        # In UTC, the strings sort in time order. The space makes them comparable with CURRENT_TIMESTAMP.
        try:
            return (value if value.utcoffset() is None else value.astimezone(dt.UTC)).isoformat(" ")
        except OverflowError:
            raise DatabaseError(f"parameter {number} is outside of the years 1 to 9999 in UTC") from None
    if isinstance(value, dt.date | dt.time):
        return value.isoformat()
    if isinstance(value, Decimal | UUID):
        return str(value)
    if isinstance(value, enum.Enum) and isinstance(value.value, int | str):
        return value.value
    if isinstance(value, _UnreadableParameter):
        raise TypeError(f"parameter {number} is a {value.kind} that can't be read: {value.problem}")
    raise TypeError(f"parameter {number} is a {type(value).__name__}; pass a number, a text, bytes, a date or None")


# -- rows


def converted(rows: list[Any], columns: tuple[str, ...], into: Any, rules: Rules, may_be_array: bool) -> list[Any]:
    """
    Convert each row to an instance of `into`, matching columns to fields by name.

    Depending on `rules`, this rejects texts that msgspec would misread: it would decode a text as Base64 for a bytes
    field, and `null` in any letter case as None. It also rejects a float for a `Decimal`, since SQLite has rounded it.

    :param may_be_array: whether `into` may be a named tuple, or a struct with `array_like`.
    """
    if len({*columns}) < len(columns):
        raise InvalidStatement(f"the columns {', '.join(columns)} don't have distinct names; use AS")
    if may_be_array and rows and _is_array(into):
        kind = class_of(into)
        return [kind(**fields) for fields in converted(rows, columns, _by_name(into), rules, False)]
    is_of_attrs = rules.converts_all_attrs and bool(rows) and _has_attrs(into)
    if is_of_attrs:
        columns = _without_aliases(into, columns)
    try:
        for at, is_binary, allowed in _misread_columns(into, columns) if rules.refuses_misread_texts and rows else ():
            for text in (row[at] for row in rows if type(row[at]) is str):
                if text == allowed and rules.allows_unambiguous_texts:
                    continue
                if is_binary:
                    raise msgspec.ValidationError(f"`{columns[at]}` has a text, and not bytes; use CAST(… AS BLOB)")
                if len(text) == 4 and text.lower() == "null":
                    raise msgspec.ValidationError(f"`{columns[at]}` has the text {text!r}, and not NULL")
        for at in _decimal_columns(into, columns) if rules.refuses_decimals and rows else ():
            for number in (row[at] for row in rows if type(row[at]) is float):
                raise msgspec.ValidationError(
                    f"`{columns[at]}` has the float {number!r}, which isn't exact enough for a Decimal; store and add "
                    "whole cents in an INTEGER column"
                )
        for at, name in _time_columns(into, columns) if rows and RUNNING.scope.is_atomic else ():
            rows = [(*row[:at], in_rfc_3339(row[at], name), *row[at + 1 :]) for row in rows]
        if is_of_attrs:
            return [convert(dict(zip(columns, row, strict=True)), into, Source.ROW, strict=False) for row in rows]
        return [msgspec.convert(dict(zip(columns, row, strict=True)), into, strict=False) for row in rows]
    except msgspec.ValidationError as error:
        name = getattr(into, "__name__", into)
        problem = DatabaseError(f"a row with the columns {', '.join(columns)} is no {name}: {error}")
        if _is_array(into):
            problem.add_note(NEEDS_VERSION.format(f"`into={name}`"))
        raise problem from None


@functools.lru_cache(maxsize=1024)
def _is_array(into: Any) -> bool:
    """Return whether msgspec reads the fields of `into` by position: it is a named tuple, or an array-like struct."""
    if not isinstance(kind := class_of(into), type):
        return False
    return family_of(kind) == ROW or (issubclass(kind, msgspec.Struct) and kind.__struct_config__.array_like)


@functools.lru_cache(maxsize=1024)
def _by_name(into: Any) -> Any:
    """Return a `TypedDict` with the fields of a type that `_is_array`. A field with a default is optional."""
    kind = class_of(into)
    optional = {*getattr(kind, "_field_defaults", ()), *(each.name for each in fields_of(kind) if each.has_default)}
    fields = {name: NotRequired[each] if name in optional else each for name, each in field_types(into).items()}
    return cast(Any, TypedDict)(kind.__name__, fields)


@functools.lru_cache(maxsize=1024)
def _misread_columns(into: Any, columns: tuple[str, ...]) -> list[tuple[int, bool, str | None]]:
    """
    Return the columns in which msgspec could misread a text, because the field accepts bytes or None, but not `str`.

    Each item has the column index, whether the field accepts bytes, and the one text that is unambiguous there (or
    None).
    """
    found = []
    for at, choices in enumerate(_choices_by_column(into, columns)):
        if any(isinstance(each, kinds.StrType | kinds.AnyType) for each in choices):
            continue
        is_binary = any(isinstance(each, _BINARY) for each in choices)
        if is_binary or any(isinstance(each, kinds.NoneType) for each in choices):
            found.append((at, is_binary, "" if is_binary else None if any(map(_has_null, choices)) else "null"))
    return found


@functools.lru_cache(maxsize=1024)
def _decimal_columns(into: Any, columns: tuple[str, ...]) -> list[int]:
    """Return the indexes of the columns whose field accepts a `Decimal`, but not a float."""
    accepted = ({*map(type, choices)} for choices in _choices_by_column(into, columns))
    return [at for at, each in enumerate(accepted) if kinds.DecimalType in each and kinds.FloatType not in each]


@functools.lru_cache(maxsize=1024)
def _time_columns(into: Any, columns: tuple[str, ...]) -> list[tuple[int, str]]:
    """Return the index and the type's name of each column whose field accepts only a date, a time or a datetime."""
    accepted = ({*map(type, choices)} - {kinds.NoneType} for choices in _choices_by_column(into, columns))
    return [(at, name) for at, each in enumerate(accepted) for kind, name in _TIMES.items() if each == {kind}]


def _choices_by_column(into: Any, columns: tuple[str, ...]) -> list[list[Any]]:
    """Return, for each column, the types that its field in `into` accepts."""
    records = _choices(type_info(into) if _has_attrs(into) else kinds.type_info(into))
    return [[it for each in records for field in _fields(each, column) for it in _choices(field)] for column in columns]


@functools.lru_cache(maxsize=1024)
def _has_attrs(into: Any) -> bool:
    try:
        return has_attrs(into)
    except TypeError:
        # A recursive alias does no harm in a field that no column fills, and old entries may rely on that.
        return False


@functools.lru_cache(maxsize=1024)
def _without_aliases(into: Any, columns: tuple[str, ...]) -> tuple[str, ...]:
    """Return the field name for each column. As in an attrs constructor, `id` may stand for `_id`."""
    fields = fields_of(class_of(into))
    names = {each.of_attrs.alias: each.name for each in fields if each.of_attrs and each.name not in columns}
    names |= {each.name: each.name for each in fields}
    return tuple(names.get(column, column) for column in columns)


def _has_null(kind: Any) -> bool:
    """Return whether `kind` is an enum or a `Literal` that has the string `null` as a value."""
    if isinstance(kind, kinds.EnumType):
        return any(member.value == "null" for member in kind.cls)
    return isinstance(kind, kinds.LiteralType) and "null" in kind.values


def _fields(record: Any, column: str) -> Sequence[Any]:
    if isinstance(record, kinds.DictType):
        return [record.value_type]
    return [field.type for field in getattr(record, "fields", ()) if field.encode_name == column]


def _choices(kind: Any) -> list[Any]:
    if isinstance(kind, kinds.Metadata):
        return _choices(kind.type)
    return [one for each in kind.types for one in _choices(each)] if isinstance(kind, kinds.UnionType) else [kind]
