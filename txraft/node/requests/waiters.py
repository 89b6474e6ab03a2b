"""Waiters: callback objects that deliver a request's outcome to its caller. Each pending proposal and read has one."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Protocol

from twisted.internet.defer import Deferred
from twisted.logger import Logger

from txraft.util.presence import Presence

_log = Logger()


class Waiter(Protocol):
    """Receives the outcome of one request, once. A Deferred is a waiter, but a front end's own object is faster."""

    def callback(self, result: Any, /) -> None: ...

    def errback(self, error: Exception, /) -> None: ...


class PortWaiter:
    """
    The base class for the `Waiter` objects of txraft's own client ports. It declares a waiter's optional members.

    For other waiters, the node assumes these defaults. `with_presence` lets a Deferred report whether its caller is
    still waiting.
    """

    __slots__ = ()

    txraft_only_replies = False
    """Whether this waiter has a single query, and a fast `callback` that also accepts errors, allowing batching."""

    txraft_query: Callable[[bytes], object] | None = None
    """If set, this evaluates the waiter's queries instead of the machine's `query`. See `Watches.shared_query`."""

    @property
    def txraft_is_alone(self) -> bool:
        """
        Whether no other connection has a request in this reactor turn, so a lease read may be answered immediately.
        """
        return False

    def txraft_release(self) -> None:
        """Release this request's admission budget, since it needs no more CPU time in this process."""

    def txraft_presence(self) -> Presence:
        """
        Return whether the caller is still waiting, so that a slow query can be cancelled. Call it via `presence_of`.
        """
        return Presence.WAITING


class SharedRead(Deferred[Any], PortWaiter):
    """
    The Deferred for a watch's initial read. Its query's evaluation is shared with other watches of the same query.
    """

    def __init__(self, query: Callable[[bytes], object]) -> None:
        super().__init__()
        self.txraft_query = query


def tell(method: Callable[[Any], None], outcome: object) -> None:
    """
    Pass `outcome` to a waiter's callback or errback, and log any exception that it raises.

    Such an exception must not stop the server or the delivery of other answers.
    """
    try:
        method(outcome)
    except Exception:
        _log.failure("cannot deliver an answer")


class OnlyHere(Deferred[Any]):
    """The Deferred of a request that must not be forwarded. It fails with `NotLeader` if another server leads."""
