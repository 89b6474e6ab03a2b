"""The rows for new connections, and for a server that already has many connections or watches."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Any

from width_machine import Store

from benchmarks.width.clusters import STORE, Cluster, started
from benchmarks.width.pairs import Pairs, Row, Side
from txraft.client import AsyncClient
from txraft.sessions.passwords import PasswordHash

UNCHECKED = f"{STORE}\naccept_no_tls=yes"
PASSWORD = "correct horse"


def visits(cluster: Cluster, count: int, **login: Any) -> Side:
    """Return this many clients in a row, each of which connects, asks one query, and disconnects."""

    def visit() -> None:
        for _ in range(count):
            with cluster.connect(**login) as store:
                store.count()

    return cluster.side(visit)


def tls(sizes: Sequence[int]) -> Pairs:
    with started(encrypts=True) as encrypted, started() as plain:
        for size in sizes:
            yield visits(encrypted, size), visits(plain, size)


def login(sizes: Sequence[int]) -> Pairs:
    with started() as guarded, started() as plain:
        guarded.admin("users/add", {"name": "ann", "password": str(PasswordHash.of(PASSWORD.encode()))})
        for size in sizes:
            yield visits(guarded, size, user="ann", password=PASSWORD), visits(plain, size)


def accounts(sizes: Sequence[int]) -> Pairs:
    with started() as checked, started(settings=UNCHECKED) as unchecked:
        for size in sizes:
            with contextlib.ExitStack() as stack:
                for cluster in (checked, unchecked) * size:
                    stack.enter_context(cluster.connect()).count()
                yield visits(checked, 1), visits(unchecked, 1)


async def ask(client: AsyncClient[Store], count: int) -> None:
    """Run a command, and then this many different queries."""
    await client.call(Store.place, 1)
    await asyncio.gather(*(client.call(Store.count_after, number) for number in range(count)))


async def watch(client: AsyncClient[Store], count: int) -> None:
    """Watch the queries of `ask` until a command has changed their results, and then cancel the waiting watches."""
    streams = [aiter(client.watch(Store.count_after, number)) for number in range(count)]
    await asyncio.gather(*map(anext, streams))
    await asyncio.gather(*map(anext, streams), client.call(Store.place, 1))
    waiting = asyncio.gather(*map(anext, streams))
    await client.call(Store.count)
    waiting.cancel()
    await asyncio.gather(waiting, client.call(Store.count), return_exceptions=True)


def watches(sizes: Sequence[int]) -> Pairs:
    def run(work: Callable[[AsyncClient[Store], int], Awaitable[None]], count: int) -> None:
        async def connected() -> None:
            async with AsyncClient(Store, f"127.0.0.1:{cluster.leader.port}") as client:
                await work(client, count)

        asyncio.run(connected())

    with started() as cluster:
        for size in sizes:
            yield cluster.side(partial(run, watch, size)), cluster.side(partial(run, ask, size))


ROWS = [
    Row("tls-connect", "n new clients with TLS, and a query for each", "without TLS", 3, tls),
    Row("login", "n new clients that log in, and a query for each", "without users", 3, login),
    Row("accounts", "a new client's account check and query, beside n clients", "`accept_no_tls=yes`", 30, accounts),
    Row("watches", "n different watches that start, change once and end", "a command and n queries", 900, watches),
]
