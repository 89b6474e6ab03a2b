"""
Detects a spinning server: one that keeps working while no simulated time passes, so no deadline could end the run.

Most spins consist of many calls, such as a timer that reschedules itself, or messages and writes that trigger each
other. `CallCounter` fails the run for these. An endless loop within one call can be detected only in real time, so
`ending_long_calls` imposes a limit that no legitimate call reaches on any host.
"""

from __future__ import annotations

import contextlib
import signal
import threading
import time
import traceback
from collections import Counter
from collections.abc import Callable, Iterator
from functools import partial
from math import inf
from types import FrameType
from typing import TYPE_CHECKING

from txraft.core.errors import InvariantBroken

if TYPE_CHECKING:
    from txraft.testing.world.cluster import Cluster

MOMENT_S = 0.001
"""The window of simulated time in which calls are counted. It isn't zero, since a spin may involve tiny delays."""

SAMPLE = 1000
"""How many further calls are recorded once the limit is exceeded, to show what the server is doing."""

LONG_CALL_S = 30.0
"""The CPU time limit for one event, in seconds. A process that is waiting in a debugger uses none."""


SHOWN_FRAMES = 8


class EndlessCall(InvariantBroken):
    """One event has exceeded `LONG_CALL_S`."""


class CallCounter:
    """
    Counts the timers, messages and completed writes of one server process, to detect spinning.

    :param limit: the maximum number of calls within `MOMENT_S`.
    :param excuses_clients: whether a server may exceed the limit as long as requests are being answered. A single
        server answers without delay, so a test that sends a new request after each answer needs no simulated time at
        all.
    """

    def __init__(self, cluster: Cluster, server_id: str, limit: int, excuses_clients: bool) -> None:
        self._cluster = cluster
        self._clock = cluster.clock
        self._server_id = server_id
        self._limit = limit
        self._excuses_clients = excuses_clients
        self._moment_end = -inf
        self._count = 0
        # What happens during the sample.
        self._calls: Counter[str] = Counter()
        self._sent_before: Counter[str] = Counter()
        self._answers_before = 0

    def count(self, call: Callable[..., object]) -> None:
        """
        Count one call made by the server.

        :raises InvariantBroken: the server is spinning. The run ends even if the server catches this.
        """
        if self._clock.now > self._moment_end:
            self._moment_end = self._clock.now + MOMENT_S
            self._count = 0
        self._count += 1
        if self._count > self._limit:
            self._sample(call)

    def _sample(self, call: Callable[..., object]) -> None:
        if self._count == self._limit + 1:
            self._calls.clear()
            self._sent_before = self._sent()
            self._answers_before = self._answers()
        self._calls[_name_of(call)] += 1
        if self._count < self._limit + SAMPLE:
            return
        if self._excuses_clients and self._answers() != self._answers_before:
            self._count = 0
            return
        with self._cluster.record.judging():
            raise InvariantBroken(
                f"a server spins while no time passes: {self._server_id} made {self._count:,} calls at "
                f"{self._clock.now:.3f} s\n  its last {SAMPLE:,} calls: {_most_common(self._calls)}\n"
                f"  it sent meanwhile: {_most_common(self._sent() - self._sent_before)}"
            )

    def _sent(self) -> Counter[str]:
        frames = self._cluster.network.frames.items()
        return Counter({f"{kind} to {to}": count for (sender, to, kind), count in frames if sender == self._server_id})

    def _answers(self) -> int:
        return sum(node.meters.applied.count + node.meters.reads.count for node in self._cluster.running())


def _name_of(call: Callable[..., object]) -> str:
    while isinstance(call, partial):
        call = call.func
    return getattr(call, "__qualname__", type(call).__qualname__)


def _most_common(counts: Counter[str]) -> str:
    return ", ".join(f"{name} ({count:,})" for name, count in counts.most_common(4)) or "nothing"


@contextlib.contextmanager
def ending_long_calls(cluster: Cluster) -> Iterator[None]:
    """
    Fail the run if one event in this block takes `LONG_CALL_S`.

    This needs a signal, so it does nothing on Windows, or outside of the main thread.
    """
    if not hasattr(signal, "setitimer") or threading.current_thread() is not threading.main_thread():
        yield
        return
    seen = cluster.events
    seen_at = time.thread_time()

    def look(_: int, frame: FrameType | None) -> None:
        nonlocal seen, seen_at
        if cluster.events != seen:
            seen = cluster.events
            seen_at = time.thread_time()
        elif time.thread_time() >= seen_at + LONG_CALL_S:
            stack = "".join(traceback.format_stack(frame, SHOWN_FRAMES)).rstrip()
            with cluster.record.judging():
                raise EndlessCall(f"one call never ends: it has taken {LONG_CALL_S:g} s so far, and is here:\n{stack}")

    handler = signal.signal(signal.SIGVTALRM, look)
    timer = signal.setitimer(signal.ITIMER_VIRTUAL, LONG_CALL_S / 10, LONG_CALL_S / 10)
    try:
        yield
    finally:
        signal.setitimer(signal.ITIMER_VIRTUAL, *timer)
        signal.signal(signal.SIGVTALRM, handler)
