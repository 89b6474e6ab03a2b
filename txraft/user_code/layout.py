"""
Decides which files near a state machine's modules belong to the user's project, and gives each a host-independent name.
"""

from __future__ import annotations

import contextlib
import hashlib
import importlib.util
import io
import itertools
import os
import re
import sys
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from importlib.machinery import ModuleSpec
from types import FrameType, ModuleType
from typing import Any

from txraft.user_code.import_trace import MAX_BYTES
from txraft.user_code.libraries import directory_of, owner_of
from txraft.user_code.modules import Module, has_libraries
from txraft.user_code.overlay import is_below
from txraft.user_code.ownership import TXRAFT_DIRECTORY

_MAX_ENTRIES = 2000
"""A file search stops after this many files, and skips directories with more entries than this."""
_IGNORED_PATHS = re.compile(r"(^|/)(\.(?!\.?(/|$))|__pycache__|dropin\.cache)|\.(dist|egg)-info(/|$)|[\ud800-\udfff]")
"""Matches the paths that are never project files: dot-files, caches, installer metadata, and undecodable names."""


def real_path(module: Module) -> str:
    """
    Return a module's path, with symbolic links in its `sys.path` directory resolved.

    A link such as `current` may point to another release by the time that a child process opens the path.
    """
    root = directory_of(module.spec)
    return os.path.join(os.path.realpath(root), os.path.relpath(module.path, root))


def hash_of_file(path: str) -> str:
    """Return the hash of a real file on the disk, even if `open` is monkeypatched. Return "" if it can't be read."""
    try:
        with io.FileIO(path) as file:
            return hashlib.file_digest(file, "sha256").hexdigest()[:16]
    except OSError:
        return ""


def find_with_later_finders(own: object, name: str, path: Sequence[str] | None, target: ModuleType | None) -> Any:
    """Look a module up with the finders that follow `own` in `sys.meta_path`. Return its spec, or None."""
    finders: list[Any] = sys.meta_path
    for finder in finders[finders.index(own) + 1 :]:
        if hasattr(finder, "find_spec"):
            if (spec := finder.find_spec(name, path, target)) is not None:
                return spec
        elif sys.version_info < (3, 12) and (loader := finder.find_module(name, path)) is not None:
            return importlib.util.spec_from_loader(name, loader)
    return None


def is_imported_by(modules: Collection[str]) -> bool:
    """Return whether the import in progress was started by one of these modules. Call this from an import hook."""
    frame: FrameType | None = sys._getframe(1)
    passed = ("importlib", sys._getframe(1).f_globals["__name__"])
    while frame is not None and str(frame.f_globals.get("__name__")).startswith(passed):
        frame = frame.f_back
    return frame is not None and frame.f_globals.get("__name__") in modules


class ProjectLayout:
    """
    Decides which files belong to the user's project, and not to a library or the host, so that they can be archived.

    :param modules: the user's modules, whose locations define the project's directories.
    :param directory: the working directory.
    :ivar roots: the directories on `sys.path` that contain these modules.
    :ivar resolve: returns the real path of a directory. A caller that asks about many files at once may add a cache.
    """

    def __init__(self, modules: Sequence[Module], directory: str, data_dir: str) -> None:
        self.modules, self._directory = modules, directory
        self.resolve: Callable[[str], str] = os.path.realpath
        roots = {each: os.path.realpath(directory_of(each.spec)) for each in modules}
        self.roots = sorted({*roots.values()})
        self._packages = {_package_of(each, root): root for each, root in roots.items() if "/" in each.relative_path}
        self._tops = [*{each.name.partition(".")[0]: each for each in modules}.values()]
        self._folders = sorted({os.path.dirname(real_path(each)) for each in modules})
        text = b"\n".join(each.data for each in modules).decode(errors="replace")
        self._words = {*re.findall(r"""["'/*}]([\w.-]+)(?=["'/])""", text)}
        self._literals = {*re.findall(r"""["'](/[^"'\n]+)""", text)}
        others = [data_dir, sys.prefix, sys.base_prefix, TXRAFT_DIRECTORY]
        others += filter(has_libraries, map(os.path.abspath, sys.path))
        self._others = [*map(os.path.realpath, filter(None, others))]

    def name_of(self, path: str, given: str) -> str:
        """
        Return a file's name within the project, such as "shop/schema.sql"; empty if it isn't a project file.

        `path` is absolute. `given` is the same path as the user's code has spelled it, which may be relative.
        """
        real = os.path.join(self.resolve(os.path.dirname(path)), os.path.basename(path))
        for each in (path, real):
            if base := self._base_of(each, given):
                name = os.path.relpath(each, base)
                inner = [other for other in self._others if not is_below(base, [other])]
                is_others = (
                    is_below(each, inner) or is_below(real, inner) or (each in sys.path and os.path.isfile(each))
                )
                return "" if is_others or _IGNORED_PATHS.search(name) or self._is_installed(each, base) else name
        return ""

    def _base_of(self, path: str, given: str) -> str:
        if not os.path.isabs(given) and is_below(path, [self._directory]):
            return self._directory
        for package, root in self._packages.items():
            if is_below(path, [package]):
                return root
        bases = [*self.roots, self._directory]
        if self.is_built_from_module_path(path):
            # With a layout such as `src/shop`, a project has files above its import root. They count regardless of the
            # working directory.
            parents = [each for each in map(os.path.dirname, self.roots) if is_below(path, [each])]
            bases += [each for each in parents if os.path.relpath(path, each).split("/")[0] in self._words]
        # Exclude "/", which would make every file on the host a project file.
        return max((each for each in bases if each != "/" and is_below(path, [each])), key=len, default="")

    def is_in_package(self, path: str) -> bool:
        """Return whether a file is inside one of the user's packages."""
        return is_below(path, self._packages)

    def is_built_from_module_path(self, given: str) -> bool:
        """
        Guess whether the user's code built a path from `__file__`: the path is absolute, but isn't hard-coded.

        Such a file is deployed with the code, while a path such as "/etc/shop.conf" belongs to the host.
        """
        return os.path.isabs(given) and not is_below(given, self._literals)

    def _is_installed(self, path: str, base: str) -> bool:
        """
        Return whether a file belongs to a library, in case libraries and the user's code are both installed in `base`.
        """
        if not has_libraries(base) or is_below(path, self._packages):
            return False
        steps = os.path.relpath(path, base).replace(".", "_").split("/")
        if path != base and (owner := owner_of(ModuleSpec(".".join(steps), None, origin=path))):
            return all(owner_of(each.spec) != owner for each in self._tops)
        return path == base or os.path.exists(os.path.join(base, steps[0], "__init__.py"))

    def visible(self, directory: str, names: Iterable[str]) -> list[str]:
        """
        Filter a directory listing: drop dot-files, caches, and the directories of Python, libraries and Raft data.
        """
        return [name for name in names if not _IGNORED_PATHS.search(name) and f"{directory}/{name}" not in self._others]

    def neighbours(self) -> dict[str, list[str]]:
        """Return the file names in each directory that contains one of the user's modules, by directory."""
        found = {each: self._listing(each) for each in self._folders if not has_libraries(each)}
        return {directory: names for directory, names in found.items() if names}

    def hashes(self, known: Collection[str]) -> dict[str, str]:
        """Hash the `named_files`, which a command may open, so that a replay can detect that they have changed."""
        return {path: hash_of_file(path) or "unreadable" for path in self.named_files(known)}

    def named_files(self, known: Collection[str]) -> Iterator[str]:
        """Yield the project's files whose name or suffix occurs in a string in the source. Skip those in `known`."""

        def is_named(path: str) -> bool:
            return not self._words.isdisjoint((os.path.basename(path), os.path.splitext(path)[1]))

        starts = [*self._folders, *self._packages, *self.roots, *map(os.path.dirname, self.roots)]
        return self._walk(starts, lambda path: is_named(path) and path not in known and bool(self.name_of(path, path)))

    def other_modules(self) -> Iterator[Module]:
        """
        Yield the modules in the user's packages that the state machine doesn't import.

        They are archived, too, since a command may import one by a computed name.
        """

        def is_module(path: str) -> bool:
            return "." not in os.path.basename(path).removesuffix(".py") and (path[-3:] == ".py" or os.path.isdir(path))

        known = {each.name for each in self.modules}
        for package, root in self._packages.items():
            for path in self._walk([package], is_module):
                name = os.path.relpath(path, root).removesuffix(".py").removesuffix("/__init__").replace("/", ".")
                if name not in known and not name.startswith("twisted."):
                    with contextlib.suppress(OSError), open(path, "rb") as file:
                        yield Module(name, path, path.endswith("/__init__.py"), file.read())

    def _walk(self, starts: Iterable[str], is_wanted: Callable[[str], bool]) -> Iterator[str]:
        """
        Search directories breadth-first, and yield the files that `is_wanted` accepts, up to a total count and size.
        """
        directories, space = [*dict.fromkeys(starts)], MAX_BYTES
        paths = (os.path.join(each, name) for each in directories for name in sorted(self._listing(each)))
        for path in itertools.islice(filter(is_wanted, paths), _MAX_ENTRIES):
            with contextlib.suppress(OSError):
                if os.path.isdir(path) and path not in directories:
                    directories.append(path)
                elif os.path.isfile(path) and (size := os.path.getsize(path)) <= space:
                    space -= size
                    yield path

    def _listing(self, directory: str) -> list[str]:
        try:
            names = os.listdir(directory)
        except OSError:
            return []
        return self.visible(directory, names) if len(names) <= _MAX_ENTRIES else []


def _package_of(module: Module, root: str) -> str:
    """
    Return the directory of a module's outermost package, skipping namespace packages that may be shared with libraries.
    """
    steps = os.path.relpath(real_path(module), root).split("/")[:-1]
    folders = [*itertools.accumulate(steps, os.path.join, initial=root)][1:] or [root]
    own = (each for each in folders if not has_libraries(root) or os.path.exists(f"{each}/__init__.py"))
    return next(own, folders[-1])
