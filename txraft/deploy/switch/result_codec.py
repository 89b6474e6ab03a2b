"""
Serializes a plugin's results with their exact types, so that a standby can return the leader's results to its clients.
The table of idempotency keys stores results in this format, so every later release must read it.

`pickle` would let the sender call any function. This decoder only looks up classes that are already imported, creates
instances without their constructors, and fills in the attributes. So it runs none of the user's code, and imports
nothing but time zones. An object that occurs twice arrives as two copies.

A release may move a class to a different module. So if a class is missing, and exactly one of the receiver's user
modules defines a class of that name, the decoder uses that class.

The format is MessagePack. None, booleans, numbers, strings and bytes are encoded as they are. Any other value is an
array whose first item is its kind. A class is written as `module:name`.

    ["object", class, content, attributes]    content: what its built-in base holds, such as the items of a tuple
    ["constant", class, name]                 an instance that callers compare by identity, such as a sentinel
    ["enum", class, name]    ["flag", class, names, unnamed bits]    ["type", name]    ["unset"]    ["failure", error]
    ["protobuf", full name, bytes]            ["new", class, arguments]

The *portable* encoding gives a result the same bytes with any hash seed, Python version and host, because digests cover
stored results. It sorts sets, and omits Python's internals: private modules, caches, and names that a version has
added. A dict keeps its order, since callers can see it. Log entries of 0.15 select the earlier encoding, which must
never change. The decoder reads both.
"""

from __future__ import annotations

import ipaddress
import os
import re
import sys
import zoneinfo
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Callable, Collection
from datetime import date, datetime, time, timedelta, timezone
from decimal import Decimal
from enum import Enum, Flag
from fractions import Fraction
from functools import lru_cache, reduce
from inspect import getattr_static
from operator import attrgetter, length_hint, or_
from pathlib import PosixPath, PurePosixPath
from types import BuiltinFunctionType, FunctionType, MemberDescriptorType, SimpleNamespace
from typing import Any

import msgspec
from google.protobuf import descriptor_pool, message_factory
from google.protobuf.message import Message
from twisted.python.failure import Failure

from txraft.sessions.results import MAX_ANSWER_BYTES
from txraft.user_code.fingerprint import Code
from txraft.user_code.ownership import is_stdlib
from txraft.util.fields import Field, fields_of, post_init_of
from txraft.util.records import record_of

MAX_BYTES = 16 << 20
MAX_DEPTH = 64
MAX_OBJECTS = 20_000
"""
The limits on one result. The leader sends no heartbeats while it is encoding, so encoding must take less than an
election timeout. A collection of only numbers, strings and bytes is fast to encode, and counts as one object.
"""

_MAX_EQUAL_HASHES = 256
_PLAIN = {type(None), bool, int, float, str, bytes}
_FACTORIES = {kind.__name__: kind for kind in (int, float, str, bytes, tuple, list, dict, set, frozenset)}
_RECORD_MODULES = {"builtins", "collections", "fractions", "ipaddress", "types", "uuid", "urllib.parse"}
_ADDED_SLOTS = {"name_from", "_metadata", "_keep_empty"}
"""Optional slots that Python has added since 3.11, to `ImportError`, `SyntaxError` and parsed URLs."""
_UNSET = object()
_DAY = ("year", "month", "day")
_TIME = ("hour", "minute", "second", "microsecond", "tzinfo", "fold")


class CannotTravel(ValueError):
    """A result can't be serialized for another server, or deserialized there. The message contains none of its data."""


def encode_result(result: object, is_portable: bool = True) -> bytes:
    """
    Serialize the result of a plugin's command or query with its exact types, to send it to another server.

    :param is_portable: False for the encoding of 0.15.
    :raises CannotTravel: a part of the result has an unsupported type, or the result exceeds a limit.
    """
    data: bytes = _attempt(lambda: msgspec.msgpack.encode(_Codec(None, is_portable).encode(result, 0)))
    _require_size(len(data))
    return data


def decode_result(data: bytes, code: Code | None = None) -> object:
    """
    Rebuild a result that `encode_result` has serialized, without running any of the user's code.

    :param code: this server's code, in whose modules to look for a class that has moved.
    :raises CannotTravel: the data is damaged, or a class is missing here, or has fields that the data lacks.
    """
    _require_size(len(data))
    return _attempt(lambda: _Codec(code).decode(msgspec.msgpack.decode(data), 0, is_key=False))


def _require_size(size: int) -> None:
    if size > MAX_BYTES:
        raise CannotTravel(f"it takes more than {MAX_BYTES >> 20} MiB")


def _attempt(convert: Callable[[], Any]) -> Any:
    try:
        return convert()
    except CannotTravel:
        raise
    except Exception as error:
        raise CannotTravel(f"its conversion has raised {type(error).__name__}") from error


# -- built-in types


def _new(base: Any, kind: type, *arguments: Any) -> Any:
    made = base.__new__(kind, *arguments)
    if base.__init__ is not object.__init__:
        base.__init__(made, *arguments)
    return made


def _new_empty(base: Any, kind: type, items: list[Any]) -> Any:
    if items:
        raise CannotTravel(f"{kind.__qualname__} has a different base class at the sender")
    return _new(base, kind)


def _new_dict(base: Any, kind: type, items: list[Any]) -> Any:
    made = _new(base, kind)
    half = len(items) // 2
    for key, item in zip(items[:half], items[half:], strict=True):
        base.__setitem__(made, key, item)
    return made


def _new_zone(base: Any, kind: type, items: list[Any]) -> Any:
    try:
        return base(*items)
    except zoneinfo.ZoneInfoNotFoundError:
        raise CannotTravel("this host doesn't have its time zone; install the package tzdata") from None


def _new_path(base: Any, kind: type, items: list[Any]) -> Any:
    [path] = items
    return _new(base, kind, os.fsdecode(path) if type(path) is bytes else str.__str__(path))


def _from_arguments(base: Any, kind: type, items: list[Any]) -> Any:
    return _new(base, kind, *items)


def _with_fold(base: Any, kind: type, items: list[Any]) -> Any:
    return base.__new__(kind, *items[:-1], fold=items[-1])


def _from_bytes(convert: Callable[[bytes], object]) -> Callable[..., Any]:
    return lambda base, kind, items: _new(base, kind, convert(b"".join(items)))


_BASES: dict[type, tuple[Callable[[Any], Collection[Any]], Callable[[Any, type, list[Any]], Any]]] = {
    **dict.fromkeys((object, SimpleNamespace), (lambda value: (), _new_empty)),
    **dict.fromkeys((tuple, list, set, frozenset), (list, _new)),
    **dict.fromkeys((dict, OrderedDict, defaultdict), (lambda value: [*value, *value.values()], _new_dict)),
    **dict.fromkeys((bytes, bytearray), (lambda value: [bytes(memoryview(value))], _from_bytes(bytes))),
    **dict.fromkeys((PosixPath, PurePosixPath), (lambda value: [os.fsencode(value)], _new_path)),
    int: (
        lambda value: [value.to_bytes(value.bit_length() // 8 + 1, signed=True)],
        _from_bytes(lambda data: int.from_bytes(data, signed=True)),
    ),
    str: (
        lambda value: [value.encode(errors="surrogatepass")],
        _from_bytes(lambda data: data.decode(errors="surrogatepass")),
    ),
    Decimal: (lambda value: [Decimal.__str__(value).encode()], _from_bytes(bytes.decode)),
    deque: (lambda value: [*value, value.maxlen], lambda base, kind, items: _new(base, kind, items[:-1], items[-1])),
    float: (lambda value: [value.real], _from_arguments),
    complex: (attrgetter("real", "imag"), _from_arguments),
    range: (attrgetter("start", "stop", "step"), _from_arguments),
    date: (attrgetter(*_DAY), _from_arguments),
    time: (attrgetter(*_TIME), _with_fold),
    datetime: (attrgetter(*_DAY, *_TIME), _with_fold),
    timedelta: (attrgetter("days", "seconds", "microseconds"), _from_arguments),
    timezone: (lambda value: value.__getinitargs__(), _from_arguments),
    zoneinfo.ZoneInfo: (lambda value: [value.key], _new_zone),
}
"""
Maps each supported built-in type to two functions: one extracts a value's content, and the other rebuilds an instance
of the type, or of a subclass, from that content.
"""

_OF_NUMBERS = {float, complex, range, date, time, datetime, timedelta, zoneinfo.ZoneInfo}
"""Types whose constructors may be given only plain values, because they would call user methods such as `__index__`."""


def _spell_ipv6(value: Any) -> list[str]:
    """Spell an IPv6 address or network in hexadecimal. Since 3.13, `str` writes a mapped IPv4 address in decimal."""
    return [re.sub("^[^%/]+", getattr(value, "network_address", value).packed.hex(":", 2), str(value))]


_ARGUMENTS: dict[type, Callable[[Any], Collection[Any]]] = {
    Fraction: Fraction.as_integer_ratio,
    **dict.fromkeys((ipaddress.IPv4Address, ipaddress.IPv4Interface, ipaddress.IPv4Network), lambda ip: [str(ip)]),
    **dict.fromkeys((ipaddress.IPv6Address, ipaddress.IPv6Interface, ipaddress.IPv6Network), _spell_ipv6),
}
"""Python's classes whose attributes are private or cached. The portable encoding has their constructors' arguments."""


# -- classes


def _find(name: str) -> Any:
    """
    Resolve `module:name` among the imported modules, or return None. This bypasses `__getattr__`, which may import.
    """
    module, _, path = name.partition(":")
    return reduce(lambda owner, part: getattr_static(owner, part, None), path.split("."), sys.modules.get(module))


def _public_name(name: str) -> str:
    """Return the `module:name` that a class of Python's has in all versions, such as `pathlib` for `pathlib._local`."""
    module, _, title = name.partition(":")
    public = f"{module.lstrip('_').partition('._')[0]}:{title}".replace("re:PatternError", "re:error")
    return public if public != name and is_stdlib(public.partition(":")[0]) and _find(public) else name


def _present_name(name: str, code: Code | None) -> str:
    """
    Return the local `module:name` of a class that doesn't have the sender's name, since Python or a release may have
    moved the class.

    :raises CannotTravel: several classes match.
    """
    if (public := _public_name(name)) != name or code is None:
        return public
    paths = (path.removesuffix(".py").removesuffix("/__init__") for path in code.dependencies)
    modules = {*code.modules, *(path.replace("/", ".") for path in paths)}
    title = name.partition(":")[2]
    found = {
        id(kind): f"{module}:{title}"
        for module in sorted(modules)
        # A module may merely import the class, from another user module or from a library.
        if issubclass(type(kind := _find(f"{module}:{title}")), type) and kind.__module__ in modules
    }
    if len(found) > 1:
        raise CannotTravel(f"{name} no longer exists, and its new name is ambiguous: {' or '.join(found.values())}")
    return next(iter(found.values()), name)


def _is_native(kind: type) -> bool:
    """
    Return whether a class is implemented in C. Its instances may then have state that their attributes don't show.
    """
    is_immutable = kind.__flags__ & (1 << 8)
    return bool(is_immutable) or isinstance(vars(kind).get("__new__"), BuiltinFunctionType)


def _is_users(method: object) -> bool:
    """Return whether the user has written a method: it is neither Python's own, nor generated as for a dataclass."""
    if not isinstance(method, FunctionType):
        return False
    return not (method.__code__.co_filename.startswith("<") or is_stdlib(method.__module__))


def _declared_fields(kind: Any) -> dict[str, Any]:
    """Return the fields of a dataclass or a similar class. Each name maps to its `Field`, its default, or `_UNSET`."""
    if fields := fields_of(kind):
        return {each.name: each for each in fields}
    if issubclass(kind, tuple):
        return dict.fromkeys(getattr(kind, "_fields", ()), _UNSET) | getattr(kind, "_field_defaults", {})
    return dict.fromkeys(getattr_static(kind, "__pydantic_fields__", ()), _UNSET)


class _Class:
    """
    Splits the instances of one class into plain content and attributes for encoding, and rebuilds them when decoding.

    :ivar base: the built-in type that the class derives from.
    :ivar items: the names of a named tuple's items; empty for any other class.
    """

    def __init__(self, name: str) -> None:
        self.name = name
        self.kind = _find(name)
        kind = self.kind
        if not issubclass(type(kind), type):
            raise CannotTravel(f"{name} is not a class at the top level of an imported module")
        self.base: Any = next(each for each in kind.__mro__ if each in _BASES or _is_native(each))
        self.is_error = issubclass(kind, BaseException)
        self.is_struct = issubclass(kind, msgspec.Struct)
        self.is_enum = issubclass(kind, Enum)
        self.is_set = self.base in (set, frozenset)
        self.arguments = next((get for each, get in _ARGUMENTS.items() if each is kind), None)
        self.may_be_key = not any(map(_is_users, (kind.__hash__, kind.__eq__, kind.__getattribute__)))
        self.slots = {
            field: slot
            for each in kind.__mro__[::-1]
            if self.is_error or each is defaultdict or each not in self.base.__mro__
            for field, slot in vars(each).items()
            if type(slot) is MemberDescriptorType and field != "__suppress_context__" and each is not AttributeError
        }
        declared = _declared_fields(kind)
        self.fields = dict.fromkeys(self.slots, _UNSET) | declared
        self.items = [*declared] if self.base is tuple else []
        self.is_of_python = is_stdlib(kind.__module__)
        self.public_name = public if _find(public := _public_name(name)) is kind else name
        added = _ADDED_SLOTS & self.slots.keys()
        self._added = [each for each in added if is_stdlib(self.slots[each].__objclass__.__module__)]
        self._is_path = self.base in (PosixPath, PurePosixPath)
        self._problem = self._find_problem()

    def constants(self) -> dict[int, str]:
        """
        Map the `id` of each instance that is now a module or class variable, such as a sentinel, to its name.

        Such instances are sent by name. The result is empty unless the class compares by identity.
        """
        kind = self.kind
        if kind.__eq__ is not object.__eq__:
            return {}
        owners = {f"{kind.__module__}:": sys.modules[kind.__module__], f"{self.name}.": kind}
        return {
            id(value): prefix + field
            for prefix, owner in owners.items()
            for field, value in vars(owner).items()
            if type(value) is kind
        }

    def _find_problem(self) -> str:
        kind = self.kind
        module = self.kind.__module__
        if getattr_static(kind, "__del__", None) is not None:
            return f"{self.name} has the method __del__"
        # `Record` bypasses a struct's `__post_init__` by creating a subclass, which would run `__init_subclass__`.
        if self.is_struct and post_init_of(kind) and not isinstance(kind.__init_subclass__, BuiltinFunctionType):
            return f"{self.name} has the method __init_subclass__"
        is_record = self.base in _BASES and (kind is self.base or module in _RECORD_MODULES or not is_stdlib(module))
        is_data = self.is_error or self.is_struct or (is_record and kind is not object and not self.is_enum)
        return "" if is_data else f"{self.name} is not plain data"

    def split(self, value: Any, is_portable: bool) -> tuple[Collection[Any], dict[str, Any]]:
        """
        Split an instance for encoding. Return the content of its built-in base type, such as a list's items, and its
        attributes.
        """
        if self._problem:
            raise CannotTravel(self._problem)
        fields = {name: getattr(value, name, _UNSET) for name in self.fields}
        attributes = (vars(value) if self.kind.__dictoffset__ else {}) | fields
        if "_attrs_cached_hash" in attributes:
            # Hashes differ between processes.
            attributes["_attrs_cached_hash"] = None
        if is_portable and self._added:
            # Only `_keep_empty=True` affects a result. The other slots improve tracebacks.
            attributes = {name: item for name, item in attributes.items() if item is True or name not in self._added}
        if self.is_struct or self.items:
            return (), attributes
        if self._is_path and is_portable:
            # A path's bytes depend on the host's locale.
            return [os.fspath(value)], attributes
        return value.args if self.is_error else _BASES[self.base][0](value), attributes

    def join(self, content: list[Any], attributes: dict[str, Any]) -> Any:
        """
        Rebuild an instance from what `split` has returned. A field that the sender's class lacks gets its default.
        """
        if self._problem:
            raise CannotTravel(self._problem)
        for name in self._added:
            attributes.setdefault(name, _UNSET)
        attributes |= {name: self._default(name) for name in self.fields if name not in attributes}
        if self.is_struct:
            [made] = record_of(self.kind).make(1)
        elif self.is_error:
            # A group's members are read-only.
            group = ("message", "exceptions") if issubclass(self.kind, BaseExceptionGroup) else ()
            made = self.base.__new__(self.kind, *map(attributes.pop, group))
            BaseException.__init__(made, *content)
        elif self.items:
            made = tuple.__new__(self.kind, map(attributes.pop, self.items))
        elif self.base in _OF_NUMBERS and not {*map(type, content)} <= {*_PLAIN, timezone, zoneinfo.ZoneInfo}:
            raise CannotTravel(f"{self.name} contains an instance of a custom class")
        else:
            made = _BASES[self.base][1](self.base, self.kind, content)
        for name, value in attributes.items():
            if value is not _UNSET:
                self._set(made, name, value)
        return made

    def _set(self, made: Any, name: str, value: object) -> None:
        if (slot := self.slots.get(name)) is None:
            if self.kind.__dictoffset__:
                object.__getattribute__(made, "__dict__")[name] = value
        # Leave a native slot unset instead of storing None. For example, an `OSError` returns None for an unset file
        # name, but prints a file name that was explicitly set to None.
        elif value is not None or not _is_native(slot.__objclass__):
            slot.__set__(made, value)

    def _default(self, name: str) -> object:
        default = self.fields[name]
        if isinstance(default, Field):
            is_constant = default.has_default and default.factory in (None, *_FACTORIES.values())
            default = default.default_for() if is_constant and not default.converter else _UNSET
        if default is _UNSET:
            raise CannotTravel(f"{self.name} has the new field {name}, which has no constant default")
        return default


@lru_cache(1024)
def _analysed(name: str, kind_id: int) -> _Class:
    """
    Return the `_Class` for a name, which takes much longer to create than a typical result takes to encode.

    :param kind_id: the `id` of what the name now refers to. The class itself can't be a key, since hashing it may run
        its metaclass's code.
    """
    return _Class(name)


# -- values


class _Codec:
    """Encodes or decodes one result, and enforces the limits on its size, depth and number of objects."""

    def __init__(self, code: Code | None, is_portable: bool = True) -> None:
        self._is_portable = is_portable
        self._objects = 0
        self._bytes = 0
        self._code = code
        self._classes: dict[str, _Class] = {}
        self._constants: dict[_Class, dict[int, str]] = {}

    def _class(self, name: str) -> _Class:
        if name not in self._classes:
            present = name
            if not issubclass(type(kind := _find(name)), type):
                kind = _find(present := _present_name(name, self._code))
            self._classes[name] = _analysed(present, id(kind))
        return self._classes[name]

    def _count(self, depth: int) -> None:
        self._objects += 1
        if depth > MAX_DEPTH:
            raise CannotTravel(f"it contains itself, or has more than {MAX_DEPTH} levels")
        if self._objects > MAX_OBJECTS:
            raise CannotTravel(f"it has more than {MAX_OBJECTS:,} objects")

    def _raw(self, plain: object, items: Collection[object]) -> msgspec.Raw | None:
        """Encode `plain` in one fast call, if MessagePack supports all of its `items` natively. Else return None."""
        if not {*map(type, items)} <= _PLAIN:
            return None
        # Check the size first, since a short list can contain the same long string many times.
        self._bytes += len(items) + sum(map(length_hint, items))
        _require_size(self._bytes)
        try:
            return msgspec.Raw(msgspec.msgpack.encode(plain))
        except (OverflowError, UnicodeEncodeError):
            return None

    def encode(self, value: Any, depth: int) -> object:
        kind = type(value)
        if kind in _PLAIN and (raw := self._raw(value, [value])):
            return raw
        self._count(depth)
        if value is _UNSET:
            return ["unset"]
        if kind is type and value in _FACTORIES.values():
            return ["type", value.__name__]
        if kind is Failure:
            return ["failure", self.encode(value.value, depth + 1)]
        if isinstance(value, Message):
            data = value.SerializePartialToString(deterministic=True)
            return ["protobuf", value.DESCRIPTOR.full_name, self.encode(data, depth)]
        of = self._class(f"{kind.__module__}:{kind.__qualname__}")
        if of.kind is not kind:
            raise CannotTravel(f"{of.name} is the name of two classes")
        is_portable = self._is_portable
        name = of.public_name if is_portable else of.name
        if of.is_enum:
            # Python renames and removes members, such as those of `HTTPStatus`.
            is_numbered = is_portable and of.is_of_python and type(value._value_) is int
            if isinstance(value, Flag):
                named = [] if is_numbered else [*value]
                return ["flag", name, [each.name for each in named], value.value - sum(each.value for each in named)]
            return ["enum", name, value._value_ if is_numbered else value._name_]
        if is_portable and of.arguments:
            return ["new", name, self._encode_each(of.arguments(value), depth + 1)]
        if of not in self._constants:
            self._constants[of] = of.constants()
        if constant := self._constants[of].get(id(value)):
            return ["constant", name, constant]
        content, attributes = of.split(value, is_portable)
        items: Any = content and (self._raw(content, content) or self._encode_each(content, depth + 1))
        # A longer set can't be stored, so no digest covers it, and sorting it would delay the leader's heartbeats.
        if of.is_set and is_portable and len(content) < MAX_ANSWER_BYTES:
            items = sorted(content if type(items) is msgspec.Raw else items, key=msgspec.msgpack.encode)
        if not attributes:
            return ["object", name, items, attributes]
        if raw := self._raw(attributes, attributes.values()):
            return ["object", name, items, raw]
        return ["object", name, items, {field: self.encode(item, depth + 1) for field, item in attributes.items()}]

    def _encode_each(self, content: Collection[object], depth: int) -> list[object]:
        # In a collection that mixes them with objects, plain values are encoded one by one too, so limit their number.
        if len(content) > 2 * MAX_OBJECTS:
            raise CannotTravel(f"it has more than {MAX_OBJECTS:,} objects")
        return [self.encode(item, depth) for item in content]

    def decode(self, data: Any, depth: int, is_key: bool) -> Any:
        """
        Rebuild a value from its unpacked MessagePack form.

        :param is_key: whether the value is going to be hashed, as a part of a set or of a dict's key.
        """
        if type(data) in _PLAIN:
            return data
        self._count(depth)
        match data:
            case ["unset"]:
                return _UNSET
            case ["type", name]:
                return _FACTORIES[name]
            case ["failure", error] if isinstance(error := self.decode(error, depth + 1, is_key), BaseException):
                return Failure(error)
            case ["protobuf", str(name), bytes(message)]:
                descriptor = descriptor_pool.Default().FindMessageTypeByName(name)
                return message_factory.GetMessageClass(descriptor).FromString(message)
        of = self._class(data[1])
        if is_key and not of.may_be_key:
            raise CannotTravel(
                f"{of.name} is used as a set member or a dict key, but defines its own __hash__ or __eq__"
            )
        match data:
            case ["object", _, list(content), dict(attributes)]:
                attributes = {name: self.decode(item, depth + 1, is_key) for name, item in attributes.items()}
                return of.join(self._decode_content(of.base, content, depth + 1, is_key), attributes)
            case ["new", _, list(content)] if of.arguments:
                arguments = self._decode_content(object, content, depth + 1, is_key)
                if {*map(type, arguments)} == {int if of.kind is Fraction else str}:
                    return of.kind(*arguments)
            case ["enum", _, int(number)] if number in of.kind._value2member_map_:
                return of.kind._value2member_map_[number]
            case ["enum", _, name] if name in of.kind.__members__:
                return of.kind.__members__[name]
            case ["flag", _, list(names), int(bits)] if {*names} <= of.kind.__members__.keys():
                bits = reduce(or_, (of.kind.__members__[name]._value_ for name in names), bits)
                known = of.kind._value2member_map_
                return known[bits] if bits in known else vars(Flag)["_missing_"].__func__(of.kind, bits)
            case ["constant", _, str(name)]:
                # A constant may have moved with its class.
                for constant in map(_find, (name, f"{of.kind.__module__}:{name.partition(':')[2]}")):
                    if type(constant) is of.kind:
                        return constant
        raise CannotTravel(f"{of.name} lacks one of the sender's members")

    def _decode_content(self, base: type, content: list[Any], depth: int, is_key: bool) -> list[Any]:
        if {*map(type, content)} <= _PLAIN:
            return content
        key_count = len(content) if base in (set, frozenset) else len(content) // 2 if issubclass(base, dict) else 0
        items = [self.decode(item, depth, is_key or number < key_count) for number, item in enumerate(content)]
        # Inserting keys with colliding hashes takes quadratic time.
        if key_count > _MAX_EQUAL_HASHES and max(Counter(map(hash, items[:key_count])).values()) > _MAX_EQUAL_HASHES:
            raise CannotTravel("too many of its keys have the same hash")
        return items
