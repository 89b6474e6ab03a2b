"""
Decides whether two calls have equal arguments, using a canonical encoding of each value: its *identity*.

The same value can be written in many ways in JSON, but has only one identity. A hash of `identity_of_values` is stored
in the log, so never change what that function returns.
"""

from __future__ import annotations

import datetime as dt
import decimal
import enum
import functools
from collections import deque
from collections.abc import Hashable, Mapping
from decimal import Decimal
from typing import TYPE_CHECKING, Any

import msgspec

from txraft.typed.json.json_values import is_scalar, scalar_to_json
from txraft.typed.values.texts import text_of
from txraft.util.fields import fields_of, is_model

if TYPE_CHECKING:
    from txraft.typed.json.description import MethodInfo

_EXACT = decimal.Context(decimal.MAX_PREC, Emin=decimal.MIN_EMIN, Emax=decimal.MAX_EMAX)
_SHORT = 10**18
_EMPTY = (list, dict, set, frozenset, tuple, bytes, bytearray, str, int, float)
"""The default factories with a constant result. Any other, such as `uuid4`, may return a new value each time."""

_encode = msgspec.json.Encoder().encode


def identity_of_values(method: MethodInfo, values: Mapping[str, object]) -> bytes:
    """
    Return a canonical encoding of a call, which is the same for all calls that pass equal arguments to `method`.

    Parameters and fields that have their default values are omitted, so the result doesn't change when a later version
    adds optional ones.
    """
    defaults = {each.name: each.default for each in method.parameters if not each.is_required}
    return identity_of_call(method.name, defaults, values)


def identity_of_call(method_name: str, defaults: Mapping[str, object], values: Mapping[str, object]) -> bytes:
    """Like `identity_of_values`, for a method whose optional parameters have these `defaults`."""
    given = {name: identity(value) for name, value in sorted(values.items())}
    kept = [name for name in given if name not in defaults or given[name] != identity(defaults[name])]
    return _encode([method_name, [(name, msgspec.Raw(given[name])) for name in kept]])


def identity(value: object) -> bytes:
    """Return a canonical encoding that equal values share. Unlike `==`, it tells True from 1, and covers all fields."""
    return _encode(_canonical(value))


def _canonical(value: Any) -> Any:
    """
    Convert a value to plain data, in a canonical form that all equal values share.

    A list, a tuple or a deque becomes an array. Any other compound value becomes an object with a single key that names
    its kind, such as `set`.
    """
    kind: Any = type(value)
    if kind is str or kind is bool or value is None or (kind is int and -_SHORT < value < _SHORT):
        return value
    if isinstance(value, enum.Enum):
        return _canonical(value.value)
    if isinstance(value, int | float | Decimal):
        return _number(Decimal(value))
    if isinstance(value, dt.datetime) and value.utcoffset() is not None:
        return {"instant": scalar_to_json(value - dt.datetime(1970, 1, 1, tzinfo=dt.UTC))}
    if (text := text_of(kind)) and text.is_secret:
        return {"secret": _canonical(text.to_plain(value))}
    if is_scalar(value):
        return {"other": scalar_to_json(value)}
    if isinstance(value, list | tuple | deque):
        return [*map(_canonical, value)]
    if isinstance(value, set | frozenset):
        return {"set": [*map(msgspec.Raw, sorted(map(identity, value)))]}
    if isinstance(value, Mapping):
        pairs = (_encode([_canonical(key), _canonical(item)]) for key, item in value.items())
        return {"dict": [*map(msgspec.Raw, sorted(pairs))]}
    if is_model(kind):
        # An explicit default differs from an omitted field, as in a PATCH. An omitted field may have a random default.
        given = {name: item for name, item in value if name in value.__pydantic_fields_set__ or _is_edited(value, name)}
        return {"model": [kind.__name__, _canonical(given)]}
    return {"record": _fields(value)}


def _is_edited(model: Any, name: str) -> bool:
    """Return whether an omitted field's mutable default was changed in place, as by `cart.items.append("tea")`."""
    item, field = getattr(model, name), type(model).__pydantic_fields__.get(name)
    if field is None or isinstance(item, Hashable) or field.default_factory not in (None, *_EMPTY):
        return False
    return identity(item) != identity(field.get_default(call_default_factory=True))


def _number(number: Decimal) -> object:
    if number.is_finite() and -_SHORT < number < _SHORT and number == int(number):
        return int(number)
    return {"number": _EXACT.to_sci_string(_EXACT.normalize(number) if number.is_finite() else number).upper()}


def _fields(record: Any) -> list[object]:
    kind: Any = type(record)
    found: list[object] = [kind.__struct_config__.tag if isinstance(record, msgspec.Struct) else None]
    for key, name, default in _layout(kind):
        if (item := getattr(record, name, msgspec.UNSET)) is not msgspec.UNSET and (made := identity(item)) != default:
            found += key, msgspec.Raw(made)
    return found


@functools.cache
def _layout(kind: Any) -> list[tuple[str, str, bytes]]:
    """
    Return, for each field of a record class: its name in JSON, its attribute, and its default's `identity`.

    The last item is empty if the field has no known default.
    """
    found = []
    for each in fields_of(kind):
        default = each.factory() if each.factory in _EMPTY else each.default
        is_known = default is not msgspec.NODEFAULT and default is not msgspec.UNSET and not each.is_derived
        found.append((each.key, each.name, identity(each.converted(default, None)) if is_known else b""))
    return sorted(found)
