"""The history of a run: all operations of clients, with their times and results, for `linearizability.check`."""

from __future__ import annotations

import heapq
from collections.abc import Callable

import attrs

Value = None | bool | int | bytes | tuple["Value", ...]
"""The type of an operation's argument or result."""


@attrs.frozen
class Operation:
    """
    One operation of a client on one key.

    An operation is open if its outcome is unknown: it may have taken effect at any time after its call, or never. Then
    `return_ns` and `result` are None. Operations that are known to have had no effect aren't part of a history.

    :ivar process: number of the client process. It runs one operation at a time, and none after an open one.
    """

    process: int
    key: bytes
    operation: str
    argument: Value
    result: Value
    call_ns: int
    return_ns: int | None

    def __attrs_post_init__(self) -> None:
        if (self.return_ns is None) != (self.result is None):
            raise ValueError(f"set both the result and the return time, or neither: {self}")
        if self.return_ns is not None and self.return_ns < self.call_ns:
            raise ValueError(f"the operation returns before its call: {self}")

    @property
    def is_open(self) -> bool:
        """Whether the outcome is unknown."""
        return self.return_ns is None

    def __str__(self) -> str:
        argument = "" if self.argument is None else repr(self.argument)
        outcome = "outcome unknown" if self.is_open else f"{self.result!r} at {self.return_ns}"
        return f"process {self.process} at {self.call_ns}: {self.operation}({argument}) -> {outcome}"


@attrs.define(eq=False)
class OpenOperation:
    """An operation in progress. Call `returned` or `refused` once. Without either, its outcome is unknown."""

    _recorder: HistoryRecorder
    _started: Operation

    def returned(self, result: Value) -> None:
        """Record the result, which must not be None."""
        if result is None:
            raise ValueError(f"a result must not be None: {self._started}")
        self._recorder._end(self._started, result)

    def refused(self) -> None:
        """Remove the operation from the history, because it had no effect."""
        self._recorder._end(self._started, None)


class HistoryRecorder:
    """
    Records the operations of all clients of a run.

    Each call gets the lowest free process number. A process whose call never returns isn't used again. All times are
    different, so the history keeps the order in which events were recorded.

    :param now_ns: returns the time in ns. It must not go backwards.
    """

    def __init__(self, now_ns: Callable[[], int]) -> None:
        self._now_ns = now_ns
        self._last_ns = -1
        self._operations: dict[int, Operation] = {}
        self._free: list[int] = []
        self._processes = 0

    def call(self, key: bytes, operation: str, argument: Value = None) -> OpenOperation:
        """Record the start of an operation, and return the `OpenOperation` with which to record its outcome."""
        if self._free:
            process = heapq.heappop(self._free)
        else:
            process, self._processes = self._processes, self._processes + 1
        started = Operation(process, key, operation, argument, None, self._tick(), None)
        self._operations[started.call_ns] = started
        return OpenOperation(self, started)

    def history(self) -> list[Operation]:
        """Return all operations so far, in the order of their calls. Those in progress are open."""
        return list(self._operations.values())

    def _end(self, started: Operation, result: Value) -> None:
        """Record an operation's result. None removes the operation."""
        if self._operations.get(started.call_ns) is not started:
            raise ValueError(f"this operation has already ended: {started}")
        heapq.heappush(self._free, started.process)
        if result is None:
            del self._operations[started.call_ns]
        else:
            self._operations[started.call_ns] = attrs.evolve(started, result=result, return_ns=self._tick())

    def _tick(self) -> int:
        self._last_ns = max(self._last_ns + 1, self._now_ns())
        return self._last_ns
