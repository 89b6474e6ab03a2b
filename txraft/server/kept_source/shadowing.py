"""
Makes a child import the user's modules from a copy. Python, txraft and libraries come from the installed files.

A command that can't find a module or a file would only raise an exception. An exception is a result like any other, so
the state would differ unnoticed. So the child gives up at once if the code asks for something that the copy lacks.
"""

from __future__ import annotations

import importlib.util
import os
import sys
from collections.abc import Callable, Sequence
from importlib.machinery import ModuleSpec
from types import FrameType, ModuleType
from typing import Any, NoReturn

from txraft.server.kept_source.copies import Manifest, module_at
from txraft.user_code.fingerprint import is_users
from txraft.user_code.libraries import directory_of, namespace

_READING = frozenset({"open", "os.listdir", "os.scandir", "sqlite3.connect"})
"""Audit events whose first argument is a path."""


class Shadow:
    """
    The first finder in `sys.meta_path`.

    :param directory: has the copy's files.
    :param alive: called at each import.
    :param give_up: ends the process, with this reason.
    """

    def __init__(
        self, manifest: Manifest, directory: str, alive: Callable[[], None], give_up: Callable[[str], NoReturn]
    ) -> None:
        self._directory, self._alive, self._give_up = directory, alive, give_up
        self._real_directory = os.path.realpath(directory)
        self._files, self._absent = manifest.files, frozenset(manifest.absent)
        self._home = module_at(*manifest.home).spec
        self._is_judging = False

    def install(self) -> None:
        """Install the finder and the audit hook, for the rest of the process's life."""
        sys.dont_write_bytecode = True
        # A .pth file or sitecustomize may have imported the installed versions of these modules.
        for name in self._files:
            sys.modules.pop(name, None)
        for name in self._absent:
            package = name.rpartition(".")[0]
            if not package or (package not in self._files and os.path.isdir(self._place_of(package))):
                # An optional import must fail, as it did when the copy was made.
                sys.modules.setdefault(name, None)  # type: ignore[arg-type]
        sys.meta_path.insert(0, self)
        sys.addaudithook(self._audit)

    def find_spec(self, name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> ModuleSpec | None:
        """See `importlib.abc.MetaPathFinder`."""
        self._alive()
        if name in self._files:
            return importlib.util.spec_from_file_location(name, os.path.join(self._directory, self._files[name]))
        if self._is_judging:
            return None
        others = sys.meta_path[sys.meta_path.index(self) + 1 :]
        spec = next(filter(None, (each.find_spec(name, path, target) for each in others)), None)
        if spec is not None and spec.origin is not None and not self._is_users(spec):
            return spec
        if os.path.isdir(place := self._place_of(name)):
            # Libraries may have further portions of a namespace package.
            portions = spec.submodule_search_locations if spec is not None and spec.origin is None else None
            return namespace(name, [place, *(each for each in portions or () if each != place)])
        if spec is not None and spec.origin is not None:
            self._lacks(name)
        if spec is None and name not in self._absent and (name.rpartition(".")[0] in self._files or self._is_asking()):
            self._lacks(name)
        return spec

    def _place_of(self, package: str) -> str:
        return os.path.join(self._directory, *package.split("."))

    def _is_users(self, spec: ModuleSpec) -> bool:
        # `is_users` may import modules itself. The flag keeps `find_spec` from recursing.
        self._is_judging = True
        try:
            # Python has modules that `sys.stdlib_module_names` lacks, such as its build's settings.
            return is_users(spec, self._home) and directory_of(spec) != os.path.dirname(os.__file__)
        finally:
            self._is_judging = False

    def _is_asking(self) -> bool:
        """Return whether the import comes from the copy's own code."""
        frame: FrameType | None = sys._getframe(2)
        while frame is not None and _package_of(frame) == "importlib":
            frame = frame.f_back
        return frame is not None and frame.f_code.co_filename.startswith(self._directory + os.sep)

    def _lacks(self, name: str) -> NoReturn:
        self._give_up(
            f"it imports {name}, which the copy lacks. A copy has only your modules that an `import` statement names, "
            "and libraries must still be installed"
        )

    def _audit(self, event: str, arguments: tuple[Any, ...]) -> None:
        if event not in _READING or not isinstance(arguments[0], str | bytes | os.PathLike):
            return
        path = os.fsdecode(arguments[0])
        if not path.startswith((self._directory, self._real_directory)) or os.path.isfile(path):
            return
        if _package_of(sys._getframe(1)) not in ("importlib", "txraft") or _is_data(event, path):
            name = os.path.relpath(os.path.realpath(path), self._real_directory)
            what = f"opens the data file {name}" if event == "open" else f"looks into {name}"
            self._give_up(f"it {what} beside its modules, but a copy has only modules; put such data into a module")


def _is_data(event: str, path: str) -> bool:
    """Return whether importlib opens a file for the user, as for `pkgutil.get_data`."""
    return event == "open" and not path.endswith(".pyc")


def _package_of(frame: FrameType) -> str:
    return str(frame.f_globals.get("__name__")).partition(".")[0]
