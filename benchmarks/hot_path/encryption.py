"""
Measures how much TLS slows down typed calls.

    python -m benchmarks.hot_path.encryption [ROW ...]

An encrypted and an unencrypted cluster, both with `read_lease`, are measured alternately. Each caller has its own
connection. A ratio is the median of the pairs, so many short turns are best. The resting cluster isn't suspended,
because that would cause an election and new handshakes.
"""

from __future__ import annotations

import argparse
import contextlib
import functools
import json
import pathlib
import statistics
import time
from collections.abc import Iterator

import attrs

from benchmarks.support import callers, servers
from benchmarks.support.load import Result, joined
from benchmarks.support.turns import Turn, by_turns, lasting, parse_turns, ratios_of, summary

SETTINGS = "state_machine=encryption_machine:Values\nread_lease=100ms"
CALLERS = str(pathlib.Path(__file__).parent / "helpers" / "encryption_callers.py")


@attrs.frozen
class Row:
    """:ivar client: the kind of client, if `--client` doesn't choose it."""

    name: str
    method: str
    callers: int = 1
    value_bytes: int = 100
    client: str = ""


ROWS = {
    "command": Row("one command", "put"),
    "query": Row("one query by lease", "get"),
    "commands": Row("64 callers' commands", "put", 64),
    "queries": Row("64 callers' queries", "get", 64),
    "large": Row("64 KiB, 8 callers", "put", 8, 64 << 10),
    "connect": Row("a new client and one query", "get", client="new"),
}


@contextlib.contextmanager
def started(row: Row, checkout: pathlib.Path, encrypts: bool, options: argparse.Namespace) -> Iterator[Turn]:
    """Start a cluster and its callers. The turn's CPU times are the leader's, a follower's and the callers'."""

    def turn() -> Result:
        result = timed()
        of_callers, *of_servers = result.cpu_s
        of_leader = of_servers.pop(cluster.index(servers.leader_of(cluster, servers.Server.reports_leading)))
        return attrs.evolve(result, cpu_s=[of_leader, statistics.mean(of_servers), of_callers])

    with servers.cluster(3, SETTINGS, "client_port", encrypts, has_admin=True, checkout=checkout) as cluster:
        servers.leader_of(cluster, servers.Server.reports_leading)
        job = {"addresses": [f"{server.host}:{server.port}" for server in cluster], "tls_dir": cluster[0].tls_dir}
        job |= {"callers": row.callers, "method": row.method, "value_bytes": row.value_bytes}
        with callers.running(CALLERS, [[row.client or options.client, json.dumps(job)]], checkout) as processes:
            calling = callers.Callers(processes, [server.process for server in cluster])
            run = functools.partial(calling.closed_loop, in_flight=row.callers)
            # Each caller connects, and opens its session.
            run(3 * row.callers)
            timed = lasting(options.seconds, run, 3 * row.callers)
            yield turn


def described(name: str, results: list[Result]) -> str:
    result = joined(results)
    leader, follower, client = (1e6 * seconds / result.operations for seconds in result.cpu_s)
    return (
        f"    {name:16} {result.rate:8,.0f} calls/s   "
        f"CPU µs: leader {leader:6,.0f}   follower {follower:6,.0f}   client {client:6,.0f}"
    )


def measure(row: Row, options: argparse.Namespace) -> None:
    began = time.monotonic()
    sides = {"TLS": (options.checkout, True), "plain": (options.checkout, False)}
    pairs = [("TLS", "plain")]
    if options.against:
        tls, plain = (f"{kind} of {options.against.name}" for kind in sides)
        sides |= {tls: (options.against, True), plain: (options.against, False)}
        pairs += [(tls, plain), ("TLS", tls), ("plain", plain)]
    with contextlib.ExitStack() as stack:
        turns = [stack.enter_context(started(row, *side, options)) for side in sides.values()]
        results = dict(zip(sides, by_turns(turns, options.turns), strict=True))
    for name, own in results.items():
        print(described(name, own))
    for name, other in pairs:
        print(f"    {name}: {summary(ratios_of(results[name], results[other]), other)}")
    print(f"    in {time.monotonic() - began:.0f} s", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description="Compare an encrypted cluster with a plain one.")
    add = parser.add_argument
    add("--against", type=servers.checkout_in, metavar="DIR", help="also measure this checkout's servers and clients")
    kinds = "the callers' kind of client; the row connect always has the blocking one; default: asyncio"
    add("--client", choices=["asyncio", "blocking", "twisted"], default="asyncio", help=kinds)
    options = parse_turns(parser, ROWS)
    for key in options.row or ROWS:
        print(ROWS[key].name, flush=True)
        measure(ROWS[key], options)


if __name__ == "__main__":
    main()
