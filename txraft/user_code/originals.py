"""
Lets an old class that `raftctl copy-code` has copied for a migration read its old data files, such as `schema.sql`.

The paths in the copy's source can't be changed, since its fingerprint must stay the same. So the functions that read
files are redirected while the copy is being imported, and only for the copy. The files' contents are embedded in the
copy's `__init__.py`, because a wheel contains only those data files that its project lists.

Such copies exist in users' repositories, so `Original` and `File` must keep their import path and their arguments.
"""

from __future__ import annotations

import contextlib
import glob
import importlib.util
import os
import pathlib
import shutil
import sys
import tempfile
import threading
from collections.abc import Callable, Iterator, Sequence
from types import FrameType
from typing import Any
from urllib.parse import quote

import attrs

from txraft.user_code.libraries import locate
from txraft.user_code.overlay import split_database
from txraft.util.system import IS_WINDOWS

ATTRIBUTE = "_txraft_original"
"""The name of the variable that holds the `Original` in the `__init__.py` of a package made by `raftctl copy-code`."""
HEAD = '"""A copy by `raftctl copy-code`. Never edit it."""\n'
"""The first line of the `__init__.py` that `raftctl copy-code` generates, by which such a file is recognized."""

Content = bytes | list[str] | None
"""A file's bytes, or the names in a directory. None: the path didn't exist."""

_INSTALLED = ("importlib.metadata", "importlib_metadata", "pkg_resources")
"""Modules that are exempt from the redirection, because they list directories to find what is currently installed."""


@attrs.frozen
class File:
    """
    A data file or a directory listing that `raftctl copy-code` has embedded in its copy of the user's old code.

    :ivar beside: the file's path relative to the `sys.path` directory of the user's code, such as "shop/schema.sql".
    :ivar relative: the file's path relative to the working directory.
    """

    beside: str
    relative: str
    data: Content


@attrs.frozen
class Original:
    """
    Describes the *copy* of the user's old code that `raftctl copy-code` makes for a migration.

    The copy's `__init__.py` creates this object, with the data files and hashes that the old code had.

    :ivar package: the name of the package that contains the copy, such as "v1".
    :ivar modules: the names that the copied modules and packages had before they were copied.
    :ivar further: the original hash of each module and data file that the old class depends on, by path. The hash is
        empty for a secret, which the copy reads from the current project.
    :ivar rewritten: the hashes of those modules after their imports were rewritten for the copy. They reveal later
        edits.
    """

    package: str
    modules: Sequence[str]
    further: dict[str, str]
    rewritten: dict[str, str]
    files: Sequence[File]

    @property
    def directory(self) -> str:
        """The absolute path of the package into which `raftctl copy-code` has copied the old code."""
        return os.path.abspath(next(iter(sys.modules[self.package].__path__)))

    def dependency_hashes(self, hash_of: Callable[[str, bytes, bool], str], today: dict[str, str]) -> dict[str, str]:
        """
        Return the hashes that an old class's dependencies had before `raftctl copy-code` copied them for a migration.

        With these hashes, servers recognize the copy as the old code, although its imports were rewritten. A module
        that was edited or deleted after it was copied gets a different hash. `today` has the current hashes, which are
        used for secrets.
        """
        found = {name: digest or today.get(name, "missing") for name, digest in self.further.items()}
        for name, expected in self.rewritten.items():
            path = pathlib.Path(self.directory, name)
            data = path.read_bytes() if path.is_file() else b""
            # Accept the alias's hash too, which is what txraft 0.7 wrote on Python 3.15.
            if expected not in (digest := hash_of(name, data, False), hash_of(name, data, True)):
                found[name] = hash_of("", digest.encode(), False)
        return found

    @contextlib.contextmanager
    def reading(self) -> Iterator[None]:
        """
        Let old code, copied by `raftctl copy-code`, find its own old data files and modules while it is imported.

        This monkeypatches `open`, `os` and `importlib` until the `with` block ends.
        """
        files = {place: each.data for each in self.files for place in self._places_of(each)}
        with contextlib.ExitStack() as stack:
            if scripts := [path for path in files if path.endswith(".py")]:
                # The code loads these scripts by path. Hide their cached bytecode, which belongs to the current files.
                files |= dict.fromkeys(map(importlib.util.cache_from_source, scripts))
                stack.callback(setattr, sys, "dont_write_bytecode", sys.dont_write_bytecode)
                sys.dont_write_bytecode = True
            view = _View(files, stack.enter_context(_scratch()) if files else "", self.directory, self._current_path)
            redirects: list[tuple[Any, str, Callable[..., Any]]] = [(importlib, "import_module", self._module_for)]
            redirects += [(sys.modules[name], "open", view.to_open) for name in ("builtins", "io", "_io")]
            redirects += [(os, name, view.to_find) for name in ("stat", "lstat", "access")]
            if IS_WINDOWS:
                # On Windows, these functions don't call `os.stat`.
                redirects += [(os.path, name, view.to_find) for name in ("exists", "lexists", "isdir", "isfile")]
            with contextlib.suppress(ImportError):
                redirects.append((importlib.import_module("sqlite3"), "connect", view.to_connect))
            # In Python 3.13, `Path.glob` keeps its own reference to these functions.
            globber = getattr(glob, "_StringGlobber", None) if sys.version_info[:2] == (3, 13) else None
            redirects += [(owner, name, view.to_find) for owner in (os, globber) for name in ("listdir", "scandir")]
            for owner, name, choose in redirects:
                if hasattr(owner, name):
                    stack.callback(_Redirect(owner, name, choose, self.package).end)
            yield

    def _places_of(self, file: File) -> set[str]:
        """Return each absolute path at which old code, copied for a migration, may look for this data file."""
        places = [file.relative] if file.relative else []
        if file.beside:
            places += [os.path.join(self.directory, file.beside), self._current_path(file.beside)]
        return {form(each) for each in places for form in (os.path.abspath, os.path.realpath)}

    def _current_path(self, beside: str) -> str:
        """
        Return the absolute path of a file such as "shop/.env" in the current project, not in the copy of old code.
        """
        top = beside.replace(os.sep, "/").partition("/")[0]
        for place in getattr(top in self.modules and locate(top), "submodule_search_locations", None) or ():
            return os.path.join(os.path.dirname(place), beside)
        return os.path.join(pathlib.Path(self.directory).parents[self.package.count(".")], beside)

    def _module_for(self, name: str, *arguments: Any, **named: Any) -> str:
        # Give `importlib.resources` the current package, in which a command can still find files after the import.
        is_for_files = str(sys._getframe(2).f_globals.get("__name__")).startswith("importlib") and locate(name)
        return f"{self.package}.{name}" if name in self.modules and not is_for_files else name


def original_of(module: str) -> Original | None:
    """If a module is old code copied by `raftctl copy-code`, return that code's data files and hashes; else None."""
    while module := module.rpartition(".")[0]:
        if isinstance(found := getattr(sys.modules.get(module), "__dict__", {}).get(ATTRIBUTE), Original):
            return found
    return None


def _importing_package() -> str:
    """If this thread is importing old code copied by `raftctl copy-code`, return the copy's package name; else ""."""
    frame: FrameType | None = sys._getframe()
    while frame is not None and (name := frame.f_globals.get("__name__")) not in _INSTALLED:
        if frame.f_code.co_name == "<module>" and getattr(sys.modules.get(str(name)), "__spec__", None):
            return original.package if (original := original_of(str(name))) else ""
        frame = frame.f_back
    return ""


def _scratch() -> tempfile.TemporaryDirectory[str]:
    try:
        # Windows can't delete a file that the old code keeps open.
        return tempfile.TemporaryDirectory(prefix="txraft-", ignore_cleanup_errors=True)
    except OSError:
        # Fall back to /dev/shm, which is writable even in a container with a read-only file system.
        return tempfile.TemporaryDirectory(prefix="txraft-", dir="/dev/shm")


def _link(target: str, path: str) -> None:
    """
    Create a placeholder for `target` at `path`, so that it appears in a directory listing. This is a symbolic link,
    except on Windows, where only administrators may create those.
    """
    if not IS_WINDOWS:
        os.symlink(target, path)
    elif os.path.isdir(target):
        os.mkdir(path)
    else:
        shutil.copyfile(target if os.path.isfile(target) else os.devnull, path)


class _View:
    """
    Redirects file paths, so that old code which was copied for a migration reads the data files that it had then.

    This class writes those `files` into the directory `scratch`. `copy` is the directory of the copied code.

    :param today: maps a path relative to `copy` to the same file's path in the current project.
    """

    def __init__(self, files: dict[str, Content], scratch: str, copy: str, today: Callable[[str], str]) -> None:
        self._files, self._scratch, self._current_path = files, scratch, today
        self._copy = {copy + os.sep, os.path.realpath(copy) + os.sep}
        self._directories: set[str] = set()
        for path, data in files.items():
            if data is not None:
                self._directories.update(map(str, pathlib.Path(path).parents))
                os.makedirs(self._private(path if isinstance(data, list) else os.path.dirname(path)), exist_ok=True)
            if isinstance(data, bytes):
                pathlib.Path(self._private(path)).write_bytes(data)
        for path, data in files.items():
            for listed in (os.path.join(path, name) for name in (data if isinstance(data, list) else ())):
                if not os.path.lexists(self._private(listed)):
                    _link(self.to_find(listed), self._private(listed))

    def _private(self, path: str) -> str:
        drive, rest = os.path.splitdrive(path)
        return self._scratch + (drive and os.sep + quote(drive, safe="")) + rest

    def to_open(self, path: Any, mode: str = "r", *arguments: Any, **named: Any) -> Any:
        return self.to_find(path) if {*mode} <= {*"rbt"} else self._outside(path)

    def to_connect(self, database: Any, *arguments: Any, **named: Any) -> Any:
        name, options = split_database(database)
        if not name or (place := self.to_find(name)) == name or not os.path.exists(place):
            return database
        return f"file:{quote(place)}?{options}" if options else place

    def to_find(self, path: Any, *arguments: Any, **named: Any) -> Any:
        whole = os.path.abspath(path)
        if whole in self._files or (whole in self._directories and not os.path.lexists(whole)):
            return self._private(whole)
        return self._outside(path)

    def _outside(self, path: Any) -> Any:
        """
        If old code, copied for a migration, looks in its own directory for a file that wasn't copied (such as `.env`),
        return that file's path in the current project. Return any other path unchanged.
        """
        whole = os.path.abspath(path)
        for copy in self._copy:
            if whole.startswith(copy) and not whole.endswith((".py", ".pyc")) and not os.path.lexists(whole):
                return self._current_path(whole.removeprefix(copy))
        return path


class _Redirect:
    """
    Monkeypatches a function such as `open`, so that `choose` rewrites each call's first argument while `package` is
    being imported.

    A module may still hold a reference to this wrapper after `end` has undone the patch. The wrapper then forwards
    calls unchanged.
    """

    _choosing = threading.local()

    def __init__(self, owner: Any, name: str, choose: Callable[..., Any], package: str) -> None:
        self._owner, self.__name__, self._choose = owner, name, choose
        self.__wrapped__, self._before = getattr(owner, name), vars(owner)[name]
        self._package: str | None = package
        setattr(owner, name, self)

    def __call__(self, *arguments: Any, **named: Any) -> Any:
        if not arguments and (key := next((key for key in ("file", "path", "name", "database") if key in named), None)):
            arguments = (named.pop(key),)
        is_path = arguments and isinstance(arguments[0], str | pathlib.PurePath) and named.get("dir_fd") is None
        if not is_path or self._package is None or vars(self._choosing) or _importing_package() != self._package:
            return self.__wrapped__(*arguments, **named)
        self._choosing.now = True
        try:
            chosen = self._choose(*arguments, **named)
        finally:
            del self._choosing.now
        return self.__wrapped__(chosen, *arguments[1:], **named)

    def end(self) -> None:
        """Undo the monkeypatch: restore the original function, unless other code has patched it again meanwhile."""
        self._package = None
        if getattr(self._owner, self.__name__) is self:
            setattr(self._owner, self.__name__, self._before)
