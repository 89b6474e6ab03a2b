"""
Times each stop and start of a deployment with many small records: python benchmarks/deployment_steps.py [--records N]

The state is a dict of dataclasses with three fields. A single server stops cleanly, and starts with changed code. Then
three servers get that code one after the other, while a client writes. The last one has the most to do at its stop: it
lets another server confirm its state, transfers the leadership, and takes a snapshot.

A stop ends with the process, and a start when `/readyz` answers 200. The pause is the client's longest call meanwhile.
"""

from __future__ import annotations

import argparse
import contextlib
import importlib
import os
import pathlib
import sys
import tempfile
import threading
import time
import urllib.request
from collections.abc import Callable, Iterator
from typing import Any

from servers import Server, cluster, launch

from txraft.client import connect

SOURCE = """
from dataclasses import dataclass

from txraft import Machine, command, query


@dataclass
class Account:
    name: str
    balance: int
    is_open: bool


class Ledger(Machine):
    accounts: dict[int, Account]

    @command
    def open(self, first: int, stop: int) -> None:
        self.accounts.update({number: Account(f"account {number}", 0, True) for number in range(first, stop)})

    @command
    def deposit(self, number: int, amount: int) -> int:
        if amount < 0:
            raise ValueError("a deposit is not negative")
        self.accounts[number].balance += amount
        return self.accounts[number].balance

    @query
    def count(self) -> int:
        return len(self.accounts)
"""
CHANGED = SOURCE.replace("amount < 0", "not 0 <= amount <= 1000")
BATCH = 2000
LIMIT_S = 600.0

_DIRECT = urllib.request.build_opener(urllib.request.ProxyHandler({}))


def wait_until_ready(server: Server) -> None:
    deadline = time.monotonic() + LIMIT_S
    while server.process.poll() is None and time.monotonic() < deadline:
        with contextlib.suppress(OSError), _DIRECT.open(f"http://127.0.0.1:{server.admin_port}/readyz", timeout=5):
            return
        time.sleep(0.05)
    raise RuntimeError(f"the server isn't ready:\n{(server.directory / 'output').read_text()[-2000:]}")


def stop(server: Server) -> None:
    server.process.terminate()
    server.process.wait(LIMIT_S)


def start(server: Server, prelude: str) -> None:
    server.process = launch(server.directory, prelude)
    wait_until_ready(server)


@contextlib.contextmanager
def writing(ledger: Any) -> Iterator[list[float]]:
    """Deposit ten times a second. Yield a list that gets the seconds of each call."""
    times: list[float] = []
    is_over = threading.Event()

    def write() -> None:
        while not is_over.wait(0.1):
            began = time.monotonic()
            ledger.deposit(0, 1)
            times.append(time.monotonic() - began)

    thread = threading.Thread(target=write, daemon=True)
    thread.start()
    try:
        yield times
    finally:
        is_over.set()
        thread.join(LIMIT_S)


def measure(name: str, step: Callable[..., None], *arguments: Any, ledger: Any = None) -> None:
    """Print how long a step takes. With `ledger`, that client writes meanwhile."""
    with contextlib.nullcontext([]) if ledger is None else writing(ledger) as times:
        began = time.monotonic()
        step(*arguments)
        seconds = time.monotonic() - began
    pause = f"longest pause {max(times):5.2f} s, " if times else ""
    print(f"{name:28} {seconds:6.2f} s   {pause}load average {os.getloadavg()[0]:.1f}", flush=True)


def deploy(size: int, records: int, machine: Any, old: str, new: str) -> None:
    """:param old: lets a server import the old code; `new` likewise."""
    with cluster(size, "state_machine=ledger:Ledger", "client_port", prelude=old, has_admin=True) as servers:
        for server in servers:
            wait_until_ready(server)
        with connect(machine, ",".join(f"127.0.0.1:{each.port}" for each in servers), timeout=LIMIT_S) as ledger:
            for first in range(0, records, BATCH):
                ledger.open(first, min(first + BATCH, records))
            for number, server in enumerate(servers, 1):
                # So that each stop has something to save.
                ledger.deposit(1, 1)
                name, client = ("alone", None) if size == 1 else (f"server {number} of {size}", ledger)
                measure(f"stop, {name}", stop, server, ledger=client)
                measure(f"start, {name}", start, server, new, ledger=client)
            assert (ledger.count(), ledger.deposit(1, 0)) == (records, size)
            with contextlib.suppress(ValueError):
                ledger.deposit(1, 5000)
                raise RuntimeError("the changed code isn't active")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--records", type=int, default=1_000_000, help="number of records (default: 1000000)")
    records = max(2, parser.parse_args().records)
    with tempfile.TemporaryDirectory() as old, tempfile.TemporaryDirectory() as new:
        pathlib.Path(old, "ledger.py").write_text(SOURCE)
        pathlib.Path(new, "ledger.py").write_text(CHANGED)
        sys.path.insert(0, old)
        machine = importlib.import_module("ledger").Ledger
        print(f"{records:,} records")
        for size in (1, 3):
            deploy(size, records, machine, *(f"import sys; sys.path.insert(0, {each!r})" for each in (old, new)))


if __name__ == "__main__":
    main()
