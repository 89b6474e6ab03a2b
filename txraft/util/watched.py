"""Notices that files have changed, such as a renewed certificate."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import Generic, TypeVar

T = TypeVar("T")


def stamp(paths: Iterable[str]) -> list[object]:
    """Return a value that changes whenever one of the files changes, or a symbolic link points to a different file."""
    stamps: list[object] = []
    for path in paths:
        try:
            found = os.stat(path)
        except FileNotFoundError:
            stamps.append(None)
        else:
            stamps.append((found.st_dev, found.st_ino, found.st_size, found.st_mtime_ns, found.st_ctime_ns))
    return stamps


class Watched(Generic[T]):
    """
    A value that is loaded from files, and reloaded when they change.

    :param paths: returns the paths of the files.
    :param read: loads the value, and raises `ValueError` if the files can't be used.
    :raises ValueError: the initial load fails.
    """

    def __init__(self, paths: Callable[[], Iterable[str]], read: Callable[[], T]) -> None:
        self._paths, self._read = paths, read
        self._stamp: list[object] = []
        with suppress(OSError):
            self._stamp = stamp(paths())
        self._value = read()

    def current(self) -> T:
        """
        Return the value, reloading it if the files have changed. Keep the old value if they are unusable, as in
        mid-copy.
        """
        with suppress(OSError, ValueError):
            now = stamp(self._paths())
            if now != self._stamp:
                self._value, self._stamp = self._read(), now
        return self._value
