"""
Measures the pauses of three servers with a large typed state.

    python -m benchmarks.state.pauses [--records N] [KEY=VALUE ...]

A client loads the records, and then replaces each of them. Then a follower restarts from its snapshot. For each phase,
this prints the longest garbage collections, forks and turns of the reactor on any server. It also prints each election,
with the pauses near it. Processor time shows what txraft and Python cost. Wall time adds the host's other programs.

The arguments are lines for raft.conf. With `gc_freeze=no`, Python's collector runs as it does by default.
"""

from __future__ import annotations

import argparse
import asyncio
import datetime as dt
import json
import re
import subprocess
import sys
import time
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from pause_machine import Records

from benchmarks.support.servers import Server, cluster, launch
from txraft.client import AsyncClient

BATCH = 500
PRELUDE = "import pause_machine; pause_machine.watch()"
KINDS = ("collection", "fork", "turn")


def pauses(servers: list[Server], since: float, until: float) -> Iterator[tuple[int, str, float, float]]:
    """Yield the server's number, the kind, the processor time and the wall time of each pause."""
    for number, server in enumerate(servers, 1):
        for kind, began, cpu_ms, wall_ms in map(json.loads, (server.directory / "pauses").read_text().splitlines()):
            if since <= began + wall_ms / 1000 and began <= until:
                yield number, kind, cpu_ms, wall_ms


def logged(servers: list[Server], pattern: str, since: float) -> Iterator[tuple[float, int, str]]:
    """Yield the time, the server's number and the text of the log's lines that match."""
    for number, server in enumerate(servers, 1):
        for line in (server.directory / "output").read_text().splitlines():
            if found := re.fullmatch(rf"(\S+) \S+ (.*(?:{pattern}).*)", line):
                # The log has whole seconds.
                at = dt.datetime.fromisoformat(found[1]).timestamp()
                yield from [(at, number, found[2])] if at >= int(since) else []


@contextmanager
def phase(name: str, servers: list[Server]) -> Iterator[None]:
    since = time.time()
    yield
    found, elections = [*pauses(servers, since, time.time())], sorted(logged(servers, "leader in term", since))
    memory = max(server.rss_mib for server in servers)
    print(f"{name}: {time.time() - since:.0f} s, {len(elections)} elections, {memory:.0f} MiB", flush=True)
    for kind in KINDS:
        cpu = sorted((cpu_ms for _, each, cpu_ms, _ in found if each == kind), reverse=True)
        wall = max((wall_ms for _, each, _, wall_ms in found if each == kind), default=0)
        longest = ", ".join(f"{ms:.0f}" for ms in cpu[:5]) or "under 10"
        print(f"  {kind:10} {longest} ms of CPU; {sum(ms > 50 for ms in cpu)} over 50 ms; wall at most {wall:.0f} ms")
    for at, number, text in sorted(logged(servers, "garbage|transfers|digest failed", since)):
        print(f"  at {at - since:.0f} s, server {number}: {text}")
    for at, number, text in elections:
        before = sorted(pauses(servers, at - 1, at + 1), key=lambda pause: -pause[3])[:3]
        shown = "; ".join(f"{kind} on {on}: {cpu:.0f} ms of CPU in {wall:.0f}" for on, kind, cpu, wall in before)
        print(f"  at {at - since:.0f} s, server {number} is {text.partition(',')[0]}. Near that: {shown or 'no pause'}")


async def put_all(servers: list[Server], count: int, per_dict: int, with_cycles: bool = False) -> None:
    async with AsyncClient(Records, ",".join(f"127.0.0.1:{each.port}" for each in servers), timeout=120) as client:
        for first in range(0, count, BATCH):
            await client.call(Records.put, first, min(BATCH, count - first), per_dict, with_cycles)
        assert await client.call(Records.size) >= count


def status(server: Server) -> Any:
    try:
        with urllib.request.urlopen(f"http://127.0.0.1:{server.admin_port}/v1/status", timeout=60) as answer:
            return json.load(answer)
    except OSError:
        return {}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--records", type=int, default=3_000_000)
    parser.add_argument("--per-dict", type=int, default=100_000, help="so many records share one dict")
    parser.add_argument("--cycles", action="store_true", help="each record refers to itself; replace them four times")
    parser.add_argument("settings", nargs="*")
    options = parser.parse_args()
    settings = "\n".join(["state_machine=pause_machine:Records", *options.settings])
    with cluster(3, settings, "client_port", prelude=PRELUDE, has_admin=True) as servers:
        asyncio.run(put_all(servers, 1, options.per_dict))
        time.sleep(1)  # The first election belongs to no phase.
        with phase(f"load {options.records:,} records", servers):
            asyncio.run(put_all(servers, options.records, options.per_dict, options.cycles))
        with phase("replace them", servers):
            for _ in range(4 if options.cycles else 1):
                asyncio.run(put_all(servers, options.records, options.per_dict, options.cycles))
        follower = next(server for server in servers if status(server).get("role") == "follower")
        with phase("snapshot on a follower", servers):
            command = [sys.executable, "-m", "txraft.admin.cli.raftctl", "snapshot", status(follower)["server_id"]]
            command += ["--config", "raft.conf"]
            subprocess.run(command, cwd=follower.directory, check=True, capture_output=True)
        applied_index = status(follower)["applied_index"]
        with phase("its restart", servers):
            follower.process.kill()
            follower.process.wait()
            follower.process = launch(follower.directory, PRELUDE)
            while status(follower).get("applied_index", 0) <= applied_index:
                asyncio.run(put_all(servers, 1, options.per_dict))
                time.sleep(0.5)


if __name__ == "__main__":
    main()
