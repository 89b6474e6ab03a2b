"""
Measures a failover and the cost of a call with a thousand clients, each on its own connection.

    python -m benchmarks.capacity.crowd [--clients N] [--only PART]

In the part `fail-over`, 1,000 clients connect concurrently, half of them watch one query, and 200 more wait for jobs.
Then the leader is killed, and each of the 1,000 sends a command. The failover is complete when these commands have
returned, each watcher has seen a further write, and a worker has started a new job. The heartbeat interval is 80 ms.

The part `costs` measures the leader's CPU time for one call, with 10, 100 and 1,000 other clients of one kind.

All clients share this process, so the times include its work. Releases before 0.7 accept only 1,000 clients on each
server. The benchmark lifts that limit, so that they get the same load.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import gc
import json
import pathlib
import subprocess
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from typing import Any

from crowd_machine import Site

import txraft
from benchmarks.state.pauses import pauses, status
from benchmarks.support.servers import DEADLINE_S, Server, cluster, environment, python_command
from txraft.client import AsyncClient
from txraft.config.keys import Config
from txraft.net.open_files import raise_open_files_limit

RECORDING = "import crowd_machine, pause_machine; crowd_machine.record_gaps(); pause_machine.watch()"
NO_LIMIT = (
    "import functools, txraft.typed.port as port\n"
    "port.ConnectionLimits = functools.partial(port.ConnectionLimits, connections=10**5)\n"
)
SIZES = (10, 100, 1000)


async def until(condition: Callable[[], object]) -> None:
    async with asyncio.timeout(DEADLINE_S):
        while not condition():
            await asyncio.sleep(0.005)


class Crowd(contextlib.AsyncExitStack):
    """
    The clients of one cluster.

    :ivar seen: the last result of each watcher.
    :ivar failures: the errors of calls, watches and workers.
    """

    def __init__(self, servers: list[Server]) -> None:
        super().__init__()
        self.servers = servers
        self.seen: dict[object, int] = {}
        self.failures: list[Exception] = []
        self._begun: asyncio.Queue[None] = asyncio.Queue()

    async def add(self, count: int, role: Callable[[Any], Awaitable[None]] | None = None) -> list[Any]:
        """Connect clients, all at once. After its first call, each runs `role`."""
        addresses = ",".join(f"127.0.0.1:{each.port}" for each in self.servers)
        clients = [await self.enter_async_context(AsyncClient(Site, addresses)) for _ in range(count)]
        await self.visit(*clients)
        for work in map(role, clients) if role else ():
            self.callback(asyncio.create_task(self._counting_failure(work)).cancel)
        return clients

    async def _counting_failure(self, work: Awaitable[object]) -> None:
        try:
            await work
        except Exception as error:
            self.failures.append(error)

    async def watch(self, client: Any) -> None:
        self.seen[client] = -1
        try:
            async for release in client.watch(Site.current):
                self.seen[client] = release
        finally:
            del self.seen[client]

    async def work(self, client: Any) -> None:
        async for job in client.part(Site.mails).work():
            async with job:
                self._begun.put_nowait(None)

    async def visit(self, *clients: Any) -> None:
        """Let each client send a command that concerns no other one."""
        await asyncio.gather(*(self._counting_failure(each.call(Site.visit)) for each in clients))

    async def publish(self, client: Any) -> None:
        """Write, and wait until all watchers know."""
        release = await client.call(Site.publish)
        await until(lambda: min(self.seen.values(), default=release) >= release)

    async def put(self, client: Any) -> None:
        """Put a job, and wait until a worker has it."""
        await client.call(Site.mails.put, "mail")
        await asyncio.wait_for(self._begun.get(), DEADLINE_S)

    async def leader(self) -> Server:
        async with asyncio.timeout(DEADLINE_S):
            while not (found := [each for each in self.servers if status(each).get("role") == "leader"]):
                await asyncio.sleep(0.1)
        return found[0]

    def elections(self) -> int:
        return sum((each.directory / "output").read_text().count("leader in term") for each in self.servers)

    @contextlib.contextmanager
    def phase(self, name: str) -> Iterator[None]:
        began, elections = time.time(), self.elections()
        yield
        ended = time.time()
        lines = [line for each in self.servers for line in (each.directory / "gaps").read_text().splitlines()]
        gap_ms, cpu_ms = max((gap for at, *gap in map(json.loads, lines) if at >= began), default=(20, 0))
        turn_ms = max((ms for _, kind, ms, _ in pauses(self.servers, began, ended) if kind == "turn"), default=10)
        print(f"{name}: all served in {ended - began:.2f} s, {self.elections() - elections} elections,", end=" ")
        print(f"{len(self.failures)} failed calls", *map(repr, self.failures[:1]))
        print(f"  heartbeats at most {gap_ms:.0f} ms apart ({cpu_ms:.0f} ms of CPU);", end=" ")
        print(f"reactor turns of at most {turn_ms:.0f} ms of CPU", flush=True)
        self.failures.clear()


@contextlib.asynccontextmanager
async def new_crowd(options: argparse.Namespace, prelude: str = "") -> AsyncIterator[Crowd]:
    lines = ["state_machine=crowd_machine:Site", *options.settings]
    prelude = prelude if "max_clients" in Config.__annotations__ else NO_LIMIT + prelude
    checkout = pathlib.Path(txraft.__file__).parents[1]
    with cluster(3, "\n".join(lines), "client_port", False, prelude, has_admin=True, checkout=checkout) as servers:
        async with Crowd(servers) as crowd:
            await crowd.leader()
            yield crowd


async def fail_over(options: argparse.Namespace) -> None:
    async with new_crowd(options, RECORDING) as crowd:
        [own], half = await crowd.add(1), options.clients // 2
        with crowd.phase(f"{options.clients:,} clients and {options.workers:,} workers connect"):
            idle, watching, _ = await asyncio.gather(
                crowd.add(options.clients - half), crowd.add(half, crowd.watch), crowd.add(options.workers, crowd.work)
            )
        await asyncio.sleep(2)
        for name in ("all call at once", "kill -9 of the leader"):
            leader = await crowd.leader()
            with crowd.phase(name):
                if name.startswith("kill"):
                    leader.process.kill()
                await asyncio.gather(crowd.visit(*idle, *watching), crowd.publish(own), crowd.put(own))
            await asyncio.sleep(1)
        print(f"since the first leader: {crowd.elections() - 1} elections")


async def cost(crowd: Crowd, call: Callable[[Any], Awaitable[None]], client: Any) -> str:
    """Repeat a call for 2 s, and return the leader's CPU time for each. It includes what the crowd costs meanwhile."""
    leader, elections = await crowd.leader(), crowd.elections()
    before, deadline, count = leader.cpu_s, time.monotonic() + 2, 0
    while time.monotonic() < deadline:
        await call(client)
        count += 1
    is_disturbed = crowd.elections() > elections or crowd.failures
    return f"{1000 * (leader.cpu_s - before) / count:.2f}{'?' if is_disturbed else ''}"


async def costs(options: argparse.Namespace) -> None:
    print(f"{'ms of the leader for one call (?: an election or a failure)':60}", *(f"{size:8,}" for size in SIZES))
    for kind in ("idle clients", "watchers", "idle workers"):
        async with new_crowd(options) as crowd:
            role = {"watchers": crowd.watch, "idle workers": crowd.work}.get(kind)
            calls: dict[str, Any] = {"a write that concerns none": crowd.visit}
            if role is not None:
                calls |= {"a write that wakes all": crowd.publish} if kind == "watchers" else {"a job": crowd.put}
            [own], rows = await crowd.add(1), {name: list[str]() for name in calls}
            for before, size in zip((0, *SIZES), SIZES, strict=False):
                await crowd.add(size - before, role)
                await asyncio.sleep(size / 500)
                for name, call in calls.items():
                    rows[name].append(await cost(crowd, call, own))
            for name, row in rows.items():
                print(f"{f'{kind}: {name}':60}", *(f"{each:>8}" for each in row), flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--clients", type=int, default=1000)
    parser.add_argument("--workers", type=int, default=200)
    parser.add_argument("--only", choices=["fail-over", "costs"])
    parser.add_argument("--against", type=pathlib.Path, help="another checkout, whose servers and clients run next")
    parser.add_argument("settings", nargs="*", metavar="KEY=VALUE", help="more lines for raft.conf")
    options = parser.parse_args()
    if min(options.clients, options.workers) < 1:
        parser.error("--clients and --workers must be at least 1")
    raise_open_files_limit()
    # Real clients don't share one heap, so they don't all pause for its collection.
    gc.disable()
    print(pathlib.Path(txraft.__file__).parents[1], flush=True)
    for name, part in (("fail-over", fail_over), ("costs", costs)):
        if options.only in (None, name):
            asyncio.run(part(options))
    if options.against:
        flags = [f"--{name}={value}" for name in ("clients", "workers", "only") if (value := getattr(options, name))]
        command = [*python_command(__file__), *flags, *options.settings]
        subprocess.run(command, env=environment(options.against), check=True)


if __name__ == "__main__":
    main()
