"""
Blocking connections for a machine's helpers, such as a job worker's loop. All three clients have such a pool.

Each call has exclusive use of a connection, so another thread can abort it without affecting other calls.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Callable, Iterator
from math import inf
from typing import Any

from txraft.client.background import Background
from txraft.client.blocking_connection import CLOSED, BlockingConnection, Flag, Limit
from txraft.client.protocol import ClientProtocol, ClientSettings
from txraft.errors import Unavailable
from txraft.util.real_time import monotonic

MAX_IDLE = 8
"""A `BlockingPool` keeps up to this many idle connections open for later calls."""


class BlockingPool:
    """
    The connections that one client's `BlockingCaller` objects share.

    Each call borrows a connection, with its session. Any thread may use the pool.

    :param known: the client's own protocol object, at whose server new connections start.
    """

    def __init__(self, settings: ClientSettings, known: ClientProtocol) -> None:
        self._settings = settings
        self._known = known
        self._idle: list[BlockingConnection] = []
        self._backgrounds: dict[int, Background] = {}
        self._is_closed = False

    def caller(self) -> BlockingCaller:
        """Return a new caller that uses this pool. See `Remote.twin`."""
        return BlockingCaller(self)

    def background(self) -> Background:
        """Return the client's `Background` thread for this process. A forked child gets a new one."""
        pid = os.getpid()
        if pid not in self._backgrounds:
            self._backgrounds.setdefault(pid, Background(self._settings, lambda: self._known))
        return self._backgrounds[pid]

    @contextlib.contextmanager
    def borrowed(self) -> Iterator[BlockingConnection]:
        """Borrow a connection for exclusive use within a `with` block."""
        try:
            client = self._idle.pop()
        except IndexError:
            client = BlockingConnection(self._settings)
            client.protocol.learn_from(self._known)
        try:
            yield client
        finally:
            # Start new connections at this one's server, since the program's own client may never connect.
            self._known = client.protocol
            self._idle.append(client)
            self._keep(0 if self._is_closed else MAX_IDLE)

    def close(self) -> None:
        """
        Close idle connections, and stop pooling them. Callers still work, so that they can release locks and jobs.
        """
        self._is_closed = True
        self._keep(0)

    def _keep(self, count: int) -> None:
        with contextlib.suppress(IndexError):
            while len(self._idle) > count:
                self._idle.pop(0).close()


class BlockingCaller:
    """
    The `Caller` of a blocking `Remote`. It borrows a pooled connection for each call, and any thread may close it.
    """

    is_blocking = True
    is_asyncio = False

    def __init__(self, pool: BlockingPool) -> None:
        self._pool = pool
        self._closed = Flag()
        self._busy: set[BlockingConnection] = set()

    @property
    def is_closed(self) -> bool:
        """See `Remote`."""
        return self._closed.is_set

    async def outcome(
        self, method: Callable[..., Any], args: Any, kwargs: Any, seen: bytes | None, timeout_s: float | None
    ) -> bytes | Exception:
        """See `Caller`."""
        if self.is_closed:
            return Unavailable(CLOSED)
        timeout_s = inf if timeout_s is None else timeout_s
        with self._pool.borrowed() as client:
            self._busy.add(client)
            try:
                return client.outcome(
                    method, args, kwargs, seen, Limit(self._closed, timeout_s, monotonic() + timeout_s)
                )
            finally:
                self._busy.discard(client)

    async def sleep(self, seconds: float) -> None:
        """See `Remote`."""
        if self._closed.wait(seconds):
            raise Unavailable(CLOSED)

    def seconds(self) -> float:
        """See `Remote`."""
        return monotonic()

    def twin(self) -> BlockingCaller:
        """See `Remote`."""
        return BlockingCaller(self._pool)

    def background(self) -> Background:
        """See `BlockingPool`."""
        return self._pool.background()

    def close(self) -> None:
        """See `Remote`."""
        self._closed.set()
        for client in [*self._busy]:
            client.wake()
