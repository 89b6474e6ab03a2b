"""
Client-side lease handling, shared by locks and jobs.

One background thread renews all leases of a client, on a separate connection (`Keeper`). So the application may block
its thread, its event loop or its reactor while it holds a lease.
"""

from __future__ import annotations

import _thread
import asyncio
import contextlib
import logging
import os
import socket
import sys
import threading
import time
from collections.abc import Callable, Coroutine
from datetime import timedelta
from functools import partial
from typing import Any, Protocol, TypeVar

from txraft.client import Remote
from txraft.errors import AnswerNotKept, OutcomeUnknown, Refusal, SessionExpired, Unavailable

R = TypeVar("R")

TRUSTED_FRACTION = 0.9
"""A holder relies on its lease for this fraction of its duration. The rest allows for clock drift and cleanup."""
RENEW_FRACTION = 1 / 3
"""A holder renews its lease after this fraction of its duration."""
FRESH_FRACTION = 0.5
"""Work must not start after this fraction of a lease has passed, because too little time would be left to renew it."""

EARLY_RENEW_FRACTION = 1 / 50
"""A renewal may be sent early by this fraction of the lease, so that the renewals of many leases are batched."""

RETRY_S = 0.05
MAX_RETRY_S = 1.0
GOODBYE_S = 3.0
"""How long a client tries to release a lock or return a job. If it fails, the lease simply expires."""

TRANSIENT_ERRORS = (Unavailable, OutcomeUnknown, SessionExpired, AnswerNotKept)
"""Transient errors, after which retrying the same call may succeed."""

log = logging.getLogger("txraft.parts")


def clock() -> float:
    """Return a monotonic time in seconds that includes system suspend, if the platform has such a clock."""
    if not hasattr(time, "clock_gettime"):
        return time.monotonic()  # On Windows, this includes the time spent in suspend.
    return time.clock_gettime(getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC))


def process_name() -> str:
    """Return "host:pid", by which an operator can find this process."""
    return f"{socket.gethostname()[:200]}:{os.getpid()}"


class Lease:
    """
    The holder's local view of a lease.

    :ivar asked: the `clock` time at which the holder sent its last successful request. On the servers, the lease
        started after that.
    :ivar is_refused: whether the servers have reported that the lease has ended.
    :ivar is_lost: whether the holder of a lock has stopped relying on the lease. A late renewal doesn't change that.
    :ivar problem: the error of the last renewal attempt, if it got no answer.
    """

    def __init__(self, duration: timedelta, asked: float) -> None:
        self.seconds = duration.total_seconds()
        self.asked = asked
        self.is_refused = self.is_lost = False
        self.problem: Exception | None = None
        self._pid = os.getpid()
        self._renewals: _Renewals | None = None

    @property
    def is_inherited(self) -> bool:
        """
        Whether this is a copy in a forked child. The lease still belongs to the parent, which may end it at any time.
        """
        return self._pid != os.getpid()

    def until(self, share: float) -> float:
        """Return the seconds left until the fraction `share` of the lease has elapsed; 0 or less if it already has."""
        return 0.0 if self.is_refused or self.is_inherited else self.asked + share * self.seconds - clock()

    def extend(self, asked: float) -> None:
        """Record a successful renewal that was sent at the time `asked`."""
        self.asked = max(self.asked, asked)

    def stop(self) -> None:
        """Stop renewing this lease. Any thread may call this, and so may a signal handler."""
        if self._renewals is not None:
            self._renewals.stop()


class Timer(Protocol):
    """A cancellable timer, as returned by `Keeper.call_later`."""

    def cancel(self) -> None:
        """Cancel the scheduled call. Any thread may do this, at any time."""


class Keeper:
    """
    Renews all leases of one client in one process, in the client's background thread.

    Renewals are sent concurrently, so a slow one doesn't delay the others. Code that runs in this thread must not
    block; see `work_starter`. Any thread may call the methods.
    """

    def __init__(self, remote: Remote) -> None:
        self.remote = remote.twin()
        self.kept: dict[_Renewals, None] = {}
        self._background = remote._background()

    @staticmethod
    def of(remote: Remote) -> Keeper:
        """Return the keeper of the client that `remote` belongs to, creating it on first use."""
        background = remote._background()
        keeper: Keeper = background.keeper or Keeper(remote)
        background.keeper = keeper
        return keeper

    def keep(
        self, lease: Lease, command: Callable[..., bool], *arguments: object, on_lost: Callable[[], None] | None = None
    ) -> None:
        """
        Keep renewing a lease with `command`, until `lease.stop()` is called or the command returns False.

        :param on_lost: called once if a renewal is refused, or if none succeeds within the fraction `TRUSTED_FRACTION`
            of the lease. Renewals then stop. With None, keep trying after that time: the lease may still be valid,
            since the cluster's clock stands still while the cluster is down.
        """
        lease._renewals = _Renewals(self, lease, command, arguments, on_lost)
        lease._renewals.start()

    def renew_all(self) -> int:
        """
        Renew all leases now, and return how many there are. Tests call this in the keeper's thread, to avoid waiting.
        """
        kept = [*self.kept]
        for renewals in kept:
            renewals.send()
        return len(kept)

    def call_later(self, seconds: float, function: Callable[[], object]) -> Timer:
        """Call a function in the keeper's thread, after a delay."""
        timer: Timer = self._background.call_later(seconds, function)
        return timer


class _Renewals:
    """Schedules and sends the renewals of one lease. All methods but `start` and `stop` run in the keeper's thread."""

    def __init__(
        self,
        keeper: Keeper,
        lease: Lease,
        command: Callable[..., bool],
        arguments: tuple[object, ...],
        on_lost: Callable[[], None] | None,
    ) -> None:
        self._keeper, self._lease, self._on_lost = keeper, lease, on_lost
        self._command, self._arguments = command, arguments
        self._timers: dict[str, Timer] = {}
        self._is_stopped = False

    def start(self) -> None:
        self._keeper.kept[self] = None
        self._plan(0)
        if self._on_lost is not None:
            self._later(self._lease.until(TRUSTED_FRACTION), self._watch)

    def stop(self) -> None:
        self._is_stopped = True
        self._keeper.kept.pop(self, None)
        for timer in [*self._timers.values()]:
            timer.cancel()

    def _later(self, seconds: float, step: Callable[[], None]) -> None:
        """Call `step` after a delay. This replaces an earlier timer for the same step."""
        if step.__name__ in self._timers:
            self._timers[step.__name__].cancel()
        timer = self._timers[step.__name__] = self._keeper.call_later(seconds, step)
        if self._is_stopped:
            timer.cancel()

    def _plan(self, least_s: float) -> None:
        wait_s = self._lease.until(RENEW_FRACTION)
        wait_s -= (clock() + wait_s) % (EARLY_RENEW_FRACTION * self._lease.seconds)
        self._later(max(wait_s, least_s), self.send)

    def send(self) -> None:
        if self._is_stopped or self._notice_loss():
            return
        # Time out a little before the lease counts as lost, so that `LockLost` can say why there was no answer.
        limit_s = None if self._on_lost is None else self._lease.until(TRUSTED_FRACTION - EARLY_RENEW_FRACTION)
        if limit_s is None or limit_s > 0:
            self._keeper.remote.within(limit_s)._send(self._command, self._arguments, partial(self._answered, clock()))

    def _answered(self, asked: float, is_renewed: bool | None, error: Exception | None) -> None:
        lease = self._lease
        if self._is_stopped:
            return
        lease.problem = error
        if error is None and not is_renewed:
            lease.is_refused = True
        if self._notice_loss():
            return
        if is_renewed:
            lease.extend(asked)
        self._plan(min(lease.seconds / 20, RETRY_S if is_renewed else MAX_RETRY_S))

    def _watch(self) -> None:
        if not (self._is_stopped or self._notice_loss()):
            self._later(self._lease.until(TRUSTED_FRACTION), self._watch)

    def _notice_loss(self) -> bool:
        """Return whether the lease is lost. If it is, stop renewing, and call `on_lost` if there is one."""
        lease = self._lease
        if self._on_lost is None:
            if lease.is_refused:
                self.stop()
            return lease.is_refused
        if lease.is_lost or lease.until(TRUSTED_FRACTION) <= 0:
            lease.is_lost = True
            self.stop()
            self._on_lost()
        return lease.is_lost


class Outage:
    """Paces a client's retries while the cluster is unreachable, and logs the start and the end of each outage once."""

    def __init__(self, who: str) -> None:
        self._who = who
        self._is_logged = False

    async def pause_before_retry(self, remote: Remote, error: Exception) -> None:
        """Pause before the next retry, and log the outage if it is new. Raise `error` if the client is closed."""
        if remote.is_closed:
            raise error
        if not self._is_logged:
            self._is_logged = True
            log.warning("%s can't reach the cluster, and keeps trying: %s", self._who, error)
        await remote.sleep(RETRY_S)

    def end(self) -> None:
        """Note that the cluster has responded, and log the end of the outage if there was one."""
        if self._is_logged:
            self._is_logged = False
            log.warning("%s has reached the cluster again", self._who)


async def say_goodbye(remote: Remote, command: Callable[..., object], *arguments: object) -> None:
    """Try for a short time to send a command that ends a lease. Ignore a refusal, since the lease expires anyway."""
    with contextlib.suppress(Refusal):
        await remote._for_goodbye(GOODBYE_S).call(command, *arguments)


def with_blocking_client(remote: Remote, work: Callable[[Remote], Coroutine[Any, Any, R]]) -> R:
    """
    Run the coroutine function `work` with a temporary blocking copy of the client `remote`, and return its result.
    """
    with contextlib.closing(remote.twin()) as blocking:
        return blocking.run(work(blocking))


def start_thread(name: str, work: Callable[[], object], is_daemon: bool = True) -> threading.Thread:
    """Run `work` in a new thread. Unless the thread is a daemon, it delays the program's exit."""
    thread = threading.Thread(target=work, name=f"txraft {name}", daemon=is_daemon)
    thread.start()
    return thread


def work_starter() -> Callable[[str, Callable[[], object]], object]:
    """
    Return a function like `start_thread`, with which the keeper's thread can start work that may block.

    Call this in the application's thread. Under gevent, the work runs in a greenlet of that thread, so it may use
    gevent's objects.
    """
    if (gevent := _gevent()) is None:
        return start_thread
    loop = gevent.get_hub().loop
    return lambda name, work: loop.run_callback_threadsafe(gevent.spawn, work)


def real_lock() -> Any:
    """
    Return an OS-level lock that the keeper's thread can share with the application, even under gevent.

    Never block while holding it. It is reentrant, since the garbage collector may end a worker loop in any thread, at
    any time.
    """
    # gevent replaces `threading.RLock`, but not this.
    return _thread.RLock()


def keep_hub_alive() -> Callable[[], object]:
    """
    Tell gevent that the keeper's thread may wake the current thread. Return a function that undoes this.

    Otherwise gevent raises `LoopExit` in a program that does nothing but wait for the loss of its lock.
    """
    if (gevent := _gevent()) is None:
        return lambda: None
    watcher = gevent.get_hub().loop.async_()
    watcher.start(lambda: None)
    return lambda: watcher.close()


def _gevent() -> Any:
    """Return the module `gevent` if it has patched `threading`, and None otherwise."""
    monkey = sys.modules.get("gevent.monkey")
    return sys.modules["gevent"] if monkey is not None and monkey.is_module_patched("threading") else None


def require_may_block(remote: Remote, keyword: str) -> None:
    """
    Raise RuntimeError if a blocking `with` or `for` is used with an asynchronous client in a running event loop.

    Threads without an event loop may use them.
    """
    try:
        asyncio.get_running_loop()
    except RuntimeError:
        return
    if not remote.is_blocking:
        raise RuntimeError(f"`{keyword}` would block the event loop; write `async {keyword}`")


def require_may_await(remote: Remote, keyword: str) -> None:
    """Raise RuntimeError if `async with` or `async for` is used with a blocking client."""
    if remote.is_blocking:
        raise RuntimeError(f"this client blocks; write `{keyword}` without `async`, or use an AsyncClient")
