"""
Makes imports after the server's start load the source that the server read at startup.

A command may import a module long after startup, when a deployment has already replaced the file. Without this module,
the server would then run code that its fingerprint doesn't cover.
"""

from __future__ import annotations

import contextlib
import functools
import importlib.util
import io
import linecache
import os
import pkgutil
import sys
import zipimport
from collections.abc import Sequence
from importlib.machinery import FileFinder, ModuleSpec, SourceFileLoader
from types import ModuleType
from typing import Any

from twisted.application.service import Service

from txraft.user_code.dependencies import Source
from txraft.user_code.libraries import directory_of
from txraft.user_code.modules import Module
from txraft.util import development


class LateImports(Service):
    """
    An import hook that loads the user's modules as they were at the server's start, even if the files have changed.

    The hook handles only the first import of each module. It turns itself off once the state machine's module is
    reloaded or imported again, since the auto-reloaders and tests that do so want the current files.
    """

    def __init__(self, source: Source) -> None:
        self._source = source
        self._root = next(iter(source.modules))
        self._directories = {directory_of(each.spec) for each in source.modules.values()}
        self._root_spec = self._spec_of_root()
        self._waiting: dict[str, Module] = {}
        self._shown: dict[str, str] = {}
        self._hiding: list[Any] = []

    def startService(self) -> None:
        super().startService()
        modules = (self._source.modules | self._source.other_modules).items()
        self._waiting = {name: each for name, each in modules if name not in sys.modules and each.path.endswith(".py")}
        # In development, the files are edited while the old code is still running, so pin their source for tracebacks.
        for name, each in modules if development.is_on else ():
            if name in sys.modules and each.path.endswith(".py"):
                self.show(each)
        # Assign a new list, since another thread may be iterating over the old one.
        sys.meta_path = [self, *sys.meta_path]
        self._load_lazy_libraries()

    def _load_lazy_libraries(self) -> None:
        """
        Load the libraries behind Python 3.15's `lazy import` now, before a deployment can install different versions.
        """
        modules = self._source.modules
        own = {name.partition(".")[0] for name in modules}
        imported = {name for each in modules.values() for name in each.imports if name.partition(".")[0] not in own}
        for name in sorted(imported.intersection(getattr(sys, "lazy_modules", ()))):
            # The library may be optional. Its first use then raises this error again.
            with contextlib.suppress(Exception):
                importlib.import_module(name)

    def stopService(self) -> None:
        super().stopService()
        sys.meta_path = [each for each in sys.meta_path if each is not self]
        for name in [*self._shown]:
            self._show_file(name)
        while self._hiding:
            vars(self._hiding.pop()).pop("find_spec", None)

    def find_spec(self, name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> ModuleSpec | None:
        """
        Return a spec that loads a module's source as of the server's start, or None to leave the import to Python.
        """
        self._show_file(name)
        module = self._waiting.get(name)
        if (module is None and name not in self._source.absent) or target is not None:
            return None
        if self._spec_of_root() is not self._root_spec:
            return None
        if module is None:
            self._hide_new_files(path or sys.path)
            return None
        if name in self._source.other_modules and _is_unchanged(module):
            # The module may not be part of the state machine, so import it normally, with its bytecode and the
            # program's import hooks.
            return None
        return importlib.util.spec_from_file_location(name, module.path, loader=_Loader(module, self))

    def _hide_new_files(self, places: Sequence[str]) -> None:
        """
        Keep an optional module that was missing at the start from being imported after a deployment has added it.

        This patches Python's finders for the directories in `places`. A `sys.meta_path` hook could hide a module only
        by raising an exception, but `importlib.util.find_spec` must return None for a missing module.
        """
        for place in places:
            finder: Any = pkgutil.get_importer(place or os.getcwd()) if isinstance(place, str) else None
            if isinstance(finder, FileFinder | zipimport.zipimporter) and "find_spec" not in vars(finder):
                vars(finder)["find_spec"] = functools.partial(self._find_old, finder.find_spec)
                self._hiding.append(finder)

    def _find_old(self, find: Any, name: str, target: ModuleType | None = None) -> Any:
        spec = find(name, target)
        if spec is None or name not in self._source.absent or self._spec_of_root() is not self._root_spec:
            return spec
        is_new = spec.has_location and directory_of(spec) in self._directories and name not in sys.modules
        return None if is_new else spec

    def _spec_of_root(self) -> object:
        return getattr(sys.modules.get(self._root), "__spec__", None)

    def show(self, module: Module) -> None:
        """Pin a module's saved source in `linecache`, so that tracebacks stay correct after its file has changed."""
        lines = io.StringIO(importlib.util.decode_source(module.data)).readlines()
        linecache.cache[module.path] = len(module.data), None, lines, module.path
        self._shown[module.name] = module.path

    def _show_file(self, name: str) -> None:
        if (path := self._shown.pop(name, None)) is not None:
            linecache.cache.pop(path, None)

    def imported(self, module: Module) -> None:
        """Record that a module has been imported, so that a second import or a reload reads the current file."""
        self._waiting.pop(module.name, None)


def _is_unchanged(module: Module) -> bool:
    try:
        with open(module.path, "rb") as file:
            return file.read() == module.data
    except OSError:
        return False


class _Loader(SourceFileLoader):
    def __init__(self, module: Module, finder: LateImports) -> None:
        super().__init__(module.name, module.path)
        self._module = module
        self._finder = finder
        place = os.path.dirname(module.path)
        importer = pkgutil.get_importer(os.path.dirname(place) if module.is_package else place)
        # The data files of a zipped package are read from its zip file.
        self._files: Any = importer if isinstance(importer, zipimport.zipimporter) else super()

    def path_stats(self, path: str) -> Any:
        # Raising here keeps Python from reading a .pyc, which may belong to the newly deployed file. It also keeps
        # Python from writing a .pyc of the old source that would be mistaken for the new file's.
        raise OSError

    def get_data(self, path: str) -> bytes:
        return self._module.data if os.fspath(path) == self.path else bytes(self._files.get_data(path))

    def get_resource_reader(self, name: str | None = None) -> Any:
        return self._files.get_resource_reader(name or self.name)

    def exec_module(self, module: ModuleType) -> None:
        self._finder.show(self._module)
        super().exec_module(module)
        self._finder.imported(self._module)
