"""Watches and locks outlive the client that started them, and a lock is still released when its body ends."""

from __future__ import annotations

import asyncio
import subprocess
import sys
import threading
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import pytest

import txraft
from tests.support.lone_parts import seconds
from tests.support.processes import DEADLINE_S, free_ports, wait_until
from tests.support.served_parts import Server, Shop, in_thread
from txraft.client import AsyncClient, connect, watch
from txraft.testing import InMemory

pytestmark = pytest.mark.gate

Connect = Callable[[], Any]


@pytest.fixture(params=["real", "in memory"])
def new_client(request: pytest.FixtureRequest, server: Server) -> Connect:
    return partial(connect, Shop, server.address) if request.param == "real" else InMemory(Shop).connect


def test_a_running_watch_outlives_its_client(new_client: Connect, name: str) -> None:
    with new_client() as shop:
        owners = watch(shop.locks.owner, name)
        assert next(owners) is None
        change = in_thread(partial(next, owners))
    with new_client() as other, other.locks.hold(name, owner="ann"):
        assert change.result(DEADLINE_S) == "ann"


def test_a_watch_or_a_hold_that_starts_after_the_close_works(new_client: Connect, name: str) -> None:
    """A web framework may close a request's client before it starts the generator of a streaming response."""
    with new_client() as shop:
        owners = watch(shop.locks.owner, name)
    with shop.locks.hold(name, owner="ann"):
        assert next(owners) == "ann"
    assert next(owners) is None


def test_a_body_that_ends_after_its_client_releases_its_lock(server: Server, shop: Shop, name: str) -> None:
    async def main() -> None:
        async with AsyncClient(Shop, server.address) as client:
            lock = await client.part(Shop.locks).hold(name, lease=seconds(2 * DEADLINE_S)).__aenter__()
        assert shop.locks.owner(name) is not None
        await lock.__aexit__(None, None, None)

    asyncio.run(main())
    wait_until(lambda: shop.locks.owner(name) is None, "the lock is released")


LEADER = """
import asyncio, sys
from tests.support.served_parts import Shop
from txraft.client import AsyncClient

async def lead(client, is_leading):
    async with client.part(Shop.locks).hold(sys.argv[2]):
        is_leading.set()
        await asyncio.Event().wait()

async def main():
    async with AsyncClient(Shop, sys.argv[1]) as client:
        is_leading = asyncio.Event()
        task = asyncio.create_task(lead(client, is_leading))
        await is_leading.wait()
        if sys.argv[3] == "main":
            task.cancel()

asyncio.run(main())
"""


@pytest.mark.full
@pytest.mark.process
@pytest.mark.parametrize("cancelled_by", ["main", "asyncio.run"])
def test_a_task_that_ends_after_its_client_releases_its_lock_before_the_program_exits(
    server: Server, shop: Shop, name: str, cancelled_by: str
) -> None:
    program = [sys.executable, "-c", LEADER, server.address, name, cancelled_by]
    subprocess.run(program, cwd=Path(__file__).parents[3], check=True, timeout=DEADLINE_S)
    assert shop.locks.owner(name) is None


def test_a_program_does_not_wait_to_release_a_lock_at_its_own_stopped_server(tmp_path: Path) -> None:
    async def main() -> None:
        async with txraft.serve(
            Shop, data_dir=str(tmp_path), rpc_port=rpc_port, client_port=port, http_server_port="off"
        ) as server:
            lock = await server.part(Shop.locks).hold("leader").__aenter__()
        await lock.__aexit__(None, None, None)

    rpc_port, port = free_ports(2)
    asyncio.run(main())
    assert "lock leader" not in " ".join(each.name for each in threading.enumerate() if not each.daemon)
