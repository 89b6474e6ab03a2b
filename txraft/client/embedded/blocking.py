"""The calls that a program's threads make to the server of a plain `with serve(...)`, which has its own thread."""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Callable, Iterator
from math import inf
from queue import Empty
from typing import Any, cast

from txraft.client.blocking import proxy_for
from txraft.client.blocking_connection import CLOSED
from txraft.client.blocking_pool import BlockingCaller
from txraft.client.calls import Goodbye
from txraft.client.deadlines import Timed, untimed
from txraft.client.deferred import DeferredClient
from txraft.client.driver import decode_watch, result_of
from txraft.client.remote import path_of
from txraft.client.threads import Outcomes, ThreadCall
from txraft.errors import OutcomeUnknown, Stopped, Unavailable
from txraft.typed.calls.methods import signature_of
from txraft.util.home_loop import HomeLoop

GRACE_S = 0.25
"""How long a calling thread waits beyond its call's timeout, so that the server's thread can supply a better error."""


def _unanswered(method: Callable[..., Any], why: str) -> Exception:
    """Return the error for a call that the caller has stopped waiting for. A command may still have been applied."""
    return OutcomeUnknown(0, why) if signature_of(untimed(method)).is_command else Unavailable(why)


class BlockingCalls:
    """A `BlockingClient` for the running embedded server. It has no connection of its own, and so nothing to close."""

    def __init__(self, client: DeferredClient[Any], home: HomeLoop, timeout_s: float) -> None:
        self.machine, self.driver, self.pool = client._machine, client._driver, client._pool
        self._home, self._call_from_thread, self._timeout_s = home, client._reactor.callFromThread, timeout_s

    def call(self, method: Callable[..., Any], args: Any, kwargs: Any) -> Any:
        """Execute a command, or answer a query."""
        method = self.driver.methods[method]
        return result_of(method, self.outcome(method, args, kwargs))

    def watch(self, method: Callable[..., Any], args: Any, kwargs: Any) -> Iterator[Any]:
        """Yield the result of a query now, and again whenever it has changed."""
        method, seen = self.driver.methods[method], b""
        while True:
            result, seen = decode_watch(method, self.outcome(method, args, kwargs, seen))
            yield result

    def part(self, part: Any) -> Any:
        """Return a part, or the whole machine, with the commands, queries and helpers that `connect` would give it."""
        return proxy_for(self.machine, self).txraft_part(path_of(self.machine, part))

    def outcome(
        self,
        method: Callable[..., Any],
        args: Any,
        kwargs: Any,
        seen: bytes | None = None,
        timeout_s: float | None = None,
        outcomes: Outcomes | None = None,
    ) -> bytes | Exception:
        self._home.require_may_block()
        call = ThreadCall(self.driver, self._call_from_thread, method, args, kwargs, seen, timeout_s)
        own_s = (method.timeout_s if type(method) is Timed else None) or self._timeout_s
        usual_s = own_s if seen is None else inf
        limit_s = min(usual_s, inf if timeout_s is None else max(0.0, timeout_s))
        try:
            outcome = call.block(outcomes, min(limit_s + GRACE_S, threading.TIMEOUT_MAX))
        except Empty:
            why = f"no answer within {limit_s:g} s: the server's thread is blocked, for example by a slow command"
            return _unanswered(method, why)
        # Report a closed client as `Stopped`, because a helper would retry after `Unavailable`.
        return Stopped(str(outcome)) if isinstance(outcome, Unavailable) and self.driver.protocol.is_closed else outcome

    def clone(self) -> BlockingCalls:
        return self

    def caller(self) -> _Caller:
        return _Caller(self)

    def close(self) -> None:
        pass


class _Caller(BlockingCaller):
    """
    Makes the calls of `@helper` methods to an embedded server.

    All calls, including those of a `twin`, fail when the server stops, so that their threads can end. Only a call
    marked as a `Goodbye` goes over TCP, so that a thread can still release a lock or finish a job through the other
    servers.
    """

    def __init__(self, client: BlockingCalls) -> None:
        super().__init__(client.pool)
        self._client = client
        self._waits: dict[Outcomes, Exception] = {}

    @property
    def is_closed(self) -> bool:
        return super().is_closed or self._client.driver.protocol.is_closed

    async def outcome(
        self, method: Callable[..., Any], args: Any, kwargs: Any, seen: bytes | None, timeout_s: float | None
    ) -> bytes | Exception:
        if isinstance(timeout_s, Goodbye):
            return await self._client.pool.caller().outcome(method, args, kwargs, seen, timeout_s)
        with self._waiting(_unanswered(method, CLOSED)) as outcomes:
            return self._client.outcome(method, args, kwargs, seen, timeout_s, outcomes)

    async def sleep(self, seconds: float) -> None:
        driver = self._client.driver
        with self._waiting(Unavailable(CLOSED)) as errors, contextlib.suppress(Empty):
            driver.tell_when_closed(errors, lambda error: errors.put(Stopped(str(error))))
            raise cast(Exception, errors.get(timeout=min(max(0.0, seconds), threading.TIMEOUT_MAX)))

    @contextlib.contextmanager
    def _waiting(self, error: Exception) -> Iterator[Outcomes]:
        """Yield a queue to wait on. If this caller is closed during the wait, `error` is put into the queue."""
        outcomes = Outcomes()
        self._waits[outcomes] = error
        try:
            if super().is_closed:
                raise Unavailable(CLOSED)
            yield outcomes
        finally:
            del self._waits[outcomes]
            self._client.driver.close_callbacks.pop(outcomes, None)

    def twin(self) -> _Caller:
        return _Caller(self._client)

    def close(self) -> None:
        super().close()
        for outcomes, error in self._waits.copy().items():
            outcomes.put(error)
