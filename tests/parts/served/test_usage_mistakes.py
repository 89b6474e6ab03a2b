"""`hold` and `work` refuse wrong arguments, the wrong keyword, and use in a forked child."""

from __future__ import annotations

import asyncio
import os
import secrets
from collections.abc import Callable
from datetime import timedelta

import pytest

from tests.support.processes import free_ports
from tests.support.served_parts import (
    SHORT,
    Server,
    Shop,
    counts,
)
from txraft.client import AsyncClient, connect
from txraft.parts import LockLost

pytestmark = pytest.mark.gate


@pytest.mark.filterwarnings("ignore:.*use of fork:DeprecationWarning")
def test_a_forked_child_neither_has_nor_ends_the_lock_and_the_job_of_its_parent(shop: Shop, name: str) -> None:
    shop.mails.put("a", queue=name)
    loop = iter(shop.mails.work(name))
    with next(loop) as job, shop.locks.hold(name, owner="parent") as lock:
        if not (child := os.fork()):
            try:
                assert not (lock.is_held or job.is_held)
                with pytest.raises(LockLost, match="belongs to the parent process"):
                    lock.__exit__(None, None, None)
                job.__exit__(SystemExit, SystemExit(), None)
                with pytest.raises(RuntimeError, match="belongs to the parent process"):
                    next(loop)
                os._exit(0)
            finally:
                os._exit(1)
        seen = os.waitpid(child, 0)[1], shop.locks.owner(name), counts(shop, name)
    loop.close()
    assert seen == (0, "parent", (0, 1, 0))


def test_the_wrong_keyword_for_a_client_is_named(server: Server, shop: Shop, name: str) -> None:
    async def main() -> None:
        with pytest.raises(RuntimeError, match="write `with` without `async`"):
            await shop.locks.hold(name).__aenter__()
        with pytest.raises(RuntimeError, match="write `for` without `async`"):
            await anext(aiter(shop.mails.work(name)))
        async with AsyncClient(Shop, server.address) as client:
            with pytest.raises(RuntimeError, match="write `async with`"):
                client.part(Shop.locks).hold(name).__enter__()
            with pytest.raises(RuntimeError, match="write `async for`"):
                next(iter(client.part(Shop.mails).work(name)))

    asyncio.run(main())
    with server.embedded.part(Shop.locks).hold(name) as lock:
        assert lock.is_held, "another thread may block"
    with pytest.raises(RuntimeError, match="was already used"), lock:
        pass


def test_a_shared_hold_refuses_a_second_thread_while_the_first_is_entering(shop: Shop, name: str, monkeypatch) -> None:
    def switch_threads(count: int) -> str:
        # Reading random bytes releases the GIL, so another thread usually runs here.
        monkeypatch.undo()
        with pytest.raises(RuntimeError, match="was already used"), lock:
            pass
        return secrets.token_hex(count)

    lock = shop.locks.hold(name, owner="first")
    monkeypatch.setattr(secrets, "token_hex", switch_threads)
    with lock:
        assert (lock.is_held, shop.locks.owner(name)) == (True, "first")
    assert shop.locks.owner(name) is None


@pytest.mark.parametrize(
    ("call", "text"),
    [
        (lambda shop: shop.locks.hold("a", lease=30), "lease is 30; use a timedelta"),
        (lambda shop: shop.locks.hold("a", timeout=float("nan")), "timeout is nan; use a timedelta"),
        (lambda shop: shop.locks.hold("a", count=0), "count is 0"),
        (lambda shop: shop.locks.hold("a", on_lost="stop"), "on_lost is 'stop'; pass a function"),
        (lambda shop: shop.mails.work(lease=timedelta()), "lease is 0 seconds"),
        (lambda shop: shop.mails.work(SHORT), "queue is datetime.timedelta.*; use a text"),
        (lambda shop: shop.schedule.work(lease=timedelta.max), "to 366 days"),
        (lambda shop: Shop().locks.hold("a"), "needs a client"),
    ],
)
def test_a_wrong_argument_is_refused_before_any_call(call: Callable[[Shop], object], text: str) -> None:
    with connect(Shop, f"127.0.0.1:{free_ports(1)[0]}") as shop, pytest.raises((TypeError, ValueError), match=text):
        call(shop)
