"""Saves the work of Python's garbage collector on txraft's own modules, which stay until the process ends."""

from __future__ import annotations

import contextlib
import gc
from collections.abc import Iterator


@contextlib.contextmanager
def without_collections() -> Iterator[None]:
    """
    Pause the collector during some imports. Otherwise it would visit each of their objects several times.

    Keep the user's code out of this block, since it may configure the collector itself.
    """
    was_enabled = gc.isenabled()
    gc.disable()
    try:
        yield
    finally:
        # This moves all objects to the oldest generation without a visit. What a program has frozen must stay frozen.
        if not gc.get_freeze_count():
            gc.freeze()
            gc.unfreeze()
        if was_enabled:
            gc.enable()


def keep_until_exit() -> int:
    """
    Hide all of today's objects from later collections, such as the slow ones at the exit. Return their number.

    Call this only in a process of txraft's own, and before it imports the user's code, which may rely on finalizers.
    """
    gc.freeze()
    return gc.get_freeze_count()


def release(count: int) -> None:
    """Undo the `keep_until_exit` that has returned `count`, unless the user's code has frozen further objects."""
    if gc.get_freeze_count() <= count:
        gc.unfreeze()
