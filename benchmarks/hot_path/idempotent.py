"""
Measures a command with an idempotency key, as a ratio to the same command without one.

One `AsyncClient` calls three servers, first one call at a time, and then 64 at a time. Each keyed call has a new key.
The two kinds take turns, and the table has the median of the turns' ratios. CPU time is that of all four processes.
"""

import argparse
import asyncio
import itertools
import json
import statistics
import time
from collections.abc import Callable
from typing import Any

from encryption_machine import Values

from benchmarks.support.servers import ROOT, Server, client_options, cpu_times, typed_cluster
from txraft.client import AsyncClient, idempotent

CALLS = {1: 200, 64: 3200}
"""The calls in one turn, by the number of concurrent callers."""


async def turn(
    client: AsyncClient[Any], servers: list[Server], callers: int, key: Callable[[], str | None]
) -> tuple[float, float]:
    """Return the wall time and the CPU time of one turn."""

    async def caller() -> None:
        for _ in range(CALLS[callers] // callers):
            name = key()
            await client.call(idempotent(Values.put, name) if name else Values.put, 1, bytes(100))

    began, cpu_began = time.perf_counter(), time.process_time()
    with cpu_times([server.process for server in servers]) as used:
        await asyncio.gather(*(caller() for _ in range(callers)))
    return time.perf_counter() - began, time.process_time() - cpu_began + sum(used)


async def measure(servers: list[Server], turns: int) -> None:
    numbers = itertools.count()
    async with AsyncClient(Values, **json.loads(client_options(servers))) as client:
        await turn(client, servers, 1, lambda: None)
        print("callers  wall time  CPU time")
        for callers in CALLS:
            ratios = []
            for _ in range(turns):
                plain = await turn(client, servers, callers, lambda: None)
                keyed = await turn(client, servers, callers, lambda: f"order-{next(numbers)}")
                ratios.append((keyed[0] / plain[0], keyed[1] / plain[1]))
            wall, cpu = map(statistics.median, zip(*ratios, strict=True))
            print(f"{callers:7}  {wall:9.2f}  {cpu:8.2f}", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--turns", type=int, default=11)
    turns = parser.parse_args().turns
    with typed_cluster("encryption_machine:Values", ROOT) as servers:
        asyncio.run(measure(servers, turns))


if __name__ == "__main__":
    main()
