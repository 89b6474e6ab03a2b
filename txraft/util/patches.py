"""Interpreter-wide patches that can be undone, since a program may keep running after its servers have stopped."""

from __future__ import annotations

import contextlib
import threading
import warnings
from collections.abc import Callable, Iterator

Undo = Callable[[], None]


class SharedPatch:
    """
    A decorator that turns a generator into a reference-counted patch, which several servers can share.

    The generator installs the patch, yields, and removes it. Calling the decorated object returns an idempotent
    function that releases the patch. The first call with given arguments installs the patch, and the last release
    removes it, so servers may stop in any order.
    """

    def __init__(self, patch: Callable[..., Iterator[None]]) -> None:
        self._patch = patch
        self._installed: dict[object, tuple[Iterator[None], set[Undo]]] = {}
        self._lock = threading.RLock()

    def __call__(self, *arguments: object) -> Undo:
        def release() -> None:
            with self._lock:
                if holders == {release}:
                    del self._installed[arguments]
                    next(steps, None)
                holders.discard(release)

        with self._lock:
            steps, holders = self._installed.get(arguments) or (self._patch(*arguments), set())
            if not holders:
                next(steps)
                self._installed[arguments] = steps, holders
            holders.add(release)
        return release


def nothing_to_undo() -> None:
    """Do nothing. This serves as the `Undo` function for a patch that wasn't installed."""


@contextlib.contextmanager
def without_warnings() -> Iterator[None]:
    """
    Ignore all warnings in a block. `catch_warnings` isn't thread-safe, and could leave its filter installed forever.
    """
    filters: list[object] = vars(warnings)["filters"]
    filters.insert(0, rule := ("ignore", None, Warning, None, 0))
    try:
        yield
    finally:
        with contextlib.suppress(ValueError):
            filters.remove(rule)
