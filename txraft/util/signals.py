"""
Distinguishes an exception raised by a signal handler from a client's own I/O errors.

A handler can run in the middle of any code on the main thread. Programs use that for time limits, and raise
`TimeoutError`. That is an `OSError`, so a client would mistake it for a lost connection, and carry on.

Python doesn't mark a handler's frame, and a handler may look like any function. So we recognize our own errors instead.
"""

from __future__ import annotations

from collections.abc import Callable
from traceback import walk_tb
from types import FrameType
from typing import TypeVar

T = TypeVar("T")

_CALLED = frozenset({"txraft", "inspect", "socket", "ssl", "gevent", "eventlet", "unittest"})
"""
The packages that a client calls, and whose errors it expects. `unittest` is for tests that inject errors with a mock.
"""


def raise_if_from_handler(error: BaseException, used: object = None) -> None:
    """
    Re-raise a caught exception if it seems to come from a signal handler, that is, from code the client didn't call.

    :param used: the socket or thread that failed. A handler can't know this object, so a frame that refers to it must
        be the program's patch of one of its methods. A network error may also pass through that patch's helpers.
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
    """Return whether the object `used` is one of the frame's local variables, or among its `*args`."""
    values = [*frame.f_locals.values()]
    return any(each is used for value in values for each in (value if type(value) is tuple else [value]))


def result_or(default: T, step: Callable[[], T]) -> T:
    """
    Return the result of `step`, which runs the program's own code, or `default` if it fails.

    A failed step is repeated, because its own errors recur. An exception that doesn't recur must have come from a
    signal handler, and is re-raised.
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
