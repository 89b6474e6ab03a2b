"""The thread that writes to disk, so that the reactor doesn't wait for these writes if the disk is slow or hangs."""

from __future__ import annotations

from collections.abc import Callable
from queue import Empty, SimpleQueue
from threading import Thread
from time import monotonic
from typing import Any

from twisted.internet.defer import Deferred, execute, succeed
from twisted.internet.interfaces import IReactorFromThreads
from twisted.python.failure import Failure
from zope.interface import Interface, implementer

MAX_WAIT_S = 0.001
"""`IWriter.wait` blocks for at most this long. On a slower disk, waiting would save little of a write's time."""

_Job = tuple[Callable[..., Any], tuple[Any, ...], Callable[[], None] | None, Deferred[Any], float]
"""
A queued job: the function, its arguments, the `afterwards` callback, the Deferred of the result, and when `run` was
called.
"""


class IWriter(Interface):
    """Runs blocking jobs one at a time, in order, and asynchronously to the caller."""

    def run(job: Callable[..., Any], *args: Any, afterwards: Callable[[], None] | None = None) -> Deferred[Any]:
        """
        Call `job(*args)` when all earlier jobs are done.

        :param afterwards: called after the job's result was reported, and before the next job. Not called if the job
            failed. It must not raise.
        :return: a Deferred that fires with the job's result, or fails with its exception.
        """

    def wait() -> None:
        """
        If exactly one job is pending and is expected to finish within `MAX_WAIT_S`, block until then, and fire its
        Deferred.

        This is only an optimization, so an implementation may always return immediately.
        """

    def stop() -> Deferred[None]:
        """Finish all jobs. Don't call `run` after this. The Deferred never fails."""


@implementer(IWriter)
class InlineWriter:
    """An `IWriter` for command-line tools that runs each job immediately, and blocks until it is done."""

    def run(self, job: Callable[..., Any], *args: Any, afterwards: Callable[[], None] | None = None) -> Deferred[Any]:
        done: Deferred[Any] = execute(job, *args)
        if afterwards is not None:
            done.addCallback(lambda result: (afterwards(), result)[1])
        return done

    def wait(self) -> None:
        """Do nothing, since no job is ever pending."""

    def stop(self) -> Deferred[None]:
        return succeed(None)


@implementer(IWriter)
class WriterThread:
    """
    An `IWriter` that runs jobs in a dedicated thread.

    The thread starts with the first job, so the process may fork before that. The reactor's thread pool isn't suitable:
    a DNS lookup there could delay a write, and its jobs run in any order.

    :param max_wait_s: how long `wait` may block. Leave it 0 if the reactor also runs an embedding program.
    """

    def __init__(self, reactor: IReactorFromThreads, name: str = "txraft-writer", max_wait_s: float = 0.0) -> None:
        self._reactor = reactor
        self._name = name
        self._max_wait_s = max_wait_s
        self._jobs: SimpleQueue[_Job | None] = SimpleQueue()
        self._results: SimpleQueue[tuple[Deferred[Any], Any]] = SimpleQueue()
        self._thread: Thread | None = None
        self._pending = 0
        self._is_waiting = False
        self._was_quick = False  # Whether the last job was done within `max_wait_s`. The thread sets it.

    def run(self, job: Callable[..., Any], *args: Any, afterwards: Callable[[], None] | None = None) -> Deferred[Any]:
        done: Deferred[Any] = Deferred()
        self._pending += 1
        self._jobs.put((job, args, afterwards, done, monotonic()))
        if self._thread is None:
            self._start()
        return done

    def _start(self) -> None:
        # A daemon thread: a disk that never answers must not keep the process alive.
        thread = Thread(target=self._work, args=[self._jobs.get], name=self._name, daemon=True)
        try:
            thread.start()
        except RuntimeError:
            # Python 3.12 may refuse new threads during shutdown. Run the jobs on the reactor; the next job tries again.
            self._reactor.callFromThread(self._work, self._take_without_thread)
        else:
            self._thread = thread

    def _take_without_thread(self) -> _Job | None:
        return self._jobs.get() if self._thread is None and not self._jobs.empty() else None

    def wait(self) -> None:
        """
        Block briefly for a single pending job, see `IWriter.wait`. This avoids a reactor wake-up and GIL contention.
        """
        if self._pending != 1 or not self._was_quick:
            return
        # The thread sets `_was_quick` again when the job is done. So a job that hangs is waited for only once.
        self._was_quick, self._is_waiting = False, True
        try:
            done, result = self._results.get(timeout=self._max_wait_s)
        except Empty:
            self._is_waiting = False
            # A result that arrived just now didn't wake the reactor, so report it here.
            self._report()
        else:
            self._was_quick, self._is_waiting = True, False
            self._pending -= 1
            done.callback(result)

    def _report(self) -> None:
        """Fire the Deferred of the oldest result, unless `wait` has done so."""
        if not self._results.empty():
            done, result = self._results.get()
            self._pending -= 1
            done.callback(result)  # A Failure calls the errbacks.

    def _work(self, take: Callable[[], _Job | None]) -> None:
        while (taken := take()) is not None:
            job, args, afterwards, done, began = taken
            try:
                result = job(*args)
            except Exception:
                result, afterwards = Failure(), None
            self._was_quick = monotonic() - began < self._max_wait_s
            self._results.put((done, result))
            # Check the flag only after the `put`. Otherwise, `wait` could time out in between, and the result would
            # never be reported.
            if not self._is_waiting:
                try:
                    self._reactor.callFromThread(self._report)
                except RuntimeError:
                    # An embedded server has stopped during this job, and its program has closed the asyncio loop.
                    return
            if afterwards is not None:
                afterwards()
            # Don't keep a large chunk in memory until the next job.
            del taken, job, args, done, result

    def stop(self) -> Deferred[None]:
        if self._thread is None and not self._pending:
            return succeed(None)
        stopped: Deferred[Any] = self.run(self._jobs.put, None)
        return stopped.addBoth(lambda _: self._join())

    def _join(self) -> None:
        if self._thread is not None:
            self._thread.join()
            self._thread = None
