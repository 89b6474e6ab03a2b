"""
Measures what clients gain and lose with `spread=True`.

    python -m benchmarks.capacity.spread [capacity] [cpu] [latency]

- capacity: 36 clients each wait for one call at a time. 90 % are queries that sleep 5 ms, and 10 % are quick commands.
  The calls a second are compared with those of ordinary clients, which all use the leader of three servers.
- cpu: the CPU time of the leader, and of all servers, for each quick query of 36 clients.
- latency: the median time of a single client's quick calls, at the leader and at a follower.

The last two run with and without `read_lease`. Each figure is the median of several turns, and each turn has new
clients, which pick their servers anew. The run fails if a query misses an acknowledged command.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import json
import random
import statistics
import time
from collections.abc import Callable, Iterator, Sequence

import attrs
from spread_machine import Tally

from benchmarks.support.servers import DEADLINE_S, Server, cluster, leader_of
from txraft.client import AsyncClient

CLIENTS = 36
VOTERS = 3
WARM_UP_S = 0.3
LEASES = {"without a lease": "", "read_lease=100ms": "read_lease=100ms"}


@attrs.frozen
class Load:
    """What the clients of one turn do. `servers` are the ones that they list."""

    servers: Sequence[Server]
    spread: bool
    query: Callable[[Tally], int] = Tally.quick
    command_share: float = 0.0
    clients: int = CLIENTS


@attrs.frozen
class Turn:
    """The results of a `Load`. `cpu_us` has the CPU time for one call, for each server of the load."""

    rate: float
    latency_ms: float
    cpu_us: list[float]


async def run_turn(load: Load, seconds: float) -> Turn:
    latencies: list[float] = []
    acknowledged = 0

    async def call_until(client: AsyncClient[Tally], end: float) -> None:
        nonlocal acknowledged
        while (began := time.perf_counter()) < end:
            expected = acknowledged
            total = await client.call(Tally.add if random.random() < load.command_share else load.query)
            latencies.append(time.perf_counter() - began)
            if total < expected:
                raise SystemExit(f"a call has returned {total} after {expected} was acknowledged")
            acknowledged = max(acknowledged, total)

    async def call_for(seconds: float) -> float:
        """Return how long it took, including the last answers."""
        latencies.clear()
        began = time.perf_counter()
        await asyncio.gather(*(call_until(client, began + seconds) for client in clients))
        return time.perf_counter() - began

    addresses = ",".join(f"{server.host}:{server.port}" for server in load.servers)
    async with contextlib.AsyncExitStack() as stack:
        clients = [
            await stack.enter_async_context(AsyncClient(Tally, addresses, DEADLINE_S, spread=load.spread))
            for _ in range(load.clients)
        ]
        await asyncio.gather(*(client.call(Tally.add) for client in clients))
        await call_for(WARM_UP_S)
        before = [server.cpu_s for server in load.servers]
        took_s = await call_for(seconds)
        used = [server.cpu_s - cpu_s for server, cpu_s in zip(load.servers, before, strict=True)]
    calls = len(latencies)
    return Turn(calls / took_s, 1000 * statistics.median(latencies), [1e6 * each / calls for each in used])


def alternate(loads: dict[str, Load], options: argparse.Namespace) -> dict[str, list[Turn]]:
    """Run the loads one after the other, several times, so that a noisy host affects all of them alike."""
    turns: dict[str, list[Turn]] = {name: [] for name in loads}
    for _ in range(options.turns):
        for name, load in loads.items():
            turns[name].append(asyncio.run(run_turn(load, options.seconds)))
    return turns


@contextlib.contextmanager
def tally_cluster(learners: int = 0, settings: str = "") -> Iterator[list[Server]]:
    """Start three voters and this many learners. The leader comes first in the list."""
    settings = f"state_machine=spread_machine:Tally\n{settings}"
    with cluster(VOTERS + learners, settings, "client_port", has_admin=True) as servers:
        for server in servers:
            asyncio.run(run_turn(Load([server], spread=True, clients=1), 0.01))
        leader = leader_of(servers, Server.reports_leading)
        ordered = sorted(servers, key=lambda server: server is not leader)
        if learners:
            ids = [json.loads(each.request(each.admin_port, "/v1/status"))["server_id"] for each in ordered[VOTERS:]]
            leader.request(leader.admin_port, "/v1/members/add", {"servers": ids, "learner": True}, DEADLINE_S)
        yield ordered


def capacity(options: argparse.Namespace) -> None:
    with tally_cluster() as three, tally_cluster(learners=2) as five:
        loads = {
            "the leader alone": Load(three, False, Tally.slow, 0.1, options.clients),
            "three servers": Load(three, True, Tally.slow, 0.1, options.clients),
            "with two learners": Load(five, True, Tally.slow, 0.1, options.clients),
        }
        turns = alternate(loads, options)
    for name, own in turns.items():
        ratios = [each.rate / alone.rate for each, alone in zip(own, turns["the leader alone"], strict=True)]
        rate, ratio = statistics.median(each.rate for each in own), statistics.median(ratios)
        print(f"    {name:20} {rate:7,.0f} calls/s  {ratio:.2f} times ({min(ratios):.2f} to {max(ratios):.2f})")


def cpu(options: argparse.Namespace) -> None:
    for title, settings in LEASES.items():
        with tally_cluster(settings=settings) as servers:
            turns = alternate({"default": Load(servers, False), "spread": Load(servers, True)}, options)
        for name, own in turns.items():
            rate = statistics.median(each.rate for each in own)
            leader_us = statistics.median(each.cpu_us[0] for each in own)
            all_us = statistics.median(sum(each.cpu_us) for each in own)
            print(f"    {title:18} {name:8} {rate:7,.0f} calls/s  CPU µs: leader {leader_us:.0f}, all {all_us:.0f}")


def latency(options: argparse.Namespace) -> None:
    for title, settings in LEASES.items():
        with tally_cluster(settings=settings) as (leader, follower, _):
            for kind, share in {"query": 0.0, "command": 1.0}.items():
                places = {"leader": leader, "follower": follower}
                loads = {name: Load([each], True, command_share=share, clients=1) for name, each in places.items()}
                figures = (
                    f"{name} {statistics.median(each.latency_ms for each in own):.2f} ms"
                    for name, own in alternate(loads, options).items()
                )
                print(f"    {title:18} {kind:8} {', '.join(figures)}")


PARTS = {"capacity": capacity, "cpu": cpu, "latency": latency}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("parts", nargs="*", metavar="PART", help=f"any of {', '.join(PARTS)}; all by default")
    parser.add_argument("--turns", type=int, default=5)
    parser.add_argument("--seconds", type=float, default=2.0, help="the length of a turn")
    parser.add_argument("--clients", type=int, default=CLIENTS, help="how many clients measure the capacity")
    options = parser.parse_args()
    if unknown := {*options.parts} - PARTS.keys():
        parser.error(f"unknown parts: {', '.join(sorted(unknown))}")
    for name in options.parts or PARTS:
        print(name, flush=True)
        PARTS[name](options)


if __name__ == "__main__":
    main()
