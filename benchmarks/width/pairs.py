"""Defines a row of the table, and measures the CPU time of its operation and its baseline."""

from __future__ import annotations

import contextlib
import gc
import resource
import time
from collections.abc import Callable, Iterator, Sequence
from typing import Protocol

import attrs
import psutil


class HasPid(Protocol):
    @property
    def pid(self) -> int: ...


def _cpu_s_of(process: HasPid) -> float:
    """Return the CPU time of a process and its children so far."""
    # This is Linux's clock for a process. It counts nanoseconds, whereas /proc counts hundredths of a second.
    seconds = time.clock_gettime(~process.pid << 3 | 2)
    parent = psutil.Process(process.pid)
    seconds += sum(parent.cpu_times()[2:4])
    for child in parent.children():
        with contextlib.suppress(psutil.NoSuchProcess):
            seconds += sum(child.cpu_times()[:4])
    return float(seconds)


def _own_cpu_s() -> float:
    """Return the CPU time of this process and of its children that have ended."""
    return time.process_time() + sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2])


@attrs.frozen
class Side:
    """An operation or its baseline. `helpers` are the other processes that work for it, such as servers."""

    run: Callable[[], object]
    helpers: Sequence[HasPid] = ()

    def cpu_s(self, seconds: float) -> float:
        """Repeat the operation for about this long, and return the CPU time of one run."""
        # Otherwise a full collection of both sides' test data would count for whichever side is running.
        gc.freeze()
        helpers_s, own_s = sum(map(_cpu_s_of, self.helpers)), _own_cpu_s()
        runs, deadline = 0, time.monotonic() + seconds
        while not runs or time.monotonic() < deadline:
            self.run()
            runs += 1
        return (_own_cpu_s() - own_s + sum(map(_cpu_s_of, self.helpers)) - helpers_s) / runs


Pairs = Iterator[tuple[Side, Side]]


@attrs.frozen
class Row:
    """
    :ivar size: the usual value of n, which `operation` mentions.
    :ivar pairs: yields the operation and its baseline for each of the given sizes, which increase. Each pair is
        measured before the generator resumes.
    """

    name: str
    operation: str
    baseline: str
    size: int
    pairs: Callable[[Sequence[int]], Pairs]
