"""Runs one server under asyncio: python -m txraft_counter raft.conf"""

import asyncio
import sys

import txraft
from txraft_counter.machine import CounterPlugin


async def main(path: str) -> None:
    async with txraft.serve(path, CounterPlugin()) as server:
        raise await server.when_failed()


asyncio.run(main(sys.argv[1]))
