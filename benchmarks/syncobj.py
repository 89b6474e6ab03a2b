"""
The bank of `examples/bank` on PySyncObj, for `compare.py`. Each server is a process that runs this file.

PySyncObj has no client, so the leader's own process makes the calls. It writes a journal, but never syncs it.
"""

from __future__ import annotations

import contextlib
import json
import logging
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Iterator, Sequence
from typing import Any

import attrs
import pysyncobj
from load import Result
from servers import DEADLINE_S, free_ports

SETTINGS: list[dict[str, Any]] = [
    {"appendEntriesUseBatch": False, "autoTickPeriod": 0.001, "appendEntriesPeriod": 0.01},
    {"appendEntriesUseBatch": True, "autoTickPeriod": 0.001, "appendEntriesPeriod": 0.001},
    {"appendEntriesUseBatch": True, "autoTickPeriod": 0.0002, "appendEntriesPeriod": 0.0002},
]
"""The best one depends on the load. With its defaults, a call waits for up to 0.1 s."""


@attrs.frozen
class Cluster:
    processes: Sequence[subprocess.Popen[str]]

    def closed_loop(self, operations: int, in_flight: int) -> Result:
        """Make `operations` deposits at the leader. Each result is followed by a new call."""
        deadline = time.monotonic() + DEADLINE_S
        while time.monotonic() < deadline:
            for process in self.processes:
                assert process.stdin and process.stdout
                print(operations, in_flight, file=process.stdin, flush=True)
                if facts := json.loads(process.stdout.readline()):
                    return Result(**facts)
            time.sleep(0.05)
        raise TimeoutError("PySyncObj has no leader")


@contextlib.contextmanager
def cluster(settings: dict[str, Any]) -> Iterator[Cluster]:
    addresses = [f"127.0.0.1:{port}" for port in free_ports(3)]
    with tempfile.TemporaryDirectory(prefix="txraft-benchmark-", dir=".") as name, contextlib.ExitStack() as stack:
        processes = []
        for own in addresses:
            command = [sys.executable, __file__, json.dumps(settings), own, *sorted({*addresses} - {own})]
            process = subprocess.Popen(command, cwd=name, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
            processes.append(stack.enter_context(process))
            stack.callback(process.kill)
        yield Cluster(processes)


class Bank(pysyncobj.SyncObj):
    def __init__(self, settings: dict[str, Any], own: str, others: list[str]) -> None:
        files = {"journalFile": f"{own}.journal", "fullDumpFile": f"{own}.dump"}
        super().__init__(own, others, pysyncobj.SyncObjConf(**files, connectionRetryTime=0.1, **settings))
        self.balances: dict[str, int] = {}

    @pysyncobj.replicated
    def deposit(self, account: str, amount: int) -> int:
        self.balances[account] = self.balances.get(account, 0) + amount
        return self.balances[account]


def _closed_loop(bank: Bank, operations: int, in_flight: int) -> Result:
    latencies: list[float] = []
    numbers, finished = iter(range(operations)), threading.Event()

    def deposit() -> None:
        def done(result: object, error: int) -> None:
            assert error == pysyncobj.FAIL_REASON.SUCCESS, error
            latencies.append(time.perf_counter() - asked)
            if len(latencies) == operations:
                finished.set()
            deposit()

        if (number := next(numbers, None)) is not None:
            asked = time.perf_counter()
            bank.deposit(f"account{number % 1000}", 20, callback=done)

    began = time.perf_counter()
    for _ in range(in_flight):
        deposit()
    if not finished.wait(DEADLINE_S):
        raise TimeoutError("PySyncObj hasn't answered all calls")
    return Result(operations, time.perf_counter() - began, sorted(latencies))


if __name__ == "__main__":
    # With these settings, it logs many errors about entries that it truncates.
    logging.disable()
    server = Bank(json.loads(sys.argv[1]), sys.argv[2], sys.argv[3:])
    for line in sys.stdin:
        facts = attrs.asdict(_closed_loop(server, *map(int, line.split()))) if server._isLeader() else None
        print(json.dumps(facts), flush=True)
