"""
Detects arguments and results that encoding and decoding would change on their way between client and server.

A client decodes its own call, and refuses it if a record has changed: an instance of a subclass loses its extra fields,
and the server runs the `__post_init__` of a dataclass or a struct a second time. The servers can't skip that run,
because old entries must replay unchanged. Results aren't in the log, so they are decoded without letting
`__post_init__` change any field.

See `txraft.typed.calls.untyped` for values whose type no annotation names.
"""

from __future__ import annotations

import contextlib
import functools
import reprlib
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from decimal import Decimal
from typing import Any, TypeVar

import msgspec
from msgspec import inspect

from txraft.typed.values.encoding import PLAIN, Codec, classes_in, exact, parts_of, sorted_items
from txraft.typed.values.generics import arguments_of
from txraft.typed.values.stand_ins import Source, has_attrs
from txraft.util.fields import is_model, is_record, names_of, post_init_name, post_init_of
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
    if (
        isinstance(sent, list | tuple | deque)
        and isinstance(arrived, list | tuple | deque)
        and len(sent) == len(arrived)
    ):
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


def may_change(kinds: Iterable[Any]) -> bool:
    """Return whether these types contain records or typed dicts, which may change. See `require_unchanged`."""
    # Decoding runs no code that could change a model's fields, and `argument_check` notices a subclass.
    return any((is_record(each) and not is_model(each)) or issubclass(each, dict) for each in classes_in(kinds))


def require_unchanged(title: str, codec: Codec, call: bytes, sent: Any, arrived: Any) -> None:
    """
    Raise `TypeError` if an argument would lose fields on the servers, or a second `__post_init__` would change it.

    :param title: the method's name.
    :param call: the encoded form of `sent`, which is a struct of the arguments. The servers decode it to `arrived`.
    """
    if _encodes_as(codec, arrived, call):
        return
    for name in sent.__struct_fields__:
        for change in changes(getattr(sent, name), getattr(arrived, name)):
            raise TypeError(f"{title}: in the argument {name}, {change}")


def _encodes_as(codec: Codec, value: object, data: bytes) -> bool:
    # Encoding may fail, because a `__post_init__` may have stored anything. If the bytes differ, compare the decoded
    # values, because an `int` may merely have become a `float`.
    again = result_or(None, lambda: codec.encode_exactly(value))
    return again is not None and (again == data or result_or(False, lambda: bool(_untyped(again) == _untyped(data))))


def changes(sent: Any, arrived: Any, blame: str = "") -> Iterator[str]:
    """
    Yield a message for each way in which the records in `sent` differ from their decoded copies in `arrived`.

    :param blame: the message to yield for a changed value. Empty unless an enclosing record has a `__post_init__`.
    """
    kind, other = sent.__class__, arrived.__class__
    if is_record(kind) and is_record(other):
        own, kept = names_of(kind).values(), names_of(other).values()
        if kind is not other and further_fields(kind, other):
            yield lost_fields(kind, other)
        runs_twice = post_init_of(other) and isinstance(sent, other)
        # Non-field attributes may contain reference cycles, so only those with scalar values are compared.
        plain = [name for name, it in getattr(sent, "__dict__", {}).items() if type(it) in PLAIN and name not in own]
        for name in (each for each in (*kept, *plain) if hasattr(sent, each)):
            why = _RUNS_TWICE.format(other.__name__, name, post_init_name(other)) if runs_twice else blame
            yield from changes(getattr(sent, name), getattr(arrived, name, None), why)
    elif (pairs := _pairs(sent, arrived)) is not None:
        for one, two in pairs:
            if blame or type(one) not in PLAIN:
                yield from changes(one, two, blame)
    elif blame and _differ(sent, arrived):
        yield blame
    elif isinstance(sent, dict) and isinstance(arrived, dict) and sent.keys() > arrived.keys():
        yield "a dict would lose the keys that its TypedDict doesn't declare; declare them, or leave them out"


_RUNS_TWICE = (
    "the servers run `{2}` of {0} again, which changes {0}.{1}; let it give the same value each time, or "
    "compute the value in a property or a classmethod"
)


def further_fields(kind: type, declared: type) -> list[str]:
    """Return the fields that an instance of the record class `kind` loses if it is decoded as `declared`."""
    kept = names_of(declared).values()
    return [name for name in names_of(kind).values() if name not in kept]


def lost_fields(kind: type, declared: type) -> str:
    """Return the message for an instance of the record class `kind` in a place whose annotation is `declared`."""
    names = further_fields(kind, declared)
    return (
        f"{kind.__name__} would arrive as {declared.__name__}, without {', '.join(names)}; convert it yourself, or "
        f"annotate {kind.__name__}. For several classes, use a union of `msgspec.Struct` with `tag=True`"
    )


def _pairs(sent: Any, arrived: Any) -> Iterable[tuple[Any, Any]] | None:
    """Pair up the corresponding items of two containers of equal length. Return None for any other values."""
    if isinstance(sent, dict) and isinstance(arrived, dict) and len(sent) == len(arrived):
        if sent.keys() == arrived.keys():
            return ((item, arrived[key]) for key, item in sent.items())
        return zip(sent.items(), arrived.items(), strict=True)
    both = [each for each in (sent, arrived) if isinstance(each, list | tuple | set | frozenset | deque)]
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


def has_untyped(kinds: Iterable[Any]) -> bool:
    """Return whether these annotations contain `Any`, even implicitly, as a bare `dict` or a type variable does."""
    return any(isinstance(part, inspect.AnyType) for kind in kinds for part in parts_of(kind))


# -- records in results


class ResultCodec(Codec):
    """Encodes and decodes one method's results, so that the caller gets the field values that the server had."""

    def __init__(self, kind: Any) -> None:
        decoded, source = (kind, Source.RESULT) if has_attrs(kind) else (exact(kind, keep_ints=False), Source.STORED)
        super().__init__(decoded, source)
        self._usual, self._annotation = Codec(decoded, source), kind
        records = [*filter(is_record, classes_in([kind]))]
        self._has_post_init = any(map(post_init_of, records)) and not self._has_attrs
        self._has_generic_base = any(map(arguments_of, records))
        if self._has_post_init:
            self.decode_plain = self.decode_exactly
        # Encoding chooses its format by decoding the value again. Sessions store the bytes, so use the usual decoder.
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
    def lenient(self) -> Codec:
        """The codec for results with a container that msgspec would refuse or reorder, such as a `SortedDict`."""
        return Codec(self._annotation, Source.RESULT if self._has_attrs else Source.STORED).with_any_containers()

    @functools.cached_property
    def _with_stand_ins(self) -> Codec:
        return Codec(self._annotation, Source.RESULT)
