"""
Names classes in a snapshot, and finds them again.

A snapshot can only name classes that the machine declares, or that the user's modules contain. Restoring a snapshot
therefore never imports a module or calls a function that the snapshot chooses.

| class                                                                   | name                                |
|-------------------------------------------------------------------------|-------------------------------------|
| a record, an enum or a named tuple in an annotation                     | `Job`, and `Job#1` for the next one |
| the same, except for a model, in the module of the machine or of those  | the same                            |
| a plain class, or any other class of `OwnModules`                       | `shop.models:Cart`, its *full name* |

A full name omits the module of the machine itself, as in `:Cart`, since a script's module is called `__main__`.
Release 0.15 can't read full names.
"""

from __future__ import annotations

import copy
import functools
import gc
import inspect
import sys
from collections.abc import Iterable, Mapping, Sequence
from itertools import repeat, takewhile
from types import MappingProxyType
from typing import Any

from txraft.typed.values.objects import is_object, is_sorted
from txraft.typed.values.own_modules import OwnModules
from txraft.typed.values.records import OBJECT, RECORD, family_of
from txraft.util.fields import is_attrs, is_model, is_record

_TABLES = dict, list, tuple, set, frozenset, MappingProxyType

Constants = dict[int, tuple[str, object]]
"""Plain objects by `id`, each with its place in the code, such as "OPEN" or "in STATES"."""


class Classes:
    """
    Maps between classes and their names in a snapshot, for the objects in one attribute of a state machine.

    A new instance names all classes that this server's code allows. `under` restricts it to the active version.

    :param declared: the classes in the machine's annotations, starting with the attribute's own. If several have the
        same name, the first gets the plain name, and the next ones `Job#1` and so on.
    :param others: the mappings of all of the machine's parts, starting with its root. They are searched last, so adding
        a part changes no name.
    :ivar has_attrs: whether an annotation names a non-generic attrs class. If not, servers of release 0.5 may run the
        machine.
    :ivar is_wide: whether a snapshot may hold what release 0.15 can't read, such as full names and addresses.
    """

    def __init__(self, machine: type, declared: Sequence[type], others: Sequence[Classes] = ()) -> None:
        self._others, self._machine, self.is_wide = others, machine, True
        spaces = [vars(machine), *(each.__globals__ for _, each in inspect.getmembers(machine, inspect.isfunction))]
        numbered = [each for each in declared if family_of(each) != OBJECT]
        modules = [sys.modules.get(each.__module__) for each in (*machine.__mro__, *numbered)]
        self._spaces = [*{id(each): each for each in (*spaces, *map(vars, filter(None, modules)))}.values()]
        self._declared = declared
        plain = [each for each in declared if not getattr(each, "__parameters__", ())]
        self.has_attrs: bool = any(map(is_attrs, plain)) or any(other.has_attrs for other in others)
        self._found: dict[tuple[str, str], list[type]] = {}
        self._recorded: Mapping[str, type | None] | None = None
        self._recorded_names: dict[type | None, str] = {}
        self._may_be_new = self._guards_items = True

    def under(
        self, is_wide: bool, recorded: Mapping[str, type | None] | None = None, may_be_new: bool = True
    ) -> Classes:
        """
        Return a copy that follows an active version, whose code must be able to read the snapshots.

        :param recorded: the full names that the active code knows, each with the class that it means here, if any. A
            class that has moved keeps its recorded name.
        :param may_be_new: whether classes that the active code doesn't know may be named, too.
        """
        other = copy.copy(self)
        other.is_wide, other._recorded, other._may_be_new = is_wide, recorded, may_be_new
        other._recorded_names = {kind: name for name, kind in (recorded or {}).items()}
        return other

    def name_of(self, kind: type) -> str:
        """
        Return a class's name in a snapshot, such as `Job` or `Job#1`, or "" if `find` wouldn't be able to look it up.
        """
        family = family_of(kind)
        if is_sorted(kind):
            return kind.__name__ if self.is_wide else ""
        if family not in ("", OBJECT) and kind in (found := self.named(family, kind.__name__)):
            return f"{kind.__name__}#{found.index(kind)}".removesuffix("#0")
        if not (family and self.is_wide):
            return ""
        name = self.full_name_of(kind)
        return self._recorded_names.get(kind) or (name if self._may_be_new and self.reached.get(name) is kind else "")

    def why_unnamed(self, kind: type) -> str:
        """Return what to do about a class that has a family, but no name. The text follows a semicolon."""
        if self.reached.get(self.full_name_of(kind)) is kind:
            if self.is_wide:
                return "the active code doesn't have its class, so finish the deployment"
            return "raise the class's `version` once all members have txraft 0.16, or use a dataclass"
        if not self._modules.has(str(kind.__module__)):
            if family_of(kind) == OBJECT:
                return "its class belongs to a library, so keep its data in a class of your own"
            return "name its class in an annotation"
        if "[" in kind.__name__:
            return "name this generic class with its arguments in an annotation, or leave them out"
        if "<locals>" in kind.__qualname__:
            return "name its class in an annotation, or define it at the top of the machine's module"
        return f"import {kind.__module__} at the top of the machine's module, and define the class at its top level"

    def find(self, family: str, name: str) -> type | None:
        """Return the class that a name in a snapshot refers to, or None. For `family`, see `family_of`."""
        title, _, number = name.partition("#")
        if ":" not in name and (found := self.named(family, title)[int(number or 0) :]):
            return found[0]
        if number or not self.is_wide:
            return None
        recorded = self._recorded or {}
        if ":" not in name and any(kind is None and title_in(old) == name for old, kind in recorded.items()):
            return None  # The class has been renamed or removed, and a namesake must not take its place.
        # A class that had a plain name may have left the annotations, or the machine's module.
        known = recorded if name in recorded else successors([name], self.reached)
        return kind if (kind := known[name]) and family_of(kind) == family else None

    def full_name_of(self, kind: type) -> str:
        """Return the name of a class with its module, such as `shop.models:Cart`."""
        return _full_name(kind, self._family[0]._machine)

    @property
    def _family(self) -> Sequence[Classes]:
        return self._others or [self]

    @functools.cached_property
    def _roots(self) -> tuple[tuple[type, ...], frozenset[type]]:
        """The machine and its parts, and the classes in their annotations. They are the same for all attributes."""
        declared = frozenset(kind for each in self._family for kind in each._declared)
        return tuple(each._machine for each in self._family), declared

    @property
    def _modules(self) -> OwnModules:
        return OwnModules(*self._roots)

    @property
    def reached(self) -> Mapping[str, type]:
        """The user's classes that have a family, by full name."""
        return _reached(*self._roots)

    @property
    def constants(self) -> Constants:
        """The plain objects that no snapshot may copy."""
        return _constants(*self._roots, self._guards_items)

    def with_copies(self) -> Classes:
        """Return a copy whose `constants` omit the items of a module's containers."""
        other = copy.copy(self)
        other._guards_items = False
        return other

    def declares(self, kind: type) -> bool:
        """Return whether an annotation of the machine or of one of its parts names this class."""
        return kind in self._declared or any(other.declares(kind) for other in self._others)

    def undeclared_records(self) -> set[type]:
        """Return the record classes that have a plain name, although no annotation names them."""
        kinds = [each for space in self._spaces for each in [*space.values()] if issubclass(type(each), type)]
        # Schemas list these classes, and must stay identical to those that release 0.5 has produced.
        kinds = [each for each in kinds if (self.has_attrs or not is_attrs(each)) and not is_model(each)]
        # Test `is_record` first, because Python 3.14 warns if a cache compares some classes of `typing`.
        return {kind for kind in filter(is_record, kinds) if family_of(kind) == RECORD and kind not in self._declared}

    def named(self, family: str, name: str) -> list[type]:
        """Return all classes of a family that have this plain name, in the order of their numbers."""
        # The module isn't part of a name, since a module that runs as a script is called `__main__`.
        if not self._found.get((family, name)):
            values = (*self._declared, *(each for space in self._spaces for each in [*space.values()]))
            kinds = dict.fromkeys(each for each in values if issubclass(type(each), type) and each.__name__ == name)
            kinds |= dict.fromkeys(each for other in self._others for each in other.named(family, name))
            # Snapshots of release 0.5 numbered classes of the same name without counting attrs classes, so those go
            # last.
            ordered = sorted(kinds, key=lambda kind: is_attrs(kind) and not self.declares(kind))
            ordered = [kind for kind in ordered if not is_model(kind) or self.declares(kind)]
            self._found[family, name] = [kind for kind in ordered if family_of(kind) == family]
        return self._found[family, name]


def _full_name(kind: type, machine: type) -> str:
    return f"{'' if kind.__module__ == machine.__module__ else kind.__module__}:{kind.__qualname__}"


@functools.cache
def _reached(machines: tuple[type, ...], declared: frozenset[type]) -> dict[str, type]:
    found: dict[str, type] = {}
    for kind in filter(family_of, OwnModules(machines, declared).classes()):
        found.setdefault(_full_name(kind, machines[0]), kind)
    return dict(sorted(found.items()))


def successors(names: Iterable[str], classes: Mapping[str, type]) -> dict[str, type | None]:
    """
    Return the class that each of an earlier release's `names` means among `classes`, or None if there is no such class.

    A class may have moved to a different module, or into a migration's copy. So the names that have no exact match are
    paired with the remaining classes of the same `__name__`, the most similar modules first.
    """
    found = {name: classes.get(name) for name in names}
    missing = [name for name, kind in found.items() if kind is None]
    for title in {*map(title_in, missing)}:
        olds = [name for name in missing if title_in(name) == title]
        news = [name for name in classes if name not in found and title_in(name) == title]
        while pairs := [(_similarity(old, new), old, new) for old in olds for new in news]:
            best, old, new = max(pairs)
            if sum(score == best and (one == old or other == new) for score, one, other in pairs) > 1:
                break
            found[old] = classes[new]
            olds.remove(old)
            news.remove(new)
    return found


def title_in(name: str) -> str:
    """Return the `__name__` of the class with this name in a snapshot: `Cart` for `shop:Order.Cart`."""
    return name.rpartition(":")[2].rpartition(".")[2].partition("#")[0]


def _similarity(old: str, new: str) -> int:
    """Return how many components two full names share at their ends. A migration's copy differs in its prefix."""
    steps = (reversed(each.replace(":", ".").split(".")) for each in (old, new))
    return len([*takewhile(lambda pair: pair[0] == pair[1], zip(*steps, strict=False))])


@functools.cache
def _constants(machines: tuple[type, ...], declared: frozenset[type], with_items: bool) -> Constants:
    """Find the plain objects that the user's classes or their modules hold, and that only equal themselves."""
    classes = _reached(machines, declared).values()
    owners = dict.fromkeys([*(sys.modules.get(each.__module__) for each in classes), *filter(is_object, classes)])
    waiting = [pair for owner in filter(None, owners) for pair in [*vars(owner).items()] if pair[0][:2] != "__"]
    found, seen = {}, set()
    for name, value in waiting:
        kind: Any = type(value)
        if id(value) in seen:
            continue
        seen.add(id(value))
        if kind.__eq__ is object.__eq__ and family_of(kind) == OBJECT:
            found[id(value)] = name, value
        elif with_items and issubclass(kind, _TABLES):
            # `get_referents` runs none of the user's code.
            inner = [each for each in gc.get_referents(value) if type(each) not in (str, int, float, bytes)]
            waiting += zip(repeat(name if name.startswith("in ") else f"in {name}"), inner)
    return found
