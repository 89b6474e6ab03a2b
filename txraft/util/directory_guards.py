"""Keeps all code in this process out of a server's directory once a different directory has taken its path."""

from __future__ import annotations

from collections.abc import Callable

guards: list[Callable[[str], None]] = []
"""One function for each running server. See `txraft.storage.replacement`."""


def require_original(path: str) -> None:
    """
    Call this before opening, creating, renaming or deleting a server's file.

    :raises OSError: the path now leads into a different directory.
    """
    for guard in [*guards]:
        guard(path)
