"""The rows for new connections, and for a server that already has many connections or watches."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Sequence
from functools import partial
from typing import Any

from width_machine import Store

from benchmarks.support import servers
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


def watches(sizes: Sequence[int]) -> Pairs:
    async def ask_all(size: int) -> None:
        await client.call(Store.place, 1)
        await asyncio.gather(*(client.call(Store.has, -number) for number in range(1, size + 1)))

    async def start_watches(first: int, stop: int) -> None:
        new = [aiter(watcher.watch(Store.has, -number)) for number in range(first + 1, stop + 1)]
        await asyncio.gather(*map(anext, new))
        waiting.extend(asyncio.ensure_future(anext(each)) for each in new)

    async def change() -> None:
        await watcher.call(Store.place, 1)
        await asyncio.wait_for(anext(counts), servers.DEADLINE_S)

    waiting: list[asyncio.Future[bool]] = []
    with started() as watched, started() as polled, asyncio.Runner() as loop:
        watcher, client = (AsyncClient(Store, f"127.0.0.1:{each.leader.port}") for each in (watched, polled))
        stack = contextlib.AsyncExitStack()
        for each in watcher, client:
            loop.run(stack.enter_async_context(each))
        counts = aiter(watcher.watch(Store.count))
        loop.run(asyncio.wait_for(anext(counts), servers.DEADLINE_S))
        for size in sizes:
            loop.run(start_watches(len(waiting), size))
            yield watched.side(lambda: loop.run(change())), polled.side(partial(lambda n: loop.run(ask_all(n)), size))
        for each in waiting:
            each.cancel()
        loop.run(stack.aclose())


ROWS = [
    Row("tls-connect", "n new clients with TLS, and a query for each", "without TLS", 3, tls),
    Row("login", "n new clients that log in, and a query for each", "without users", 3, login),
    Row("accounts", "a new client's account check and query, beside n clients", "`accept_no_tls=yes`", 30, accounts),
    Row("watches", "a command, while a client has n different watches", "a command and n queries", 300, watches),
]
