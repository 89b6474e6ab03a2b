"""Lets a write that meets a full disk take the space of files that are only nice to have."""

from __future__ import annotations

import errno
from collections.abc import Callable
from typing import Any, TypeVar

T = TypeVar("T")

FULL = (errno.ENOSPC, errno.EDQUOT)
"""The errors that deleting files can cure."""

givers: dict[str, Callable[[str], bool]] = {}
"""By directory: a function that gets this directory, deletes some files on its disk, and returns whether it had any."""


def with_space(directory: str, write: Callable[..., T], *arguments: Any) -> T:
    """Return `write(*arguments)`. Repeat it while the disk is full and files give way."""
    while give_way := givers.get(directory):
        try:
            return write(*arguments)
        except OSError as error:
            if error.errno not in FULL:
                raise
        if not give_way(directory):
            # One more attempt, since another thread may just have deleted the last files.
            break
    return write(*arguments)
