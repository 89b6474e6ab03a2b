"""
Tells the exception of a signal's handler from a client's own errors.

A handler runs in the middle of any code of the main thread. Programs use that for a time limit, and raise
`TimeoutError`. That is an `OSError`, so a client would take it for a lost connection, and go on.

Python doesn't mark a handler's frame, and a handler may look like any function. So we recognize our own errors instead.
"""

from __future__ import annotations

from collections.abc import Callable
from traceback import walk_tb
from typing import TypeVar

T = TypeVar("T")

_CALLED = frozenset({"txraft", "inspect", "socket", "ssl", "gevent", "eventlet"})
"""The packages whose code a client calls, and whose errors it expects."""


def raise_if_from_handler(error: BaseException, *used: object) -> None:
    """
    Raise a caught exception again if it has passed through code that the client didn't call.

    :param used: the socket or thread that has failed. A handler can't know it, so a function that has it is its
        method, or the program's patch of that method.
    """
    for frame, _ in walk_tb(error.__traceback__):
        is_called = str(frame.f_globals.get("__name__")).partition(".")[0] in _CALLED
        if not is_called and {*map(id, used)}.isdisjoint(map(id, [*frame.f_locals.values()])):
            raise error


def result_or(default: T, step: Callable[[], T]) -> T:
    """
    Return the result of a step that runs the program's own code, or `default` if it fails.

    The step's own error comes again when it is repeated. Any other exception is a handler's, and is raised.
    """
    errors: dict[type, Exception] = {}
    while True:
        try:
            default = step()
            break
        except Exception as error:
            if errors.pop(type(error), None) is not None:
                break
            errors[type(error)] = error
    if errors:
        raise errors.popitem()[1]
    return default
