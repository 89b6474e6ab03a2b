"""
Makes an import after the server's start use the source that the server has read at its start.

A command may import a module long after the start, when a deployment has already replaced the file. Without this
module, the server would then run code that its fingerprint doesn't cover.
"""

from __future__ import annotations

import importlib.util
import linecache
import os
import sys
from collections.abc import Sequence
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from types import ModuleType
from typing import Any

from twisted.application.service import Service

from txraft.server.kept_source.collecting import Source
from txraft.user_code.fingerprint import Module
from txraft.user_code.libraries import directory_of


class LateImports(Service):
    """
    A finder in `sys.meta_path`, while the server runs.

    It serves each module's first import only. It stops serving when the program reloads the machine's module, or
    imports it anew, as reloaders and tests do. Such a program wants the current files.
    """

    def __init__(self, source: Source) -> None:
        self._source = source
        self._root = next(iter(source.modules))
        self._directories = {directory_of(each.spec) for each in source.modules.values()}
        self._root_spec = self._spec_of_root()
        self._waiting: dict[str, Module] = {}
        self._shown: dict[str, str] = {}

    def startService(self) -> None:
        super().startService()
        modules = self._source.modules.items()
        self._waiting = {name: each for name, each in modules if name not in sys.modules and each.path.endswith(".py")}
        # A new list, since another thread may be going through the old one.
        sys.meta_path = [self, *sys.meta_path]

    def stopService(self) -> None:
        super().stopService()
        sys.meta_path = [each for each in sys.meta_path if each is not self]
        for name in [*self._shown]:
            self._show_file(name)

    def find_spec(self, name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> ModuleSpec | None:
        """See `importlib.abc.MetaPathFinder`."""
        self._show_file(name)
        module = self._waiting.get(name)
        if (module is None and name not in self._source.absent) or target is not None:
            return None
        if self._spec_of_root() is not self._root_spec:
            return None
        if module is not None:
            return importlib.util.spec_from_file_location(name, module.path, loader=_Loader(module, self))
        spec = PathFinder.find_spec(name, path)
        if spec is not None and spec.has_location and self._is_new_file(spec):
            raise ModuleNotFoundError(f"No module named {name!r}", name=name)
        return None

    def _is_new_file(self, spec: ModuleSpec) -> bool:
        """Return whether an optional module has appeared beside the user's others."""
        return directory_of(spec) in self._directories and spec.name not in sys.modules

    def _spec_of_root(self) -> object:
        return getattr(sys.modules.get(self._root), "__spec__", None)

    def show(self, module: Module) -> None:
        """Let tracebacks show the lines that really run. With None as the mtime, `linecache` never rereads the file."""
        lines = importlib.util.decode_source(module.data).splitlines(keepends=True)
        linecache.cache[module.path] = len(module.data), None, lines, module.path
        self._shown[module.name] = module.path

    def _show_file(self, name: str) -> None:
        if (path := self._shown.pop(name, None)) is not None:
            linecache.cache.pop(path, None)

    def imported(self, module: Module) -> None:
        """Leave further imports of a module to Python."""
        self._waiting.pop(module.name, None)


class _Loader(SourceFileLoader):
    def __init__(self, module: Module, finder: LateImports) -> None:
        super().__init__(module.name, module.path)
        self._module, self._finder = module, finder

    def path_stats(self, path: str) -> Any:
        # This error keeps Python from reading a .pyc, which may belong to the new file. It also keeps Python from
        # writing a .pyc that would be mistaken for the new file's.
        raise OSError

    def get_data(self, path: str) -> bytes:
        return self._module.data if os.fspath(path) == self.path else super().get_data(path)

    def exec_module(self, module: ModuleType) -> None:
        self._finder.show(self._module)
        super().exec_module(module)
        self._finder.imported(self._module)
