"""
What the clients of locks and of jobs have in common.

A lease is renewed by a thread with a connection of its own. So the program may block its thread, its event loop or its
reactor meanwhile.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import socket
import threading
import time
from collections.abc import Callable, Coroutine
from datetime import timedelta
from typing import Any, TypeVar

from txraft.client import Remote
from txraft.errors import AnswerNotKept, OutcomeUnknown, Refusal, SessionExpired, Unavailable

R = TypeVar("R")

TRUSTED = 0.9
"""For this share of a lease, its holder believes in it. The rest is for clocks that differ, and for cleaning up."""
RENEWED = 1 / 3
"""After this share, the holder renews it."""
FRESH = 0.5
"""After this share, work must not begin. There would be too little time to renew the lease."""

RETRY_S = 0.05
GOODBYE_S = 3.0
"""How long a client tries to give something back. If it can't, the lease ends by itself."""

PASSING = (Unavailable, OutcomeUnknown, SessionExpired, AnswerNotKept)
"""The errors after which the same call may succeed."""

_renewals = threading.Semaphore(8)
"""
Each renewal that is under way needs a connection. Many leases that began together shouldn't open as many.

A renewal waits for its turn only for a short time, since the others may hang at another cluster.
"""

log = logging.getLogger("txraft.parts")


def clock() -> float:
    """Return seconds that also count while the computer sleeps, if the system has such a clock."""
    return time.clock_gettime(getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC))


def process_name() -> str:
    """Return a name by which an operator finds this process."""
    return f"{socket.gethostname()[:200]}:{os.getpid()}"


class Lease:
    """
    A lease as its holder knows it.

    :ivar asked: when the holder sent its last request that succeeded. The lease began at the servers after that.
    :ivar is_refused: whether the servers have said that it has ended.
    :ivar problem: why the last attempt to renew it got no answer.
    """

    def __init__(self, duration: timedelta, asked: float) -> None:
        self.seconds = duration.total_seconds()
        self.asked = asked
        self.is_refused = False
        self.problem: Exception | None = None
        self._pid = os.getpid()

    @property
    def is_inherited(self) -> bool:
        """Whether this is the copy in a forked child. The lease stays the parent's, which may end it at any time."""
        return self._pid != os.getpid()

    def until(self, share: float) -> float:
        """Return the seconds until this share of the lease has passed. They are 0 or less after that."""
        return 0.0 if self.is_refused or self.is_inherited else self.asked + share * self.seconds - clock()

    def renew(self, remote: Remote, end: float | None, command: Callable[..., bool], *arguments: object) -> None:
        """
        Try once to renew the lease with this command. This blocks.

        :param end: give up at this share of the lease. None: after the client's timeout.
        """
        has_turn = _renewals.acquire(timeout=self.seconds / 10)
        asked, limit_s = clock(), None if end is None else self.until(end)
        try:
            if with_twin(remote, lambda twin: twin.within(limit_s).call(command, *arguments)):
                self.asked = asked
            else:
                self.is_refused = True
            self.problem = None
        except Exception as error:
            # Not only refusals: a new connection reads the certificate's files, for example.
            self.problem = error
        finally:
            if has_turn:
                _renewals.release()


class Outage:
    """Lets a client try again while the cluster is down, and says so once."""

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
    """Try for a short time to give something back."""
    with contextlib.suppress(Refusal):
        await remote.within(GOODBYE_S).call(command, *arguments)


def with_twin(remote: Remote, work: Callable[[Remote], Coroutine[Any, Any, R]]) -> R:
    """Do something with a blocking twin of a remote, and return the result."""
    with contextlib.closing(remote.twin()) as twin:
        return twin.run(work(twin))


def start_thread(name: str, work: Callable[[], object], is_daemon: bool = True) -> threading.Thread:
    """Do something in a new thread. Only a daemon doesn't delay the end of the program."""
    thread = threading.Thread(target=work, name=f"txraft {name}", daemon=is_daemon)
    thread.start()
    return thread


def require_may_block(remote: Remote, keyword: str) -> None:
    """Refuse `with` or `for` on the loop of an asynchronous client. Other threads may use them."""
    if not remote.is_blocking and asyncio._get_running_loop() is not None:
        raise RuntimeError(f"`{keyword}` would block the event loop; write `async {keyword}`")


def require_may_await(remote: Remote, keyword: str) -> None:
    """Refuse `async with` or `async for` with a blocking client."""
    if remote.is_blocking:
        raise RuntimeError(f"this client blocks; write `{keyword}` without `async`, or use an AsyncClient")
