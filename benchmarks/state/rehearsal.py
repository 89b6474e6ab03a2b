"""
Measures `raftctl rehearse` beside one replay of the same commands, which is `raftctl backup --before`.

    python -m benchmarks.state.rehearsal [COMMANDS [ACCOUNTS [PAIRS]]]

A typed server takes a snapshot of ACCOUNTS accounts, and then gets COMMANDS transfers. A pair is one run of each tool.
The figure is the CPU time of the tool and of all processes that work for it, so a busy host hardly affects it.
"""

from __future__ import annotations

import os
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import psutil

from benchmarks.state.migration import STEP, wait_for
from benchmarks.support.servers import ROOT, Server, cluster, environment
from benchmarks.support.turns import summary
from txraft.client import connect

SOURCE = """
from txraft import Machine, command

class Ledger(Machine):
    balances: dict[int, int]

    @command
    def fill(self, first: int, stop: int) -> None:
        self.balances.update(dict.fromkeys(range(first, stop), 0))

    @command
    def transfer(self, source: int, target: int) -> int:
        self.balances[source] = self.balances.get(source, 0) - 1
        self.balances[target] = self.balances.get(target, 0) + 1
        return self.balances[source]
"""
INSTALL = f"import pathlib; pathlib.Path('ledger.py').write_text({SOURCE!r})"
THREADS = 8


def cpu_s(server: Server, *arguments: str) -> float:
    """Run raftctl, and return the CPU time of its processes and of the server's children."""

    def so_far() -> float:
        of_server = psutil.Process(server.process.pid).cpu_times()
        return sum(os.times()[2:4]) + of_server.children_user + of_server.children_system

    before = so_far()
    command = [sys.executable, "-m", "txraft.admin.cli.raftctl", *arguments]
    subprocess.run(command, cwd=server.directory, env=environment(ROOT), check=True, capture_output=True)
    psutil.wait_procs(psutil.Process(server.process.pid).children())
    return so_far() - before


def main(commands: int = 100_000, accounts: int = 1000, pairs: int = 3) -> None:
    space: dict[str, Any] = {"__name__": __name__}
    exec(compile(SOURCE, "ledger.py", "exec", dont_inherit=True), space)
    settings = "state_machine=ledger:Ledger\nsnapshot_log_bytes=4000000000\nfsync=no\naccept_data_loss=yes"
    with cluster(1, settings, "client_port", prelude=INSTALL, has_admin=True) as [server]:
        # Another program may have taken the port, so connect only once this server has it.
        wait_for([server], "Healthy")
        with connect(space["Ledger"], f"127.0.0.1:{server.port}", 300) as ledger, ThreadPoolExecutor(THREADS) as pool:
            for first in range(0, accounts, STEP):
                ledger.fill(first, min(first + STEP, accounts))
            cpu_s(server, "snapshot")
            since = f"--since=@{time.time()}"
            for _ in pool.map(lambda number: ledger.transfer(number % 1000, number % 997), range(commands)):
                pass
        times = [
            (cpu_s(server, "rehearse", since), cpu_s(server, "backup", "copy", "--force", "--before", "now"))
            for _ in range(pairs)
        ]
    for rehearsal_s, replay_s in times:
        print(f"rehearse {rehearsal_s:.2f} s, backup --before {replay_s:.2f} s")
    print(summary([ours / other for ours, other in times], "one replay"))


if __name__ == "__main__":
    main(*map(int, sys.argv[1:]))
