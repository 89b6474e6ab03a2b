"""
What the clients of locks and of jobs have in common.

One thread renews all leases of a client, on a connection of its own (`Keeper`). So the program may block its thread,
its event loop or its reactor meanwhile.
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

TRUSTED = 0.9
"""A holder relies on its lease for this share of its duration. The rest allows for clock drift, and for cleaning up."""
RENEWED = 1 / 3
"""After this share of its duration, the holder renews a lease."""
FRESH = 0.5
"""After this share of a lease, work must not begin. There would be too little time to renew the lease."""

TOGETHER = 1 / 50
"""A renewal may be early by this share, so that those of many leases travel together."""

RETRY_S = 0.05
MAX_RETRY_S = 1.0
GOODBYE_S = 3.0
"""How long a client tries to release a lock or return a job. If it can't, the lease expires by itself."""

PASSING = (Unavailable, OutcomeUnknown, SessionExpired, AnswerNotKept)
"""The errors after which the same call may succeed."""

log = logging.getLogger("txraft.parts")


def clock() -> float:
    """Return seconds that also count while the computer sleeps, if the system has such a clock."""
    if not hasattr(time, "clock_gettime"):
        return time.monotonic()  # On Windows, this counts the sleep.
    return time.clock_gettime(getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC))


def process_name() -> str:
    """Return a name by which an operator finds this process."""
    return f"{socket.gethostname()[:200]}:{os.getpid()}"


class Lease:
    """
    A lease as its holder knows it.

    :ivar asked: when the holder sent its last request that succeeded. The lease began at the servers after that.
    :ivar is_refused: whether the servers have said that the lease has ended.
    :ivar is_lost: whether the holder of a lock has stopped relying on the lease. A late renewal doesn't change that.
    :ivar problem: why the last attempt to renew it got no answer.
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
        """Whether this is the copy in a forked child. The lease stays the parent's, which may end it at any time."""
        return self._pid != os.getpid()

    def until(self, share: float) -> float:
        """Return the seconds until this share of the lease has passed. They are 0 or less after that."""
        return 0.0 if self.is_refused or self.is_inherited else self.asked + share * self.seconds - clock()

    def extend(self, asked: float) -> None:
        """Record that a renewal has succeeded, which was sent at this time."""
        self.asked = max(self.asked, asked)

    def stop(self) -> None:
        """Renew it no more. Any thread may call this, and so may a signal handler."""
        if self._renewals is not None:
            self._renewals.stop()


class Timer(Protocol):
    """What `Keeper.call_later` returns."""

    def cancel(self) -> None:
        """Don't call the function. Any thread may do this, at any time."""


class Keeper:
    """
    Renews all leases of one client in one process, in the client's one thread.

    The renewals wait for their answers side by side, so a slow one delays no other. What this thread calls must not
    block; see `starter`. Any thread may call the methods.
    """

    def __init__(self, remote: Remote) -> None:
        self.remote = remote.twin()
        self.kept: dict[_Renewals, None] = {}
        self._background = remote._background()

    @staticmethod
    def of(remote: Remote) -> Keeper:
        """Return the keeper of the client that a remote belongs to."""
        background = remote._background()
        keeper: Keeper = background.keeper or Keeper(remote)
        background.keeper = keeper
        return keeper

    def keep(
        self, lease: Lease, command: Callable[..., bool], *arguments: object, on_lost: Callable[[], None] | None = None
    ) -> None:
        """
        Renew a lease with this command, until `lease.stop()`, or until the command returns False.

        :param on_lost: called once if a renewal is refused, or none succeeds within the share `TRUSTED`. The renewals
            end then. None: keep trying after that time. The lease may still be valid, since the cluster's clock stands
            still while it is down.
        """
        lease._renewals = _Renewals(self, lease, command, arguments, on_lost)
        lease._renewals.start()

    def renew_all(self) -> int:
        """Renew each lease now, and return their number. Tests call this in the keeper's thread, to skip time."""
        kept = [*self.kept]
        for renewals in kept:
            renewals.send()
        return len(kept)

    def call_later(self, seconds: float, function: Callable[[], object]) -> Timer:
        """Call a function in the keeper's thread, after a delay."""
        timer: Timer = self._background.call_later(seconds, function)
        return timer


class _Renewals:
    """The renewals of one lease. All methods but `start` and `stop` run in the keeper's thread."""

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
            self._later(self._lease.until(TRUSTED), self._watch)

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
        wait_s = self._lease.until(RENEWED)
        wait_s -= (clock() + wait_s) % (TOGETHER * self._lease.seconds)
        self._later(max(wait_s, least_s), self.send)

    def send(self) -> None:
        if self._is_stopped or self._notice_loss():
            return
        # Give up a little before the lease counts as lost, so that `LockLost` can say why there was no answer.
        limit_s = None if self._on_lost is None else self._lease.until(TRUSTED - TOGETHER)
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
            self._later(self._lease.until(TRUSTED), self._watch)

    def _notice_loss(self) -> bool:
        """End the renewals if the lease is lost, and return whether it is."""
        lease = self._lease
        if self._on_lost is None:
            if lease.is_refused:
                self.stop()
            return lease.is_refused
        if lease.is_lost or lease.until(TRUSTED) <= 0:
            lease.is_lost = True
            self.stop()
            self._on_lost()
        return lease.is_lost


class Outage:
    """Lets a client try again while the cluster is down, and logs each outage once."""

    def __init__(self, who: str) -> None:
        self._who = who
        self._is_logged = False

    async def endure(self, remote: Remote, error: Exception) -> None:
        """Pause before the next attempt. Raise `error` if the client is closed."""
        if remote.is_closed:
            raise error
        if not self._is_logged:
            self._is_logged = True
            log.warning("%s can't reach the cluster, and keeps trying: %s", self._who, error)
        await remote.sleep(RETRY_S)

    def end(self) -> None:
        """The cluster has answered."""
        if self._is_logged:
            self._is_logged = False
            log.warning("%s has reached the cluster again", self._who)


async def say_goodbye(remote: Remote, command: Callable[..., object], *arguments: object) -> None:
    """Try for a short time to send a command that ends a lease. Ignore a refusal, since the lease expires anyway."""
    with contextlib.suppress(Refusal):
        await remote._for_goodbye(GOODBYE_S).call(command, *arguments)


def with_blocking_client(remote: Remote, work: Callable[[Remote], Coroutine[Any, Any, R]]) -> R:
    """Do something with a new blocking client of a remote, and return the result."""
    with contextlib.closing(remote.twin()) as blocking:
        return blocking.run(work(blocking))


def start_thread(name: str, work: Callable[[], object], is_daemon: bool = True) -> threading.Thread:
    """Do something in a new thread. Only a daemon doesn't delay the end of the program."""
    thread = threading.Thread(target=work, name=f"txraft {name}", daemon=is_daemon)
    thread.start()
    return thread


def starter() -> Callable[[str, Callable[[], object]], object]:
    """
    Return a function with which the keeper's thread starts work that may block, as `start_thread` does.

    Call this in the program's thread. Under gevent, the work runs there in a greenlet, so it may use gevent's objects.
    """
    if (gevent := _gevent()) is None:
        return start_thread
    loop = gevent.get_hub().loop
    return lambda name, work: loop.run_callback_threadsafe(gevent.spawn, work)


def real_lock() -> Any:
    """
    Return a lock that the keeper's thread can share with the program, also under gevent. Never block inside it.

    It is reentrant, since the garbage collector may end a loop in any thread, at any time.
    """
    # gevent replaces `threading.RLock`, but not this.
    return _thread.RLock()


def expect_news() -> Callable[[], object]:
    """
    Tell gevent that the keeper's thread may wake this one. Return the function that takes this back.

    Otherwise gevent raises `LoopExit` in a program that only waits for the loss of its lock.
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
    """Refuse `with` or `for` on the loop of an asynchronous client. Other threads may use them."""
    try:
        asyncio.get_running_loop()
    except RuntimeError:
        return
    if not remote.is_blocking:
        raise RuntimeError(f"`{keyword}` would block the event loop; write `async {keyword}`")


def require_may_await(remote: Remote, keyword: str) -> None:
    """Refuse `async with` or `async for` with a blocking client."""
    if remote.is_blocking:
        raise RuntimeError(f"this client blocks; write `{keyword}` without `async`, or use an AsyncClient")
