"""The rows for new connections, and for a server that already has many connections or watches."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Iterator, Sequence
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


@contextlib.contextmanager
def async_client(cluster: Cluster, loop: asyncio.Runner) -> Iterator[AsyncClient[Store]]:
    client, stack = AsyncClient(Store, f"127.0.0.1:{cluster.leader.port}"), contextlib.AsyncExitStack()
    loop.run(stack.enter_async_context(client))
    yield client
    loop.run(stack.aclose())


async def ask(client: AsyncClient[Store], count: int) -> None:
    """Run a command, and then this many different queries."""
    await client.call(Store.place, 1)
    await asyncio.gather(*(client.call(Store.has, -number) for number in range(1, count + 1)))


async def start_watches(client: AsyncClient[Store], count: int) -> asyncio.Future[list[bool]]:
    """Watch the queries of `ask`, whose results never change. Cancel the returned future to end the watches."""
    streams = [aiter(client.watch(Store.has, -number)) for number in range(1, count + 1)]
    await asyncio.gather(*map(anext, streams))
    waiting = asyncio.gather(*map(anext, streams))
    await client.call(Store.place, 1)
    return waiting


async def end_watches(client: AsyncClient[Store], waiting: asyncio.Future[list[bool]]) -> None:
    waiting.cancel()
    await asyncio.gather(waiting, return_exceptions=True)
    await client.call(Store.count)


def new_watches(sizes: Sequence[int]) -> Pairs:
    def start_and_end(count: int) -> None:
        loop.run(end_watches(client, loop.run(start_watches(client, count))))

    with started() as cluster, asyncio.Runner() as loop, async_client(cluster, loop) as client:
        for size in sizes:
            yield cluster.side(partial(start_and_end, size)), cluster.side(lambda n=size: loop.run(ask(client, n)))


def watched_command(sizes: Sequence[int]) -> Pairs:
    async def change() -> None:
        # The server evaluates watches in turn, so this one comes after all the others.
        await watcher.call(Store.place, 1)
        await anext(counts)

    with (
        started() as watched,
        started() as polled,
        asyncio.Runner() as loop,
        async_client(watched, loop) as watcher,
        async_client(polled, loop) as poller,
    ):
        counts = aiter(watcher.watch(Store.count))
        for size in sizes:
            waiting = loop.run(start_watches(watcher, size))
            yield watched.side(lambda: loop.run(change())), polled.side(lambda n=size: loop.run(ask(poller, n)))
            loop.run(end_watches(watcher, waiting))


ROWS = [
    Row("tls-connect", "n new clients with TLS, and a query for each", "without TLS", 3, tls),
    Row("login", "n new clients that log in, and a query for each", "without users", 3, login),
    Row("accounts", "a new client's account check and query, beside n clients", "`accept_no_tls=yes`", 30, accounts),
    Row("new-watches", "starting and ending n different watches", "a command and n queries", 900, new_watches),
    Row("watches", "a command, while a client has n watches", "a command and n queries", 300, watched_command),
]
