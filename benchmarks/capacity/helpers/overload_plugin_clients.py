"""The scenarios of `overload.py` for a plugin. The clients call the leader."""

from __future__ import annotations

import asyncio
import contextlib
import random
import statistics
import time
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Any

from overload_plugin import COMMAND_S

from benchmarks.support import servers

LOAD = 3
TURN_S = 0.25
Connection = tuple[asyncio.StreamReader, asyncio.StreamWriter]


@contextlib.asynccontextmanager
async def connected(server: servers.Server) -> AsyncIterator[Connection]:
    reader, writer = await asyncio.open_connection(server.host, server.port)
    with contextlib.closing(writer):
        yield reader, writer


async def _ask(connection: Connection, line: bytes) -> bytes:
    connection[1].write(line + b"\r\n")
    return await connection[0].readline()


async def spike(way: bytes, leader: servers.Server, seconds: float) -> dict[str, Any]:
    """
    Offer `LOAD` times the nominal rate for 40 % of `seconds`. Right after that, one patient caller sends a command.

    The nominal rate leaves the servers no time for anything but `apply`. The capacity is what 64 patient callers get.
    """
    seconds *= 0.4
    chance, count = random.Random(0), round(LOAD * seconds / COMMAND_S)

    async def listen() -> list[tuple[str, float]]:
        return [((await crowd[0].readline()).split()[1].decode(), time.monotonic()) for _ in range(count)]

    async with connected(leader) as crowd, connected(leader) as patient:
        capacity = await _over_tcp(patient, b"plain", 64, b"slow", seconds / 2)
        listening, began = asyncio.create_task(listen()), time.monotonic()
        for offset_s in sorted(chance.uniform(0, seconds) for _ in range(count)):
            await asyncio.sleep(began + offset_s - time.monotonic())
            crowd[1].write(way + b" slow\r\n")
        ended = time.monotonic()
        await _ask(patient, b"plain slow")
        waited_s = time.monotonic() - ended
        outcomes = await listening
    answered = sum(kind == "answered" and at <= began + seconds for kind, at in outcomes)
    return {
        "capacity, commands/s": capacity,
        "goodput, % of the capacity": 100 * answered / seconds / capacity,
        "goodput, % of the nominal rate": 100 * answered / seconds * COMMAND_S,
        "failures": Counter(kind for kind, _ in outcomes if kind != "answered"),
        "the next caller's wait, s": waited_s,
    }


async def _over_tcp(
    connection: Connection, way: bytes, callers: int, command: bytes = b"quick", seconds: float = TURN_S
) -> float:
    """Keep `callers` requests in flight, and return the answers per second."""
    reader, writer = connection
    line, began, sent, answered = b"%b %b\r\n" % (way, command), time.monotonic(), callers, 0
    writer.write(line * callers)
    while answered < sent:
        count = (await reader.read(1 << 16)).count(b"\n")
        answered += count
        if time.monotonic() < began + seconds:
            writer.write(line * count)
            sent += count
    return answered / (time.monotonic() - began)


async def _inside(connection: Connection, way: bytes, callers: int) -> float:
    return float(await _ask(connection, b"loop %b %d %f" % (way, callers, TURN_S)))


async def idle(leader: servers.Server, seconds: float) -> dict[str, Any]:
    """Compare quick commands with and without `timeout`, in alternating turns. Each figure is the median ratio."""

    async def ratio(rate: Callable[[Connection, bytes, int], Awaitable[float]], callers: int) -> float:
        ratios = []
        for turn in range(max(2, round(seconds / TURN_S / 2))):
            ways = [b"timeout", b"plain"][:: 1 if turn % 2 else -1]
            rates = {way: await rate(connection, way, callers) for way in ways}
            ratios.append(rates[b"timeout"] / rates[b"plain"])
        return statistics.median(ratios)

    async with connected(leader) as connection:
        return {
            f"{callers} {where}, ratio": await ratio(rate, callers)
            for where, rate in (("over TCP", _over_tcp), ("inside the server", _inside))
            for callers in (1, 64)
        }
