"""
Says where a module would be imported from, and which installed distribution has it. Nothing is imported for that.

`importlib.metadata.packages_distributions` takes seconds in a large environment, and can't tell the members of a
namespace package apart. So this module searches the installers' lists of files, the likely ones first.
"""

from __future__ import annotations

import contextlib
import importlib.util
import os
import pathlib
import pkgutil
import re
from collections.abc import Iterable
from importlib.machinery import ModuleSpec


def locate(name: str) -> ModuleSpec | None:
    """Return where a module would be imported from, or None. It doesn't matter which packages are imported already."""
    package, _, _ = name.rpartition(".")
    try:
        if not package:
            return importlib.util.find_spec(name) if name and name != "__main__" else None
        portions: list[str] = []
        for place in getattr(locate(package), "submodule_search_locations", None) or ():
            finder = pkgutil.get_importer(place)
            if (spec := finder.find_spec(name) if finder else None) is not None:
                if spec.loader is not None:
                    return spec
                portions += spec.submodule_search_locations or ()
    except (ImportError, ValueError, KeyError, AttributeError, SyntaxError):
        return None
    return namespace(name, portions) if portions else None


def namespace(name: str, directories: list[str]) -> ModuleSpec:
    """Return the spec of a package without an `__init__.py`."""
    spec = ModuleSpec(name, None)
    spec.submodule_search_locations = directories
    return spec


def directory_of(spec: ModuleSpec) -> str:
    """Return the item of `sys.path` that has a module."""
    steps = spec.name.count(".") + 1 + (spec.submodule_search_locations is not None)
    return os.path.abspath(os.path.join(spec.origin or "", *[os.pardir] * steps))


def versions_of(modules: Iterable[ModuleSpec]) -> dict[str, str]:
    """Return the version of each distribution that has one of these modules, by its normalized name."""
    versions = {}
    for info in sorted({info for spec in modules if (info := _distribution_of(spec)) is not None}):
        text = _read(info / "METADATA") or _read(info / "PKG-INFO") or _read(info)
        name, version = (re.search(rf"^{key}: *(\S+)", text, re.MULTILINE) for key in ("Name", "Version"))
        if name and version:
            versions[_normalized(name[1])] = version[1]
    return dict(sorted(versions.items()))


def _distribution_of(spec: ModuleSpec) -> pathlib.Path | None:
    """Return the metadata of the distribution that has installed a module."""
    directory, top = directory_of(spec), spec.name.partition(".")[0]
    infos: list[pathlib.Path] = []
    with contextlib.suppress(OSError):
        infos = [each for each in pathlib.Path(directory).iterdir() if each.suffix in (".dist-info", ".egg-info")]
    infos.sort(key=lambda info: (_normalized(top) not in _normalized(info.name), info.name))
    line = f"\n{os.path.relpath(spec.origin or '', directory)},"
    unlisted = []
    for info in infos:
        if not (files := _read(info / "RECORD")):
            unlisted.append(info)
        elif line in f"\n{files}":
            return info
    # The packages of Linux distributions often have no list of files.
    steps = spec.name.split(".")
    for name in (_normalized("-".join(steps[:count])) for count in range(len(steps), 0, -1)):
        for info in unlisted:
            if _normalized(info.stem.partition("-")[0]) == name:
                return info
    return next((info for info in unlisted if top in _read(info / "top_level.txt").split()), None)


def _normalized(name: str) -> str:
    return re.sub(r"[-_.]+", "-", name).lower()


def _read(path: pathlib.Path) -> str:
    try:
        return path.read_text("utf-8", "replace")
    except OSError:
        return ""
