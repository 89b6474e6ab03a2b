"""
Measures a `Feed`: an `append` beside `Jobs.put`, a follower's rate, and idle followers beside idle watches.

The first rows run a replica in this process, and the others three servers. Each figure is the median of the turns.
"""

import argparse
import asyncio
import contextlib
import itertools
import json
import statistics
import time
from collections.abc import AsyncIterator, Callable, Iterable
from typing import Any

from feed_machine import Leases

from benchmarks import ROOT
from benchmarks.support.servers import Server, client_options, cpu_times, typed_cluster
from txraft.client import AsyncClient, connect
from txraft.core.levels import CURRENT
from txraft.typed.calls.methods import encode_call, has_failed
from txraft.typed.state_machine import TypedStateMachine

EVENTS, IDLE, COMMANDS = 100_000, 1000, 200


def report(title: str, pairs: Iterable[tuple[float, float]]) -> None:
    ratio, ours, theirs = map(statistics.median, zip(*((a / b, a, b) for a, b in pairs), strict=True))
    print(f"{title:56} {ratio:5.2f} times {1e6 * ours:10,.1f} µs against {1e6 * theirs:,.1f} µs")


def cpu_s(step: Callable[..., object], *arguments: object) -> float:
    began = time.process_time()
    step(*arguments)
    return time.process_time() - began


def in_process(turns: int) -> None:
    replica = TypedStateMachine(Leases)
    replica.apply(1, [replica.next_upgrade(CURRENT, True)], 0)

    def apply(method: Any, *arguments: object) -> None:
        assert not has_failed(replica.apply(2, [encode_call(method, arguments, {})], 0)[0])

    apply(Leases.append, EVENTS)
    for title, step in ("snapshot", replica.snapshot), ("digest", lambda: replica.digest(lambda _: None)):
        print(f"a {title} of {EVENTS:,} events: {1000 * min(cpu_s(step) for _ in range(3)):.0f} ms")
    for title, is_record in ("a dataclass", True), ("an int", False):
        times = [[cpu_s(apply, it, 1000, is_record) / 1000 for it in (Leases.append, Leases.put)] for _ in range(turns)]
        report(f"append of {title}, beside put", times)


def follow(servers: list[Server], address: str, turns: int) -> None:
    with connect(Leases, address) as leases:
        for _ in range(EVENTS // 2000):
            leases.append(2000)
        times = []
        for _ in range(turns):
            with cpu_times([each.process for each in servers]) as used:
                began, own_s = time.perf_counter(), time.process_time()
                assert sum(1 for _ in itertools.islice(leases.changes.follow(0), EVENTS)) == EVENTS
                wall_s, own_s = time.perf_counter() - began, time.process_time() - own_s
            times.append((wall_s, own_s + sum(used)))
    wall, cpu = (EVENTS / statistics.median(each) for each in zip(*times, strict=True))
    print(f"one follower: {wall:,.0f} events/s, or {cpu:,.0f} for each CPU second of the client and the servers")


async def command_s(servers: list[Server], client: Any, begin: Callable[[], AsyncIterator[Any]]) -> float:
    """Return the servers' CPU time for one command, while `IDLE` results of `begin` wait."""

    async def wait() -> None:
        async for _ in begin():
            pass

    tasks = [asyncio.create_task(wait()) for _ in range(IDLE)]
    # These round trips outlast those with which the waiting starts.
    for _ in range(20):
        await client.call(Leases.unchanged)
    with cpu_times([each.process for each in servers]) as used:
        for _ in range(COMMANDS):
            await client.call(Leases.increment)
    for task in tasks:
        task.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await task
    return sum(used) / COMMANDS


async def idle(servers: list[Server], address: str, turns: int) -> None:
    async with AsyncClient(Leases, address, timeout=60) as client:
        kinds = client.part(Leases.changes).follow, lambda: client.watch(Leases.unchanged)
        pairs = [[await command_s(servers, client, each) for each in kinds] for _ in range(turns)]
    report(f"a command with {IDLE:,} idle followers, beside watches", pairs)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--turns", type=int, default=7, help="how often to measure each row")
    turns = parser.parse_args().turns
    in_process(turns)
    with typed_cluster("feed_machine:Leases", ROOT) as servers:
        address = json.loads(client_options(servers))["servers"]
        # This comes first, because the servers' periodic digests of a full feed would count as the commands' time.
        asyncio.run(idle(servers, address, turns))
        follow(servers, address, turns)


if __name__ == "__main__":
    main()
