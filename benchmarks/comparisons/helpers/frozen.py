"""
Measures how long a client waits after SIGSTOP of the leader, for txraft and for etcd. `compare.py` has the rows.

Each client is a process that knows all servers. For each line on its input it makes one write, and prints a line when
that has succeeded. For txraft, that process runs this file.
"""

from __future__ import annotations

import contextlib
import json
import os
import pathlib
import random
import signal
import subprocess
import sys
import time
from collections.abc import Sequence

from bank import Bank

from benchmarks.support import callers, servers
from benchmarks.support.load import Result
from benchmarks.support.stores import SAME_TIMEOUTS, Etcd, etcd_client
from txraft.client import connect


def in_txraft(checkout: pathlib.Path, encrypts: bool) -> Result:
    """Start a cluster and a blocking client, both with their default timeouts. Measure once."""
    settings = "state_machine=bank:Bank"
    with (
        servers.cluster(3, settings, "client_port", encrypts, has_admin=True, checkout=checkout) as cluster,
        callers.running(__file__, [[servers.client_options(cluster)]], checkout) as [client],
    ):
        _warm_up(client)
        [leader] = filter(servers.Server.reports_leading, cluster)
        return _freeze(leader, client)


def in_etcd(timeout_s: float, encrypts: bool) -> Result:
    """Do the same with txraft's election timeouts, and a client that repeats each request after `timeout_s`."""
    with Etcd.start(3, *SAME_TIMEOUTS, encrypts=encrypts) as store, contextlib.ExitStack() as stack:
        store.roles()
        command = [etcd_client(), f"-server={_addresses(store.servers)}", "-kind=insist", f"-timeout={timeout_s}s"]
        command += [f"-tls-dir={store.servers[0].tls_dir}"] if encrypts else []
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.DEVNULL}
        client = stack.enter_context(subprocess.Popen(command, text=True, **pipes))
        stack.callback(client.kill)
        _warm_up(client)
        store.prove_encryption()
        return _freeze(store.roles()[0], client)


def _addresses(cluster: Sequence[servers.Server]) -> str:
    return ",".join(f"{server.host}:{server.port}" for server in cluster)


def _warm_up(client: subprocess.Popen[str]) -> None:
    """Write for a second, so that all servers are up. etcd's client takes them in turn, so the count must vary."""
    callers.ask(client, "")
    end = time.monotonic() + 1 + random.random() / 10
    while time.monotonic() < end:
        callers.ask(client, "")


def _freeze(leader: servers.Server, client: subprocess.Popen[str]) -> Result:
    began = time.perf_counter()
    leader.process.send_signal(signal.SIGSTOP)
    # Otherwise one of the leader's threads could still answer.
    os.waitid(os.P_PID, leader.process.pid, os.WSTOPPED)
    callers.ask(client, "")
    seconds = time.perf_counter() - began
    return Result(1, seconds, [seconds])


if __name__ == "__main__":
    with connect(Bank, **json.loads(sys.argv[1])) as bank:
        for _ in sys.stdin:
            print(bank.deposit("account", 20), flush=True)
