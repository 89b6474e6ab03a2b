"""
Tells the exception of a signal's handler from a client's own errors.

A handler runs in the middle of any code of the main thread. Programs use that for a time limit, and raise
`TimeoutError`. That is an `OSError`, so a client would take it for a lost connection, and go on.

Python doesn't mark a handler's frame, and a handler may look like any function. So we recognize our own errors instead.
"""

from __future__ import annotations

from collections.abc import Callable
from traceback import walk_tb
from types import FrameType
from typing import TypeVar

T = TypeVar("T")

_CALLED = frozenset({"txraft", "inspect", "socket", "ssl", "gevent", "eventlet", "unittest"})
"""The packages whose code a client calls, and whose errors it expects. A program's test may inject one by a mock."""


def raise_if_from_handler(error: BaseException, used: object = None) -> None:
    """
    Raise a caught exception again if it has passed through code that the client didn't call.

    :param used: the socket or thread that has failed. A handler can't know it, so a function that has it is the
        program's patch of its method. An error of the network may also pass through that patch's helpers.
    """
    frames = [frame for frame, _ in walk_tb(error.__traceback__)]
    are_patches = [
        used is not None and _has(frame, used)
        for frame in frames
        if str(frame.f_globals.get("__name__")).partition(".")[0] not in _CALLED
    ]
    is_of_network = isinstance(error, ConnectionError | BlockingIOError) or type(error).__module__ == "ssl"
    if not (all(are_patches) or (any(are_patches) and is_of_network and getattr(error, "errno", None))):
        raise error


def _has(frame: FrameType, used: object) -> bool:
    """Return whether an object is one of a function's variables, or among its `*args`."""
    values = [*frame.f_locals.values()]
    return any(each is used for value in values for each in (value if type(value) is tuple else [value]))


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
