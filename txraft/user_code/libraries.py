"""
Finds where a module would be imported from, and which installed distribution provides it, without importing anything.

`importlib.metadata.packages_distributions` takes seconds in a large environment, and can't tell the members of a
namespace package apart. So this module searches the installers' file lists itself, starting with the most likely ones.
"""

from __future__ import annotations

import contextlib
import hashlib
import importlib.util
import os
import pathlib
import pkgutil
import re
import sys
import urllib.parse
from collections.abc import Iterable, Iterator
from importlib.machinery import ModuleSpec


def locate(name: str) -> ModuleSpec | None:
    """Return a module's spec, or None. Unlike `importlib.util.find_spec`, this imports no parent package."""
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
    """Return a spec for a namespace package, which has no `__init__.py`, in these directories."""
    spec = ModuleSpec(name, None)
    spec.submodule_search_locations = directories
    return spec


def directory_of(spec: ModuleSpec) -> str:
    """Return the directory on `sys.path` that contains a module: "/app" for "/app/shop/bank.py"."""
    steps = spec.name.count(".") + 1 + (spec.submodule_search_locations is not None)
    return os.path.abspath(os.path.join(spec.origin or "", *[os.pardir] * steps))


def versions_of(modules: Iterable[ModuleSpec]) -> dict[str, str]:
    """Return the version of each distribution that provides one of these modules, keyed by its normalized name."""
    return dict(sorted(dict(filter(None, map(_name_and_version, _by_distribution(modules)))).items()))


def builds_of(modules: Iterable[ModuleSpec]) -> dict[str, str]:
    """
    Return Python's minor version, and a hash of the `.py` files of each distribution that provides one of these
    modules.

    The hash detects a library whose code has changed under the same version number. It doesn't depend on where or by
    which tool the library was installed. It excludes compiled files, which differ between CPU architectures.
    """
    files: dict[str, dict[str, str]] = {}
    for info, specs in _by_distribution(modules).items():
        if found := _name_and_version(info):
            names = _listed_sources(info) if _read(info / "RECORD") else _sources_around(specs)
            files.setdefault(found[0], {}).update({name: os.path.join(info.parent, name) for name in names})
    python = f"{sys.version_info.major}.{sys.version_info.minor}"
    return {"Python": python} | {name: _hash_of(paths) for name, paths in sorted(files.items())}


def release_of(module: ModuleSpec) -> str:
    """Return the name and version of the distribution that provides a module, such as "shop 1.4.0"; else ""."""
    if (info := _editable_of(module) or _distribution_of(module)) is None:
        return ""
    with contextlib.suppress(OSError):
        info = max(_installations(info), key=os.path.getmtime, default=info)
    return " ".join(_name_and_version(info) or ())


def owner_of(module: ModuleSpec) -> str:
    """Return the name of the distribution that has installed a module; empty if none has."""
    info = _distribution_of(module)
    return _name_in(info) if info else ""


def _by_distribution(modules: Iterable[ModuleSpec]) -> dict[pathlib.Path, list[ModuleSpec]]:
    found: dict[pathlib.Path, list[ModuleSpec]] = {}
    for spec in modules:
        if (info := _distribution_of(spec)) is not None:
            found.setdefault(info, []).append(spec)
    return dict(sorted(found.items()))


def _name_and_version(info: pathlib.Path) -> tuple[str, str] | None:
    text = _read(info / "METADATA") or _read(info / "PKG-INFO") or _read(info)
    name, version = (re.search(rf"^{key}: *(\S+)", text, re.MULTILINE) for key in ("Name", "Version"))
    return (_normalized(name[1]), version[1]) if name and version else None


def _installations(info: pathlib.Path) -> list[pathlib.Path]:
    """
    Return all metadata directories of the same distribution as `info`.

    There may be several, since `pip install --target --upgrade` leaves those of earlier versions.
    """
    return [each for each in _infos_in(info.parent) if _name_in(each) == _name_in(info)]


def _listed_sources(info: pathlib.Path) -> Iterator[str]:
    for each in _installations(info):
        for name in re.findall(r'^"?(.*\.py)"?,', _read(each / "RECORD"), re.MULTILINE):
            # Skip scripts, because their first line contains the path of this host's Python.
            if not name.startswith(("../", "/", "bin/")):
                yield name


def _sources_around(modules: Iterable[ModuleSpec]) -> Iterator[str]:
    """Yield the `.py` files in the top-level package of each module, for a library whose metadata lists no files."""
    tops = set()
    for spec in modules:
        directory = pathlib.Path(directory_of(spec))
        path = pathlib.Path(os.path.relpath(spec.origin or "", directory))
        packages = [each for each in path.parents[:-1] if os.path.exists(directory / each / "__init__.py")]
        tops.add((directory, directory / [path, *packages][-1]))
    for directory, top in tops:
        yield from (str(each.relative_to(directory)) for each in (top, *top.rglob("*.py")) if each.suffix == ".py")


def _hash_of(paths: dict[str, str]) -> str:
    """Return one hash over the names and contents of files, given as {name: path}. Unreadable files are skipped."""
    total = hashlib.sha256()
    for name, path in sorted(paths.items()):
        with contextlib.suppress(OSError), open(path, "rb", buffering=0) as file:
            total.update(os.fsencode(name) + hashlib.sha256(file.read()).digest())
    return total.hexdigest()[:12]


def _editable_of(spec: ModuleSpec) -> pathlib.Path | None:
    """Return the metadata directory of the project that contains a module, if it was installed by `pip install -e`."""
    directory, top = pathlib.Path(os.path.realpath(directory_of(spec))), spec.name.partition(".")[0]
    for info in (info for place in sys.path for info in _infos_in(place)):
        text = _read(info / "direct_url.json")
        url = re.search(r'"url": *"file://([^"]*)"', text) if re.search(r'"editable": *true', text) else None
        if url and directory.is_relative_to(os.path.realpath(urllib.parse.unquote(url[1]))):
            # A project's directory may also contain examples and virtual environments, so check that the module is
            # really the project's.
            links = re.findall(r"^(.*\.pth),", _read(info / "RECORD"), re.MULTILINE)
            places = [line for name in links for line in _read(info.parent / name).splitlines() if line]
            is_named = top in _read(info / "top_level.txt").split() or _normalized(top) == _name_in(info)
            if is_named or str(directory) in map(os.path.realpath, places):
                return info
    return None


def _distribution_of(spec: ModuleSpec) -> pathlib.Path | None:
    """Return the metadata directory of the distribution that installed a module, or None."""
    directory, top = directory_of(spec), spec.name.partition(".")[0]
    infos = _infos_in(directory)
    infos.sort(key=lambda info: (_normalized(top) not in _normalized(info.name), info.name))
    line = f"\n{os.path.relpath(spec.origin or '', directory)},"
    unlisted = []
    for info in infos:
        if not (files := _read(info / "RECORD")):
            unlisted.append(info)
        elif line in f"\n{files}":
            return info
    # The packages of Linux distributions often have no file list, so match them by name.
    steps = spec.name.split(".")
    for name in (_normalized("-".join(steps[:count])) for count in range(len(steps), 0, -1)):
        for info in unlisted:
            if _name_in(info) == name:
                return info
    return next((info for info in unlisted if top in _read(info / "top_level.txt").split()), None)


def _infos_in(directory: str | pathlib.Path) -> list[pathlib.Path]:
    try:
        names = sorted(os.listdir(directory or os.curdir))
    except OSError:
        return []
    return [pathlib.Path(directory, name) for name in names if name.endswith((".dist-info", ".egg-info"))]


def _name_in(info: pathlib.Path) -> str:
    return _normalized(info.stem.partition("-")[0])


def _normalized(name: str) -> str:
    return re.sub(r"[-_.]+", "-", name).lower()


def _read(path: pathlib.Path) -> str:
    try:
        return path.read_text("utf-8", "replace")
    except OSError:
        return ""
