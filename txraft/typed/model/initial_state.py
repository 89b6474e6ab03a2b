"""Checks the initial values in a machine's class, and gives each new machine its own copies of them."""

from __future__ import annotations

import contextlib
import functools
import inspect
import typing
from collections import defaultdict
from collections.abc import Callable, Mapping
from types import NoneType, UnionType
from typing import Any

import msgspec

from txraft.core.levels import Feature
from txraft.typed.model.scope import RUNNING
from txraft.typed.values.class_names import Classes
from txraft.typed.values.encoding import PLAIN, Codec, classes_in, is_state_only, why_unencodable
from txraft.typed.values.forms import members_of
from txraft.typed.values.objects import is_object, is_sorted, why_unstorable
from txraft.typed.values.refusals import why_refused
from txraft.util.fields import fields_of, is_record
from txraft.util.real_time import dt

EMPTY: tuple[object, ...] = (None, {}, [], "", 0, False, b"", dt.timedelta())
"""Candidate initial values for an attribute that has no default. The first value that fits its type is used."""

Factory = Callable[[], Any]


class InitialState:
    """
    Creates the state attributes of the instances of one machine class, without its parts.

    :param types: the annotations of the attributes.
    :raises TypeError: an attribute can't be stored, or has no default. The message names the attribute.
    """

    def __init__(self, machine: type, types: Mapping[str, Any]) -> None:
        self._machine, self._types = machine, types
        self._values = {name: getattr(machine, name) for name in types if hasattr(machine, name)}
        self._whole: dict[bool, Factory] = {True: dict, False: dict}
        self._factories: dict[str, Factory] = {}
        for name in types:
            self._explained(name, self._require_storable_classes)
        whole = self._store_whole()
        for name in types:
            self._explained(name, self._require_right_class if name in whole else self._add_factory)

    def __call__(self) -> dict[str, Any]:
        """Return a new copy of the initial state, by attribute name."""
        # An old migration must replay with the initial values that it had.
        whole = self._whole[RUNNING.scope.level >= Feature.WHOLE_OBJECTS]()
        return {name: whole[name] if name in whole else self._factories[name]() for name in self._types}

    def _explained(self, name: str, step: Callable[[str], None]) -> None:
        try:
            step(name)
        except (TypeError, ValueError, NameError) as error:
            raise TypeError(why_refused(f"{self._machine.__name__}.{name}", error, [self._types[name]])) from None

    def _require_storable_classes(self, name: str) -> None:
        Codec(self._types[name], is_state=True)
        declared = classes_in([self._types[name]])
        for kind in filter(is_object, declared):
            classes = Classes(self._machine, declared)
            if why := why_unstorable(kind) if classes.name_of(kind) else classes.why_unnamed(kind):
                raise TypeError(f"no snapshot can hold objects of {kind.__name__}; {why}")

    def _store_whole(self) -> list[str]:
        """Prepare the copies of the values that an encoding would change. Return the attributes that have no other."""
        values = self._values
        if all(_is_simple(value) and not is_state_only(self._types[name]) for name, value in values.items()):
            return []
        # Imported only here, since most classes don't need snapshots in a unit test.
        from txraft.typed.snapshots.image import Image
        from txraft.typed.snapshots.initial import read_whole, stored_whole

        image = Image(self._machine, self._types, [*self._types.values()])
        for is_current in True, False:
            names, snapshot = stored_whole(image, values, is_current=is_current, keeps_sharing=False)
            if names:
                self._whole[is_current] = functools.partial(read_whole, image, snapshot)
        return names

    def _require_right_class(self, name: str) -> None:
        """Refuse a whole value of the wrong class, since nothing converts it."""
        value, wanted = self._values[name], _class_in(self._types[name])
        is_wrong = False
        # A `Protocol` or a `TypedDict` doesn't support `isinstance`.
        with contextlib.suppress(TypeError):
            is_wrong = wanted is not None and not isinstance(value, wanted)
        if is_wrong:
            raise TypeError(
                f"its value is a {type(value).__name__}; write `= {wanted.__name__}(...)`, or change the type"
            )

    def _add_factory(self, name: str) -> None:
        kind = self._types[name]
        if name not in self._values:
            if (empty := empty_of(kind)) is None:
                raise TypeError(_why_no_default(name, kind))
            self._factories[name] = empty
            return
        codec, value = Codec(kind), self._values[name]
        try:
            data = codec.encode_exactly(value)
        except TypeError as error:
            raise TypeError(why_unencodable(value) or error) from None
        if _has_no_factory(codec.decode_exactly(data)):
            raise TypeError(_why_no_default(name, kind))
        self._factories[name] = functools.partial(codec.decode_exactly, data)


def _is_simple(value: Any) -> bool:
    """Return whether a value is a scalar, or a built-in container of scalars."""
    if type(value) not in (list, tuple, set, frozenset, dict):
        return type(value) in PLAIN
    return PLAIN.issuperset(map(type, [*value, *value.values()] if type(value) is dict else value))


def _class_in(kind: Any) -> Any:
    """Return the class of an annotation's values, or None if it doesn't name a single one."""
    origin = typing.get_origin(kind) or kind
    if origin is typing.Annotated:
        return _class_in(typing.get_args(kind)[0])
    return origin if isinstance(origin, type) and origin not in (UnionType, typing.Union, Any) else None


def _has_no_factory(value: object) -> bool:
    return type(value) is defaultdict and value.default_factory is None


def _why_no_default(name: str, kind: Any) -> str:
    wanted = _class_in(kind)
    if wanted is defaultdict:
        return (
            "the annotation doesn't show how to create a missing item; write a value with a class that needs no "
            "arguments, such as `= defaultdict(list)`. For nested ones, use defaultdict(Counter), or tuples as keys"
        )
    value = f", such as `= {wanted.__name__}(...)`" if wanted is not None and is_object(wanted) else ""
    return f"this type has no default; write a value{value}, or make it optional, such as `{name}: ... | None`"


def empty_of(kind: Any) -> Factory | None:
    """Return a factory for a type's empty value, such as 0 or [], or None if the type has no empty value."""
    wanted = _class_in(kind)
    if NoneType in members_of(kind):
        return NoneType
    if wanted is defaultdict:
        return _empty_defaultdict(kind)
    if wanted is not None and (is_sorted(wanted) or is_object(wanted)):
        return wanted if is_sorted(wanted) else None
    codec = Codec(kind, is_state=True)
    for empty in map(msgspec.msgpack.encode, EMPTY):
        with contextlib.suppress(ValueError):
            # The form of a type that only a snapshot can hold is no value of that type.
            if not (type(codec.decode(empty)) is tuple and wanted is not tuple and is_state_only(kind)):
                return functools.partial(codec.decode, empty)
    return None


def _empty_defaultdict(kind: Any) -> Factory | None:
    from txraft.typed.snapshots.storable import FACTORIES

    while typing.get_origin(kind) is typing.Annotated:
        kind = typing.get_args(kind)[0]
    factory = _class_in(arguments[1]) if (arguments := typing.get_args(kind)) else None
    is_built_in = factory is not defaultdict and factory in FACTORIES.values()
    if is_built_in or (factory is not None and (is_sorted(factory) or _needs_no_arguments(factory))):
        return functools.partial(defaultdict, factory)
    return None


def _needs_no_arguments(kind: type) -> bool:
    """Return whether `kind` is a record or a plain class that can be called without arguments."""
    if is_record(kind) and not all(each.has_default or not each.is_passed for each in fields_of(kind)):
        return False
    try:
        inspect.signature(kind).bind()
    except (TypeError, ValueError):
        return False
    return is_record(kind) or (is_object(kind) and not inspect.isabstract(kind))
