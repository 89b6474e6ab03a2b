"""`Hold`: the client side of `Locks`."""

from __future__ import annotations

import asyncio
import contextlib
import secrets
import sys
import threading
import time
import weakref
from collections.abc import Callable
from datetime import timedelta
from functools import partial
from math import inf
from typing import TYPE_CHECKING, Any, Self

from txraft.client import Remote
from txraft.errors import LockLost, LockTimeout, UpgradePending
from txraft.parts import leases
from txraft.parts.leases import FRESH_FRACTION, RENEW_FRACTION, TRANSIENT_ERRORS, TRUSTED_FRACTION, Keeper, Lease, clock
from txraft.parts.statements import watched

if TYPE_CHECKING:
    from txraft.parts.locks.state import Locks

MIN_CALL_S = 5.0
"""The minimum timeout of a call to the cluster. A hold's `timeout` only limits the wait for other holders."""


class Hold:
    """
    The context manager that `Locks.hold` returns. Use it once, in `with` or `async with`.

    :ivar token: the fencing token. Each later holder of the lock gets a higher one.
    """

    token: int

    def __init__(
        self,
        locks: Locks,
        name: str,
        lease: timedelta,
        place: timedelta,
        timeout: timedelta | None,
        owner: str,
        count: int,
        on_lost: Callable[[], object] | None,
    ) -> None:
        self._remote = Remote.of(locks)
        self._locks = locks
        self._name = name
        self._duration = lease
        self._place_s = place.total_seconds()
        self._timeout_s = inf if timeout is None else timeout.total_seconds()
        self._owner = owner
        self._count = count
        self._on_lost = on_lost
        self._is_entered = self._has_seen_part = False
        self._claim = ""
        self._lease = Lease(lease, -inf)
        self._is_over = False
        self._statement: weakref.ref[Any] | None = None
        self._release_hub: Callable[[], object] = lambda: None
        # In asyncio, this timeout cancels the body of `async with` when the lock is lost.
        self._limit: asyncio.Timeout | None = None
        self._loop: asyncio.AbstractEventLoop | None = None

    @property
    def is_held(self) -> bool:
        """
        Whether you can still rely on the lock. This reads only this host's clock, and asks no server.

        It becomes False before the lease expires on the servers, even if the process was paused, and then stays False.
        """
        if self._lease.asked == -inf or self._is_over:
            return False
        if self._lease.until(TRUSTED_FRACTION) <= 0:
            self._lease.is_lost = True
        return not self._lease.is_lost

    def check(self) -> None:
        """
        Check that the lock is still held.

        :raises LockLost: `is_held` is False.
        """
        if not self.is_held:
            raise self._loss()

    def __enter__(self) -> Self:
        leases.require_may_block(self._remote, "with")
        leases.with_blocking_client(self._remote, self._take)
        return self

    @watched
    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        was_held = self._end()
        if not self._lease.is_inherited:
            leases.with_blocking_client(self._remote, self._release)
        if kind is None and not was_held:
            raise self._loss()

    async def __aenter__(self) -> Self:
        leases.require_may_await(self._remote, "with")
        await self._take(self._remote)
        return self

    @watched
    async def __aexit__(self, kind: type[BaseException] | None, error: BaseException | None, _: object) -> None:
        was_held = self._end()
        if self._limit is not None:
            try:
                await self._limit.__aexit__(kind, error, None)
            except TimeoutError:
                # The body was cancelled by `_cancel_body`, because the lock was lost.
                kind = None
        await self._release(self._remote)
        if kind is None and not was_held:
            raise self._loss() from error

    async def _take(self, remote: Remote) -> None:
        if self._is_entered:
            raise RuntimeError(f"this hold of {self._name!r} was already used; call `hold` again")
        # Set this first, because `token_hex` releases the GIL, and a second thread would then replace the claim.
        self._is_entered = True
        self._claim = secrets.token_hex(12)
        try:
            await self._wait_in_queue(remote)
            if remote.is_asyncio:
                self._loop, self._limit = asyncio.get_running_loop(), await asyncio.timeout(None).__aenter__()
            self._keep()
        except GeneratorExit:
            # Nothing may be awaited now.
            raise
        except BaseException:
            self._end()
            await self._release(remote)
            raise

    async def _wait_in_queue(self, remote: Remote) -> None:
        end = clock() + self._timeout_s
        outage = leases.Outage(f"the waiter for the lock {self._name!r}")
        while True:
            asked = clock()
            try:
                if await self._acquire(remote, asked, end):
                    return
                outage.end()
                if asked >= end:
                    raise LockTimeout(self._name, self._timeout_s)
                await self._wait_for_turn(remote, min(end - clock(), self._until_renewal(asked)))
            except TRANSIENT_ERRORS as error:
                if clock() >= end:
                    raise
                await outage.pause_before_retry(remote, error)

    def _until_renewal(self, asked: float) -> float:
        """
        Return the seconds until this waiter should renew its place in the queue, last renewed at `asked`.

        The time is rounded down to a wall-clock boundary, so that the waiters on all hosts renew together, and share a
        disk sync.
        """
        period_s = RENEW_FRACTION * self._place_s
        wait_s = asked + period_s - clock()
        # Without the margin, a timer that fires a little early would halve the next period.
        return wait_s - (time.time() + wait_s) % (period_s / 2) + period_s / 100

    async def _acquire(self, remote: Remote, asked: float, end: float) -> bool:
        """Acquire the lock, or renew this waiter's place in its queue. Return whether the `with` body may start."""
        arguments = self._name, self._claim, self._duration, self._owner, self._count, asked < end
        try:
            token = await _until(remote, end, MIN_CALL_S).call(self._locks.acquire, *arguments)
        except UpgradePending as error:
            if self._has_seen_part or clock() >= end:
                raise
            await self._wait_for_part(remote, end, error)
            return await self._acquire(remote, clock(), end)
        self._has_seen_part = True
        lease = Lease(self._duration, asked)
        if token is None or lease.until(FRESH_FRACTION) <= 0:
            return False
        self.token, self._lease = token, lease
        return True

    async def _wait_for_part(self, remote: Remote, end: float, refusal: UpgradePending) -> None:
        """Wait for the switch to a class that adds this part, by watching one of its queries."""
        query, arguments = self._locks.token, (self._name, self._claim)
        if await _until(remote, end)._wait(lambda _: True, query, arguments, {}, if_late=refusal) is refusal:
            raise LockTimeout(self._name, self._timeout_s, "in a part that isn't active") from refusal
        self._has_seen_part = True

    async def _wait_for_turn(self, remote: Remote, limit_s: float) -> None:
        if limit_s > 0:
            await remote.within(limit_s)._wait(bool, self._locks.token, (self._name, self._claim), {}, if_late=None)

    def _keep(self) -> None:
        """
        Start renewing the lease until the `with` body ends.

        If the lock is lost, `on_lost` is called and, under asyncio, the body is cancelled.
        """
        start, self._release_hub = leases.work_starter(), leases.keep_hub_alive()

        def tell() -> None:
            if self._loop is not None:
                # The loop may have been closed without ending the body.
                with contextlib.suppress(RuntimeError):
                    self._loop.call_soon_threadsafe(self._cancel_body)
            call_back()

        def call_back() -> None:
            if self._on_lost is None or self._is_over:
                return
            try:
                # Call `on_lost` in a thread of its own, since it may block.
                start(f"lock {self._name}", self._on_lost)
            except RuntimeError:
                # Thousands of locks may be lost at once, and the system limits the number of threads.
                keeper.call_later(leases.RETRY_S, call_back)

        keeper = Keeper.of(self._remote)
        keeper.keep(self._lease, self._locks.renew, self._name, self.token, self._duration, on_lost=tell)

    def _cancel_body(self) -> None:
        if self._limit is not None and not self._is_over:
            self._limit.reschedule(0)

    def _end(self) -> bool:
        """Stop renewing the lease. Return whether the lock was held until now."""
        was_held = self.is_held
        self._is_over = True
        self._lease.stop()
        self._release_hub()
        return was_held

    async def _release(self, remote: Remote) -> None:
        await leases.say_goodbye(remote, self._locks.release, self._name, self._claim)
        self._statement = None
        # The end of `asyncio.run` cancels the remaining tasks after the program has closed their client.
        if remote.is_closed and not remote.is_blocking:
            self._abandon()

    def _abandon(self) -> None:
        """Release the lock through the keeper, because an exception interrupted `_release`, or the client is closed."""
        self._end()
        if self._lease.is_inherited or sys.is_finalizing():
            return
        # If no thread can be started, the lease simply expires.
        with contextlib.suppress(RuntimeError):
            answered = threading.Event()
            remote = Keeper.of(self._remote).remote._for_goodbye(leases.GOODBYE_S)
            remote._send(self._locks.release, (self._name, self._claim), lambda *_: answered.set())
            if self._remote.is_closed and not self._remote._background().has_stopped_server:
                # The program may be about to exit, and wouldn't wait for the keeper's daemon thread.
                leases.start_thread(f"lock {self._name}", partial(answered.wait, leases.GOODBYE_S), is_daemon=False)

    def _loss(self) -> LockLost:
        if self._lease.is_inherited:
            return LockLost(f"the lock {self._name!r} belongs to the parent process, not to this forked child")
        if not self._lease.is_lost:
            return LockLost(f"the lock {self._name!r} isn't held outside of `with`")
        why = "the cluster has ended its lease" if self._lease.is_refused else "its lease wasn't renewed in time"
        if self._lease.problem is not None:
            why += f" ({self._lease.problem})"
        return LockLost(f"the lock {self._name!r} was lost, and another program may have held it: {why}")


def _until(remote: Remote, end: float, least_s: float = 0.0) -> Remote:
    """Return a remote that times out at the `clock` time `end`, which may be infinite, but not within `least_s`."""
    return remote.within(None if end == inf else max(end - clock(), least_s))
