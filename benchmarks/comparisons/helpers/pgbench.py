"""
pgbench's workloads "TPC-B-like" and "select-only", for txraft and Postgres. `compare.py` measures them.

Each caller has an `AsyncClient` or an asyncpg connection of its own. All are in one process, which runs this file.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import pathlib
import random
import sys
from collections.abc import Iterator
from functools import partial
from typing import Any

from branches import ACCOUNT, BALANCE, BRANCH, HISTORY, TABLES, TELLER, TOTALS, Branches

from benchmarks.support import callers, postgres, servers
from txraft.client import AsyncClient

BRANCHES = 4
"""pgbench's scale."""
TELLERS, ACCOUNTS = 10 * BRANCHES, 100_000 * BRANCHES
FILLING_ROWS = 5000
FUNCTION = f"""
    CREATE FUNCTION book(int, int, int, int) RETURNS int LANGUAGE plpgsql AS $$
    DECLARE result int;
    BEGIN
        UPDATE accounts SET balance = balance + $4 WHERE aid = $3;
        SELECT balance INTO result FROM accounts WHERE aid = $3;
        UPDATE tellers SET balance = balance + $4 WHERE tid = $1;
        UPDATE branches SET balance = balance + $4 WHERE bid = $2;
        {HISTORY};
        RETURN result;
    END $$
"""


def filling() -> Iterator[str]:
    """Yield the statements that insert the first rows."""
    for table, count, columns in (
        ("branches", BRANCHES, "0, NULL"),
        ("tellers", TELLERS, f"n / {TELLERS // BRANCHES}, 0, NULL"),
        ("accounts", ACCOUNTS, f"n / {ACCOUNTS // BRANCHES}, 0, '{' ' * 84}'"),
    ):
        for first in range(0, count, FILLING_ROWS):
            numbers = f"SELECT {first} UNION ALL SELECT n + 1 FROM ids WHERE n + 1 < {min(count, first + FILLING_ROWS)}"
            yield f"WITH RECURSIVE ids (n) AS ({numbers}) INSERT INTO {table} SELECT n, {columns} FROM ids"


class InTxraft:
    """One caller. A booking is one command."""

    def __init__(self, client: AsyncClient[Branches]) -> None:
        self._client = client
        self.book = partial(client.call, Branches.book)
        self.balance = partial(client.call, Branches.balance)
        self.totals = partial(client.call, Branches.totals)

    async def fill(self) -> None:
        for sql in filling():
            await self._client.call(Branches.fill, sql)


class InPostgres:
    """One caller. A booking is one call of a stored function, or seven statements. asyncpg prepares each once."""

    def __init__(self, connection: Any, has_function: bool) -> None:
        self._connection = connection
        self.book = partial(connection.fetchval, "SELECT book($1, $2, $3, $4)") if has_function else self._in_steps
        self.balance = partial(connection.fetchval, BALANCE)
        self.totals = partial(connection.fetchrow, TOTALS)

    async def fill(self) -> None:
        for sql in (TABLES, FUNCTION, *filling(), "VACUUM ANALYZE"):
            await self._connection.execute(sql)

    async def _in_steps(self, tid: int, bid: int, aid: int, delta: int) -> object:
        connection = self._connection
        async with connection.transaction():
            await connection.execute(ACCOUNT, delta, aid)
            balance = await connection.fetchval(BALANCE, aid)
            await connection.execute(TELLER, delta, tid)
            await connection.execute(BRANCH, delta, bid)
            await connection.execute(HISTORY, tid, bid, aid, delta)
        return balance


@contextlib.contextmanager
def in_txraft(
    checkout: pathlib.Path, load: str, count: int, network: servers.Network, encrypts: bool
) -> Iterator[callers.Callers]:
    """Start three servers, and `count` callers in a fourth process. `load` is "write" or "read"."""
    with servers.typed_cluster("branches:Branches", checkout, network, encrypts) as cluster:
        arguments = ["txraft", servers.client_options(cluster), load, str(count)]
        with _calling(arguments, [server.process for server in cluster], checkout) as calling:
            yield calling


@contextlib.contextmanager
def in_postgres(
    form: str, load: str, count: int, network: servers.Network, encrypts: bool
) -> Iterator[callers.Callers]:
    """Do the same with Postgres. `form` is "statements" or "function"."""
    with (
        postgres.cluster(network, encrypts) as cluster,
        _calling([form, cluster.url, load, str(count)], cluster.processes, servers.ROOT) as calling,
    ):
        yield calling
        if encrypts:
            cluster.prove_encryption()


@contextlib.contextmanager
def _calling(arguments: list[str], others: list[Any], checkout: pathlib.Path) -> Iterator[callers.Callers]:
    """Yield the callers' process. Afterwards, check that each booking has reached each table once."""
    with callers.running(__file__, [arguments], checkout) as [process]:
        yield callers.Callers([process], others)
        expected, found = json.loads(callers.ask(process, "totals"))
        if expected != found:
            raise RuntimeError(f"the totals of the tables are {found}, and not {expected} ({arguments[0]})")


async def _connect(form: str, where: str, stack: contextlib.AsyncExitStack) -> InTxraft | InPostgres:
    if form == "txraft":
        return InTxraft(await stack.enter_async_context(AsyncClient(Branches, **json.loads(where))))
    import asyncpg

    return InPostgres(await asyncpg.connect(where), form == "function")


async def _main(form: str, where: str, load: str, count: str) -> None:
    bookings = total = 0
    below = random.Random(1).randrange

    async def write(lane: int, number: int) -> None:
        nonlocal bookings, total
        delta = below(-5000, 5001)
        await lanes[lane].book(below(TELLERS), below(BRANCHES), below(ACCOUNTS), delta)
        bookings, total = bookings + 1, total + delta

    async def read(lane: int, number: int) -> None:
        balance = await lanes[lane].balance(below(ACCOUNTS))
        assert balance == 0

    async with contextlib.AsyncExitStack() as stack:
        lanes = [await _connect(form, where, stack) for _ in range(int(count))]
        await lanes[0].fill()
        call = read if load == "read" else write
        # Each caller finds the leader and opens its session, or prepares its statements.
        await callers.closed_loop(call, 5 * len(lanes), len(lanes))
        while line := await asyncio.to_thread(sys.stdin.readline):
            if line == "totals\n":
                print(json.dumps([[bookings, *[total] * 4], [*await lanes[0].totals()]]), flush=True)
            else:
                callers.answer(await callers.closed_loop(call, *map(int, line.split())))


if __name__ == "__main__":
    asyncio.run(_main(*sys.argv[1:]))
