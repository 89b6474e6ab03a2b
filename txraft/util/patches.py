"""Changes of the whole interpreter that must be undone, since a program may go on after its servers have stopped."""

from __future__ import annotations

import contextlib
import threading
import warnings
from collections.abc import Callable, Iterator

Undo = Callable[[], None]


class SharedPatch:
    """
    Decorates a generator that installs a patch, yields, and removes it. Several servers can then share that patch.

    A call returns a function that releases the patch, and that does nothing the second time. The first call with these
    arguments installs the patch, and the last release removes it. So servers may stop in any order.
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
    """The `Undo` of a patch that isn't installed."""


@contextlib.contextmanager
def without_warnings() -> Iterator[None]:
    """Ignore all warnings in a block. If two threads use `catch_warnings`, the filter of one may stay for ever."""
    filters: list[object] = vars(warnings)["filters"]
    filters.insert(0, rule := ("ignore", None, Warning, None, 0))
    try:
        yield
    finally:
        with contextlib.suppress(ValueError):
            filters.remove(rule)
