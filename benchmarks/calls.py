"""
Sends many typed calls to txraft, from an `AsyncClient` or inside the leader. `compare.py` and `run.py` measure them.

Each caller is a process that runs this file, see `callers`.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import logging
import pathlib
import sys
import time
from collections.abc import Iterator
from typing import Any

import callers
import servers
from load import Result

import txraft
from txraft.client import AsyncClient

sys.path.append(str(servers.BANK))
from bank import Bank


@contextlib.contextmanager
def remote(checkout: pathlib.Path = servers.ROOT) -> Iterator[callers.Callers]:
    """Start three servers, and a client in a fourth process."""
    with servers.cluster(settings="state_machine=bank:Bank", port_key="client_port", checkout=checkout) as cluster:
        addresses = ",".join(f"127.0.0.1:{server.port}" for server in cluster)
        with callers.running(__file__, [["client", addresses]], checkout) as client:
            yield callers.Callers(client, [server.process for server in cluster])


@contextlib.contextmanager
def embedded(checkout: pathlib.Path = servers.ROOT, syncs: bool = True) -> Iterator[callers.Callers]:
    """Start three programs with a server inside. The leader's program makes the calls."""
    ports = servers.free_ports(6)
    shared = {"servers": ",".join(f"127.0.0.1:{port}" for port in ports[:3]), "interface": "127.0.0.1"}
    shared |= {"http_server_port": "off"} | ({} if syncs else {"fsync": "no", "accept_data_loss": "yes"})
    arguments = [
        ["server", json.dumps(shared | {"rpc_port": rpc_port, "client_port": port, "data_dir": str(port)})]
        for rpc_port, port in zip(ports[:3], ports[3:], strict=True)
    ]
    with callers.running(__file__, arguments, checkout) as programs:
        yield callers.Callers(programs)


async def _closed_loop(caller: Any, operations: int, in_flight: int) -> Result:
    latencies: list[float] = []
    numbers = iter(range(operations))

    async def deposit() -> None:
        for number in numbers:
            began = time.perf_counter()
            await caller.call(Bank.deposit, f"account{number % 1000}", 20)
            latencies.append(time.perf_counter() - began)

    began = time.perf_counter()
    await asyncio.gather(*(deposit() for _ in range(in_flight)))
    return Result(operations, time.perf_counter() - began, sorted(latencies))


async def _main(kind: str, where: str) -> None:
    caller: Any = AsyncClient(Bank, where) if kind == "client" else txraft.serve(Bank, **json.loads(where))
    async with caller:
        while line := await asyncio.to_thread(sys.stdin.readline):
            may_call = kind == "client" or caller.node.status().role == "leader"
            callers.answer(await _closed_loop(caller, *map(int, line.split())) if may_call else None)


if __name__ == "__main__":
    # The servers would warn of each other's end.
    logging.disable(logging.WARNING)
    asyncio.run(_main(*sys.argv[1:]))
