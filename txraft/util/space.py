"""Retries a write on a full disk after deleting expendable files, such as the history."""

from __future__ import annotations

import errno
from collections.abc import Callable
from typing import Any, TypeVar

T = TypeVar("T")

FULL = (errno.ENOSPC, errno.EDQUOT)
"""The `errno` values that mean a full disk or quota, which deleting files can fix."""

space_freers: dict[str, Callable[[str], bool]] = {}
"""
Callbacks that free disk space, by directory.

Each is called with its directory, deletes some expendable files on that disk, and returns whether it found any.
"""


def with_space(directory: str, write: Callable[..., T], *arguments: Any) -> T:
    """Return `write(*arguments)`. If the disk is full, delete expendable files and retry, until none are left."""
    while release_space := space_freers.get(directory):
        try:
            return write(*arguments)
        except OSError as error:
            if error.errno not in FULL:
                raise
        if not release_space(directory):
            # One more attempt, since another thread may just have deleted the last files.
            break
    return write(*arguments)
