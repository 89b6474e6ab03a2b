"""
Names classes in a snapshot, and finds them again.

A snapshot can only name classes that the machine declares, or that the user's modules contain. Restoring a snapshot
therefore never imports a module or calls a function that the snapshot chooses.
"""

from __future__ import annotations

import functools
import inspect
import sys
import types
from collections.abc import Collection, Iterable, Sequence
from typing import Any

from txraft.typed.values.objects import NEVER_OWN, is_object, is_sorted
from txraft.typed.values.records import OBJECT, RECORD, family_of
from txraft.typed.values.substitutes import package_of
from txraft.user_code.ownership import is_framework, is_stdlib, is_users_path
from txraft.util.fields import is_attrs, is_model


class Classes:
    """
    Maps between classes and their names in a snapshot, for the objects in one attribute of a state machine.

    :param declared: the classes in the machine's annotations, starting with the attribute's own. If several have the
        same name, the first gets the plain name, and the next ones `Job#1` and so on.
    :param others: the mappings of the machine's other parts. They are searched last, so adding a part changes no name.
    :ivar has_attrs: whether an annotation names a non-generic attrs class. If not, servers of release 0.5 may run the
        machine.
    :ivar is_wide: whether an annotation needs release 0.16. Only then may a snapshot hold plain objects and models, and
        name any class in `reached`. Other machines keep their snapshots, which older releases must read.
    """

    def __init__(
        self, machine: type, declared: Sequence[type], others: Sequence[Classes] = (), is_wide: bool = False
    ) -> None:
        self._others, self._machine, self.is_wide = others, machine, is_wide
        spaces = [vars(machine), *(each.__globals__ for _, each in inspect.getmembers(machine, inspect.isfunction))]
        modules = [sys.modules.get(each.__module__) for each in (*machine.__mro__, *declared)]
        self._spaces = [*{id(each): each for each in (*spaces, *map(vars, filter(None, modules)))}.values()]
        self._declared = declared
        plain = [each for each in declared if not getattr(each, "__parameters__", ())]
        self.has_attrs: bool = any(map(is_attrs, plain)) or any(other.has_attrs for other in others)
        self._found: dict[tuple[str, str], list[type]] = {}

    def name_of(self, kind: type) -> str:
        """
        Return a class's name in a snapshot, such as `Job` or `Job#1`, or "" if `find` wouldn't be able to look it up.
        """
        family = family_of(kind)
        if is_sorted(kind):
            return kind.__name__ if self.is_wide else ""
        found = self.named(family, kind.__name__) if family not in ("", OBJECT) else []
        if kind not in found:
            key = f"{kind.__module__}:{kind.__qualname__}"
            return key if family and self.reached.get(key) is kind else ""
        return f"{kind.__name__}#{found.index(kind)}".removesuffix("#0")

    @functools.cached_property
    def reached(self) -> dict[str, type]:
        """The classes that a snapshot names with their module. See `classes_reached`."""
        roots = [it for each in (self, *self._others) for it in (each._machine, *each._declared)]
        return classes_reached(roots) if self.is_wide else {}

    @functools.cached_property
    def constants(self) -> dict[int, str]:
        """The names of the plain objects that no snapshot may copy, by `id`. See `constants_in`."""
        return constants_in(self.reached.values())

    def declares(self, kind: type) -> bool:
        """Return whether an annotation of the machine or of one of its parts names this class."""
        return kind in self._declared or any(other.declares(kind) for other in self._others)

    def find(self, family: str, name: str) -> type | None:
        """Return the class that a name in a snapshot refers to, or None. For `family`, see `family_of`."""
        if family == OBJECT and ":" not in name:
            kind = getattr(sys.modules.get("sortedcontainers"), name, None)
            return kind if isinstance(kind, type) and is_sorted(kind) else None
        name, _, number = name.partition("#")
        if found := self.reached.get(name) or next(iter(self.named(family, name)[int(number or 0) :]), None):
            return found if family_of(found) == family else None
        # The class may have moved, or its module may be a migration's copy.
        module, _, title = name.rpartition(":")
        kinds = [it for it in self.reached.values() if it.__qualname__ == title and family_of(it) == family]
        kinds = kinds if len(kinds) < 2 else [it for it in kinds if it.__module__.endswith(f".{module}")]
        return kinds[0] if len(kinds) == 1 and not number else None

    def undeclared_records(self) -> set[type]:
        """Return the record classes in the machine's modules that no annotation names. Snapshots may hold them, too."""
        kinds = [each for space in self._spaces for each in [*space.values()] if issubclass(type(each), type)]
        # Schemas list these classes, and must stay identical to those that release 0.5 has produced.
        kinds = [each for each in kinds if (self.has_attrs or not is_attrs(each)) and not is_model(each)]
        kinds += self.reached.values()
        return {kind for kind in kinds if family_of(kind) == RECORD and kind not in self._declared}

    def named(self, family: str, name: str) -> list[type]:
        """Return all classes of a family that have this `__name__`, in the order of their numbers."""
        # The module isn't part of a name, since a module that runs as a script is called `__main__`.
        if not self._found.get((family, name)):
            values = (*self._declared, *(each for space in self._spaces for each in [*space.values()]))
            kinds = dict.fromkeys(each for each in values if issubclass(type(each), type) and each.__name__ == name)
            kinds |= dict.fromkeys(each for other in self._others for each in other.named(family, name))
            # Snapshots of release 0.5 numbered classes of the same name without counting attrs classes, so those go
            # last.
            ordered = sorted(kinds, key=lambda kind: (is_attrs(kind) or is_model(kind)) and not self.declares(kind))
            ordered = [kind for kind in ordered if self.is_wide or not is_model(kind)]
            self._found[family, name] = [kind for kind in ordered if family_of(kind) == family]
        return self._found[family, name]


def constants_in(classes: Collection[type]) -> dict[int, str]:
    """Return the names of the plain objects that these classes or their modules hold and that only equal themselves."""
    owners = {*filter(is_object, classes), *(sys.modules.get(each.__module__) for each in classes)} - {None}
    return {
        id(each): name
        for owner in owners
        for name, each in [*vars(owner).items()]
        if type(each).__eq__ is object.__eq__ and is_object(type(each))  # type: ignore[comparison-overlap]
    }


def classes_reached(roots: Iterable[type]) -> dict[str, type]:
    """
    Return the classes that a snapshot may name if a machine stores plain objects, by names such as `shop.models:Cart`.

    They are defined in the user's modules or in the packages of `roots`, and imported at the top level, starting from
    the modules of `roots`. So the result doesn't depend on what else a process has imported.
    """
    waiting: list[Any] = [base for kind in roots for base in kind.__mro__]
    packages = {package_of(each) for each in waiting}

    @functools.cache
    def is_own(name: str) -> bool:
        path, top = getattr(sys.modules.get(name), "__file__", None), name.partition(".")[0]
        if is_framework(name) or is_stdlib(name) or top in NEVER_OWN:
            return False
        return top in packages or (isinstance(path, str) and is_users_path(path))

    found, seen = {}, set()
    while waiting:
        if id(each := waiting.pop()) in seen:
            continue
        seen.add(id(each))
        if issubclass(type(each), types.ModuleType):
            waiting += vars(each).values() if is_own(each.__name__) else ()
        elif issubclass(type(each), type | types.FunctionType) and is_own(str(each.__module__)):
            waiting.append(sys.modules.get(each.__module__))
            if isinstance(each, type):
                found[f"{each.__module__}:{each.__qualname__}"] = each
                waiting += (*each.__bases__, *(it for it in vars(each).values() if issubclass(type(it), type)))
    return found
