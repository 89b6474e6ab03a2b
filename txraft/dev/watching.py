"""
Finds the files that `raftctl dev --reload` watches, and tells whether they have changed.

Only contents are compared. So it doesn't matter how an editor saves, or whether it does so during the import.
"""

from __future__ import annotations

import contextlib
import hashlib
import importlib.util
import os
import re
import sys
import time
from collections.abc import Callable, Iterable, Sequence
from typing import Any

from txraft.user_code.dependencies import Source
from txraft.user_code.import_trace import MISSING
from txraft.user_code.layout import hash_of_file
from txraft.user_code.libraries import directory_of
from txraft.user_code.overlay import is_below
from txraft.user_code.ownership import is_platform_path, is_users_path

COARSE_S = 3.0
"""
Some file systems have coarse timestamps, so a file modified within this time may change again with the same timestamp.
"""

_NO_CODE = re.compile(r"^[.#]|~$|^__pycache__$")


def digest_of(path: str) -> str:
    """Return a hash of a file's content, or of the names in a directory; "" if the path is missing or unreadable."""
    if os.path.isfile(path):
        return hash_of_file(path)
    try:
        return _hash(ascii(sorted(name for name in os.listdir(path) if not _NO_CODE.search(name))).encode())
    except (OSError, ValueError):
        return ""


def stamps_of(paths: Iterable[str]) -> dict[str, int]:
    """Return the change time (`st_ctime_ns`) of each existing file, by path."""
    stamps = {}
    for path in filter(os.path.isfile, paths):
        with contextlib.suppress(OSError):
            stamps[path] = os.stat(path).st_ctime_ns
    return stamps


def _hash(data: bytes) -> str:
    return hashlib.sha256(data).hexdigest()[:16]


class Digests:
    """A cache of file hashes for polling. It reads a file again only if its size or times suggest a change."""

    def __init__(self) -> None:
        self._known: dict[str, tuple[object, str]] = {}

    def of(self, path: str) -> str:
        """Return the current hash of a file or of a directory's listing; empty if the path can't be read."""
        try:
            found = os.stat(path)
        except (OSError, ValueError):
            return ""
        stamp = found.st_ino, found.st_size, found.st_mtime_ns, found.st_ctime_ns
        if path not in self._known or self._known[path][0] != stamp:
            self._known[path] = stamp if time.time() - found.st_ctime > COARSE_S else None, digest_of(path)
        return self._known[path][1]


class ImportWatch:
    """
    A context manager that reports each project file that an import reads or fails to find, for `--reload` to watch.

    Each file is reported at once, since the import may hang or exit. Its cached bytecode is deleted, too. Otherwise,
    Python would miss a second edit within the same second that keeps the file's size.

    :param report: called with a path and the file's hash. The hash is None if the import writes the file, which then
        doesn't count as code.
    """

    def __init__(self, report: Callable[[str, str | None], None]) -> None:
        self._report = report
        self._seen: set[str] = set()
        self._folders = {os.getcwd()} - {"/"}
        self._is_on = False

    def __enter__(self) -> None:
        self._is_on = True
        sys.addaudithook(self._audit)
        sys.meta_path.append(self)

    def __exit__(self, *_: object) -> None:
        self._is_on = False
        sys.meta_path = [each for each in sys.meta_path if each is not self]

    def find_spec(self, name: str, path: Sequence[str] | None, target: object = None) -> None:
        """
        Report the paths at which a missing module may appear. Python calls this after all other finders have failed.
        """
        self._add_missing(name.rpartition(".")[2], path or sys.path)

    def _add_missing(self, name: str, places: Iterable[str]) -> None:
        for place in places:
            stem = os.path.abspath(os.path.join(place, *name.split(".")))
            if not is_platform_path(stem):
                self._add(f"{stem}.py")
                self._add(f"{stem}/__init__.py")

    def _audit(self, event: str, arguments: tuple[Any, ...]) -> None:
        if not self._is_on or event not in ("open", "os.rename") or isinstance(arguments[0], int):
            return
        path = os.path.abspath(os.fsdecode(arguments[0 if event == "open" else 1]))
        if not is_users_path(path) or os.path.isdir(path):
            return
        if event != "open" or arguments[2] & (os.O_WRONLY | os.O_RDWR):
            self._seen.add(path)
            self._report(path, None)
        elif path.endswith(".pyc"):
            with contextlib.suppress(ValueError):
                self._add(source := importlib.util.source_from_cache(path))
                self._folders.add(os.path.dirname(source))
        elif path.endswith(".py") or is_below(path, self._folders):
            self._add(path)

    def _add(self, path: str, data: bytes | None = None) -> None:
        if path not in self._seen:
            self._seen.add(path)
            self._report(path, digest_of(path) if data is None else _hash(data))
            if path.endswith(".py"):
                with contextlib.suppress(OSError, ValueError):
                    os.unlink(importlib.util.cache_from_source(path))

    def add_source(self, source: Source) -> None:
        """
        Report more paths to watch: modules that are only imported later, and missing files that the code looks for.
        """
        files: list[Any] = [*source.modules.values(), *source.other_modules.values(), *source.files]
        for each in files:
            # A file in a zip archive can't be watched.
            if os.path.isdir(os.path.dirname(each.path)):
                self._add(each.path, each.data)
        roots = {directory_of(each.spec) for each in source.modules.values()}
        for name in source.absent:
            self._add_missing(name, roots)
        if (file_manifest := source.file_manifest) is not None:
            # Libraries such as pydantic list each directory on `sys.path`, in order to find their plugins.
            searched = {*map(os.path.abspath, sys.path)} - {os.path.dirname(each.path) for each in source.files}
            for path in (
                *(path for path in file_manifest.listings if path not in searched),
                *(path for path, mark in file_manifest.marks.items() if mark == MISSING),
            ):
                self._add(path)
