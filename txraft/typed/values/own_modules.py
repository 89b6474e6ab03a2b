"""
Finds the user's classes that every process has once it has imported a machine.

A snapshot may name only those, because restoring it imports nothing. The search follows the import statements outside
of functions, so its result doesn't depend on what a command or the rest of the program has imported since.
"""

from __future__ import annotations

import contextlib
import functools
import importlib.util
import inspect
import types
import typing
from collections.abc import Collection, Iterable, Iterator, Mapping
from importlib.machinery import ModuleSpec
from typing import Any

from txraft.user_code.loaded import globals_of, import_record_of
from txraft.user_code.modules import Module, imports_outside_functions, is_own, read_source, with_packages
from txraft.user_code.ownership import is_framework, is_stdlib

Namespace = Mapping[str, Any]


def source_of(space: Namespace) -> bytes:
    """Return the source of the module with these global variables, if possible as it was imported. Empty if unknown."""
    name = str(space.get("__name__"))
    if globals_of(name) is space and (record := import_record_of(name)):
        return record.data
    return read_source(spec) if (spec := _spec_of(space)) else b""


def _spec_of(space: Namespace) -> ModuleSpec | None:
    if getattr(space.get("__spec__"), "has_location", False):
        return typing.cast(ModuleSpec, space["__spec__"])
    # A script has no spec.
    path = space.get("__file__")
    return importlib.util.spec_from_file_location(str(space.get("__name__")), path) if isinstance(path, str) else None


class OwnModules:
    """
    The user's modules that these machine classes import, directly or indirectly.

    :param machines: a machine and its parts.
    :param declared: the classes in their annotations, which count even if a function has defined them.
    """

    def __init__(self, machines: Iterable[type], declared: Collection[type]) -> None:
        bases = [base for each in machines for base in each.__mro__ if not _is_platform(str(base.__module__))]
        self._roots = {str(each.__module__): _namespace_of(each) for each in bases}
        self._root_specs = [*filter(None, map(_spec_of, self._roots.values()))]
        self._copies = {copy for each in bases for copy in _copies_for(each)} - self._roots.keys()
        self._declared = declared

    def has(self, name: str) -> bool:
        """Return whether a module is the user's, and neither a library nor a migration's copy of the old code."""
        if name in self._roots:
            return True
        if _is_platform(name) or not self._copies.isdisjoint(with_packages(name)):
            return False
        spec = _spec_of(globals_of(name))
        return spec is not None and any(is_own(spec, root) for root in self._root_specs or [_NO_FILE])

    def classes(self) -> list[type]:
        """Return the classes that the modules define, including nested classes. The declared classes come first."""
        found = [each for each in self._declared if self.has(str(each.__module__))]
        spaces = self._reached([*self._roots, *(str(each.__module__) for each in found)])
        waiting = [each for space in (*spaces.values(), *map(vars, found)) for each in [*space.values()]]
        seen = {*map(id, found)}
        for each in waiting:
            if issubclass(type(each), type) and id(each) not in seen and each.__module__ in spaces:
                seen.add(id(each))
                found.append(each)
                waiting += vars(each).values()
        return found

    def _reached(self, waiting: list[str]) -> dict[str, Namespace]:
        """Return the global variables of these modules and of the user's modules that they import, by name."""
        # The packages around a migration's copy belong to the new release.
        around = {package for name in self._roots for package in with_packages(name)}
        spaces: dict[str, Namespace] = {}
        for name in waiting:
            if name not in spaces and self.has(name):
                spaces[name] = self._roots.get(name) or globals_of(name)
                for imported in _imports_of(spaces[name]):
                    modules = [each for each in with_packages(imported) if globals_of(each)]
                    waiting += (each for each in modules if each == modules[-1] or each not in around)
        return spaces


_NO_FILE = ModuleSpec("__main__", None, origin="<stdin>")


def _is_platform(module: str) -> bool:
    return is_framework(module) or is_stdlib(module)


def _namespace_of(kind: type) -> Namespace:
    """Return the global variables of the module that defines a class, even if that module isn't in `sys.modules`."""
    spaces = (each.__globals__ for each in vars(kind).values() if inspect.isfunction(each))
    return next((each for each in spaces if each.get("__name__") == kind.__module__), globals_of(kind.__module__))


def _imports_of(space: Namespace) -> list[str]:
    """Return the dotted names that a module imports outside of functions, except those that only migrations use."""
    if (spec := _spec_of(space)) and str(spec.origin).endswith(".py") and (source := source_of(space)):
        return _stated_imports(spec.name, spec.submodule_search_locations is not None, source)
    values = [*space.values()]
    defined = [str(each.__module__) for each in values if issubclass(type(each), type | types.FunctionType)]
    modules = [each.__name__ for each in values if type(each) is types.ModuleType]
    # A package, such as one with an empty `__init__.py`, holds each submodule that anyone has imported so far.
    return [*defined, *(each for each in modules if each.rpartition(".")[0] != space.get("__name__"))]


@functools.cache
def _stated_imports(name: str, is_package: bool, source: bytes) -> list[str]:
    return sorted(imports_outside_functions(Module(name, "", is_package, source)))


def _copies_for(machine: type) -> Iterator[str]:
    """Yield the module or package with the old code for each of a class's migrations."""
    for method in (each for each in vars(machine).values() if inspect.isfunction(each)):
        # `Lineage` reports a wrong annotation.
        with contextlib.suppress(Exception):
            hints = typing.get_type_hints(method) if hasattr(method, "txraft_drops") else {}
            for old in (each for name, each in hints.items() if name != "return"):
                yield str(old.__module__).removesuffix(f".{machine.__module__}")
