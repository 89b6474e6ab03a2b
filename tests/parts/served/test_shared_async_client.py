"""One global `AsyncClient`, which each request of a web program enters with `async with`."""

from __future__ import annotations

import asyncio
import multiprocessing

import pytest

from tests.support.served_parts import Shop
from txraft.client import AsyncClient
from txraft.errors import Unavailable

pytestmark = pytest.mark.gate


async def request(client, name):
    async with client:
        return await client.call(Shop.locks.holders, name)


def test_overlapping_blocks_share_a_connection_that_the_last_block_closes(server, name):
    client, drivers = AsyncClient(Shop, server.address), set()

    async def view(calls):
        async with client:
            drivers.add(client._driver)
            return [await client.call(Shop.locks.holders, name) for _ in range(calls)]

    async def main():
        assert await asyncio.gather(view(1), view(9), view(5)) == [[[]], [[]] * 9, [[]] * 5]
        with pytest.raises(Unavailable, match="closed"):
            await client.call(Shop.locks.holders, name)

    for count in 1, 2:
        asyncio.run(main())
        assert [driver.protocol.is_closed for driver in drivers] == [True] * count


def test_a_second_event_loop_is_refused_and_the_first_keeps_working(server, name):
    async def main():
        async with AsyncClient(Shop, server.address) as client:
            with pytest.raises(RuntimeError, match="another event loop; create one AsyncClient for each"):
                await asyncio.to_thread(asyncio.run, request(client, name))
            assert await client.call(Shop.locks.holders, name) == []
        assert await asyncio.to_thread(asyncio.run, request(client, name)) == []

    asyncio.run(main())


def test_a_block_whose_event_loop_has_ended_does_not_keep_the_client(server, name):
    client = AsyncClient(Shop, server.address)
    asyncio.run(client.__aenter__())
    assert asyncio.run(request(client, name)) == []
    assert client._driver.protocol.is_closed


def test_a_forked_child_enters_a_client_that_is_open_in_its_parent(server, name):
    async def main():
        async with AsyncClient(Shop, server.address) as client:
            child = multiprocessing.get_context("fork").Process(target=lambda: asyncio.run(request(client, name)))
            child.start()
            await asyncio.to_thread(child.join)
            assert child.exitcode == 0
            assert await client.call(Shop.locks.holders, name) == []

    asyncio.run(main())
