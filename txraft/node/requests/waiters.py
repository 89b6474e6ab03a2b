"""How the outcome of a request reaches its caller. Pending `proposals` and `reads` each have a waiter."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Protocol

from twisted.internet.defer import Deferred
from twisted.logger import Logger

_log = Logger()


class Waiter(Protocol):
    """Gets the outcome of one request, once. A Deferred is a waiter, but a front end's own object is quicker."""

    def callback(self, result: Any, /) -> None: ...

    def errback(self, error: Exception, /) -> None: ...


def tell(method: Callable[[Any], None], outcome: object) -> None:
    """
    Call a method of a waiter, and log any exception. It must not stop the server or the delivery of other answers.
    """
    try:
        method(outcome)
    except Exception:
        _log.failure("cannot deliver an answer")


class OnlyHere(Deferred[Any]):
    """The Deferred of a request that fails with `NotLeader` if another server leads."""
