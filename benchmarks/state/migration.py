"""
Measures how long clients wait during a migration of a large state.

    python -m benchmarks.state.migration [RECORDS [SERVERS]]

The state is a dict of dataclasses with four fields. The migration makes a new object of each, with a renamed field. One
client sends commands and another one queries, each waiting for its answer. This prints the longest wait of each during
the migration, and how many elections there were. By default, there are a million records and three servers.
"""

from __future__ import annotations

import re
import sys
import threading
import time
from collections.abc import Callable
from typing import Any

from benchmarks.support.servers import Server, cluster, launch
from txraft.client import connect

COMMON = """
    @command
    def touch(self) -> int:
        return self.version

    @query
    def count(self) -> int:
        return len(self.accounts)
"""
OLD = f"""
from dataclasses import dataclass
from txraft import Machine, command, query

@dataclass
class Account:
    name: str
    balance: int
    is_open: bool
    city: str

class Ledger(Machine):
    accounts: dict[int, Account]

    @command
    def fill(self, first: int, stop: int) -> None:
        self.accounts.update((key, Account(f"name {{key}}", key, True, "Oslo")) for key in range(first, stop))
{COMMON}"""
NEW = f"""
from dataclasses import dataclass
import ledger_v1
from txraft import Machine, command, migration, query

@dataclass
class Account:
    name: str
    cents: int
    is_open: bool
    city: str

class Ledger(Machine):
    version = 2
    accounts: dict[int, Account]

    @migration
    def from_version_1(self, old: ledger_v1.Ledger) -> None:
        for key, each in old.accounts.items():
            self.accounts[key] = Account(each.name, 100 * each.balance, each.is_open, each.city)
{COMMON}"""
INSTALL = f"import pathlib; it = pathlib.Path('ledger.py'); it.exists() or it.write_text({OLD!r})"
STEP = 2000


def outputs(servers: list[Server]) -> list[str]:
    return [(server.directory / "output").read_text() for server in servers]


def wait_for(servers: list[Server], pattern: str) -> None:
    while not all(re.search(pattern, output) for output in outputs(servers)):
        if any(server.process.poll() is not None for server in servers) or "failed" in "".join(outputs(servers)):
            sys.exit("\n".join(outputs(servers)))
        time.sleep(0.05)


def keep_calling(call: Callable[[], object], waits: list[float], stopping: threading.Event) -> None:
    while not stopping.wait(0.005):
        began = time.monotonic()
        call()
        waits.append(time.monotonic() - began)


def peak_mib(server: Server) -> float:
    with open(f"/proc/{server.process.pid}/status") as file:
        return next(int(line.split()[1]) for line in file if line.startswith("VmHWM:")) / 1024


def main(records: int = 1_000_000, size: int = 3) -> None:
    space: dict[str, Any] = {"__name__": __name__}
    exec(compile(OLD, "ledger.py", "exec", dont_inherit=True), space)
    with cluster(size, "state_machine=ledger:Ledger", "client_port", prelude=INSTALL) as servers:
        addresses = ",".join(f"127.0.0.1:{server.port}" for server in servers)
        with connect(space["Ledger"], addresses, 300) as writer, connect(space["Ledger"], addresses, 300) as reader:
            for first in range(0, records, STEP):
                writer.fill(first, min(first + STEP, records))
            before_mib = max(server.rss_mib for server in servers)
            for server in servers:
                server.process.terminate()
                server.process.wait()
                (server.directory / "ledger_v1.py").write_text(OLD)
                (server.directory / "ledger.py").write_text(NEW)
                server.process = launch(server.directory)
            measure(servers, writer, reader)
            assert (writer.touch(), reader.count()) == (2, records)
            print(f"memory of a server: {before_mib:.0f} MiB before, {max(map(peak_mib, servers)):.0f} MiB at most")


def measure(servers: list[Server], writer: Any, reader: Any) -> None:
    waits: dict[str, list[float]] = {"command": [], "query": []}
    stopping, calls = threading.Event(), {"command": writer.touch, "query": reader.count}
    wait_for(servers, "migration .* begins")
    began, elections = time.monotonic(), "".join(outputs(servers)).count("leader in term")
    threads = [threading.Thread(target=keep_calling, args=(calls[name], waits[name], stopping)) for name in calls]
    for thread in threads:
        thread.start()
    try:
        wait_for(servers, "version 2 of Ledger is active")
        print(f"from the first entry to the switch: {time.monotonic() - began:.1f} s")
        wait_for(servers, "No member needs")
        print(f"until the old file can go: {time.monotonic() - began:.1f} s")
    finally:
        stopping.set()
        for thread in threads:
            thread.join()
    for name, each in waits.items():
        print(f"longest {name}: {max(each) * 1000:.0f} ms")
    print(f"elections: {''.join(outputs(servers)).count('leader in term') - elections}")


if __name__ == "__main__":
    main(*map(int, sys.argv[1:]))
