"""Decides which values a snapshot stores. Digests ask here too, because they must cover nothing else."""

from __future__ import annotations

import contextlib
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Callable, Iterable, Iterator
from decimal import Decimal
from itertools import chain, islice
from typing import Any

from txraft.typed.snapshots.scalars import SCALARS
from txraft.typed.snapshots.unwritable import NotStorable
from txraft.typed.values.class_names import Classes
from txraft.typed.values.encoding import PLAIN
from txraft.typed.values.objects import LOCKS, NO_KEY, has_own_state, is_sorted, state_of, why_unstorable
from txraft.typed.values.records import ENUM, OBJECT, RECORD, ROW, attributes_of, family_of
from txraft.typed.values.texts import text_of
from txraft.util.fields import is_attrs
from txraft.util.real_time import dt
from txraft.util.records import record_of

MODEL, STATE, TEXT, LOCK = "model", "state", "text", "lock"
"""The codes of the columns that aren't named after a class or a family. See `image`."""

CONTAINERS: dict[str, Any] = {
    each.__name__: each for each in (list, set, deque, dict, Counter, OrderedDict, defaultdict)
}
FACTORIES: dict[str, Any] = {
    each.__name__: each for each in (int, float, str, bool, bytes, tuple, Decimal, dt.timedelta, *CONTAINERS.values())
}
"""The built-in `default_factory` values that a snapshot can store for a `defaultdict`, by name."""

_COLLECTIONS = frozenset({tuple, frozenset, *CONTAINERS.values()})
ATOMS = PLAIN | {*SCALARS}
"""The types that contain no other values, and that release 0.15 could store."""
_NARROW_DEPTH = 3
"""How many levels of containers `Storable.can_store` inspects unless `Classes.is_wide`, as release 0.15 did."""

_FACTORY_ADVICE = (
    "give the defaultdict a class, such as list, or int for `lambda: 0`. For nested ones, use defaultdict(Counter), "
    "defaultdict(dict) with setdefault, or tuples as keys"
)


class Storable:
    """Checks the values of one attribute against its `Classes`. Each method raises `NotStorable` with advice."""

    def __init__(self, classes: Classes) -> None:
        self._classes = classes
        self._names: dict[type, str] = {}
        self._accepted: dict[int, object] = {}  # What `can_store` needn't inspect again, by `id`.

    def name_of(self, kind: type, example: object) -> str:
        """Return the name under which a snapshot stores a class that isn't built in. `example` is an instance."""
        if kind in self._names:
            return self._names[kind]
        if not (name := self._classes.name_of(kind)):
            raise NotStorable(example, self._advice_for(kind))
        if family_of(kind) == OBJECT and (why := why_unstorable(kind)):
            raise NotStorable(example, why)
        self._names[kind] = name
        return name

    def _advice_for(self, kind: type) -> str:
        if is_sorted(kind) or text_of(kind) or kind in LOCKS:
            return "raise the class's `version` once all members have txraft 0.16"
        return self._classes.why_unnamed(kind) if family_of(kind) else ""

    def options_of(self, kind: type, containers: list[Any]) -> list[Any]:
        """Return the `maxlen` or the name of the `default_factory` of each container, if their class has either."""
        if kind is deque:
            return [each.maxlen for each in containers]
        if kind is defaultdict:
            return [self._factory(each.default_factory) for each in containers]
        for each in containers if is_sorted(kind) else ():
            if each.key is not None:
                raise NotStorable(each, NO_KEY)
        return []

    def _factory(self, factory: Any) -> str | None:
        if factory is None:
            return None
        if isinstance(factory, type):
            name = factory.__name__ if factory in FACTORIES.values() else self._classes.name_of(factory)
            is_users = family_of(factory) in (RECORD, OBJECT)
            if name and (is_users or is_sorted(factory) or FACTORIES.get(name) is factory):
                return name
        raise NotStorable(factory, _FACTORY_ADVICE)

    def require_no_constant(self, objects: list[Any]) -> None:
        """Refuse a plain object that a module or a class holds, and that only equals itself."""
        constants = self._classes.constants
        if constants and not constants.keys().isdisjoint(map(id, objects)):
            constant = next(each for each in objects if id(each) in constants)
            raise NotStorable(
                constant,
                f"a copy wouldn't equal the constant {constants[id(constant)][0]}, so use a member of an enum, define "
                "`__eq__`, or create a new object here",
            )

    def require_hashable(self, items: list[Any], is_open: Callable[[object], bool] = lambda _: False) -> None:
        """
        Refuse a frozenset's items if a plain object's `__hash__` may need data that a restore sets only later.

        :param is_open: returns whether a plain object is still incomplete when a restore reaches the frozenset.
        """
        for each in _hashed_objects(items) if self._classes.is_wide else ():
            if not _is_complete(each, is_open):
                raise NotStorable(each, "it is in a frozenset, which is restored before its hash can be, so use a set")

    def can_store(self, values: list[Any]) -> bool:
        """
        Return whether a snapshot stores these values of a record's attribute that isn't a field. This doesn't raise.

        Unless `Classes.is_wide`, it follows only containers, as release 0.15 did.
        """
        if ATOMS.issuperset(map(type, values)):
            return True
        seen: dict[int, object] = {}
        with contextlib.suppress(NotStorable):
            depth = 0
            while values and (self._classes.is_wide or depth < _NARROW_DEPTH):
                groups = defaultdict(list)
                for each in values:
                    if type(each) not in ATOMS and id(each) not in seen and id(each) not in self._accepted:
                        seen[id(each)] = each
                        groups[type(each)].append(each)
                # Omit instances of attrs classes unless an annotation names one, as stored snapshots do.
                if any(map(is_attrs, groups)) and not self._classes.has_attrs:
                    return False
                values, depth = [], depth + 1
                for kind, group in groups.items():
                    inner = self.inside(kind, group)
                    values += inner if self._classes.is_wide or kind in _COLLECTIONS else ()
            if not values:
                self._accepted |= seen
            return True
        return False

    def inside(self, kind: Any, values: list[Any], limit: int | None = None) -> list[Any]:
        """Check values of a type that isn't in `ATOMS`. Return up to `limit` items, or their attributes."""
        if self._classes.is_wide and (kind in LOCKS or text_of(kind)):
            return []
        if kind not in _COLLECTIONS:
            self.name_of(kind, values[0])
        if kind in _COLLECTIONS or is_sorted(kind):
            self.options_of(kind, values)
            sides = [values, map(kind.values, values)] if issubclass(kind, dict) else [values]
            items = [item for each in sides for item in islice(chain.from_iterable(each), limit)]
            if kind is frozenset:
                self.require_hashable(items)
            return items
        if family_of(kind) == ENUM:
            return []
        if family_of(kind) == ROW:
            return [*chain.from_iterable(values)]
        self.require_no_constant(values)
        return stored_in(kind, values)


def states_of(objects: list[Any]) -> list[Any]:
    """Return the `state_of` each of these plain objects. :raises NotStorable: their `__getstate__` has failed."""
    try:
        states = [*map(state_of, objects)]
    except (MemoryError, RecursionError):
        raise
    except Exception as error:
        # The error's text may show a secret.
        raise NotStorable(objects[0], f"its `__getstate__` raises {type(error).__name__}, so correct that") from None
    if not hasattr(type(objects[0]), "__setstate__") and not all(map(_has_only_attributes, states)):
        raise NotStorable(objects[0], "its `__getstate__` returns no dict of attributes, so define `__setstate__`")
    return states


def _has_only_attributes(state: Any) -> bool:
    parts = state if type(state) is tuple and len(state) == 2 else [state]
    return all(each is None or (type(each) is dict and {*map(type, each)} <= {str}) for each in parts)


def stored_in(kind: type, objects: list[Any]) -> list[Any]:
    """Return the values that a snapshot stores for these objects of one class, except those it may omit."""
    if family_of(kind) == OBJECT and has_own_state(kind):
        return states_of(objects)
    about = attributes_of(kind)
    pairs = chain.from_iterable(map(dict.items, about.mappings(objects)))
    if about.has_post_init:
        return [value for name, value in pairs if name in about.fields.values()]
    return [value for name, value in pairs if name not in about.cached]


# -- frozensets


def has_own_hash(kind: Any) -> bool:
    return kind.__hash__ is not object.__hash__


def _hashed_in(value: Any) -> Iterable[Any]:
    """Return the items of a tuple or a frozenset, or the fields of a record."""
    if isinstance(value, tuple | frozenset):
        return value
    fields = record_of(value.__class__).fields.values() if family_of(type(value)) == RECORD else ()
    return [getattr(value, name, None) for name in fields]


def _hashed_objects(items: list[Any]) -> Iterator[Any]:
    """Yield the plain objects whose own `__hash__` is called to hash these items."""
    waiting, seen = [*items], set()
    while waiting:
        kind = type(value := waiting.pop())
        if kind not in PLAIN and has_own_hash(kind) and id(value) not in seen:
            seen.add(id(value))
            if family_of(kind) == OBJECT:
                yield value
            else:
                waiting += _hashed_in(value)


def _is_complete(start: object, is_open: Callable[[object], bool]) -> bool:
    """Return whether a reader has all that an object leads to, as soon as it has read the object's column."""
    waiting, seen = [start], set()
    while waiting:
        kind: Any = type(value := waiting.pop())
        if kind in PLAIN or id(value) in seen:
            continue
        seen.add(id(value))
        if CONTAINERS.get(kind.__name__) is kind or is_sorted(kind):
            return False
        if family_of(kind) != OBJECT:
            waiting += _hashed_in(value)
        elif has_own_state(kind) or is_open(value):
            return False
        else:
            waiting += stored_in(kind, [value])
    return True
