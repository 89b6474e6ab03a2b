"""
Tells the exception of a signal's handler from a client's own errors.

A handler runs in the middle of any code of the main thread. Programs use that for a time limit, and raise
`TimeoutError`. That is an `OSError`, so a client would take it for a lost connection, and go on.
"""

from __future__ import annotations

from itertools import pairwise
from traceback import walk_tb


def raise_if_from_handler(error: BaseException) -> None:
    """Raise a caught exception again if a signal's handler has raised it."""
    frames = [frame for frame, _ in walk_tb(error.__traceback__)]
    for interrupted, called in pairwise(frames):
        # Only a handler gets its caller's frame as an argument, perhaps among its `*args`.
        for value in [*called.f_locals.values()]:
            if value is interrupted or (type(value) is tuple and any(each is interrupted for each in value)):
                raise error
