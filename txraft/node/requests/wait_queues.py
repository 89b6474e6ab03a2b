"""
Lets the watches of idle workers, and of a lock's waiters, sleep until they are needed.

Each of these clients watches a query with its own name, so they can't share its runs. Instead, a server asks once for
the whole queue whose turn it is, and evaluates only their watches. None of this is replicated, and no result changes.

A worker whose turn has come may be dead. So while it doesn't react, the server wakes the next worker, then two more,
then four. In the end, each watch gets the last answer, as any other watch does.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable
from itertools import islice

import attrs
from twisted.internet.interfaces import IDelayedCall, IReactorTime

from txraft.machine_extras import Front

REACTION_S = 0.1
"""How long clients may take to use their turn, before the server wakes further ones."""


@attrs.define(eq=False)
class WaitQueue:
    """
    The watches of clients that wait for one job queue or lock. They sleep, unevaluated, until their turn comes.

    :ivar wake: takes the key of a watch, and must remove it from `sleepers`.
    :ivar index: the applied index at the last `check`.
    :ivar sleepers: the keys of the watches, by the names of their clients.
    """

    front: Front
    clock: IReactorTime
    wake: Callable[[Hashable], None]
    index: int
    sleepers: dict[str, Hashable] = attrs.Factory(dict)
    _late: set[str] = attrs.Factory(set)  # The clients that have had their turn since the timer was first set.
    _timer: IDelayedCall | None = None

    def check(self, substitutes: int = 0) -> None:
        """Wake the clients that are next for a job or the lock, and `substitutes` more for each that hasn't reacted."""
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
