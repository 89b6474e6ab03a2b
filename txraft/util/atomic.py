"""Replaces a file atomically, so that a reader or a crash finds either the old content or the new."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress


@contextmanager
def replacing(
    path: str,
    temporary: str,
    rename: Callable[[str, str], None] = os.replace,
    unlink: Callable[[str], None] = os.unlink,
) -> Iterator[None]:
    """
    Rename `temporary` to `path` once the block has written it. If the block or the rename fails, remove `temporary`.

    Nothing is synced here. For durability, sync the file inside the block, and its directory afterwards.
    Code that uses an `IFileSystem` passes its `rename` and `unlink`.
    """
    try:
        yield
        rename(temporary, path)
    except BaseException:
        # The original error is the one to report.
        with suppress(Exception):
            unlink(temporary)
        raise
