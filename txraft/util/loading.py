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


def keep_until_exit() -> None:
    """
    Spare a short command the search for cycles among its modules, which takes a fifth of its time when it exits.

    Call this before the user's code is imported, whose objects may need their finalizers.
    """
    gc.freeze()
