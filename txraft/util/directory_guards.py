"""Stops this process from touching a server's files after its data directory has been replaced by a different one."""

from __future__ import annotations

from collections.abc import Callable

guards: list[Callable[[str], None]] = []
"""
One check per running server, which raises `OSError` for a path in a replaced directory. See
`txraft.storage.replacement`.
"""


def require_original(path: str) -> None:
    """
    Check that `path` isn't in a replaced directory. Call this before opening, creating, renaming or deleting a file.

    :raises OSError: the path now leads into a different directory than the one that its server was using.
    """
    for guard in [*guards]:
        guard(path)
