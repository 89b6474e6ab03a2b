"""
Measures a large `Database` in a cluster of three servers.

    python -m benchmarks.state.database [--mib 1024] [--only PART ...]

`rates` compares writes with those of the same machine on a dict, in alternating rounds. `size` fills the database and
measures memory, elections, a snapshot, a new member's catch-up and restarts. It needs disk space for about 20 times the
size, in the current directory. With a smaller `--row-bytes`, the load and the replay of a log take longer.
`report` compares a slow query over a million rows with the same in plain SQLite, in pairs, while a client writes.

The other parts run only if you name them, and only they obey `--against` and `--checkout`:

  writes      the CPU time of small and of bulk statements, without a cluster
  events      all of the following, in one cluster with narrow rows and two indexes
  scan        the CPU time of `raftctl check`
  comparison  the CPU time of the next regular comparison of the replicas
  snapshot    the CPU time of a snapshot
  starts      a follower's start after kill -9, and after a clean stop
  crash       kill -9 of all servers, until a command is answered
  edit        the clients' longest wait in a deployment that changes no result; see deployments.py
  price       the same if the new code stores another price
  replay      how long the replay of slow commands gets until a timed snapshot shortens it
  member      the CPU time of a new member
  alarm       from a command that makes one replica differ, soon after a scan, until its quarantine
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import json
import pathlib
import re
import statistics
import subprocess
import sys
import tempfile
import threading
import time
import urllib.request
from collections.abc import Callable, Iterator
from typing import Any

import apsw
from database_rows import REPORT, SALES, SELL, Dicts, Rows, Sales

from benchmarks.state.helpers.database_events import EVENTS, measure_events
from benchmarks.state.helpers.database_writes import measure_writes
from benchmarks.support.servers import ROOT, Server, checkout_in, cluster, free_ports, launch
from txraft import Machine
from txraft.client import AsyncClient, connect

BATCH = 50
RAFTCTL = (sys.executable, "-c", "import sys; from txraft.admin.cli.raftctl import main; sys.exit(main())")
DIRECT = urllib.request.build_opener(urllib.request.ProxyHandler({}))


def addresses(servers: list[Server]) -> str:
    return ",".join(f"127.0.0.1:{server.port}" for server in servers)


def start(machine: type[Machine]) -> contextlib.AbstractContextManager[list[Server]]:
    return cluster(3, f"state_machine=database_rows:{machine.__name__}", "client_port", has_admin=True)


# -- rates


async def rate(machine: type[Rows | Dicts], servers: list[Server], count: int, in_flight: int) -> tuple[float, float]:
    """Return the writes per second, and the microseconds of processor time that a server needs for one."""
    numbers = iter(range(count))
    async with AsyncClient(machine, addresses(servers), timeout=60) as client:

        async def write() -> None:
            for number in numbers:
                await client.call(machine.order, f"customer {number % 1000}", 20)

        await client.call(machine.order, "first", 1)
        began, cpu_s = time.perf_counter(), sum(server.cpu_s for server in servers)
        await asyncio.gather(*(write() for _ in range(in_flight)))
        seconds, cpu_s = time.perf_counter() - began, sum(server.cpu_s for server in servers) - cpu_s
    return count / seconds, cpu_s / len(servers) / count * 1e6


def measure_rates(rounds: int) -> None:
    with start(Rows) as rows, start(Dicts) as dicts:
        for in_flight, count, aim in [(1, 1000, 0.9), (256, 30_000, 0.5)]:
            pairs = [
                [asyncio.run(rate(*side, count, in_flight)) for side in ((Rows, rows), (Dicts, dicts))]
                for _ in range(rounds)
            ]
            share = statistics.median(ours[0] / theirs[0] for ours, theirs in pairs)
            sides = [[statistics.median(each) for each in zip(*side, strict=True)] for side in zip(*pairs, strict=True)]
            texts = [f"{per_second:.0f} a second, {cpu_us:.0f} µs a server" for per_second, cpu_us in sides]
            print(f"{in_flight} in flight: {share:.2f} of a dict (aim {aim}); rows: {texts[0]}; dict: {texts[1]}")


# -- size


def raftctl(server: Server, *words: str) -> str:
    arguments = [*RAFTCTL, *words, "--server", f"127.0.0.1:{server.admin_port}", "--timeout", "300"]
    return subprocess.run(arguments, check=True, stdout=subprocess.PIPE, text=True).stdout


def status_of(server: Server) -> dict[str, Any]:
    """Unlike a start of `raftctl`, this takes no time from the servers."""
    with DIRECT.open(f"http://127.0.0.1:{server.admin_port}/v1/status", timeout=60) as answer:
        return json.load(answer)


def peak_mib(server: Server) -> float:
    status = pathlib.Path(f"/proc/{server.process.pid}/status").read_text()
    return int(re.findall(r"VmHWM:\s*(\d+)", status)[0]) / 1024


@contextlib.contextmanager
def phase(name: str, servers: list[Server]) -> Iterator[None]:
    """Print the time of the body, the elections in it, the longest wait of a steady writer, and the peak memory."""
    term, waits, is_over = status_of(servers[0])["term"], [0.0], threading.Event()

    def write() -> None:
        with connect(Rows, addresses(servers), 300) as client:
            while not is_over.wait(0.005):
                began = time.monotonic()
                client.order("steady", 1)
                waits.append(time.monotonic() - began)

    thread, began = threading.Thread(target=write, daemon=True), time.monotonic()
    cpu_s = -sum(server.cpu_s for server in servers)
    thread.start()
    try:
        yield
    finally:
        seconds = time.monotonic() - began
        is_over.set()
    thread.join()
    elections = status_of(servers[0])["term"] - term
    memory = f"{max(map(peak_mib, servers)):.0f} MiB at most"
    cpu_s += sum(server.cpu_s for server in servers)
    took = f"{seconds:.1f} s ({cpu_s:.1f} s of CPU in all servers, without their children)"
    print(f"{name}: {took}, {elections} elections, longest write {max(waits) * 1000:.0f} ms, {memory}")


def fill(servers: list[Server], mib: int, row_bytes: int) -> None:
    """All rows go through the log. Their customers are spread over the index."""
    number, note, began = 0, "x" * row_bytes, time.monotonic()

    async def load() -> None:
        nonlocal number
        async with AsyncClient(Rows, addresses(servers), timeout=300) as client:
            shown = 0
            while (done := await client.call(Rows.mib)) < mib:
                if done >= shown + 128:
                    shown += 128
                    print(f"  {shown} MiB after {time.monotonic() - began:.0f} s")
                batches = [range(first, first + BATCH) for first in range(number, number + 8 * BATCH, BATCH)]
                number += 8 * BATCH
                rows = [[(f"customer {each * 7919 % 100_003}", 20, note) for each in batch] for batch in batches]
                await asyncio.gather(*(client.call(Rows.load, each) for each in rows))

    asyncio.run(load())
    print(f"{number} rows of {row_bytes} bytes in {mib} MiB")


def has_applied(server: Server, index: int) -> bool:
    if server.process.poll() is not None:
        raise RuntimeError(f"the server has stopped:\n{(server.directory / 'output').read_text()[-1000:]}")
    try:
        return status_of(server)["applied_index"] >= index
    except OSError:
        return False


def restart(server: Server, is_killed: bool) -> None:
    index = status_of(server)["applied_index"]
    server.process.kill() if is_killed else server.process.terminate()
    server.process.wait()
    began, server.process = time.monotonic(), launch(server.directory)
    while not has_applied(server, index):
        time.sleep(0.1)
    how = "kill -9" if is_killed else "a clean stop"
    took = f"{time.monotonic() - began:.1f} s ({server.cpu_s:.1f} s of CPU)"
    print(f"restart after {how}: {took}, {peak_mib(server):.0f} MiB at most")


def add_member(servers: list[Server]) -> None:
    port, rpc_port = free_ports(2)
    directory = servers[0].directory.with_name(str(port))
    directory.mkdir()
    lines = ["state_machine=database_rows:Rows", "interface=127.0.0.1", f"client_port={port}", f"rpc_port={rpc_port}"]
    (directory / "raft.conf").write_text("\n".join([*lines, f"server_id=127.0.0.1:{rpc_port}", "http_server_port=off"]))
    servers.append(Server(port, directory, launch(directory)))
    while "listen" not in (directory / "output").read_text() and servers[-1].process.poll() is None:
        time.sleep(0.1)
    with phase("a new member's catch-up", servers):
        raftctl(servers[0], "add", f"127.0.0.1:{rpc_port}")


def measure_size(mib: int, row_bytes: int) -> None:
    with start(Rows) as servers:
        with connect(Rows, addresses(servers), 60) as client:
            client.order("first", 1)
        with phase("the load", servers):
            fill(servers, mib, row_bytes)
        restart(servers[1], is_killed=True)
        with phase("a snapshot", servers):
            raftctl(servers[0], "snapshot")
        with phase("a comparison", servers):
            raftctl(servers[0], "check")
        restart(servers[1], is_killed=False)
        add_member(servers)


# -- a report


def timed(function: Callable[[], Any]) -> tuple[float, Any]:
    began = time.perf_counter()
    result = function()
    return time.perf_counter() - began, result


def measure_report(rounds: int, rows: int) -> None:
    with (
        start(Sales) as servers,
        connect(Sales, addresses(servers), 60) as client,
        tempfile.TemporaryDirectory(dir=".") as directory,
        contextlib.closing(apsw.Connection(f"{directory}/plain.sqlite")) as plain,
    ):
        plain.execute(f"PRAGMA synchronous=OFF; {SALES}")
        for first in range(0, rows, 5000):
            client.sell(first)
            plain.execute(SELL, (first,))
        pairs = []
        with phase("the reports", servers):
            for _ in range(rounds):
                (ours, answer), (theirs, expected) = timed(client.report), timed(lambda: [*plain.execute(REPORT)])
                assert answer == expected
                pairs.append((ours, theirs))
    ours, theirs = map(statistics.median, zip(*pairs, strict=True))
    share = statistics.median(one / (1.5 * other + 0.1) for one, other in pairs)
    print(f"{rows} rows: {ours:.2f} s, plain SQLite {theirs:.2f} s; {share:.2f} of the aim, 1.5 times that plus 0.1 s")


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--mib", type=int, default=1024, help="size of the database (default: 1024)")
    parser.add_argument("--row-bytes", type=int, default=900, help="length of each row's text (default: 900)")
    parser.add_argument("--rounds", type=int, default=5, help="pairs of runs for rates, report and writes (default: 5)")
    parser.add_argument("--rows", type=int, default=1_000_000, help="rows of the report (default: 1000000)")
    usual = ["rates", "size", "report"]
    parser.add_argument(
        "--only", nargs="+", choices=[*usual, "writes", "events", *EVENTS], default=usual, metavar="PART"
    )
    parser.add_argument("--limit", type=float, default=3600, help="seconds for each step of an event (default: 3600)")
    parser.add_argument("--logs", type=pathlib.Path, metavar="DIR", help="keep the events' logs and a timeline here")
    others = parser.add_mutually_exclusive_group()
    others.add_argument("--against", type=checkout_in, metavar="DIR", help="also measure this checkout")
    others.add_argument("--checkout", type=checkout_in, metavar="DIR", help="measure only this checkout")
    options = parser.parse_args()
    if (options.against or options.checkout) and {*usual} & {*options.only}:
        parser.error("rates, size and report measure only this checkout; name other parts with --only")
    sys.stdout.reconfigure(line_buffering=True)
    if "rates" in options.only:
        measure_rates(options.rounds)
    if "report" in options.only:
        measure_report(options.rounds, options.rows)
    if "size" in options.only:
        measure_size(options.mib, options.row_bytes)
    checkouts = {"events": options.checkout or ROOT} | ({"events-against": options.against} if options.against else {})
    if "writes" in options.only:
        measure_writes([*checkouts.values()], options.rounds)
    if events := [name for name in EVENTS if {name, "events"} & {*options.only}]:
        for label, checkout in checkouts.items():
            measure_events(events, checkout, options.mib, options.limit, options.logs and options.logs / label)
