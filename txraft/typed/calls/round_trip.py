"""
Detects arguments and results that encoding and decoding would change on their way between client and server.

The encoding has no dedicated types for a `Decimal`, a set or a dataclass. The server restores such a value from the
parameter's annotation. If the annotation is `Any` or a different type, the value arrives as a string, a list or a dict.
Programs may rely on that, so `UntypedCheck` only warns about it.

A record can change in two more ways: an instance of a subclass loses its extra fields, and the server runs the
`__post_init__` of a dataclass or a struct a second time. Old entries must replay unchanged, so both cases only cause a
warning. Results aren't in the log, so they are decoded without letting `__post_init__` change any field.
"""

from __future__ import annotations

import contextlib
import functools
import reprlib
import sys
import warnings
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from decimal import Decimal
from enum import Enum
from inspect import getattr_static
from itertools import compress, islice, repeat
from types import MemberDescriptorType
from typing import Any, TypeVar
from uuid import UUID

import msgspec
from msgspec import inspect
from twisted.logger import Logger

from txraft.typed.values.encoding import (
    Codec,
    classes_in,
    encode_plain,
    exact,
    inner_values,
    parts_of,
    sorted_items,
    type_info,
)
from txraft.typed.values.generics import arguments_of, class_of
from txraft.typed.values.records import ROW, family_of, is_record, names_of, post_init_name, post_init_of
from txraft.typed.values.stand_ins import Source, has_attrs
from txraft.util.real_time import dt
from txraft.util.signals import result_or

F = TypeVar("F", bound=Callable[..., Any])


def arrives_equal(parameter: str) -> Callable[[F], F]:
    """
    Return a decorator that makes clients refuse a call if an argument wouldn't survive encoding and decoding unchanged.

    :param parameter: the name of the required parameter to check. A tuple that arrives as a list counts as equal.
    """

    def mark(method: F) -> F:
        vars(method)["txraft_equal"] = parameter
        return method

    return mark


def require_equal(where: str, sent: Any, arrived: Any) -> None:
    """
    Check that an argument survives encoding: `arrived`, its decoded copy, must equal `sent`.

    :param where: the name of the value, for the message.
    :raises ValueError: the values differ. The message names the first part that does.
    """
    # Comparing some values raises an exception, such as a signalling NaN.
    if result_or(False, lambda: bool(sent == arrived)):
        return
    parts = _parts(sent, arrived)
    if parts is None:
        advice = "convert it, such as to a text" if type(sent) is not type(arrived) else "pass a value that stays equal"
        raise ValueError(
            f"{where} is the {type(sent).__name__} {reprlib.repr(sent)}, which would arrive as the "
            f"{type(arrived).__name__} {reprlib.repr(arrived)}; {advice}, or declare its type in the machine"
        )
    for step, one, other in parts:
        require_equal(where + step, one, other)


def _parts(sent: Any, arrived: Any) -> Iterable[tuple[str, Any, Any]] | None:
    """
    Split two values that `==` calls unequal into pairs of items or fields, to locate the difference.

    Return triples of a path step such as `[0]`, the sent item and the arrived item. If the values can't be split,
    return None if they really differ, and no triples if they count as equal, as two NaNs do.
    """
    if isinstance(sent, list | tuple) and isinstance(arrived, list | tuple) and len(sent) == len(arrived):
        return ((f"[{number}]", *pair) for number, pair in enumerate(zip(sent, arrived, strict=True)))
    if isinstance(sent, dict) and isinstance(arrived, dict) and len(sent) == len(arrived):
        # A TypedDict may reorder its keys, and any other dict may change them.
        if sent.keys() != arrived.keys():
            return [(" has a key that", *pair) for pair in zip(sent, arrived, strict=True)]
        return ((f"[{reprlib.repr(key)}]", item, arrived[key]) for key, item in sent.items())
    if isinstance(sent, dt.datetime) and isinstance(arrived, dt.datetime) and sent.tzinfo and arrived.tzinfo:
        # An hour repeats when daylight saving time ends. For `==`, a time in that hour never equals a time in another
        # zone.
        return None if sent - arrived else ()
    if type(sent) is not type(arrived):
        return None
    if is_record(type(sent)):
        return ((f".{name}", getattr(sent, name), getattr(arrived, name)) for name in names_of(sent.__class__).values())
    # For example, a NaN, or a set of records without `__eq__`.
    return () if sorted(map(repr, _items(sent))) == sorted(map(repr, _items(arrived))) else None


def _items(value: Any) -> Iterable[Any]:
    return value if isinstance(value, set | frozenset) else [value]


# -- records in arguments

_untyped = msgspec.msgpack.Decoder().decode
_NUMBERS = int, float, Decimal
_PLAIN = frozenset({type(None), bool, int, float, str, bytes})


def may_change(kinds: Iterable[Any]) -> bool:
    """Return whether these types contain records or typed dicts, which decoding may change. See `warn_of_changes`."""
    return any(is_record(each) or issubclass(each, dict) for each in classes_in(kinds))


def warn_of_changes(title: str, codec: Codec, call: bytes, sent: Any, arrived: Any) -> None:
    """
    Issue a `RuntimeWarning` if an argument will lose fields on the servers, or a second `__post_init__` will change it.

    :param title: the method's name.
    :param call: the encoded form of `sent`, which is a struct of the arguments. The servers decode it to `arrived`.
    """
    if _encodes_as(codec, arrived, call):
        return
    for name in sent.__struct_fields__:
        for change in dict.fromkeys(changes(getattr(sent, name), getattr(arrived, name))):
            _warn(f"{title}({name}): {change}")


def warn_of_private(title: str, kind: type) -> None:
    """Issue a `RuntimeWarning` that an argument of the method `title` loses the private fields of an attrs class."""
    _warn(f"{title}: {_lost_private(kind)}")


def _lost_private(kind: type) -> str:
    lost = ", ".join(name for name in names_of(kind) if name.startswith("_"))
    return f"{kind.__name__} arrives as a dict, without {lost}; convert it yourself, or annotate {kind.__name__}"


def _warn(text: str, may_raise: bool = True) -> None:
    """
    Issue a `RuntimeWarning` that points at the nearest caller outside txraft.

    Keep argument values out of `text`, because Python suppresses repeats only for the same text and line.

    :param may_raise: if False, show the warning even if a filter such as `-W error` would turn it into an exception.
    """
    frame, level = sys._getframe(), 1
    while frame.f_back and frame.f_globals.get("__name__", "").startswith("txraft."):
        frame, level = frame.f_back, level + 1
    try:
        warnings.warn(text, RuntimeWarning, stacklevel=level)
    except RuntimeWarning as warning:
        if may_raise:
            raise
        warnings.showwarning(warning, RuntimeWarning, frame.f_code.co_filename, frame.f_lineno)


def _encodes_as(codec: Codec, value: object, data: bytes) -> bool:
    # Encoding may fail, because a `__post_init__` may have stored anything. If the bytes differ, compare the decoded
    # values, because an `int` may merely have become a `float`.
    again = result_or(None, lambda: codec.encode_exactly(value))
    return again is not None and (again == data or result_or(False, lambda: bool(_untyped(again) == _untyped(data))))


def changes(sent: Any, arrived: Any, blame: str = "") -> Iterator[str]:
    """
    Yield a warning for each way in which the records in `sent` differ from their decoded copies in `arrived`.

    :param blame: the warning to yield for a changed value. Empty unless an enclosing record has a `__post_init__`.
    """
    kind, other = sent.__class__, arrived.__class__
    if is_record(kind) and is_record(other):
        own, kept = names_of(kind).values(), names_of(other).values()
        if lost := [name for name in own if name not in kept]:
            yield _lost_fields(kind, other, lost)
        runs_twice = post_init_of(other) and isinstance(sent, other)
        # Non-field attributes may contain reference cycles, so only those with scalar values are compared.
        plain = [name for name, it in getattr(sent, "__dict__", {}).items() if type(it) in _PLAIN and name not in own]
        for name in (each for each in (*kept, *plain) if hasattr(sent, each)):
            why = _RUNS_TWICE.format(other.__name__, name, post_init_name(other)) if runs_twice else blame
            yield from changes(getattr(sent, name), getattr(arrived, name, None), why)
    elif (pairs := _pairs(sent, arrived)) is not None:
        for one, two in pairs:
            if blame or type(one) not in _PLAIN:
                yield from changes(one, two, blame)
    elif blame and _differ(sent, arrived):
        yield blame
    elif isinstance(sent, dict) and isinstance(arrived, dict) and sent.keys() > arrived.keys():
        yield "a dict loses the keys that its TypedDict doesn't declare; declare them, or leave them out"


_RUNS_TWICE = (
    "the servers run `{2}` of {0} again, which changes {0}.{1}; let it give the same value each time, or "
    "compute the value in a property or a classmethod"
)


def _lost_fields(kind: type, declared: type, names: Iterable[str]) -> str:
    return (
        f"{kind.__name__} arrives as {declared.__name__}, without {', '.join(names)}; convert it yourself, or "
        f"annotate {kind.__name__}. For several classes, use a union of `msgspec.Struct` with `tag=True`"
    )


def _pairs(sent: Any, arrived: Any) -> Iterable[tuple[Any, Any]] | None:
    """Pair up the corresponding items of two containers of equal length. Return None for any other values."""
    if isinstance(sent, dict) and isinstance(arrived, dict) and len(sent) == len(arrived):
        if sent.keys() == arrived.keys():
            return ((item, arrived[key]) for key, item in sent.items())
        return zip(sent.items(), arrived.items(), strict=True)
    both = [each for each in (sent, arrived) if isinstance(each, list | tuple | set | frozenset)]
    if len(both) < 2 or len(sent) != len(arrived):
        return None
    return zip(*(map(sorted_items, both) if any(isinstance(it, set | frozenset) for it in both) else both), strict=True)


def _differ(sent: Any, arrived: Any) -> bool:
    """Return whether decoding has changed a value, ignoring conversions to the annotated type, as `str` to `UUID`."""
    with contextlib.suppress(Exception):
        if type(sent) is type(arrived) or sent is None or arrived is None:
            return bool(sent != arrived) and repr(sent) != repr(arrived) and _parts(sent, arrived) != ()
        if isinstance(sent, _NUMBERS) and isinstance(arrived, _NUMBERS):
            return float(sent) != float(arrived)
    return False


# -- values without a type

FIRST_SAMPLES = 20
SAMPLE_EVERY = 1009
"""
After the first `FIRST_SAMPLES` values, only every n-th is checked. n is a prime, because workloads may be periodic.

Strings and other plain scalars aren't counted. Other values are counted by the magnitude of their size, so that the
empty results of an idle worker don't use up the samples.
"""
MAX_ITEMS = 100
MAX_VALUES = 3000
"""A check visits up to `MAX_ITEMS` items of each container, and `MAX_VALUES` in all, which takes a few milliseconds."""

show_warning = functools.partial(_warn, may_raise=False)
"""Issues a `RuntimeWarning` about a change that may be harmless, and so must not fail a program or its tests."""

unreported: dict[UntypedCheck, str] = {}
"""
The warnings about results that no Python client has asked this process for yet. See `report_results`.

A result that is only read as JSON needs no warning, because JSON has none of the types that get lost.
"""

_KEY = inspect.AnyType()
"""Stands for `Any` in a dict's key or a set's item, where msgspec decodes an array as a tuple."""
_SEQUENCES: tuple[Any, ...] = list, tuple, set, frozenset


class UntypedCheck:
    """
    Samples one method's arguments or results, until it finds a value that loses its type where the annotation is `Any`.

    The check follows the annotation through the value. It doesn't decode a copy, because that would run `__post_init__`
    on one server only, and take long for a large value. It skips the fields that a record's `__post_init__` uses, and
    slow queries that run in a child process.

    :param title: the name of the method or the part, for the warning.
    :param places: the annotation of each argument or of the result, by its description for the warning.
    :param warned: the titles that have had their warning. The checks of one part's methods share this set.
    :param tags: the tags of the method's calls, for `report_results`.
    """

    def __init__(self, title: str, places: dict[str, Any], warned: set[str], tags: Iterable[str]) -> None:
        self.title, self.tags, self.warned = title, [*map(encode_plain, tags)], warned
        self._places, self._kinds, self._counts = [*places], [*map(type_info, places.values())], Counter[int]()
        self._is_untyped = [has_untyped([kind]) for kind in places.values()]

    def sample(self, values: Iterable[object], data: bytes) -> str:
        """Count one call, whose `values` were encoded as `data`. Return a warning if it is sampled and has a change."""
        if _PLAIN.issuperset(map(type, compress(values, self._is_untyped))):
            return ""
        size = len(data).bit_length()
        count = self._counts[size] = self._counts[size] + 1
        if (count > FIRST_SAMPLES and count % SAMPLE_EVERY) or self.title in self.warned or self in unreported:
            return ""
        return result_or("", lambda: self._first_change(values))

    def warn(self, text: str, show: Callable[[str], object] = show_warning) -> None:
        """Show a warning from `sample`, unless the method or the part has had one."""
        if text and self.title not in self.warned:
            self.warned.add(self.title)
            show(text)

    def _first_change(self, values: Iterable[object]) -> str:
        found = [*compress(zip(self._places, values, self._kinds, strict=False), self._is_untyped)]
        for place, value, kind in found:
            if type(value) in _PLAIN:
                continue
            if arrived := _arrives_as(value, kind):
                return (
                    f"{self.title}: a value of the type {type(value).__name__} in {place} arrives as "
                    f"{arrived.__name__}, because its type isn't declared; annotate {place} in full, for example with "
                    "a dataclass or a TypedDict"
                )
            found += islice(_inside(place, value, kind), min(MAX_ITEMS, MAX_VALUES - len(found)))
        return ""


def has_untyped(kinds: Iterable[Any]) -> bool:
    """Return whether these annotations contain `Any`, even implicitly, as a bare `dict` or a type variable does."""
    return any(isinstance(part, inspect.AnyType) for kind in kinds for part in parts_of(kind))


def _log_warning(text: str) -> None:
    Logger().warn("{text}", text=text)


def report_results(request: bytes, show: Callable[[str], object] = _log_warning) -> None:
    """
    Show the `unreported` warnings about the methods that a Python client has called in `request`, a call or a pack.

    Call this once the request has its outcome. On a hot path, first check that `unreported` isn't empty.
    """
    for check in [*unreported]:
        if any(map(request.__contains__, check.tags)):
            check.warn(unreported.pop(check, ""), show)


def _arrives_as(value: Any, kind: Any) -> type | None:
    """
    Return the class to which a value is decoded, if `kind` leaves its type open and an annotation would preserve it.

    Return None for harmless changes, after which the value has the same content and can be read in the same way. So a
    tuple, a `bytearray`, a `defaultdict` and a `datetime` with a time zone all pass.
    """
    cls: Any = type(value)
    is_row = family_of(cls) == ROW or (issubclass(cls, msgspec.Struct) and cls.__struct_config__.array_like)
    if not isinstance(kind, inspect.AnyType):
        # A bare container accepts a record, too.
        bare = {inspect.ListType: list, inspect.VarTupleType: tuple} if is_row else {inspect.DictType: dict}
        inner = getattr(kind, "item_type" if is_row else "value_type", None)
        return bare.get(type(kind)) if (is_row or is_record(cls)) and isinstance(inner, inspect.AnyType) else None
    if issubclass(cls, Enum):
        return _arrives_as(value._value_, kind) or (list if type(value._value_) is tuple else type(value._value_))
    if is_row or issubclass(cls, set | frozenset):
        return tuple if kind is _KEY else list
    if issubclass(cls, dt.datetime):
        return None if value.tzinfo is not None else str
    return dict if is_record(cls) else str if issubclass(cls, (Decimal, UUID, dt.date, dt.time, dt.timedelta)) else None


def _inside(place: str, value: Any, kind: Any) -> Iterator[tuple[str, Any, Any]]:
    """Yield the place, the value and the declared type of each item or field, without running a subclass's code."""
    cls, untyped = type(value), kind if isinstance(kind, inspect.AnyType) else None
    base = next((each for each in _SEQUENCES if issubclass(cls, each)), None)
    if isinstance(kind, inspect.UnionType | inspect.Metadata):
        kinds = kind.types if isinstance(kind, inspect.UnionType) else [kind.type]
        own = [each for each in kinds if class_of(getattr(each, "cls", None)) in cls.__mro__]
        yield from ((place, value, each) for each in own or kinds)
    elif hasattr(kind, "fields"):
        yield from _fields(value, kind, base)
    elif issubclass(cls, dict):
        keys, items = _hashed(getattr(kind, "key_type", untyped)), getattr(kind, "value_type", untyped)
        for key, item in dict.items(value):
            yield from [(place, item, items)] if type(key) is str else [(place, key, keys), (place, item, items)]
    elif base is not None:
        items = getattr(kind, "item_type", untyped)
        items = _hashed(items) if isinstance(kind, inspect.SetType | inspect.FrozenSetType) else items
        yield from zip(repeat(place), base.__iter__(value), getattr(kind, "item_types", repeat(items)), strict=False)


def _hashed(kind: Any) -> Any:
    return _KEY if isinstance(kind, inspect.AnyType) else kind


def _fields(value: Any, kind: Any, base: Any) -> Iterator[tuple[str, Any, Any]]:
    """Like `_inside`, for an annotation with fields. `base` is the value's built-in sequence class, or None."""
    owner, row = class_of(kind.cls), base and base.__iter__(value)
    # A `__post_init__` may restore the types in the fields that it uses.
    restored = getattr(getattr(post_init_of(owner), "__code__", None), "co_names", ())
    for field in kind.fields:
        if issubclass(type(value), dict):
            item = dict.get(value, field.encode_name)
        elif type(item := next(row, None) if row else getattr_static(value, field.name, None)) is MemberDescriptorType:
            item = item.__get__(value)
        # Users don't annotate the field of a job's record, but the part, as in `Jobs[Order]`.
        prefix = "" if owner.__module__.startswith("txraft.parts.") else f"field {owner.__name__}."
        if field.name not in restored:
            yield f"the {prefix}{field.name}", item, field.type


# -- records in results


class ResultCodec(Codec):
    """
    Encodes and decodes one method's results, so that the caller gets the field values that the server had.

    An object of a subclass of the annotated class loses its extra fields. The warning about this goes to the server's
    log, because only the server can tell a subclass from a later version of the class.

    :param untyped: the check of the results, if their annotation contains `Any`.
    """

    _log = Logger()

    def __init__(self, title: str, kind: Any, untyped: UntypedCheck | None) -> None:
        decoded, source = (kind, Source.RESULT) if has_attrs(kind) else (exact(kind, keep_ints=False), Source.STORED)
        super().__init__(decoded, source)
        self._usual = Codec(decoded, source, functools.cache(lambda kind: self._log_loss(_lost_private(kind))))
        self._title, self._annotation, self._count = title, kind, 0
        records = [*filter(is_record, classes_in([kind]))]
        self._has_post_init = any(map(post_init_of, records)) and not self._has_attrs
        self._has_generic_base = any(map(arguments_of, records))
        if self._has_post_init:
            self.decode_plain = self.decode_exactly
        self._wider = {sub: each for each in records for sub in _wider_classes(each, each) if sub not in records}
        if untyped is not None:
            self.encode_exactly = functools.partial(self._encode_untyped, untyped)  # type: ignore[method-assign]
        elif self._wider:
            # Both encoding paths produce the same bytes, so it doesn't matter which subclasses a server has imported.
            self.is_plain = False
        else:
            self.encode_exactly = self._usual.encode_exactly  # type: ignore[method-assign]

    def decode_exactly(self, data: bytes) -> Any:
        value = self._usual.decode_exactly(data)
        # Decoding via stand-in classes is much slower, so do it only if a `__post_init__` has changed something, or
        # if `exact` may have lost the type arguments of a base class.
        if not self._has_post_init or (not self._has_generic_base and _encodes_as(self._usual, value, data)):
            return value
        # No stand-in class can be built for some records, such as a dataclass whose field is a property.
        with contextlib.suppress(TypeError, ValueError, KeyError, NameError):
            return self._with_stand_ins.decode_exactly(data)
        return value

    @functools.cached_property
    def _with_stand_ins(self) -> Codec:
        return Codec(self._annotation, Source.RESULT)

    def _log_loss(self, why: str) -> None:
        self._log.warn("the result of {method}: {why}", method=self._title, why=why)

    def _encode_untyped(self, check: UntypedCheck, value: object, may_be_json: bool = True) -> bytes:
        # In an `Any`, a subclass keeps its fields, so this doesn't scan for subclasses.
        data = self._usual.encode_exactly(value, may_be_json)
        if value is not None and (text := check.sample((value,), data)):
            unreported[check] = text
        return data

    def encode_exactly(self, value: object, may_be_json: bool = True) -> bytes:
        data = self._usual.encode_exactly(value, may_be_json)
        self._count += 1
        # Scanning for subclass instances takes longer than encoding, so scan the first results and then only a sample.
        level = [value] if self._wider and (self._count <= 100 or self._count % 101 == 0) else []
        # The scan is only for a warning, so a record with an unset field must not make the call fail.
        with contextlib.suppress(AttributeError):
            while level:
                for kind in self._wider.keys() & map(type, level):
                    declared = self._wider.pop(kind)
                    self._log_loss(_lost_fields(kind, declared, sorted(names_of(kind).keys() - names_of(declared))))
                sets = (each for each in level if isinstance(each, set | frozenset))
                level = [*inner_values(level), *(item for each in sets for item in each)]
        return data


def _wider_classes(kind: type, declared: Any) -> Iterator[Any]:
    """Yield the subclasses of `kind` that have more fields than `declared`."""
    each: Any
    for each in type.__subclasses__(kind):
        if len(names_of(each)) > len(names_of(declared)):
            yield each
        yield from _wider_classes(each, declared)
