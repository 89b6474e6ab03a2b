"""Notices that files have changed, such as a renewed certificate."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import Generic, TypeVar

T = TypeVar("T")


def stamp(paths: Iterable[str]) -> list[object]:
    """Return a value that changes if one of the files does, or if a symbolic link leads to another file."""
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
    What `read` makes of some files. It raises `ValueError` if they can't be used.

    :param paths: returns the paths of the files.
    :raises ValueError: they can't be used now.
    """

    def __init__(self, paths: Callable[[], Iterable[str]], read: Callable[[], T]) -> None:
        self._paths, self._read = paths, read
        self._stamp: list[object] = []
        with suppress(OSError):
            self._stamp = stamp(paths())
        self._value = read()

    def current(self) -> T:
        """Return the value of the newest files that could be used. While they are being copied, they may not fit."""
        with suppress(OSError, ValueError):
            now = stamp(self._paths())
            if now != self._stamp:
                self._value, self._stamp = self._read(), now
        return self._value
