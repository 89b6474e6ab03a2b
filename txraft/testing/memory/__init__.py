"""
`InMemory`: a replacement for a cluster in a program's tests.

It runs the real replica and the real helpers, but without a log. The test controls the cluster's clock.
"""

from __future__ import annotations

import copy
import datetime as dt
from typing import Any, Generic, TypeVar, cast

from txraft.client.blocking import proxy_for
from txraft.parts import Jobs
from txraft.source_check.check import require_safe
from txraft.testing.memory.clients import Client, Server, Shared
from txraft.testing.memory.replica import Replica
from txraft.typed.model.machine import EPOCH, Machine, PartName, is_machine
from txraft.typed.values.generics import class_of

M = TypeVar("M", bound=Machine)
T = TypeVar("T")

_MS = dt.timedelta(milliseconds=1)
_YEAR_MS = dt.timedelta(days=365) // _MS
"""The longest time span that one lease renewal covers, so `pass_time` advances in steps of this size."""


class InMemory(Generic[M]):
    """
    Stands in for a cluster in the tests of your program. It needs no sockets and no files, and its clock stands still.

        cluster = InMemory(Shop)
        shop = cluster.connect()
        shop.order("tea")
        cluster.pass_time(timedelta(hours=1))

    Arguments, results and exceptions are copied and checked as by a real client. Any thread may use this.

    :param machine: the class of the state machine.
    :param now: the time of day at the start, with a time zone. None: the real one.
    :param workers_wait: whether a worker's loop waits for further jobs, as in production. Otherwise it ends when no job
        is due.
    :raises TypeError: a server would refuse the class's declarations.
    :raises txraft.errors.UnsafeCode: a server would refuse its source.
    """

    def __init__(self, machine: type[M], *, now: dt.datetime | None = None, workers_wait: bool = False) -> None:
        if not is_machine(machine):
            raise TypeError(f"{machine!r} is not a txraft.Machine subclass; pass the class, as in InMemory(Bank)")
        now = dt.datetime.now(dt.UTC) if now is None else now
        if not isinstance(now, dt.datetime) or now.utcoffset() is None or now < EPOCH:
            raise ValueError(f"now={now!r} must be a datetime with a time zone, not before 1970; use `tzinfo=UTC`")
        self._kind = machine
        self._replica = Replica(machine, (now - EPOCH) // _MS)
        require_safe(self._replica.typed)
        self._shared = Shared(self._replica, ends_idle_workers=not workers_wait)

    @property
    def machine(self) -> M:
        """The server's actual state machine object, not a copy. Use it to inspect state that no query returns."""
        return cast(M, self._replica.typed.machine)

    def connect(self, *arguments: object, **settings: object) -> M:
        """
        Return a new client, like `txraft.client.connect`. It accepts the same arguments, but none is required.

        :raises TypeError: the arguments name a different state machine class.
        """
        self._require_same(*arguments, *settings.values())
        return proxy_for(self._kind, Client(self._shared))

    def serve(self, *arguments: object, **settings: object) -> Any:
        """
        Return a stand-in for `txraft.serve` or `AsyncClient`. It accepts their arguments, but none is required.

        The stand-in has no `node`. The state outlives its `async with`, as it would in a data directory.

        :raises TypeError: the arguments name a different state machine class.
        """
        self._require_same(*arguments, *settings.values())
        return Server(self._shared, self._kind)

    def pass_time(self, duration: dt.timedelta) -> None:
        """
        Advance the cluster's clock, in whole milliseconds. Each timer fires at its scheduled time along the way.

        Clients keep renewing the locks and jobs that they hold. Their other calls wait until the time has passed.

        :raises RuntimeError: `wake`, `wake_at` or an `on_leader` method has raised an exception, or keeps asking to run
            again.
        """
        if not isinstance(duration, dt.timedelta):
            raise TypeError(f"{duration!r} is not a timedelta; pass one such as timedelta(seconds=30)")
        if duration < dt.timedelta():
            raise ValueError(f"the clock can't go back by {-duration}; pass a duration of 0 or more")
        left_ms = -(-duration // _MS)
        with self._shared.turn, self._replica.checking_variables():
            self._shared.give_back_prefetched()
            self._replica.advance(0)
            for passed_ms in range(0, left_ms, _YEAR_MS):
                self._pass(min(left_ms - passed_ms, _YEAR_MS))
            # This is where a lock's holder learns that a timer has taken its lock away.
            self._shared.renew_leases(dt.timedelta())

    def _pass(self, left_ms: int) -> None:
        renewed: set[object] = set()
        while left_ms:
            # Another thread may start renewing a lease that it acquired just before.
            if (leases := self._shared.leases()) - renewed:
                self._shared.renew_leases(left_ms * _MS)
                renewed = leases
            step_ms = min(left_ms, self._replica.until_timer_ms() or left_ms)
            self._replica.advance(step_ms)
            left_ms -= step_ms

    def queued(self, jobs: Jobs[T], queue: str | None = None) -> list[T]:
        """
        Return copies of the payloads of the jobs that are waiting for a worker or for their start time, oldest first.

        :param jobs: a part of the class, such as `Shop.mails`.
        :param queue: the queue's name, or None for all queues.
        """
        name: object = jobs
        is_own = isinstance(name, PartName) and issubclass(class_of(self._kind), name.txraft_owner)
        with self._replica.lock:
            part = self._replica.typed.parts.get(cast(PartName, name).txraft_path) if is_own else None
            if not isinstance(part, Jobs):
                raise TypeError(
                    f"{jobs!r} is not a Jobs part of {self._kind.__name__}; pass an attribute of the class, such as "
                    "Shop.mails, or Shop.reports.jobs for a Schedule"
                )
            return [copy.deepcopy(part._jobs[each].payload) for each in part._txraft_ids(queue, "waiting")]

    def _require_same(self, *arguments: Any) -> None:
        own = class_of(self._kind)
        for other in map(class_of, filter(is_machine, arguments)):
            if not issubclass(own, other):
                raise TypeError(f"this cluster runs {own.__name__}; make another InMemory for {other.__name__}")
