"""How the outcome of a request reaches its caller. Pending `proposals` and `reads` each have a waiter."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Protocol

from twisted.internet.defer import Deferred
from twisted.logger import Logger

from txraft.util.presence import Presence

_log = Logger()


class Waiter(Protocol):
    """Gets the outcome of one request, once. A Deferred is a waiter, but a front end's own object is quicker."""

    def callback(self, result: Any, /) -> None: ...

    def errback(self, error: Exception, /) -> None: ...


class PortWaiter:
    """
    The base class for the `Waiter` objects of txraft's own client ports. It declares a waiter's optional members.

    For other waiters the node assumes these defaults. `with_presence` lets a Deferred tell whether its caller waits.
    """

    __slots__ = ()

    txraft_only_replies = False
    """Whether it has one query, and a quick `callback` that takes errors, too. Such queries run in groups."""

    txraft_query: Callable[[bytes], object] | None = None
    """Evaluates its queries in place of the state machine's `query`. See `Watches.shared_query`."""

    @property
    def txraft_is_alone(self) -> bool:
        """Whether no other connection has a request in this turn, so that a lease may answer this query at once."""
        return False

    def txraft_release(self) -> None:
        """Let the port admit other requests, since this one needs no more time of this process."""

    def txraft_presence(self) -> Presence:
        """Return whether the caller still waits, so that a slow query can end early. Ask through `presence_of`."""
        return Presence.WAITING


class SharedRead(Deferred[Any], PortWaiter):
    """The Deferred of the read with which a watch begins. It shares the run of its query with other watches."""

    def __init__(self, query: Callable[[bytes], object]) -> None:
        super().__init__()
        self.txraft_query = query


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
