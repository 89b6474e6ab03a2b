"""
Writes to an empty `Cafe` until the file `killed` appears, and then some more. Each write must count exactly once.

The arguments are the kind of client, the addresses, and a client's `tls_dir`.
"""

import asyncio
import os
import sys

from cafe import Cafe
from twisted.internet import task

from txraft.client import AsyncClient, DeferredClient, connect

kind, addresses, tls_dir = sys.argv[1:]


def numbers():
    number = 1
    while not os.path.exists("killed"):
        yield number
        number += 1
    yield from range(number, number + 10)


async def write(client):
    for number in numbers():
        assert await client.call(Cafe.order, str(number)) == number
        print(number, flush=True)


async def with_asyncio():
    async with AsyncClient(Cafe, addresses, tls_dir=tls_dir, timeout=60) as client:
        await write(client)


if kind == "blocking":
    with connect(Cafe, addresses, tls_dir=tls_dir, timeout=60) as cafe:
        for number in numbers():
            assert cafe.order(str(number)) == number
            print(number, flush=True)
elif kind == "asyncio":
    asyncio.run(with_asyncio())
else:
    task.react(lambda reactor: write(DeferredClient(reactor, Cafe, addresses, tls_dir=tls_dir, timeout=60)))
