"""
Loads that have no rival, to compare two checkouts with `compare.py --against`.

The caller is a process that runs this file, see `callers`.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import pathlib
import sys
import time
from collections.abc import Iterator
from typing import Any

from bank import Bank

from benchmarks.support import callers, servers
from benchmarks.support.load import Result
from txraft.client import AsyncClient, connect
from txraft.parts import Coordinator


@contextlib.contextmanager
def in_txraft(checkout: pathlib.Path, load: str, encrypts: bool) -> Iterator[callers.Callers]:
    """Start three servers, and a caller for the `load` "queries", "first calls" or "jobs"."""
    with (
        servers.typed_cluster("coordinator" if load == "jobs" else "bank:Bank", checkout, encrypts=encrypts) as cluster,
        callers.running(__file__, [[load, servers.client_options(cluster)]], checkout) as client,
    ):
        yield callers.Callers(client, [server.process for server in cluster])


async def _queries(options: dict[str, Any], operations: int, in_flight: int) -> Result:
    async with AsyncClient(Bank, **options) as client:
        await client.call(Bank.deposit, "ann", 1)
        return await callers.closed_loop(lambda *_: client.call(Bank.balance, "ann"), operations, in_flight)


async def _first_calls(options: dict[str, Any], operations: int, in_flight: int) -> Result:
    """Each operation connects, makes one deposit, and disconnects."""

    async def call(*_: int) -> None:
        with connect(Bank, **options) as bank:
            bank.deposit("ann", 1)

    return await callers.closed_loop(call, operations, 1)


async def _jobs(options: dict[str, Any], operations: int, batch: int) -> Result:
    """Queue jobs, and then measure one worker that finishes them."""
    async with AsyncClient(Coordinator, **options) as client:
        await callers.closed_loop(lambda *_: client.call(Coordinator.jobs.put, "x" * 100), operations, 256)
    with connect(Coordinator, **options) as coordinator:
        worker, began = coordinator.jobs.work(batch=batch), time.perf_counter()
        for count, job in enumerate(worker, 1):
            with job:
                if count == operations:
                    worker.stop()
        seconds = time.perf_counter() - began
    return Result(operations, seconds, [seconds / operations])


if __name__ == "__main__":
    run = {"queries": _queries, "first calls": _first_calls, "jobs": _jobs}[sys.argv[1]]
    for line in sys.stdin:
        callers.answer(asyncio.run(run(json.loads(sys.argv[2]), *map(int, line.split()))))
