"""
Adapts the calls of a client whose state machine class is newer than the version that is active on the servers.

A call's tag depends on the types of its parameters. The servers therefore refuse every call of a method whose types
have been widened, and reply with the method's active parameters. If the values fit these older types, the client
resends the call as the older class would have encoded it. This needs no logic on the servers, so they all behave the
same, whichever version of the class they have.

The same rules tell a server which jobs a worker with a different class can read; see `readability_test`. They follow
the encoded form of a value, in which classes have no names.
"""

from __future__ import annotations

import enum
import functools
import operator
from collections.abc import Callable
from typing import Any

import msgspec

from txraft.typed.calls.methods import Method, Parameter, decode_call, signature_of, tags_of, unwrap, wrap
from txraft.typed.values.encoding import LONG, Codec, classes_in, inner_values, is_deep, sorted_items
from txraft.typed.values.meanings import Meanings, meanings_of, moves
from txraft.typed.values.stand_ins import opened
from txraft.typed.values.types import Description, describe, reads
from txraft.util.fields import fields_of, is_record, names_of

METHODS = Codec(dict[str, tuple[bool, tuple[Parameter, ...]]])
"""The codec for the active version's methods, which maps each name to `(is_command, parameters)`."""

MAX_EXAMINED_VALUES = 10_000
"""A value that consists of more values counts as unreadable, because examining it would block the server."""

_OF_READER: dict[str, Description] = {"float": ["|", "float()", "int"]}
"""The initial `outer` for a reader. It may get an int as a float, unlike a server, which would store that."""
_SEQUENCES = "list", "set", "frozenset", "vartuple", "tuple"
_SCALARS: dict[str, tuple[type, ...]] = {"none": (type(None),), "bool": (bool,), "int": (int,), "float": (float,)}
"""The plain types from which a scalar type is decoded. `msgspec.to_builtins` turns all other scalars into strings."""
_UNTYPED = "any", ["dict", "any", "any"], ["dict", "str", "any"]
"""The descriptions of the types that can hold a record, but declare no fields."""
_any, _described = Codec(Any), Codec(tuple[Description, Meanings])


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


@functools.cache
def described(kind: Any) -> bytes:
    """Encode the description of a type, with the names of its enum members and of its tuples' fields."""
    return _described.encode_exactly((describe(kind), meanings_of(classes_in([kind]))))


@functools.lru_cache(64)
def readability_test(kind: Any, reader: bytes) -> Callable[[object], bool] | None:
    """
    Return a function that tells whether a reader with a different type gets a value of `kind` without loss.

    Return None if there is nothing to check: the reader's type can represent every value, or either side is untyped.
    A value that doesn't fit `kind` passes, since no reader would do better.

    Only a query may use the result, because it depends on this server's class, and calls the default factories in it.

    :param reader: the reader's type, from `described`. It is ignored if it is nested too deeply to compare.
    :raises ValueError: `reader` is malformed.
    """
    active, before = _described.decode_exactly(described(kind))
    other, after = (active, before) if is_deep(reader) else _described.decode_exactly(reader)
    codec, has_moved = Codec(kind), any(moves(before, after)) or any(moves(after, before))

    def is_readable(value: object) -> bool:
        try:
            if has_moved or _is_too_large(value):
                return False
            # The round trip drops what no reader receives, such as the fields of a subclass.
            _narrow(codec.decode_exactly(codec.encode_exactly(value)), other, _OF_READER)
        except Exception as error:
            return not isinstance(error, _Unknown)
        return True

    return None if active in _UNTYPED or other in _UNTYPED or (reads(other, active) and not has_moved) else is_readable


def _is_too_large(value: object) -> bool:
    level, count = [value], 0
    while level and (count := count + len(level)) <= MAX_EXAMINED_VALUES:
        level = inner_values(level) + [item for each in level if isinstance(each, set | frozenset) for item in each]
    return count > MAX_EXAMINED_VALUES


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
    Convert a value so that it encodes as a value of `old`, the older type that the servers or a worker expect.

    :param outer: the descriptions of the enclosing record types, by name, for resolving recursive types.
    :raises _Unknown: the older type can't represent the value.
    """
    config = getattr(value, "__struct_config__", None)
    is_array = isinstance(value, list | tuple | set | frozenset) or getattr(config, "array_like", False)
    is_map = not is_array and (isinstance(value, dict) or is_record(type(value)))
    match outer.get(old, old) if isinstance(old, str) else old:
        case str(name) if name.partition("(")[0] in ("any", type(value).__name__.lower()):
            return value
        case str(name) if not (is_array or is_map):
            if type(msgspec.to_builtins(value)) in _SCALARS.get(name.partition("(")[0], (str,)):
                return value
        case ["|" | "metadata", *alternatives]:
            for each in alternatives:
                try:
                    return _narrow(value, each, outer)
                except _Unknown:
                    continue
        case ["one of", *values]:
            members = [*value] if isinstance(value, enum.Flag) else [value]
            if all(any(_is_same(getattr(it, "_value_", it), each) for each in values) for it in members):
                return value
        case ["row" | "record", name, *_] if config and name.partition(" tagged ")[2] not in ("", repr(config.tag)):
            raise _Unknown
        case ["row", name, *fields] as row if is_array:
            items = msgspec.structs.astuple(value) if config else value
            if sum(is_required for _, _, is_required in fields) <= len(items):
                _narrow(items, ["tuple", *(kind for _, kind, _ in fields[: len(items)])], outer | {name: row})
                return opened(value)
        case ["record", name, *fields] as record if is_map:
            return _narrow_record(value, fields, outer | {name: record})
        case [str(name), keys, items] if name.startswith("dict") and is_map:
            return {_key(key, keys, outer): _narrow(item, items, outer) for key, item in _items_of(value).items()}
        case [str(name), *inner] if name.startswith(_SEQUENCES) and is_array and not config:
            ordered = sorted_items(value) if isinstance(value, set | frozenset) else value
            if len(kinds := inner if name == "tuple" else inner * len(value)) == len(value):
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
    added = (it for it in fields_of(record.__class__) if it.key not in kinds and it.has_default)
    # A reader's value was decoded, so a default such as `weight: float = 0` has changed its type.
    is_default = operator.eq if "float" in outer else _is_same
    # If the older version also has a field of its own, the field may have been renamed, and its default changed.
    is_subset = kinds.keys() <= names_of(record.__class__).keys()
    dropped = {it.key for it in added if is_subset and is_default(getattr(record, it.name), it.default_for(record))}
    items = {key: item for key, item in _items_of(record).items() if key not in dropped}
    if not {name for name, _, is_required in fields if is_required} <= items.keys() <= kinds.keys():
        raise _Unknown
    narrowed = {key: _narrow(item, kinds[key], outer) for key, item in items.items()}
    if isinstance(record, msgspec.Struct) and record.__struct_config__.tag_field:
        return {record.__struct_config__.tag_field: record.__struct_config__.tag} | narrowed
    return narrowed


def _items_of(value: Any) -> dict[Any, Any]:
    """Return the items of a dict, or the fields of a record that are set, by their encoded names."""
    fields = {key: getattr(value, name) for key, name in names_of(value.__class__).items()}
    return value if isinstance(value, dict) else {key: it for key, it in fields.items() if it is not msgspec.UNSET}
