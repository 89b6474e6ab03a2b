"""Lets a package offer the names of its modules, and import each module only when a program uses it."""

from __future__ import annotations

import importlib
import sys
from collections.abc import Mapping


def export_on_demand(package: str, homes: Mapping[str, str], as_if_imported: bool = True) -> None:
    """
    Make these names and all submodules attributes of `package`. Type checkers need the imports, under `TYPE_CHECKING`.

    A running server must not import, since its files may have been upgraded. So use this only for modules that a server
    either loads at its start, or never uses.

    :param homes: for each module, its names, with spaces between them.
    :param as_if_imported: whether `dir(package)` and a path such as `txraft.testing.world.cluster` load all of `homes`.
        Tools such as freezegun call `dir` on every module, so pass False if that could bring in unwanted libraries.
    """
    space = vars(sys.modules[package])
    home_of = {name: home for home, names in homes.items() for name in names.split()}

    def find(name: str) -> object:
        if name in home_of:
            space[name] = getattr(importlib.import_module(home_of[name]), name)
            return space[name]
        if name.isidentifier() and not name.startswith("__") and _import_if_present(path := f"{package}.{name}"):
            if as_if_imported:
                all_names()
            return sys.modules[path]
        raise AttributeError(f"module {package!r} has no attribute {name!r}")

    def all_names() -> list[str]:
        for name in [name for name in home_of if name not in space]:
            find(name)
        return [*space]

    space["__getattr__"] = find
    if as_if_imported:
        space["__dir__"] = all_names


def _import_if_present(module: str) -> bool:
    try:
        importlib.import_module(module)
    except ModuleNotFoundError as error:
        if error.name != module:
            raise
        return False
    return True
