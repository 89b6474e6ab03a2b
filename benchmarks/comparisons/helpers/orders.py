"""
Places orders and reads them, in txraft with an `AsyncClient` or in Postgres with asyncpg. `compare.py` measures them.

An order is a row with an index and a job, in one transaction. Each caller is a process that runs this file.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import pathlib
import sys
from collections.abc import AsyncIterator, Iterator
from typing import Any

from shop import Shop

from benchmarks.support import callers, postgres, servers
from txraft.client import AsyncClient

FILLING = 1000
"""How many orders exist before the first read."""
TABLES = """
    CREATE TABLE orders (id bigserial PRIMARY KEY, customer text NOT NULL, amount bigint NOT NULL);
    CREATE INDEX by_customer ON orders (customer);
    CREATE TABLE mails (id bigserial PRIMARY KEY, payload text NOT NULL);
"""
ORDER = "INSERT INTO orders (customer, amount) VALUES ($1, $2) RETURNING id"


class InTxraft:
    """The calls in flight share these clients, each of which has one connection."""

    def __init__(self, clients: list[AsyncClient[Shop]]) -> None:
        self._clients = clients

    async def order(self, lane: int, customer: str) -> object:
        return await self._clients[lane % len(self._clients)].call(Shop.order, customer, 20)

    async def find(self, lane: int, id: int) -> Any:
        return await self._clients[lane % len(self._clients)].call(Shop.find, id)

    async def counts(self) -> Any:
        return await self._clients[0].call(Shop.counts)


class InOneStatement:
    """Each call in flight has a connection of its own, which stays open. asyncpg prepares each statement once."""

    def __init__(self, connections: list[Any]) -> None:
        self._connections = connections

    async def order(self, lane: int, customer: str) -> object:
        sql = f"WITH mail AS (INSERT INTO mails (payload) VALUES ($3)) {ORDER}"
        return await self._connections[lane].fetchval(sql, customer, 20, f"Thank you, {customer}")

    async def find(self, lane: int, id: int) -> Any:
        return await self._connections[lane].fetchrow("SELECT customer, amount FROM orders WHERE id = $1", id)

    async def counts(self) -> Any:
        return await self._connections[0].fetchrow("SELECT (SELECT count(*) FROM orders), count(*) FROM mails")


class InTransaction(InOneStatement):
    """BEGIN, two INSERTs and COMMIT, as most programs write it."""

    async def order(self, lane: int, customer: str) -> object:
        connection = self._connections[lane]
        async with connection.transaction():
            id = await connection.fetchval(ORDER, customer, 20)
            await connection.execute("INSERT INTO mails (payload) VALUES ($1)", f"Thank you, {customer}")
        return id


@contextlib.contextmanager
def in_txraft(
    checkout: pathlib.Path, load: str, clients: int, network: servers.Network, encrypts: bool
) -> Iterator[callers.Callers]:
    """Start three servers, and the clients in a fourth process. `load` is "order" or "read"."""
    with servers.typed_cluster("shop:Shop", checkout, network, encrypts) as cluster:
        arguments = ["txraft", servers.client_options(cluster), load, str(clients)]
        with _calling(arguments, [server.process for server in cluster], checkout) as calling:
            yield calling


@contextlib.contextmanager
def in_postgres(
    form: str, load: str, in_flight: int, network: servers.Network, encrypts: bool
) -> Iterator[callers.Callers]:
    """Do the same with Postgres. `form` is "statement" or "transaction"."""
    with (
        postgres.cluster(network, encrypts) as cluster,
        _calling([form, cluster.url, load, str(in_flight)], cluster.processes, servers.ROOT) as calling,
    ):
        yield calling
        if encrypts:
            cluster.prove_encryption()


@contextlib.contextmanager
def _calling(arguments: list[str], others: list[Any], checkout: pathlib.Path) -> Iterator[callers.Callers]:
    """Yield the caller. Afterwards, check that each of its orders has one row and one job."""
    with callers.running(__file__, [arguments], checkout) as [client]:
        yield callers.Callers([client], others)
        placed, rows, jobs = json.loads(callers.ask(client, "count"))
        if not placed == rows == jobs:
            raise RuntimeError(f"after {placed} orders, there are {rows} rows and {jobs} jobs ({arguments[0]})")


@contextlib.asynccontextmanager
async def _connected(form: str, where: str, lanes: int) -> AsyncIterator[InTxraft | InOneStatement]:
    if form == "txraft":
        async with contextlib.AsyncExitStack() as stack:
            clients = [AsyncClient(Shop, **json.loads(where)) for _ in range(lanes)]
            yield InTxraft([await stack.enter_async_context(client) for client in clients])
        return
    import asyncpg

    connections = [await asyncpg.connect(where) for _ in range(lanes)]
    await connections[0].execute(TABLES)
    yield (InTransaction if form == "transaction" else InOneStatement)(connections)


async def _main(form: str, where: str, load: str, lanes: str) -> None:
    placed = 0

    async def order(lane: int, number: int) -> None:
        nonlocal placed
        await shop.order(lane, f"customer {number % 1000}")
        placed += 1

    async def read(lane: int, number: int) -> None:
        row = await shop.find(lane, number % FILLING + 1)
        assert row[1] == 20

    async with _connected(form, where, int(lanes)) as shop:
        if load == "read":
            await callers.closed_loop(order, FILLING, 1)
        while line := await asyncio.to_thread(sys.stdin.readline):
            if line == "count\n":
                print(json.dumps([placed, *await shop.counts()]), flush=True)
            else:
                callers.answer(await callers.closed_loop(read if load == "read" else order, *map(int, line.split())))


if __name__ == "__main__":
    asyncio.run(_main(*sys.argv[1:]))
