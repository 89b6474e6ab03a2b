"""
An embedded server for a blocking program: `with serve(...)` runs `async with serve(...)` on a private thread.

The program's threads pass their calls to that thread. Signal handling is left to the program.
"""

from __future__ import annotations

import _thread
import asyncio
import contextlib
import inspect
import os
import threading
from collections.abc import Callable, Coroutine, Iterator
from concurrent.futures import FIRST_COMPLETED, Future, wait
from functools import partial
from typing import TYPE_CHECKING, Any, TypeVar, cast

from twisted.internet.defer import maybeDeferred
from twisted.logger import Logger

from txraft.errors import CannotStart, FatalError, Stopped
from txraft.node import Session
from txraft.server.embedded.loop_reactor import outcome_of
from txraft.util.green import original

if TYPE_CHECKING:
    from txraft.server.embedded.embedding import AsyncServer

R = TypeVar("R")

_log = Logger()


class ServerThread:
    """
    Runs the server's thread for a plain `with serve(...)`, and provides blocking versions of `AsyncServer`'s methods.
    """

    def __init__(self, server: AsyncServer) -> None:
        self._server = server
        self._pid = os.getpid()
        self._started: Future[None] = Future()
        self._wanted: Future[None] = Future()  # Cancelling it stops the server.
        self._ended: Future[None] = Future()
        # A daemon thread, because Python joins other threads before it runs `atexit` handlers, which may be what stops
        # the server.
        self._thread = threading.Thread(target=self._run, name="txraft-server", daemon=True)

    @property
    def is_running(self) -> bool:
        """Whether the server's thread is alive, which is the case during the `with` block."""
        return self._thread.is_alive()

    def start(self) -> None:
        """Start the server, and block until it has started. :raises CannotStart:"""
        if original(_thread, "start_new_thread") is not _thread.start_new_thread:
            raise CannotStart(
                "gevent has replaced threads, but this server needs a real thread; run the server with twistd, and "
                "use `connect`"
            )
        try:
            self._thread.start()
            self._started.result()
        except BaseException as error:
            if isinstance(error, RuntimeError) and self._thread.ident is None:
                advice = "On Python 3.12, don't let the main thread return before the server has started"
                raise CannotStart(f"the server needs a thread: {error}. {advice}") from None
            self.stop()
            raise

    def _run(self) -> None:
        try:
            asyncio.run(self._serve())
        except BaseException as error:
            if not self._started.done():
                self._started.set_exception(error)
            elif not isinstance(error, asyncio.CancelledError):
                _log.failure("unexpected error in the server's thread")
        finally:
            self._ended.set_result(None)

    async def _serve(self) -> None:
        wanted, task = asyncio.wrap_future(self._wanted), cast(asyncio.Task[None], asyncio.current_task())
        wanted.add_done_callback(lambda _: task.cancel())
        try:
            await self._server._start()
            try:
                self._home = self._server._home_loop()
                self._started.set_result(None)
                await asyncio.Event().wait()
            finally:
                await self._server.__aexit__()
        finally:
            wanted.cancel()

    def stop(self) -> None:
        """Stop the server, and block until it has stopped."""
        if self._pid != os.getpid():
            return
        try:
            self._wanted.cancel()
            # If Ctrl-C arrived before the thread had started, the thread ends by itself.
            if self._thread.ident is not None:
                self._ended.result()
                self._thread.join()
        except BaseException:
            # A terminal and a supervisor may both send a signal, so keep waiting. Only one more signal skips the final
            # snapshot.
            _log.warn("waiting until the server has stopped; interrupt again to end it without a snapshot")
            self._wanted.cancel()
            self._ended.result()
            raise

    @property
    def node(self) -> Any:
        """The `RaftNode`. Its methods run on the server's thread, and block instead of returning a Deferred."""
        return _Marshalled(self, self._server._own_node())

    def call_blocking(self, method: Callable[..., R], /, *args: Any, **kwargs: Any) -> R:
        """Execute a command, or answer a query."""
        return cast(R, self._calls().call(method, args, kwargs))

    def call(self, method: Callable[..., R], /, *args: Any, **kwargs: Any) -> Coroutine[Any, Any, R]:
        """
        Return a coroutine that executes a command or a query.

        Without a running event loop, this raises RuntimeError, since the call would never be made.
        """
        try:
            asyncio.get_running_loop()
        except RuntimeError:
            raise RuntimeError("`call` needs `await`; in blocking code, use `call_blocking`") from None
        return type(self._server).call(self._server, method, *args, **kwargs)

    def watch(self, method: Callable[..., R], /, *args: Any, **kwargs: Any) -> Iterator[R]:
        """Yield the result of a query now, and again whenever it has changed."""
        yield from self._calls().watch(method, args, kwargs)

    def part(self, part: Any, /) -> Any:
        """Return a part, or the whole machine, with the commands, queries and helpers that `connect` would give it."""
        return self._calls().part(part)

    def when_failed(self) -> FatalError:
        """Wait until this server fails, and return the reason. :raises Stopped: another thread has stopped it."""
        return self._wait_for(self._server._failure)

    def _calls(self) -> Any:
        return self._server._service._running_client().blocking(self._server._home_loop())

    def _wait_for(self, work: Callable[[], Coroutine[Any, Any, R]]) -> R:
        self._home.require_may_block()
        coroutine = work()
        outcome: Future[Any] = Future()
        # The loop may have been closed just now.
        with contextlib.suppress(RuntimeError):
            outcome = asyncio.run_coroutine_threadsafe(coroutine, self._home.loop)
        wait([outcome, self._ended], return_when=FIRST_COMPLETED)
        if outcome.cancelled() or not outcome.done():
            coroutine.close()
            raise Stopped(self._server._service._why_stopped)
        return cast(R, outcome.result())


class _Marshalled:
    """A proxy for a node or a session, which runs each method call on the server's thread and blocks for the result."""

    def __init__(self, server: ServerThread, target: object) -> None:
        self._txraft_server, self._txraft_target = server, target

    def __getattr__(self, name: str) -> Any:
        member = getattr(self._txraft_target, name)
        if not inspect.ismethod(member):
            return member

        def call(*args: Any, **kwargs: Any) -> Any:
            result = self._txraft_server._wait_for(partial(outcome_of, partial(maybeDeferred, member, *args, **kwargs)))
            return _Marshalled(self._txraft_server, result) if isinstance(result, Session) else result

        return call
