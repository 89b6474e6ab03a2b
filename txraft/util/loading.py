"""Avoids garbage collection work on txraft's own modules, whose objects live until the process exits."""

from __future__ import annotations

import contextlib
import gc
from collections.abc import Iterator


@contextlib.contextmanager
def without_collections() -> Iterator[None]:
    """
    Pause the garbage collector while a block builds many objects, as imports do, or it would visit them repeatedly.

    Keep the user's code out of this block, since it may configure the collector itself.
    """
    was_enabled = gc.isenabled()
    gc.disable()
    try:
        yield
    finally:
        # This moves all objects to the oldest generation without visiting them. Skip it if the program has frozen
        # objects, which must stay frozen.
        if not gc.get_freeze_count():
            gc.freeze()
            gc.unfreeze()
        if was_enabled:
            gc.enable()


def keep_until_exit() -> int:
    """
    Freeze all existing objects, so that later collections, such as the slow ones at exit, skip them. Return their
    count.

    Call this only in txraft's own processes, and before importing the user's code, which may rely on finalizers.
    """
    gc.freeze()
    return gc.get_freeze_count()


def release(count: int) -> None:
    """Undo the `keep_until_exit` call that returned `count`, unless the user's code has frozen more objects since."""
    if gc.get_freeze_count() <= count:
        gc.unfreeze()
