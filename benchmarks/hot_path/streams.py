"""
Measures how quickly one reader catches up with a `Feed`: over server-sent events, with `raftctl follow`, and in Python.

The readers take turns at the same one of three servers. Each figure is the median of the turns, without the reader's
start. The CPU time is that of the servers and the reader, so it doesn't depend on other programs, as the rate does.
"""

import argparse
import contextlib
import statistics
import subprocess
import sys
import time
from collections.abc import Iterator

from stream_machine import Leases

from benchmarks import ROOT
from benchmarks.support.servers import Server, cluster, cpu_times, environment
from txraft.client import connect

EVENTS = 100_000


def lines_of(stack: contextlib.ExitStack, *command: str) -> tuple[subprocess.Popen[bytes], Iterator[bytes]]:
    process = stack.enter_context(subprocess.Popen(command, stdout=subprocess.PIPE, env=environment(ROOT)))
    stack.callback(process.kill)
    assert process.stdout is not None
    return process, (line for line in process.stdout if b"owner" in line)


def measure(servers: list[Server], command: list[str]) -> tuple[float, float]:
    """Return the events per second, and the microseconds of CPU time for each."""
    with contextlib.ExitStack() as stack:
        reader, events = lines_of(stack, *command)
        next(events)
        with cpu_times([reader, *(each.process for each in servers)]) as used:
            began = time.perf_counter()
            for _ in range(EVENTS - 1):
                next(events)
            seconds = time.perf_counter() - began
    return EVENTS / seconds, 1e6 * sum(used) / EVENTS


def readers(server: Server) -> dict[str, list[str]]:
    imports = "import sys; from stream_machine import Leases; from txraft.client import connect"
    follow = f"connect(Leases, '127.0.0.1:{server.port}').changes.follow(0)"
    loop = f"for number, _ in {follow}: sys.stdout.write('owner\\n'); number % 1000 or sys.stdout.flush()"
    raftctl = [sys.executable, "-m", "txraft.admin.cli.raftctl", "follow", "changes", "--after=0"]
    return {
        "Python": [sys.executable, "-c", f"{imports}\n{loop}"],
        "curl": ["curl", "-sN", "--noproxy", "*", f"http://127.0.0.1:{server.api_port}/feeds/changes?after=0"],
        "raftctl": [*raftctl, f"--server=127.0.0.1:{server.admin_port}"],
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--turns", type=int, default=5, help="how often to measure each reader")
    parser.add_argument("--name-bytes", type=int, default=6, help="the size of the text in each event")
    options = parser.parse_args()
    settings = "state_machine=stream_machine:Leases\napi_parts=changes"
    with cluster(3, settings, "client_port", has_admin=True, has_api=True) as servers:
        with connect(Leases, f"127.0.0.1:{servers[0].port}", timeout=60) as leases:
            for _ in range(EVENTS // 1000):
                leases.append(1000, "x" * options.name_bytes)
        commands = readers(servers[0])
        turns = [{name: measure(servers, each) for name, each in commands.items()} for _ in range(options.turns)]
    for name in commands:
        rate, cpu_us = (statistics.median(turn[name][place] for turn in turns) for place in (0, 1))
        ratio = statistics.median(turn[name][0] / turn["Python"][0] for turn in turns)
        print(f"{name:8} {rate:9,.0f} events/s, {ratio:.2f} times Python, {cpu_us:5.1f} µs of CPU each")


if __name__ == "__main__":
    main()
