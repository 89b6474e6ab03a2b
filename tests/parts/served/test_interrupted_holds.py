"""A lock comes free wherever an exception or a cancellation hits its `with` statement."""

from __future__ import annotations

import asyncio
import contextlib
import gc
import inspect
import itertools
import signal
import sys
from types import FrameType

import pytest
from twisted.internet import defer

from tests.support.interruptions import Interrupted, interruptions
from tests.support.lone_parts import seconds
from tests.support.processes import wait_until
from tests.support.served_parts import DAY, Run, Server, Shop
from txraft.client import Remote
from txraft.parts import leases, statements
from txraft.parts.locks import holding

pytestmark = [pytest.mark.full, pytest.mark.filterwarnings("ignore:coroutine .* was never awaited")]

GRAINS = pytest.mark.parametrize("each_bytecode", [pytest.param(False, id="lines"), pytest.param(True, id="bytecodes")])
FREE_S = 10.0


def is_of_hold(frame: FrameType) -> bool:
    if frame.f_code.co_qualname in ("_Renewals._later", "Keeper.call_later"):
        # A timer that can't be cancelled does nothing, but it would keep the keeper's thread for later tests.
        return False
    files = holding.__file__, leases.__file__, statements.__file__
    return frame.f_code.co_filename in files or frame.f_code.co_name == "use"


def require_free(server: Server, locks: object, name: str, why: object) -> None:
    """The lease lasts a day, so only a release frees the lock."""
    state = server.embedded.node.machine.machine.locks
    assert not leases.Keeper.of(Remote.of(locks)).kept, f"still renewed after {why}"
    wait_until(lambda: name not in state._locks, f"the release after {why}", FREE_S)


@GRAINS
def test_an_exception_anywhere_in_with_frees_the_lock(server: Server, shop: Shop, name: str, each_bytecode) -> None:
    def use() -> None:
        with shop.locks.hold(name, lease=DAY, count=2) as lock:
            lock.check()

    for interruption in interruptions(is_of_hold, each_bytecode):
        interruption.run(use)
        require_free(server, shop.locks, name, interruption.error)
    gc.collect()


@GRAINS
def test_an_exception_anywhere_in_async_with_frees_the_lock(server: Server, run: Run, name: str, each_bytecode) -> None:
    async def work(client) -> None:
        async def use() -> None:
            async with locks.hold(name, lease=DAY) as lock:
                lock.check()

        locks = client.part(Shop.locks)
        for interruption in interruptions(is_of_hold, each_bytecode):
            with contextlib.suppress(Interrupted):
                interruption.arm()
                await use()
            sys.settrace(None)
            if str(interruption.error).startswith(("_watch,", "_WatchedExit._call,")):
                # These frames have the watched coroutine in a variable, so the release waits for their end.
                interruption.error.__traceback__ = None
            assert not leases.Keeper.of(Remote.of(locks)).kept, interruption.error
            await Remote.of(locks).within(FREE_S).wait(lambda owner: owner is None, locks.owner, name)
        gc.collect()

    run(work)


@pytest.mark.parametrize("is_repeated", [False, True], ids=["once", "again and again"])
def test_a_cancellation_at_any_await_frees_the_lock(run: Run, name: str, is_repeated: bool) -> None:
    async def work(client) -> None:
        locks = client.part(Shop.locks)
        remote = Remote.of(locks)

        async def use() -> None:
            async with locks.hold(name, lease=DAY):
                await remote.sleep(0)

        for waits in itertools.count():
            stepped = Cancelling(use(), waits, is_repeated)
            stepped.task = asyncio.ensure_future(stepped) if remote.is_asyncio else defer.ensureDeferred(stepped.run())
            with contextlib.suppress(asyncio.CancelledError, defer.CancelledError):
                await stepped.task
            assert not leases.Keeper.of(remote).kept
            await remote.within(FREE_S).wait(lambda owner: owner is None, locks.owner, name)
            if stepped.waits_left >= 0:
                assert waits >= 3, "the acquisition, the body and the release"
                return

    run(work)


class Cancelling:
    """Runs a coroutine, and cancels its `task` when it has waited so often."""

    def __init__(self, coroutine, waits: int, is_repeated: bool) -> None:
        self.task, self.waits_left = None, waits
        self._coroutine, self._is_repeated = coroutine, is_repeated

    async def run(self) -> None:
        await self

    def __await__(self):
        step, value = self._coroutine.send, None
        while True:
            try:
                awaited = step(value)
            except StopIteration:
                return
            self.waits_left -= 1
            if self.waits_left == -1 or (self.waits_left < 0 and self._is_repeated):
                asyncio.get_running_loop().call_soon(lambda: self.task.cancel())
            try:
                step, value = self._coroutine.send, (yield awaited)
            except BaseException as error:
                step, value = self._coroutine.throw, error


def test_a_handlers_timeout_reaches_a_waiter(shop: Shop, name: str, monkeypatch, stack) -> None:
    def give_up(number: int, frame: FrameType | None) -> None:
        raise TimeoutError("of the program")

    def signal_then_wait(caller, function, args, kwargs, seen, *rest):
        if seen is not None:
            signal.raise_signal(signal.SIGUSR2)
        return outcome(caller, function, args, kwargs, seen, *rest)

    stack.callback(signal.signal, signal.SIGUSR2, signal.signal(signal.SIGUSR2, give_up))
    with contextlib.closing(Remote.of(shop.locks).twin()) as twin:
        outcome = (kind := type(twin._caller)).outcome
    monkeypatch.setattr(kind, "outcome", signal_then_wait)
    with shop.locks.hold(name), pytest.raises(TimeoutError, match="of the program"):
        shop.locks.hold(name, timeout=seconds(2)).__enter__()
    assert shop.locks.owner(name) is None


def test_a_lock_that_was_entered_without_with_stays_held(shop: Shop, name: str) -> None:
    lock = shop.locks.hold(name)
    assert hasattr(lock, "__exit__")
    lock.__enter__()
    assert hasattr(lock, "__exit__")
    with pytest.raises(RuntimeError, match="already used"), lock:
        pass
    with contextlib.ExitStack() as stack:
        other = stack.enter_context(shop.locks.hold(f"{name} too"))
        gc.collect()
        assert lock.is_held and other.is_held
    lock.__exit__(None, None, None)
    assert shop.locks.owner(name) is None


def test_an_earlier_look_up_of_exit_cannot_release_a_lock(shop: Shop, name: str) -> None:
    lock = shop.locks.hold(name)
    members = inspect.getmembers(lock)
    with contextlib.ExitStack() as stack:
        stack.enter_context(lock)
        del members
        assert lock.is_held
