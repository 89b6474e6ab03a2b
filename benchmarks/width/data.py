"""The rows for the ready-made state machines: `Jobs`, `Database` and the Redis store."""

from __future__ import annotations

import contextlib
import sqlite3
import subprocess
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial

import redis
import redis.backoff
import redis.retry

from benchmarks.support import servers
from benchmarks.width.clusters import BATCH, started
from benchmarks.width.pairs import Pairs, Row, Side
from txraft import Machine, command, query
from txraft.parts import Database, Jobs
from txraft.testing import InMemory

PAGE = 100
SCHEMA = """
    CREATE TABLE sales (id INTEGER PRIMARY KEY, customer TEXT NOT NULL, cents INTEGER NOT NULL, note TEXT);
    CREATE INDEX by_customer ON sales (customer);
"""
INSERT, SELECT = "INSERT OR REPLACE INTO sales VALUES (?, ?, ?, ?)", "SELECT * FROM sales"


@dataclass
class Sale:
    id: int
    customer: str
    cents: int
    note: str


def sales(count: int) -> list[tuple[int, str, int, str]]:
    return [(number, f"customer {number * 7919 % 1000}", number % 9000, "paid by card") for number in range(count)]


class Ledger(Machine):
    db: Database = Database(SCHEMA)

    @command
    def insert(self, count: int) -> None:
        self.db.executemany(INSERT, sales(count))

    @query
    def revenue(self) -> int:
        return sum(sale.cents for sale in self.db.execute(SELECT, into=Sale))


class BareLedger:
    """`Ledger` on sqlite3 alone."""

    def __init__(self) -> None:
        self.db = sqlite3.connect(":memory:")
        self.db.executescript(SCHEMA)

    def insert(self, count: int) -> None:
        with self.db:
            self.db.executemany(INSERT, sales(count))

    def revenue(self) -> int:
        return sum(Sale(*row).cents for row in self.db.execute(SELECT))


def sql_insert(sizes: Sequence[int]) -> Pairs:
    ours, bare = InMemory(Ledger).connect(), BareLedger()
    for size in sizes:
        yield Side(partial(ours.insert, size)), Side(partial(bare.insert, size))


def sql_select(sizes: Sequence[int]) -> Pairs:
    ours, bare = InMemory(Ledger).connect(), BareLedger()
    for size in sizes:
        ours.insert(size)
        bare.insert(size)
        yield Side(ours.revenue), Side(bare.revenue)


def listing(queue: str | None, sizes: Sequence[int]) -> Pairs:
    """List a page from the middle of all jobs, or of a queue that has one job in a thousand."""
    for size in sizes:
        jobs, table = Jobs[str](), sqlite3.connect(":memory:")
        table.execute("CREATE TABLE jobs (id INTEGER PRIMARY KEY, queue TEXT, payload TEXT)")
        for number in range(size):
            payload, name = f"mail {number}", "usual" if number % 1000 else "rare"
            table.execute("INSERT INTO jobs VALUES (?, ?, ?)", (jobs.put(payload, queue=name), name, payload))
        page = partial(table.execute, "SELECT * FROM jobs WHERE id > ? AND queue = coalesce(?, queue) LIMIT ?")
        parameters = size // 2, queue, PAGE
        yield (
            Side(partial(jobs.listing, queue, limit=PAGE, after=size // 2)),
            Side(partial(lambda page, parameters: page(parameters).fetchall(), page, parameters)),
        )


def zscan(client: redis.Redis) -> object:
    # The servers choose different page sizes, so only a whole scan is comparable.
    return [*client.zscan_iter("scores", count=1000)]


def zrange(client: redis.Redis) -> object:
    return client.zrange("scores", 0, -1, withscores=True)


def sorted_set(read: Callable[[redis.Redis], object], sizes: Sequence[int]) -> Pairs:
    (port,) = servers.free_ports(1)
    with started(1, "", "kv_port") as cluster, contextlib.ExitStack() as stack:
        command = ["redis-server", "--bind", "127.0.0.1", "--port", str(port), "--save", ""]
        process = stack.enter_context(subprocess.Popen(command, stdout=subprocess.DEVNULL))
        stack.callback(process.kill)
        # The retries wait for the start of redis-server.
        retry = redis.retry.Retry(redis.backoff.ConstantBackoff(0.05), 200)
        options = {"retry": retry, "socket_timeout": servers.DEADLINE_S}
        ours, theirs = (redis.Redis("127.0.0.1", each, **options) for each in (cluster.leader.port, port))
        for size in sizes:
            for client in ours, theirs:
                for first in range(0, size, BATCH):
                    numbers = range(first, min(size, first + BATCH))
                    client.zadd("scores", {f"player {number}": number * 7919 % 10_007 for number in numbers})
            yield cluster.side(partial(read, ours)), Side(partial(read, theirs), [process])


ROWS = [
    Row("listing", "a page of `Jobs.listing`, among n jobs", "sqlite3", 20_000, partial(listing, None)),
    Row("listing-rare", "the same, for a queue with few jobs", "sqlite3, no index", 20_000, partial(listing, "rare")),
    Row("sql-insert", "a command that inserts n rows, in `InMemory`", "sqlite3", 1000, sql_insert),
    Row("sql-select", "a query that reads n rows as records, in `InMemory`", "sqlite3", 1000, sql_select),
    Row("zscan", "a whole `ZSCAN` of n members, by redis-py", "redis-server", 20_000, partial(sorted_set, zscan)),
    Row("zrange", "`ZRANGE` of all n members, by redis-py", "redis-server", 20_000, partial(sorted_set, zrange)),
]
