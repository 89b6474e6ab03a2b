"""Lets other threads, and their event loops, use what belongs to one loop of asyncio."""

from __future__ import annotations

import asyncio
import concurrent.futures
import os
from collections.abc import Callable, Coroutine
from typing import Any, TypeVar

from txraft.client.driver import FORKED
from txraft.errors import Stopped

R = TypeVar("R")


class HomeLoop:
    """The event loop that runs now, in this process."""

    def __init__(self) -> None:
        self.loop = asyncio.get_running_loop()
        self._pid = os.getpid()

    @property
    def is_forked(self) -> bool:
        """Whether this is another process."""
        return self._pid != os.getpid()

    async def run(self, work: Callable[..., Coroutine[Any, Any, R]], *arguments: Any) -> R:
        """Do something on the home loop, and wait for it on the loop that runs now."""
        if asyncio.get_running_loop() is self.loop:
            return await work(*arguments)
        return await asyncio.wrap_future(self._submit(work, *arguments))

    def block(self, work: Callable[..., Coroutine[Any, Any, R]], *arguments: Any) -> R:
        """
        Do something on the home loop, and block this thread until it is done.

        :raises RuntimeError: this is the thread of the home loop.
        """
        if asyncio._get_running_loop() is self.loop:
            raise RuntimeError("call_blocking would block the event loop for ever; in `async def`, use `await call`")
        return self._submit(work, *arguments).result()

    def _submit(self, work: Callable[..., Coroutine[Any, Any, R]], *arguments: Any) -> concurrent.futures.Future[R]:
        if self.is_forked:
            raise RuntimeError(FORKED)
        if not self.loop.is_running():
            raise Stopped("the event loop of this client or server has ended; call it inside of its `async with`")
        return asyncio.run_coroutine_threadsafe(work(*arguments), self.loop)
