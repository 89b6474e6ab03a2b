"""
Measures `raftctl show` at the leader of three servers with a large state: python benchmarks/show.py [--records N]

It checks that all records come out. Like `pauses.py`, it prints the time, the servers' pauses and their elections.
A busy host causes elections by itself, so an idle phase follows for comparison.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import subprocess
import sys
import time

from pauses import PRELUDE, phase, put_all, status
from servers import cluster


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--records", type=int, default=1_000_000)
    parser.add_argument("--cycles", action="store_true", help="each record refers to itself")
    parser.add_argument("--rounds", type=int, default=3)
    options = parser.parse_args()
    with cluster(3, "state_machine=pause_machine:Records", "client_port", prelude=PRELUDE, has_admin=True) as servers:
        asyncio.run(put_all(servers, options.records, options.records, options.cycles))
        for _ in range(options.rounds):
            time.sleep(5)  # The pauses of the load belong to no phase.
            leader = next(server for server in servers if status(server).get("role") == "leader")
            command = [sys.executable, "-m", "txraft.admin.cli.raftctl", "show", "--config", "raft.conf"]
            began = time.monotonic()
            with phase(f"show {options.records:,} records", servers):
                output = subprocess.run(command, cwd=leader.directory, check=True, stdout=subprocess.PIPE).stdout
            with phase("nothing, for as long", servers):
                time.sleep(time.monotonic() - began)
            records = json.loads(output)["records"]["0"]
            assert [each["tries"] for each in records.values()] == [*range(options.records)]
            print(f"  all records are there, in {len(output) / (1 << 20):.0f} MiB")


if __name__ == "__main__":
    main()
