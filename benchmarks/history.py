"""
Measures the history in three durable key-value servers.

`cost` compares the rate of SETs with and without a history. The two clusters take turns.
`backup` times `raftctl backup --before` while a client writes. It replays a log of about half the state's size.
"""

from __future__ import annotations

import argparse
import functools
import random
import subprocess
import sys
import time

import servers
from load import Result, closed_loop, joined, set_request

RAFTCTL = sys.executable, "-m", "txraft.admin.cli.raftctl"
CALM = "min_election_timeout=2000\nmax_election_timeout=4000\n"
LOADS = {"100 bytes": (100, 100_000, 256), "64 KiB": (64 << 10, 3000, 4)}
"""The size of a value, the SETs of one round, and those in flight on each connection."""


def cost(rounds: int) -> None:
    for name, (size, count, in_flight) in LOADS.items():
        request = functools.partial(set_request, value=random.Random(0).randbytes(size))
        with servers.cluster(settings=CALM + "history_age=0") as without, servers.cluster(settings=CALM) as keeping:
            turns: list[tuple[list[servers.Server], list[Result]]] = [(without, []), (keeping, [])]
            for number in range(rounds):
                for cluster, results in turns[:: -1 if number % 2 else 1]:
                    results.append(closed_loop(servers.leader_of(cluster).port, request, count, 4, in_flight, 100))
        off, on = (joined(results).rate for _, results in turns)
        print(f"{name:10} {off:9,.0f} SETs/s without a history, {on:9,.0f} with one: {on / off - 1:+.1%}", flush=True)


def fill(server: servers.Server, megabytes: int) -> None:
    value = random.Random(megabytes).randbytes(1000)
    with server.connected() as connection:
        connection.settimeout(servers.DEADLINE_S)
        replies = connection.makefile("rb")
        for first in range(0, megabytes * 1000, 100):
            connection.sendall(b"".join(set_request(first + number, value) for number in range(100)))
            if errors := {replies.readline() for _ in range(100)} - {b"+OK\r\n"}:
                raise SystemExit(f"a SET has failed: {errors.pop()!r}")


def backup(megabytes: int, size: int) -> None:
    with servers.cluster(size, f"{CALM}kv_max_state_bytes={4 * megabytes} MB", has_admin=True) as cluster:
        leader = servers.leader_of(cluster)

        def raftctl(*words: str) -> subprocess.Popen[bytes]:
            return subprocess.Popen([*RAFTCTL, *words], cwd=leader.directory, env=servers.environment(servers.ROOT))

        fill(leader, megabytes)
        raftctl("snapshot").wait()
        fill(leader, megabytes // 2)
        moment = int(time.time()) + 1
        write = functools.partial(closed_loop, leader.port, set_request, 100, 1, 1, 100)
        before, during = [], []
        while time.time() < moment + 3:
            before.append(write())
        began = time.monotonic()
        process = raftctl("backup", "good", "--before", time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(moment)))
        while process.poll() is None:
            during.append(write())
        print(f"{megabytes} MB: {time.monotonic() - began:.1f} s, exit status {process.returncode}")
        for name, result in (("before", joined(before)), ("during", joined(during))):
            latency = f"p99 {result.percentile_ms(99):.1f} ms, longest {result.percentile_ms(100):.0f} ms"
            print(f"  one client {name} it: {result.rate:,.0f} SETs/s, {latency}")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("what", choices=["cost", "backup"])
    parser.add_argument("--rounds", type=int, default=16, help="for cost; the sixth round of 64 KiB fills the history")
    parser.add_argument("--megabytes", type=int, default=100, help="for backup: the size of the state")
    parser.add_argument("--servers", type=int, default=3, help="for backup; each needs up to three times that memory")
    options = parser.parse_args()
    if options.what == "cost":
        cost(options.rounds)
    else:
        backup(options.megabytes, options.servers)


if __name__ == "__main__":
    main()
