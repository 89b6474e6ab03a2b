"""
Suspends the watches of idle job workers and of clients waiting for a lock, until they are next in line.

Each of these clients watches a query with its own name, so they can't share an evaluation. Instead, a server asks the
state machine once per queue which clients are next, and evaluates only their watches. None of this is replicated, and
it changes no result.

The next worker in line may be dead. So while it doesn't react, the server wakes one more worker, then two more, then
four. Eventually each watch gets the latest answer, like any other watch.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable
from itertools import islice

import attrs
from twisted.internet.interfaces import IDelayedCall, IReactorTime

from txraft.machine_extras import Front

REACTION_S = 0.1
"""How long a woken client has to claim its job or lock, before the server wakes further clients."""


@attrs.define(eq=False)
class WaitQueue:
    """
    The suspended watches of the clients that are waiting for one job queue or lock, until they are next in line.

    :ivar wake: called with the key of a watch to resume. It must remove the watch from `sleepers`.
    :ivar index: the applied index at the last `check`.
    :ivar sleepers: the keys of the suspended watches, by client name.
    """

    front: Front
    clock: IReactorTime
    wake: Callable[[Hashable], None]
    index: int
    sleepers: dict[str, Hashable] = attrs.Factory(dict)
    # The clients that have been next in line since the timer was first set, but haven't reacted.
    _late: set[str] = attrs.Factory(set)
    _timer: IDelayedCall | None = None

    def check(self, substitutes: int = 0) -> None:
        """
        Wake the clients that are next in line for a job or the lock. For each client that was woken earlier but hasn't
        reacted, also wake `substitutes` other clients.
        """
        called, order = self.front(self.sleepers.keys())
        self._late &= called
        if not self._late:
            self._late = called
            substitutes = 0
            self.cancel_timer()
        if called and (substitutes or self._timer is None):
            self._timer = self.clock.callLater(REACTION_S, self.check, 2 * substitutes or 1)
        for name in sorted(self.sleepers.keys() & called):
            self.wake(self.sleepers[name])
        if substitutes:
            asleep = (name for name in (*order, *self.sleepers) if name in self.sleepers)
            for name in islice(asleep, substitutes * len(self._late)):
                self.wake(self.sleepers[name])

    def cancel_timer(self) -> None:
        if self._timer is not None and self._timer.active():
            self._timer.cancel()
        self._timer = None
