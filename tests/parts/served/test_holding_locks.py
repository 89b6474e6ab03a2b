"""`hold` waits for a lock, renews its lease, and tells the holder of a loss."""

from __future__ import annotations

import asyncio
import contextlib
import os
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.support.lone_parts import seconds
from tests.support.processes import DEADLINE_S, wait_until
from tests.support.served_parts import (
    SHORT,
    Server,
    Shop,
    SlowAnswers,
    counts,
)
from txraft.client import AsyncClient
from txraft.parts import LockLost, Locks, LockTimeout, QueueFull, leases

pytestmark = pytest.mark.full


def waiting(shop: Shop, name: str) -> int:
    return sum(each.waiting for each in shop.locks.overview() if each.name == name)


def test_a_command_checks_a_token_and_the_space_before_it_changes_anything(shop: Shop) -> None:
    with shop.locks.hold("orders") as lock:
        assert shop.careful_order("tea", lock.token) == 1
        with pytest.raises(QueueFull):
            shop.careful_order("milk", lock.token)
    with pytest.raises(LockLost, match="doesn't hold the lock 'orders'"):
        shop.careful_order("rum", lock.token)
    with pytest.raises(LockLost, match="isn't held outside of `with`"):
        lock.check()


def test_threads_get_a_lock_in_the_order_in_which_they_came(shop: Shop, name: str) -> None:
    def hold() -> int:
        with shop.locks.hold(name) as lock:
            return lock.token

    with ThreadPoolExecutor(3) as pool, shop.locks.hold(name, owner="first") as lock:
        tokens = []
        for number in (1, 2, 3):
            tokens.append(pool.submit(hold))
            wait_until(lambda: waiting(shop, name) == number, "it waits")  # noqa: B023
        assert shop.locks.owner(name) == "first"
    assert [each.result() - lock.token for each in tokens] == [1, 2, 3]


@pytest.mark.parametrize("timeout_s", [0, 0.05])
def test_a_waiter_whose_time_is_over_leaves_the_line(shop: Shop, name: str, timeout_s: float) -> None:
    with shop.locks.hold(name, count=2, timeout=seconds(timeout_s)), shop.locks.hold(name, count=2):
        with pytest.raises(LockTimeout, match="is still held by others"):
            shop.locks.hold(name, count=2, timeout=seconds(timeout_s)).__enter__()
        with pytest.raises(ValueError, match="in use with count=2"):
            shop.locks.hold(name).__enter__()
        assert waiting(shop, name) == 0
    assert shop.locks.owner(name) is None


def test_leases_and_places_are_renewed_while_the_body_blocks_the_event_loop(
    server: Server, shop: Shop, name: str
) -> None:
    def wait_in_line() -> int:
        with shop.locks.hold(name, lease=SHORT) as lock:
            return lock.token

    async def main() -> None:
        async with AsyncClient(Shop, server.address) as client:
            async for job in client.part(Shop.mails).work(name, lease=SHORT):
                async with job, client.part(Shop.locks).hold(name, lease=SHORT) as lock:
                    waiter = pool.submit(wait_in_line)
                    time.sleep(1.5 * SHORT.total_seconds())
                    seen.append((lock.is_held, job.is_held, waiting(shop, name), shop.mails.claim("other", queue=name)))
                break
        assert waiter.result() == lock.token + 1

    seen: list[object] = []
    shop.mails.put("a", queue=name)
    with ThreadPoolExecutor(1) as pool:
        asyncio.run(main())
    assert (seen, counts(shop, name)) == ([(True, True, 1, None)], (0, 0, 0))


def test_a_holder_knows_by_its_own_clock_that_a_pause_may_have_cost_the_lock(
    shop: Shop, name: str, monkeypatch
) -> None:
    real = leases.clock
    with pytest.raises(LockLost, match="wasn't renewed in time"), shop.locks.hold(name) as lock:
        monkeypatch.setattr(leases, "clock", lambda: real() + 27)
        seen = lock.is_held
        monkeypatch.undo()
        assert (seen, lock.is_held, shop.locks.owner(name)) == (False, False, leases.process_name())


def test_the_lease_of_a_lock_counts_from_the_request(shop: Shop, name: str, monkeypatch) -> None:
    """The servers may have begun it at once. From a late answer, it would last until the next holder has the lock."""
    slow = SlowAnswers(monkeypatch, Locks.acquire)
    with contextlib.suppress(LockLost), shop.locks.hold(name, lease=slow.LEASE) as lock:
        seen = slow.now, slow.held_at(lambda: lock.is_held, 89, 91)
    assert seen == (slow.DELAY_S, [True, False])


def test_a_holder_is_called_back_while_the_cluster_is_down(server: Server, shop: Shop, name: str) -> None:
    lost = threading.Event()
    hold = shop.locks.hold(name, lease=SHORT, on_lost=lost.set)
    with pytest.raises(LockLost, match="wasn't renewed in time"), hold, server.down():
        assert lost.wait(DEADLINE_S)


@pytest.mark.parametrize("hangs", [True, False])
def test_a_holder_is_called_back_if_the_look_up_of_the_server_hangs_or_fails(
    shop: Shop, name: str, monkeypatch, hangs: bool
) -> None:
    def broken(*_: object, **__: object) -> None:
        if hangs:
            is_over.wait()
        raise OSError("too many open files")

    lost, is_over = threading.Event(), threading.Event()
    why = r"wasn't renewed in time" + ("" if hangs else r" \(.*too many open files")
    try:
        hold = shop.locks.hold(name, lease=SHORT, on_lost=lost.set)
        with pytest.raises(LockLost, match=why), hold, monkeypatch.context() as patch:
            patch.setattr("txraft.client.background.find_addresses", broken)
            assert lost.wait(DEADLINE_S)
    finally:
        is_over.set()


def test_one_thread_renews_many_locks_while_a_callback_hangs(server: Server, shop: Shop, name: str) -> None:
    def hang() -> None:
        is_called.set()
        is_over.wait()

    is_called, is_over, threads = threading.Event(), threading.Event(), set(threading.enumerate())
    with contextlib.ExitStack() as stack:
        stack.callback(is_over.set)
        stack.enter_context(pytest.raises(LockLost, match="the cluster has ended its lease"))
        held = [stack.enter_context(shop.locks.hold(f"{name} {each}", lease=2 * SHORT)) for each in range(50)]
        stack.enter_context(shop.locks.hold(name, lease=SHORT, on_lost=hang))
        shop.rob(name)
        assert is_called.wait(DEADLINE_S)
        since = leases.clock()
        wait_until(lambda: all(each._lease.asked > since for each in held), "all are renewed")
        # The server in this process starts its own threads when it first needs them.
        started = [each.name for each in threading.enumerate() if each not in threads]
        of_client = [each for each in started if not each.startswith(("txraft-", "PoolThread"))]
        # The other one has the callback.
        assert (all(each.is_held for each in held), len(of_client)) == (True, 2), started


@pytest.mark.filterwarnings("ignore:.*use of fork:DeprecationWarning")
def test_a_forked_child_renews_its_own_locks(shop: Shop, name: str) -> None:
    with shop.locks.hold(name) as parents:
        if not (child := os.fork()):
            status = 1
            try:
                with shop.locks.hold(f"{name} child", lease=SHORT) as lock:
                    first = lock._lease.asked
                    wait_until(lambda: lock._lease.asked > first or not lock.is_held, "a renewal")
                status = 0
            finally:
                os._exit(status)
        assert (os.waitpid(child, 0)[1], parents.is_held) == (0, True)


def test_a_lost_lock_cancels_its_body_in_asyncio(server: Server, shop: Shop, name: str) -> None:
    async def main() -> None:
        async with AsyncClient(Shop, server.address) as client:
            with pytest.raises(LockLost, match="the cluster has ended its lease"):
                async with client.part(Shop.locks).hold(name, lease=SHORT):
                    await client.call(Shop.rob, name)
                    await asyncio.Event().wait()
            assert asyncio.current_task().cancelling() == 0

    asyncio.run(asyncio.wait_for(main(), DEADLINE_S))


def test_a_cancelled_waiter_leaves_the_line(server: Server, shop: Shop, name: str) -> None:
    async def main() -> None:
        async with AsyncClient(Shop, server.address) as client, client.part(Shop.locks).hold(name):
            waiter = asyncio.create_task(client.part(Shop.locks).hold(name).__aenter__())
            await asyncio.to_thread(wait_until, lambda: waiting(shop, name) == 1, "it waits")
            waiter.cancel()
            await asyncio.wait([waiter])
            assert (waiter.cancelled(), waiting(shop, name)) == (True, 0)

    asyncio.run(main())
