"""
Measures how much CPU-bound threads slow down an embedded server in the same process.

    python -m benchmarks.capacity.threads [--turns N]

Three programs each run `with txraft.serve(...)`. The leader's program makes one call at a time, while some threads of
the programs count in a loop. Each row alternates with a period without such threads.
"""

from __future__ import annotations

import argparse
import json
import logging
import statistics
import subprocess
import sys
import threading
import time
from collections.abc import Sequence
from typing import Any

from bank import Bank

import txraft
from benchmarks.support import callers, servers

ROWS = {"one in the leader": (1, 0), "four in the leader": (4, 0), "four in each server": (4, 4)}
"""The threads that compute in the leader's program, and in each of the others."""


def _compute(is_over: threading.Event) -> None:
    while not is_over.is_set():
        sum(number * number for number in range(1000))


def _program(settings: str) -> None:
    """Answer each line: `status`, `compute THREADS` or `call SECONDS`."""
    is_over = threading.Event()
    with txraft.serve(Bank, **json.loads(settings)) as server:
        for word, *number in map(str.split, sys.stdin):
            answer: Any = []
            if word == "status":
                status = server.node.status()
                answer = status.role == "leader", status.term
            elif word == "compute":
                is_over.set()
                is_over = threading.Event()
                for _ in range(int(*number)):
                    threading.Thread(target=_compute, args=[is_over], daemon=True).start()
            else:
                end = time.perf_counter() + float(*number)
                while (began := time.perf_counter()) < end:
                    server.call_blocking(Bank.deposit, "ann", 20)
                    answer.append(time.perf_counter() - began)
            print(json.dumps(answer), flush=True)


def _ask(program: subprocess.Popen[str], line: str) -> Any:
    return json.loads(callers.ask(program, line))


def _leader(programs: Sequence[subprocess.Popen[str]]) -> tuple[subprocess.Popen[str], int]:
    """Wait for a leader, and return its program and its term."""
    deadline = time.monotonic() + servers.DEADLINE_S
    while time.monotonic() < deadline:
        for program in programs:
            is_leader, term = _ask(program, "status")
            if is_leader:
                return program, term
        time.sleep(0.05)
    raise TimeoutError("no server leads")


def _period(
    programs: Sequence[subprocess.Popen[str]], threads: tuple[int, int], seconds: float
) -> tuple[list[float], int]:
    """Return the durations of the calls, and by how much the term has risen."""
    leader, term = _leader(programs)
    for program in programs:
        _ask(program, f"compute {threads[program is not leader]}")
    durations = _ask(leader, f"call {seconds}")
    for program in programs:
        _ask(program, "compute 0")
    return durations, _leader(programs)[1] - term


def main() -> None:
    parser = argparse.ArgumentParser(description="Measure what threads that compute cost an embedded server.")
    parser.add_argument("--turns", type=int, default=3, help="how many pairs of periods for each row; default: 3")
    parser.add_argument("--seconds", type=float, default=10.0, help="how long a period with threads takes; default: 10")
    options = parser.parse_args()
    ports = servers.free_ports(6)
    shared = {"servers": ",".join(f"127.0.0.1:{port}" for port in ports[:3]), "http_server_port": "off"}
    arguments = [
        ["--program", json.dumps(shared | {"rpc_port": rpc_port, "client_port": port, "data_dir": str(port)})]
        for rpc_port, port in zip(ports[:3], ports[3:], strict=True)
    ]
    with callers.running(__file__, arguments) as programs:
        _period(programs, (0, 0), 2)
        for name, threads in ROWS.items():
            quiet, busy, longest, terms = [], [], 0.0, 0
            for _ in range(options.turns):
                quiet.append(statistics.median(_period(programs, (0, 0), 1)[0]))
                durations, new_terms = _period(programs, threads, options.seconds)
                busy.append(statistics.median(durations))
                longest, terms = max(longest, *durations), terms + new_terms
            ratio = statistics.median(one / other for one, other in zip(busy, quiet, strict=True))
            print(
                f"{name:20} {1000 * statistics.median(busy):4.0f} ms, {ratio:.0f} times the "
                f"{1000 * statistics.median(quiet):.1f} ms without; longest {longest:.2f} s; {terms} elections"
            )


if __name__ == "__main__":
    if sys.argv[1:2] == ["--program"]:
        # The servers would warn of each other's end.
        logging.disable(logging.WARNING)
        _program(sys.argv[2])
    else:
        main()
