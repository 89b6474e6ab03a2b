"""
Measures the CPU time of a trivial EVAL in three durable servers together, as a multiple of a SET's.

The script does what the SET does, with a value of 100 bytes. Both take turns in one cluster.
"""

from __future__ import annotations

import argparse
import pathlib
from collections.abc import Callable

import hiredis
import servers
from load import VALUE, closed_loop, set_request

SCRIPT = b"return redis.call('set', KEYS[1], ARGV[1])"
LOADS = {
    "one in flight": (1, 1, 200),
    "64 connections, one each": (64, 1, 2000),
    "one connection, 256 in flight": (1, 256, 2000),
}
"""Connections, requests in flight on each, and requests in one turn."""


def eval_request(number: int) -> bytes:
    return hiredis.pack_command((b"EVAL", SCRIPT, b"1", b"key:%012d" % number, VALUE))


def cpu_us(members: list[servers.Server], request: Callable[[int], bytes], load: tuple[int, int, int]) -> float:
    """Return the CPU time of all servers for each request. The system counts in steps of 10 ms, so use 0.3 s of it."""
    connections, in_flight, count = load
    port = servers.leader_of(members).port
    before, done = sum(server.cpu_s for server in members), 0
    while (used := sum(server.cpu_s for server in members) - before) < 0.3:
        done += closed_loop(port, request, count, connections, in_flight, keys=1000).operations
    return used / done * 1e6


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--turns", type=int, default=3)
    parser.add_argument("--checkout", type=pathlib.Path, default=servers.ROOT, help="the txraft that the servers run")
    options = parser.parse_args()
    with servers.cluster(checkout=options.checkout) as members:
        # The first script loads Lua.
        closed_loop(servers.leader_of(members).port, eval_request, 100, 1, 1)
        for name, load in LOADS.items():
            turns = [
                [cpu_us(members, each, load) for each in (set_request, eval_request)] for _ in range(options.turns)
            ]
            set_us, eval_us = (sum(column) / len(column) for column in zip(*turns, strict=True))
            print(f"{name:30} SET {set_us:6.0f} µs   EVAL {eval_us:6.0f} µs   {eval_us / set_us:4.1f} times as much")


if __name__ == "__main__":
    main()
