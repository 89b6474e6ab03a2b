"""
Adapts the calls of a client whose state machine class is newer than the version that is active on the servers.

A call's tag depends on the types of its parameters. The servers therefore refuse every call of a method whose types
have been widened, and reply with the method's active parameters. If the values fit these older types, the client
resends the call as the older class would have encoded it. This needs no logic on the servers, so they all behave the
same, whichever version of the class they have.
"""

from __future__ import annotations

import enum
from typing import Any

import msgspec

from txraft.typed.calls.methods import Method, Parameter, decode_call, signature_of, tags_of, unwrap, wrap
from txraft.typed.values.encoding import LONG, Codec, sorted_items
from txraft.typed.values.records import fields_of
from txraft.typed.values.stand_ins import opened
from txraft.typed.values.types import Description, reads

METHODS = Codec(dict[str, tuple[bool, tuple[Parameter, ...]]])
"""The codec for the active version's methods, which maps each name to `(is_command, parameters)`."""

_SEQUENCES = {"list": list, "set": set, "frozenset": frozenset, "vartuple": tuple, "tuple": tuple}
_any = Codec(Any)


class _Unknown(Exception):
    """An argument can't be represented in the older type that the servers expect."""


def narrow(method: Method, call: bytes, methods: bytes) -> bytes:
    """
    Re-encode a call for the older signature that the servers run. Return empty bytes if its meaning would change.

    :param methods: the encoded signatures of the active version, as received from the server. See `METHODS`.
    """
    about = signature_of(method)
    try:
        is_command, old = METHODS.decode(methods)[method.__name__]
        values = _arguments(method, unwrap(call) or call)
        pairs = [*zip(about.parameters[: len(old)], old, strict=True)]
        if is_command != about.is_command or not all(_is_wider(*pair) for pair in pairs):
            return b""
        added = zip(values[len(old) :], [*about.signature.parameters.values()][len(old) :], strict=False)
        if not all(_is_same(value, parameter.default) for value, parameter in added):
            return b""
        # The servers accept a default that doesn't fit its type.
        narrowed = [
            value if each.default and each.default == _any.encode_exactly(value) else _narrow(value, each.type, {})
            for value, each in zip(values, old, strict=False)
        ]
        tag = tags_of(method.__name__, old)[len(narrowed)]
    except (_Unknown, KeyError, ValueError, TypeError):
        return b""
    data = _any.encode_exactly([tag, *narrowed], may_be_json=False)
    return wrap(method, data) if data[:2] == LONG else data


def _arguments(method: Method, call: bytes) -> tuple[Any, ...]:
    for kind, _ in signature_of(method).calls.values():
        try:
            return msgspec.structs.astuple(decode_call(signature_of(method), kind, call))
        except ValueError:
            continue  # The call has a different number of arguments.
    raise _Unknown


def _is_wider(new: Parameter, old: Parameter) -> bool:
    return new.name == old.name and reads(new.type, old.type) and old.default in (None, new.default)


def _is_same(value: object, other: object) -> bool:
    return type(value) is type(other) and value == other


def _narrow(value: Any, old: Description, outer: dict[str, Description]) -> object:
    """
    Convert an argument so that it encodes as a value of `old`, the older type that the servers expect.

    :param outer: the descriptions of the enclosing record types, by name, for resolving recursive types.
    :raises _Unknown: the older type can't represent the value.
    """
    match outer.get(old, old) if isinstance(old, str) else old:
        case str(name) if name.partition("(")[0] in ("any", "none" if value is None else type(value).__name__.lower()):
            return value
        case ["|", *alternatives]:
            for each in alternatives:
                try:
                    return _narrow(value, each, outer)
                except _Unknown:
                    continue
        case ["one of", *values]:
            if any(_is_same(value.value if isinstance(value, enum.Enum) else value, each) for each in values):
                return value
        case ["row", name, *_] if name.partition(" ")[0] == type(value).__name__:
            return opened(value)  # A row (array-encoded record) can't change between versions.
        case ["record", name, *fields] as record:
            if isinstance(value, dict) or name.partition(" ")[0] == type(value).__name__:
                return _narrow_record(value, fields, outer | {name: record})
        case [str(name), keys, items] if name.startswith("dict") and type(value) is dict:
            return {_key(key, keys, outer): _narrow(item, items, outer) for key, item in value.items()}
        case [str(name), *inner] if type(value) is _SEQUENCES.get(name.partition("(")[0]):
            ordered = sorted_items(value) if isinstance(value, set | frozenset) else value
            kinds = inner if name == "tuple" else inner * len(value)
            return [_narrow(item, kind, outer) for item, kind in zip(ordered, kinds, strict=True)]
    raise _Unknown


def _key(key: object, old: Description, outer: dict[str, Description]) -> object:
    """
    Return a dict key for encoding in the servers' older type. Raise `_Unknown` unless it fits that type unchanged.

    A record normally drops its newer fields by being converted to a dict. That isn't possible for a record that is used
    as a key, because a dict isn't hashable.
    """
    if _any.encode_exactly(_narrow(key, old, outer)) != _any.encode_exactly(opened(key)):
        raise _Unknown
    return opened(key)


def _narrow_record(record: Any, fields: list[Description], outer: dict[str, Description]) -> dict[str, object]:
    """Return a record as a dict with only the fields of its older version. Newer fields must have their defaults."""
    kinds = {name: kind for name, kind, _ in fields}
    narrowed: dict[str, object] = {}
    if isinstance(record, dict):
        return {key: _narrow(item, kinds[key], outer) for key, item in record.items()}
    if isinstance(record, msgspec.Struct) and record.__struct_config__.tag_field:
        narrowed[record.__struct_config__.tag_field] = record.__struct_config__.tag
    for field in fields_of(record.__class__):
        key, value = field.key, getattr(record, field.name)
        if key in kinds:
            if value is not msgspec.UNSET:
                narrowed[key] = _narrow(value, kinds[key], outer)
        elif not _is_same(value, field.default_for(record)):
            raise _Unknown
    return narrowed
