"""Lets other threads use an object that belongs to one asyncio event loop, such as a client or an embedded server."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable, Coroutine
from typing import Any, TypeVar

from txraft.errors import Stopped

R = TypeVar("R")

FORKED = "this client or server belongs to the process that this one was forked from; create a new client here"


class HomeLoop:
    """Remembers the event loop and process in which it was created, so that other threads can run work on that loop."""

    def __init__(self) -> None:
        self.loop = asyncio.get_running_loop()
        self._pid = os.getpid()

    @property
    def is_forked(self) -> bool:
        """Whether the current process is a fork of the one that owns the loop."""
        return self._pid != os.getpid()

    async def run(self, work: Callable[..., Coroutine[Any, Any, R]], *arguments: Any) -> R:
        """Run a coroutine function on the home loop, and await its result on the currently running loop."""
        if asyncio.get_running_loop() is self.loop:
            return await work(*arguments)
        self.require_running()
        return await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(work(*arguments), self.loop))

    def require_may_block(self) -> None:
        """
        Check that the current thread may block while it waits for the home loop.

        :raises RuntimeError: this is the home loop's own thread. See also `require_running`.
        """
        require_other_thread(self.loop)
        self.require_running()

    def require_running(self) -> None:
        """Raise `Stopped` if the home loop isn't running, or `RuntimeError` in a forked child."""
        if self.is_forked:
            raise RuntimeError(FORKED)
        if not self.loop.is_running():
            raise Stopped(
                "this client or server has ended, or the event loop that entered it isn't running; call it inside of "
                "its `with` or `async with`, while that loop runs"
            )


def require_other_thread(loop: asyncio.AbstractEventLoop | None) -> None:
    """Raise `RuntimeError` if the current thread is running `loop`, because a blocking call would then deadlock."""
    try:
        running = asyncio.get_running_loop()
    except RuntimeError:
        return
    if running is loop:
        raise RuntimeError("call_blocking would block the event loop for ever; in `async def`, use `await call`")
