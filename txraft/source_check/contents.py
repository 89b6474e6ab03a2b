"""
Infers what the objects and containers in the state hold, where no annotations say so.

The initial values show some of that, and the commands' assignments show the rest. A method may read an
attribute before the interpreter has seen any assignment to it, so the check is repeated until it learns nothing new.
"""

from __future__ import annotations

import contextlib
import enum
import types
from collections import OrderedDict, abc, defaultdict, deque
from collections.abc import Callable, Collection
from datetime import datetime
from decimal import Decimal
from typing import Any, TypeVar

from txraft.source_check.names import attributes_of, is_wrapper, member_of, value_of
from txraft.source_check.source import Project
from txraft.source_check.values import (
    ITEM,
    MUTABLE,
    NONE,
    NOTHING,
    State,
    Value,
    Variable,
    as_constant,
    hints_of,
    items_in,
    merge,
)
from txraft.util.fields import is_record

_T = TypeVar("_T")
_BUILT_IN_METHODS = {
    name for kind in (OrderedDict, deque, list, set, str, bytes, datetime, Decimal) for name in dir(kind)
}
_MOVED = "<moved>"
_MAX_ROUNDS = 5
_MAX_DEPTH = 6
_MAX_OBJECTS = 2000
"""How many objects of an initial value are inspected."""


class Contents:
    """
    What has been stored in each place of the state, merged into one value without labels or fields.

    :ivar classes: the classes of the initial values, and of the objects that commands store.
    :ivar places: the place of each object in the initial values, by its `id`.
    """

    def __init__(self, project: Project, assigned_in: Callable[[type], Collection[str]] = lambda kind: ()) -> None:
        """:param assigned_in: returns the attributes that the methods of a plain class assign on `self`."""
        self._project, self._assigned_in = project, assigned_in
        self.classes: dict[type, None] = {}
        self.places: dict[int, State] = {}
        self._values: dict[object, Value] = {}
        self._answers: dict[object, Value] = {}  # The first result of `at` for each place, in this round.
        self._definitions: dict[tuple[type | None, str], dict[Any, type]] = {}  # The same for `definitions`.

    def is_plain(self, kind: Any) -> bool:
        """Return whether a class is the user's, and is neither a record nor a machine."""
        if kind is None or self._project.module(kind.__module__) is None:
            return False
        return not (is_record(kind) or hasattr(kind, "wake_at") or issubclass(kind, enum.Enum | tuple | BaseException))

    def is_field(self, kind: type, name: str) -> bool:
        """Return whether the objects of a plain class have their own attribute of this name."""
        return self.is_plain(kind) and (name in self._assigned_in(kind) or (kind, name, 0) in self._values)

    def at(self, place: State) -> Value:
        """Return what all values in a place have in common, or `NOTHING` if none has been stored."""
        found = self._values.get(key := (place.owner, place.name, place.depth), NOTHING)
        self._answers.setdefault(key, found)
        return Value() if found.kind is object else found

    def of_object(self, place: State, name: str) -> Value:
        """Like `at`, for an attribute of only the objects in `place`. `NOTHING` if some came from another place."""
        return self.at(_below(place, name)) if self.at(_below(place, _MOVED)) is NOTHING else NOTHING

    def definitions(self, kind: type | None, name: str, built: Collection[type]) -> dict[Any, type]:
        """
        Return each definition of a method that an object may have, with a class that has it.

        :param kind: a base of the object's class. If it is None, the method's name must identify the classes.
        :param built: the classes that the object may have. If it is empty, all of `classes` count.
        """
        if built:
            return self._find(kind, name, built)
        if (kind, name) not in self._definitions:
            self._definitions[kind, name] = self._find(kind, name)
        return self._definitions[kind, name]

    def _find(self, kind: type | None, name: str, built: Collection[type] = ()) -> dict[Any, type]:
        if kind is None and (name in _BUILT_IN_METHODS or name.startswith("__")):
            return {}
        members = ((member_of(it, name)[1], it) for it in built or self.classes if kind in (None, *it.__mro__))
        found = [(member, it) for member, it in members if is_wrapper(member) and (kind or callable(member))]
        # An inherited method may call overrides, so it gets the base class.
        return {member: kind if kind and member is member_of(kind, name)[1] else it for member, it in found}

    def settled(self, interpret: Callable[[], _T]) -> _T:
        """Call `interpret` until it learns nothing new, and return its last result."""
        for _ in range(_MAX_ROUNDS):
            result = interpret()
            if not self._end_round():
                break
        return result

    def _end_round(self) -> bool:
        """Return whether anything has been learned too late for a lookup since the last call."""
        answers, self._answers = self._answers, {}
        definitions, self._definitions = self._definitions, {}
        is_stale = any(self._values.get(key, NOTHING).signature() != it.signature() for key, it in answers.items())
        return is_stale or any(self._find(*key).keys() != each.keys() for key, each in definitions.items())

    def _add(self, place: State, value: Value) -> None:
        # An attribute may share a container with a variable, such as the default of the constructor's parameter.
        shared = value.place if type(value.place) is Variable and value.is_a(*MUTABLE) and not place.depth else None
        callees = (*(each for each in value.callees if not each.is_guess),)
        new = Value(frozenset(filter(None, [shared])), value.kind, place=shared, callees=callees, name=value.name)
        new = as_constant(value) or new
        for owner in getattr(place.owner, "__mro__", ()):
            old = self._values.get(key := (owner, place.name, place.depth), new)
            # Of two values of one class, the first provides the annotation.
            found = merge([new, old] if old.kind is old.type else [old, new])
            self._values[key] = Value(kind=object) if old.type and new.type and not found.type else found

    def add_classes(self, value: Value, depth: int = _MAX_DEPTH) -> None:
        """Note the classes of the new objects in a value that enters the state."""
        self.classes |= dict.fromkeys(value.built)
        for each in value.fields.values() if value.fields and depth and not value.place else ():
            self.add_classes(each, depth - 1)

    def add(self, place: State, value: Value, is_named: bool = False, depth: int = _MAX_DEPTH) -> None:
        """
        Note that a command stores a value in a place.

        :param is_named: whether the value is a dict's entry for a constant key, which says nothing about other entries.
        """
        fields = value.entries if depth else {}
        if is_record(value.type) and value.place is None and depth:
            # A record may be an argument, whose fields have any value.
            fields = dict.fromkeys(hints_of(value.type), NOTHING) | fields
        if value.kind is tuple and fields and ITEM not in fields:
            value = Value(kind=types.GenericAlias(tuple, (*(each.kind or Any for each in fields.values()),)))
        self._add(place, Value(kind=object) if is_named and value.type is None else value)
        is_object = self.is_plain(value.type) or is_record(value.type)
        if is_object and (value.place or not fields or not value.built):
            self._add(_below(place, _MOVED), NONE)
        for key, each in fields.items():
            if is_object:
                self._add(_below(place, key), each)
                self.add(State(value.type, key), each, depth=depth - 1)
            elif value.is_a(*MUTABLE):
                self.add(place.inner, each, key is not ITEM, depth - 1)

    def add_initial(self, attribute: State, initial: object) -> None:
        """Note the real object that is an attribute's initial value. This runs none of the user's code."""
        waiting: list[tuple[State, Any]] = [(attribute, initial)]
        seen: set[int] = set()
        for place, live in waiting:
            self._add(place, self._initial(live))
            if id(live) in seen or len(seen) >= _MAX_OBJECTS:
                continue
            seen.add(id(live))
            if self.is_plain(kind := type(live)) or is_record(kind):
                self.places[id(live)], self.classes[kind] = place, None
                for name, each in (attributes_of(live) | _slots_in(live)).items():
                    self._add(_below(place, name), self._initial(each))
                    waiting.append((State(kind, name), each))
            elif issubclass(kind, abc.Collection) and kind is not tuple:
                waiting += ((place.inner, each) for each in items_in(live))
            if kind is defaultdict and isinstance(live.default_factory, type):
                self._add(place.inner, Value(kind=live.default_factory))
                self.classes[live.default_factory] = None

    def _initial(self, live: object) -> Value:
        return NONE if live is None else value_of(self._project, live)._replace(truth=True)


def _below(place: State, name: str) -> State:
    """Return the place that stands for an attribute of the objects in `place`."""
    return State(place.owner, f"{place.name}[{place.depth}].{name}")


def _slots_in(live: object) -> dict[str, Any]:
    found = {}
    for name, member in (each for base in type(live).__mro__ for each in vars(base).items()):
        if type(member) is types.MemberDescriptorType:
            with contextlib.suppress(AttributeError):
                found[name] = member.__get__(live)
    return found
