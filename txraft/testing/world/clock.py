"""Simulated time. `SimulatedClock` runs one event at a time, and `ProcessClock` is one process's view of it."""

from __future__ import annotations

import heapq
import math
from collections.abc import Callable, Mapping, Sequence
from functools import partial

from twisted.internet.base import DelayedCall
from twisted.internet.interfaces import IReactorTime
from zope.interface import implementer


def _was_cancelled(call: DelayedCall) -> None:
    """Do nothing. A cancelled call stays in the queue until its time comes."""


@implementer(IReactorTime)
class SimulatedClock:
    """
    An `IReactorTime` whose time only moves in `run_next`. Calls for the same time run in the order of `callLater`.
    """

    def __init__(self) -> None:
        self.now = 0.0
        self._running: DelayedCall | None = None
        self._queue: list[tuple[float, int, DelayedCall]] = []
        self._made = 0
        self._hooks = (_was_cancelled, self._push, self.seconds)

    def seconds(self) -> float:
        return self.now

    def callLater(self, delay: float, callable: Callable[..., object], *args: object, **kw: object) -> DelayedCall:
        return self.schedule(delay, callable, args, kw)

    def schedule(
        self, delay: float, callable: Callable[..., object], args: Sequence[object], kw: dict[str, object]
    ) -> DelayedCall:
        """Like `callLater`, but faster, because the arguments are passed as a sequence and a dict."""
        when, (cancel, reset, seconds) = self.now + delay, self._hooks
        call = DelayedCall(when, callable, args, kw, cancel, reset, seconds)
        self._made += 1
        heapq.heappush(self._queue, (when, self._made, call))
        return call

    def getDelayedCalls(self) -> list[DelayedCall]:
        return [call for _, _, call in sorted(self._queue, key=lambda item: item[:2]) if call.active()]

    def _push(self, call: DelayedCall) -> None:
        self._made += 1
        heapq.heappush(self._queue, (call.time + call.delayed_time, self._made, call))

    def run_next(self, end: float = math.inf) -> bool:
        """Run the next event, and move the time to it. Return False if there is none up to the time `end`."""
        queue = self._queue
        while queue:
            when, _, call = queue[0]
            # This is `active()` and `getTime()`, but faster, because it runs for every event.
            is_active, due = not (call.cancelled or call.called), call.time + call.delayed_time
            if is_active and due == when:
                if when > end:
                    return False
                heapq.heappop(queue)
                if when > self.now:
                    self.now = when
                call.called = 1
                self._running = call
                call.func(*call.args, **call.kw)
                return True
            heapq.heappop(queue)
            # A postponed call is requeued only now. A call that was moved earlier already has a second queue entry.
            if is_active and due > when:
                self._push(call)
        return False

    def hold_running(self) -> Callable[[], None]:
        """
        Mark the running timer as active again, so it can be cancelled or reset. Return a function that runs it later.
        """
        assert self._running is not None
        self._running.called = 0
        return partial(self._release, self._running)

    def _release(self, call: DelayedCall) -> None:
        if not call.active():
            return
        if call.getTime() > self.now:
            self._push(call)
            return
        call.called = 1
        self._running = call
        call.func(*call.args, **call.kw)


@implementer(IReactorTime)
class ProcessClock:
    """
    The clock of one process. It can run faster or slower, and the process can be paused.

    Calls that are due during a pause run after it, in the order in which they were due. As in a reactor, a timer can
    be cancelled until it has run. Calls of a dead process never run.
    """

    def __init__(
        self,
        clock: SimulatedClock,
        rate: float = 1.0,
        on_run: Callable[[Callable[..., object]], object] = lambda call: None,
    ) -> None:
        """
        :param rate: seconds of this clock for each second of the simulation.
        :param on_run: called with each function that the process is about to run.
        """
        self._clock = clock
        self._on_run = on_run
        self.rate = rate
        self.is_alive = True
        self._is_stopped = False
        self._is_busy = False
        self.timers = 0
        """Number of timers that have run."""
        self.late_s = 0.0
        """The extra delay of timers in seconds, as on a busy host. Timers with a delay of 0 are never late."""
        self._busy_until = 0.0
        self._held: list[Callable[[], object]] = []
        self.is_catching_up = False
        """Whether the current call was held back by a pause, and is running late."""

    def seconds(self) -> float:
        # Without `max`, because this runs several times in every event.
        now, busy_until = self._clock.now, self._busy_until
        return (now if now >= busy_until else busy_until) * self.rate

    @property
    def turn(self) -> float:
        """
        The simulation time at which the current event started. Unlike `seconds`, it excludes the event's duration.
        """
        return self._clock.seconds()

    def callLater(self, delay: float, callable: Callable[..., object], *args: object, **kw: object) -> DelayedCall:
        late_s = self.late_s if delay else 0.0
        return self._clock.schedule(delay / self.rate + late_s, self._run, (callable, args, kw), {})

    def _run(self, call: Callable[..., object], args: Sequence[object], kw: Mapping[str, object]) -> None:
        """Run a timer now, or after a pause."""
        if self._is_stopped or self._is_busy:
            self._held.append(self._clock.hold_running())
        elif self.is_alive:
            self._on_run(call)
            self.timers += 1
            call(*args, **kw)

    def getDelayedCalls(self) -> list[DelayedCall]:
        return self._clock.getDelayedCalls()

    @property
    def is_paused(self) -> bool:
        """Whether the process can't run anything now, because it is paused or busy with a slow call."""
        return self._is_stopped or self._is_busy

    @property
    def busy_seconds(self) -> float:
        """Time until the current call ends, in simulation time."""
        return max(0.0, self._busy_until - self._clock.seconds())

    def when_awake(self, call: Callable[[], object]) -> None:
        """Run a call now, or after a pause. A dead process never runs it."""
        if self.is_paused:
            self._held.append(call)
        elif self.is_alive:
            self._on_run(call)
            call()

    def pause(self) -> None:
        self._is_stopped = True

    def resume(self) -> None:
        self._is_stopped = False
        self._run_held()

    def _run_held(self) -> None:
        if not self.is_paused:
            held, self._held = self._held, []
            for call in held:
                self._clock.callLater(0, self._catch_up, call)

    def _catch_up(self, call: Callable[[], object]) -> None:
        self.is_catching_up = True
        try:
            self.when_awake(call)
        finally:
            self.is_catching_up = False

    def be_busy(self, seconds: float) -> None:
        """Make the current call take `seconds`. The process's clock jumps ahead, and nothing else runs until then."""
        if not self._is_busy:
            self._is_busy = True
            self._busy_until = self._clock.seconds()
            self._clock.callLater(seconds, self._end_busy)
        self._busy_until += seconds

    def _end_busy(self) -> None:
        if self.busy_seconds:
            self._clock.callLater(self.busy_seconds, self._end_busy)
        else:
            self._is_busy = False
            self._run_held()

    def die(self) -> None:
        self.is_alive = False
        self._held.clear()
