"""
Makes a child process import the user's modules from a source archive. Python, txraft and libraries still come from the
installed files.

If a command couldn't find a module, it would just raise an exception. That exception would count as the command's
result, and the replayed state would be wrong. So the child exits immediately if the code imports a module that is
neither archived nor installed.
"""

from __future__ import annotations

import functools
import importlib.util
import opcode
import os
import sys
from collections.abc import Callable, Collection, Sequence
from importlib.machinery import FileFinder, ModuleSpec, SourceFileLoader
from types import ModuleType
from typing import Any, NoReturn

from txraft.deploy.source_archive.old_files import OldFiles
from txraft.user_code.layout import find_with_later_finders, is_imported_by
from txraft.user_code.libraries import directory_of, namespace
from txraft.user_code.modules import Module, is_users
from txraft.user_code.ownership import PYTHON_DIRECTORY

_NOT_FOUND = ModuleNotFoundError.__name__
_OPERATORS = "add sub mul matmul truediv floordiv mod divmod pow lshift rshift and or xor"
_USES = (
    "getattribute setattr call bool eq ne lt le gt ge hash repr str bytes format len iter next contains getitem "
    "setitem delitem int float index round neg pos abs invert enter exit fspath instancecheck subclasscheck"
)


class Shadow:
    """
    An import hook that loads the user's modules from a source archive instead of the installed files.

    :param modules: the archived modules, with the state machine's module first. The overlay `files` has their source.
    :param alive: called at each import, to send the server a heartbeat.
    :param give_up: exits the process, given an error message and the name of an exception class to report.
    :ivar stubs_missing_libraries: whether importing a missing library returns a stub. Any use of the stub exits the
        process.
    :ivar borrowed: the paths, by name, of the user's modules that were loaded from the installed files. That happens to
        a module that isn't archived because only a command imports it by a computed name, such as Django's settings.
    """

    def __init__(
        self,
        modules: Sequence[Module],
        absent: Collection[str],
        files: OldFiles,
        alive: Callable[[], None],
        give_up: Callable[[str, str], NoReturn],
    ) -> None:
        self.stubs_missing_libraries = False
        self.borrowed: dict[str, str] = {}
        self._modules = {each.name: each for each in modules}
        self._home = modules[0].spec
        self._absent = frozenset(absent)
        self._files = files
        self._alive = alive
        self._give_up = give_up
        self._is_suspended = False
        self._packages: dict[str, dict[str, None]] = {}
        for each in modules:
            name = f"{each.name}." if each.is_package else each.name
            place = each.path
            while name := name.rpartition(".")[0]:
                place = os.path.dirname(place)
                self._packages.setdefault(name, {})[place] = None

    def install(self) -> None:
        """Activate this import hook, so that later imports get the archived modules. This can't be undone."""
        # A .pth file or sitecustomize may have imported the installed versions of these modules.
        for name in self._modules:
            sys.modules.pop(name, None)
        for name in self._absent:
            if name.rpartition(".")[0] in self._packages or "." not in name:
                # An optional import must fail, as it did when the archive was made.
                sys.modules.setdefault(name, None)  # type: ignore[arg-type]
        sys.meta_path.insert(0, self)
        # Let Python's own finders see the archived files too, since `pkgutil` uses them.
        vars(sys.modules["importlib._bootstrap_external"])["_os"] = _Posix()
        sys.path_importer_cache.clear()
        for place in (place for name in self._modules for place in self._packages.get(name, ())):
            # For a zipped package, Python would otherwise choose a finder that reads the currently installed zip file.
            sys.path_importer_cache[place] = FileFinder(place, (SourceFileLoader, [".py"]))

    def find_spec(self, name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> ModuleSpec | None:
        """
        Return the spec of an archived module or an installed library. Exit the process if a needed module is missing.
        """
        self._alive()
        if name in self._modules:
            place = self._modules[name].path
            is_python = place.endswith((".py", ".pyc"))
            return importlib.util.spec_from_file_location(name, place if is_python else self._files.private(place))
        if self._is_suspended:
            return None
        spec: ModuleSpec | None = find_with_later_finders(self, name, path, target)
        is_module = spec is not None and (spec.origin is not None or spec.submodule_search_locations is None)
        if spec is not None and is_module and not self._is_users(spec):
            return spec
        if name in self._packages:
            # Libraries may contribute further portions to a namespace package.
            portions = spec.submodule_search_locations if spec is not None and not is_module else None
            return namespace(name, _NamespacePath({**self._packages[name], **dict.fromkeys(portions or ())}))
        if spec is not None and is_module:
            # Python's finders see a directory's archived listing, so they also find files that have been deleted since.
            if isinstance(spec.loader, SourceFileLoader) and not any(self._files.places_of(spec.loader.path)):
                self._fail_missing_module(name)
            self.borrowed[name] = spec.origin or ""
        return spec or self._missing(name)

    def _missing(self, name: str) -> ModuleSpec | None:
        """
        Handle the import of a module that is neither archived nor installed.

        Return None if a normal `ImportError` is right, as for an optional module that the old code also lacked. For a
        missing library, return the spec of a stub if `stubs_missing_libraries` is set. Otherwise, exit the process.
        """
        package, _, last = name.rpartition(".")
        if name in self._absent or not (package in self._modules or is_imported_by(self._modules)):
            return None
        if package in self._modules:
            paths = [f"{place}/{last}{suffix}" for place in self._packages.get(package, ()) for suffix in ("", ".py")]
            return (
                None
                if all(self._files.was_there(each, each) is False for each in paths)
                else self._fail_missing_module(name)
            )
        if not self.stubs_missing_libraries:
            self._fail_missing_module(name, _NOT_FOUND)
        loader: Any = _StubLoader(
            functools.partial(self._give_up, f"it uses {name}, which isn't installed", _NOT_FOUND)
        )
        return ModuleSpec(name, loader, is_package=True)

    def _is_users(self, spec: ModuleSpec) -> bool:
        # `is_users` may import modules itself. The flag keeps `find_spec` from recursing.
        self._is_suspended = True
        try:
            # Some standard modules are missing from `sys.stdlib_module_names`, such as the one with Python's build
            # settings.
            return is_users(spec, self._home) and directory_of(spec) != PYTHON_DIRECTORY
        finally:
            self._is_suspended = False

    def _fail_missing_module(self, name: str, raised: str = "") -> NoReturn:
        self._give_up(
            f"it imports {name}, which isn't in the archive. An archive holds only your packages and the modules that "
            "the class imports, so libraries must still be installed",
            raised,
        )


class _Posix:
    """Replaces `posix` inside `importlib`, so imports use the patched `os` functions that show archived files."""

    def __getattr__(self, name: str) -> Any:
        return getattr(os if name in ("stat", "listdir") else sys.modules["posix"], name)


class _NamespacePath(list[str]):
    def __repr__(self) -> str:
        # `importlib.resources` recognizes a namespace package by this class name in the repr.
        return f"_NamespacePath({super().__repr__()})"


class _StubLoader:
    """
    Loads a stub for a library that is no longer installed, so that old code which only imports it can still replay.

    Any real use of the stub exits the process.
    """

    def __init__(self, give_up: Callable[[], NoReturn]) -> None:
        self._give_up = give_up
        names = [*_USES.split(), *(side + each for each in _OPERATORS.split() for side in ("", "r"))]
        self._unusable = type("Unusable", (), {f"__{each}__": lambda *_, **__: give_up() for each in names})()

    def create_module(self, spec: ModuleSpec) -> None:
        return None

    def exec_module(self, module: ModuleType) -> None:
        vars(module)["__getattr__"] = self._attribute

    def _attribute(self, name: str) -> object:
        frame = sys._getframe(1)
        if name.startswith("__") and name not in ("__all__", "__version__"):
            raise AttributeError(name)
        is_import = opcode.opname[frame.f_code.co_code[frame.f_lasti]] == "IMPORT_FROM"
        return self._unusable if is_import or frame.f_code.co_name == "_handle_fromlist" else self._give_up()
