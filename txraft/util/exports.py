"""Lazy re-exports: lets a package expose the names of its modules, but import each module only on first use."""

from __future__ import annotations

import importlib
import sys
from collections.abc import Collection, Mapping


def export_on_demand(
    package: str, homes: Mapping[str, str], as_if_imported: bool = True, together: Collection[str] = ()
) -> None:
    """
    Make the names in `homes`, and all submodules, lazily imported attributes of `package`.

    Type checkers still need the imports, under `TYPE_CHECKING`. A running server's files may have been upgraded, so
    it must load at startup whatever it needs to apply entries and to serve clients.

    :param homes: maps each module to the space-separated names that it provides.
    :param as_if_imported: whether `dir(package)` and a submodule access such as `txraft.testing.world.cluster` load all
        of `homes`. Tools such as freezegun call `dir` on every module, so pass False if that could import unwanted
        libraries.
    :param together: modules of `homes` whose names all become attributes at the first use of any of them. `dir`
        always lists these names.
    """
    space = vars(sys.modules[package])
    home_of = {name: home for home, names in homes.items() for name in names.split()}
    group = [name for name, home in home_of.items() if home in together]

    def find(name: str) -> object:
        if name in home_of:
            for each in group if name in group else [name]:
                space[each] = getattr(importlib.import_module(home_of[each]), each)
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
    space["__dir__"] = all_names if as_if_imported else lambda: [*{*space, *group}]


def _import_if_present(module: str) -> bool:
    try:
        importlib.import_module(module)
    except ModuleNotFoundError as error:
        if error.name != module:
            raise
        return False
    return True
