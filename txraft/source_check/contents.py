"""
Infers the classes of what plain objects hold, since they have no annotations to say so.

The initial values show some of those classes, and the commands' assignments show the rest. A method may read an
attribute before the interpreter has seen any assignment to it, so the check is repeated until it learns nothing new.
"""

from __future__ import annotations

import contextlib
import enum
import types
from collections import abc, defaultdict
from collections.abc import Callable, Collection
from typing import Any

from txraft.source_check.names import attributes_of
from txraft.source_check.source import Project
from txraft.source_check.values import ITEM, KEY, MUTABLE, SHAPE, State, Value, items_in
from txraft.util.fields import is_record

_MAX_DEPTH = 6
_MAX_OBJECTS = 2000
"""How many objects of an initial value are inspected."""


class Contents:
    """
    The classes of the values that have been stored in each place of the state.

    :param assigned_in: returns the attributes that the methods of a plain class assign on `self`.
    """

    def __init__(self, project: Project, assigned_in: Callable[[type], Collection[str]]) -> None:
        self._project, self._assigned_in = project, assigned_in
        self._kinds: defaultdict[object, dict[type, Any]] = defaultdict(dict)  # The best annotation for each class.
        self._answers: dict[object, Any] = {}  # The first result of `kind_at` for each place, in this round.

    def is_plain(self, kind: Any) -> bool:
        """Return whether a class is the user's, and is neither a record nor a machine."""
        if kind is None or self._project.module(kind.__module__) is None:
            return False
        return not (is_record(kind) or hasattr(kind, "wake_at") or issubclass(kind, enum.Enum | tuple | BaseException))

    def plain_classes(self) -> list[type]:
        """Return the plain classes whose objects have been stored."""
        return [*dict.fromkeys(kind for kinds in self._kinds.values() for kind in kinds if self.is_plain(kind))]

    def is_field(self, kind: type, name: str) -> bool:
        """Return whether the objects of a plain class have their own attribute of this name."""
        return name in self._assigned_in(kind) or (kind, name, 0) in self._kinds

    def kind_at(self, place: State) -> Any:
        """Return the class or annotation of the values in a place. None if it is unknown, or if they differ."""
        kind = self._common(key := (place.owner, place.name, place.depth))
        self._answers.setdefault(key, kind)
        return kind

    def end_round(self) -> bool:
        """Return whether `kind_at` would now answer differently than it has since the last call."""
        answers, self._answers = self._answers, {}
        return any(self._common(key) != kind for key, kind in answers.items())

    def _common(self, key: object) -> Any:
        kinds = self._kinds.get(key, {})
        if len(kinds) <= 1:
            return next(iter(kinds.values()), None)
        bases = (base for base in next(iter(kinds)).__mro__ if all(base in each.__mro__ for each in kinds))
        return next(filter(self.is_plain, bases), None)

    def _add(self, place: State, value: Value) -> None:
        for owner in getattr(place.owner, "__mro__", ()):
            kinds = self._kinds[owner, place.name, place.depth]
            if value.type not in (None, types.NoneType) and kinds.get(value.type, value.type) is value.type:
                kinds[value.type] = value.kind

    def add(self, place: State, value: Value, is_named: bool = False, depth: int = _MAX_DEPTH) -> None:
        """
        Note that a command stores a value in a place.

        :param is_named: whether the value is a dict's entry for a constant key, which says nothing about other entries.
        """
        fields = {key: each for key, each in (value.fields or {}).items() if key not in (SHAPE, KEY) and depth}
        if value.kind is tuple and fields and ITEM not in fields:
            value = Value(kind=types.GenericAlias(tuple, (*(each.kind or Any for each in fields.values()),)))
        self._add(place, Value(kind=object) if is_named and value.type is None else value)
        for key, each in fields.items():
            if self.is_plain(value.type) or is_record(value.type):
                self.add(State(value.type, key), each, depth=depth - 1)
            elif value.is_a(*MUTABLE):
                self.add(place.inner, each, key is not ITEM, depth - 1)

    def add_initial(self, attribute: State, initial: object) -> None:
        """Note the real object that is an attribute's initial value. This runs none of the user's code."""
        waiting: list[tuple[State, Any]] = [(attribute, initial)]
        seen: set[int] = set()
        for place, live in waiting:
            self._add(place, Value(kind=(kind := type(live))))
            if id(live) in seen or len(seen) >= _MAX_OBJECTS:
                continue
            seen.add(id(live))
            if self.is_plain(kind) or is_record(kind):
                waiting += ((State(kind, name), each) for name, each in (attributes_of(live) | _slots_in(live)).items())
            elif issubclass(kind, abc.Collection) and kind is not tuple:
                waiting += ((place.inner, each) for each in items_in(live))
            if kind is defaultdict and isinstance(live.default_factory, type):
                self._add(place.inner, Value(kind=live.default_factory))


def _slots_in(live: object) -> dict[str, Any]:
    found = {}
    for name, member in (each for base in type(live).__mro__ for each in vars(base).items()):
        if type(member) is types.MemberDescriptorType:
            with contextlib.suppress(AttributeError):
                found[name] = member.__get__(live)
    return found
