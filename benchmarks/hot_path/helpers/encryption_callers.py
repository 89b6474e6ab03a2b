"""
The callers of `encryption.py`. Each has a client of its own. All are in one process, which runs this file.

Its arguments are the kind of client, and a `Job` as JSON. See `callers` for its input and output.
"""

from __future__ import annotations

import asyncio
import concurrent.futures
import contextlib
import json
import sys
import time
from typing import Any

import attrs
from encryption_machine import Values

from benchmarks.support import callers
from benchmarks.support.load import Result
from txraft.client import AsyncClient, connect

KEYS = 100


@attrs.frozen
class Job:
    """
    :ivar method: "put" or "get".
    :ivar tls_dir: None for a cluster without TLS.
    """

    addresses: list[str]
    tls_dir: str | None
    callers: int
    method: str
    value: bytes

    def arguments(self, number: int) -> tuple[Any, ...]:
        return (number % KEYS, self.value) if self.method == "put" else (0,)

    def client_options(self, first: int = 0) -> dict[str, Any]:
        """Return the arguments of a client whose list begins with the server at index `first`."""
        addresses = self.addresses[first:] + self.addresses[:first]
        return {"machine": Values, "servers": ",".join(addresses), "tls_dir": self.tls_dir}


async def with_asyncio(job: Job) -> None:
    method = getattr(Values, job.method)

    def call(lane: int, number: int) -> Any:
        return clients[lane].call(method, *job.arguments(number))

    async with contextlib.AsyncExitStack() as stack:
        clients = [await stack.enter_async_context(AsyncClient(**job.client_options())) for _ in range(job.callers)]
        while line := await asyncio.to_thread(sys.stdin.readline):
            callers.answer(await callers.closed_loop(call, *map(int, line.split())))


async def with_twisted(reactor: Any, job: Job) -> None:
    from twisted.internet import defer, threads

    from txraft.client import DeferredClient

    def gather(*lanes: Any) -> Any:
        return defer.gatherResults(map(defer.ensureDeferred, lanes))

    def call(lane: int, number: int) -> Any:
        return clients[lane].call(method, *job.arguments(number))

    method = getattr(Values, job.method)
    clients = [DeferredClient(reactor, **job.client_options()) for _ in range(job.callers)]
    while line := await threads.deferToThread(sys.stdin.readline):
        callers.answer(await callers.closed_loop(call, *map(int, line.split()), gather=gather))


def with_threads(job: Job, has_new_clients: bool) -> None:
    """Give each caller a thread. With `has_new_clients`, it opens and closes a client for each call."""

    def call(lane: int, number: int) -> None:
        if not has_new_clients:
            methods[lane](*job.arguments(number))
            return
        # Each server comes first equally often, so that the result doesn't depend on which one leads.
        with connect(**job.client_options(number % len(job.addresses))) as client:
            getattr(client, job.method)(*job.arguments(number))

    def one_by_one(lane: int) -> None:
        for number in numbers:
            asked = time.perf_counter()
            call(lane, number)
            latencies.append(time.perf_counter() - asked)

    with contextlib.ExitStack() as stack, concurrent.futures.ThreadPoolExecutor(job.callers) as pool:
        lasting = [] if has_new_clients else [connect(**job.client_options()) for _ in range(job.callers)]
        methods = [getattr(stack.enter_context(client), job.method) for client in lasting]
        for line in sys.stdin:
            operations, in_flight = map(int, line.split())
            numbers = iter(range(operations))
            latencies: list[float] = []
            began = time.perf_counter()
            list(pool.map(one_by_one, range(in_flight)))
            callers.answer(Result(operations, time.perf_counter() - began, sorted(latencies)))


def main(kind: str, facts: str) -> None:
    fields = json.loads(facts)
    job = Job(value=b"v" * fields.pop("value_bytes"), **fields)
    with connect(**job.client_options()) as values:
        values.put(0, job.value)
    if kind == "asyncio":
        asyncio.run(with_asyncio(job))
    elif kind == "twisted":
        from twisted.internet import task

        task.react(with_twisted, [job])
    else:
        with_threads(job, has_new_clients=kind == "new")


if __name__ == "__main__":
    main(*sys.argv[1:])
