"""
Compares txraft with etcd over slow links, and after a crash.

    python -m benchmarks.comparisons.network [ROW ...]

Three servers and their clients run in four network namespaces, with the same link between any two.
benchmarks/README.md lists the programs that must be installed.
"""

from __future__ import annotations

import argparse
import contextlib
import functools
import statistics
import time
from collections.abc import Callable, Iterator

import attrs

from benchmarks.comparisons import compare
from benchmarks.support import servers
from benchmarks.support.load import Result, joined
from benchmarks.support.stores import Etcd, TimedLoad, Txraft, etcd_client
from benchmarks.support.turns import by_turns, ratios_of, summary

QUERY_ROUND_TRIP_MS = 60


@contextlib.contextmanager
def clusters(options: argparse.Namespace, *link: float) -> Iterator[dict[str, compare.Store]]:
    """Start both stores with their default settings. `link` has the first arguments of `servers.distance`."""
    with servers.distance(*link, congestion=options.congestion) as hosts, contextlib.ExitStack() as stack:
        starting = {"txraft": Txraft.start(3, options.checkout, hosts, options.tls)}
        starting |= {} if options.alone else {"etcd": Etcd.start(3, network=hosts, encrypts=options.tls)}
        yield {name: stack.enter_context(start) for name, start in starting.items()}


def measure_stores(stores: dict[str, compare.Store], load: TimedLoad, count: int) -> dict[str, list[Result]]:
    turns = [functools.partial(store.measure_for_a_time, load) for store in stores.values()]
    return dict(zip(stores, by_turns(turns, count), strict=True))


def failed(result: Result) -> str:
    return f"{len(result.failures)} failed" + (f", first: {result.failures[0]}" if result.failures else "")


@attrs.frozen
class SlowLink:
    """
    Writes without any fault, so the term should stay and no write should fail.

    :ivar begins_idle: whether the clusters first have no load for one turn.
    """

    round_trip_ms: float
    mbit: float = 0
    loss: float = 0
    clients: int = 1
    value_bytes: int = 400_000
    begins_idle: bool = False

    def __call__(self, options: argparse.Namespace) -> None:
        link = f"{self.round_trip_ms} ms, {self.mbit or 'unlimited'} Mbit/s, {100 * self.loss:g} % loss"
        print(f"{link}; writes of {self.value_bytes:,} bytes, {self.clients} at a time", flush=True)
        load = TimedLoad(options.seconds, connections=self.clients, value_bytes=self.value_bytes)
        with clusters(options, self.round_trip_ms, self.mbit, self.loss) as stores:
            first_terms = {name: store.term() for name, store in stores.items()}
            if self.begins_idle:
                time.sleep(options.seconds)
            results = measure_stores(stores, load, options.turns)
            for name, store in stores.items():
                result, terms = joined(results[name]), f"terms {first_terms[name]} to {store.term()}"
                print(f"    {name:8} {result.rate:6.2f} writes/s   {terms}   {failed(result)}", flush=True)
        if not options.alone and all(result.operations for result in results["etcd"]):
            print(f"    {summary(ratios_of(*results.values()), 'etcd')}", flush=True)


def queries(options: argparse.Namespace) -> None:
    """Count the round trips of a linearizable read. The least is two: to the leader, and from there to a follower."""
    round_trip_s = QUERY_ROUND_TRIP_MS / 1000
    with clusters(options, QUERY_ROUND_TRIP_MS) as stores:
        for clients in (1, 16):
            print(f"{QUERY_ROUND_TRIP_MS} ms; queries, {clients} at a time", flush=True)
            # Without the pauses, the clients would fall into step with the leader's rounds.
            load = TimedLoad(options.seconds / 2, "read", clients, pause_s=round_trip_s)
            for name, results in measure_stores(stores, load, options.turns).items():
                result = joined(results)
                mean = statistics.mean(result.latencies) / round_trip_s
                p99 = result.percentile_ms(99) / QUERY_ROUND_TRIP_MS
                print(f"    {name:8} {mean:.2f} round trips   p99 {p99:.2f}   {failed(result)}", flush=True)


def fail_over(options: argparse.Namespace) -> None:
    print("1 ms; from the kill of the leader to the next write", flush=True)
    with servers.distance(1, congestion=options.congestion) as hosts:
        compare.compare(compare.FailOver(hosts), options)


ROWS: dict[str, Callable[[argparse.Namespace], None]] = {
    "distant": SlowLink(70),
    "lossy": SlowLink(70, mbit=100, loss=0.002, clients=4),
    "thin": SlowLink(30, mbit=10, clients=4),
    "far": SlowLink(320, value_bytes=100, begins_idle=True),
    "queries": queries,
    "fail-over": fail_over,
}


def _options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description="Measure txraft over slow links and after a crash, beside etcd.")
    add = parser.add_argument
    add("row", nargs="*", help=f"any of {', '.join(ROWS)}; default: all")
    add("--turns", type=int, default=3, help="how many pairs to measure for each row; default: 3")
    add("--seconds", type=float, default=8.0, help="how long each turn of writes takes; default: 8")
    add("--tls", action="store_true", help="encrypt between servers and to clients; not for fail-over")
    add("--congestion", choices=["bbr", "cubic"], default="bbr", help="TCP's congestion control; default: bbr")
    add("--checkout", type=servers.checkout_in, metavar="DIR", help="measure the txraft in this checkout")
    add("--alone", action="store_true", help="leave out etcd")
    parser.set_defaults(checkout=servers.ROOT, against=None)
    options = parser.parse_args()
    if unknown := [row for row in options.row if row not in ROWS]:
        parser.error(f"there is no row {unknown[0]}; use any of {', '.join(ROWS)}")
    if options.turns < 1:
        parser.error(f"--turns is {options.turns}; use 1 or more")
    if not options.seconds >= 1:
        parser.error(f"--seconds is {options.seconds}; use 1 or more")
    # Each attempt at a write to etcd has a new connection and 10 ms, which a handshake could use up.
    if options.tls and "fail-over" in options.row:
        parser.error("fail-over is measured without TLS; leave out --tls")
    options.row = options.row or [row for row in ROWS if row != "fail-over" or not options.tls]
    return options


def main() -> None:
    options = _options()
    if not options.alone:
        etcd_client()
    for row in options.row:
        ROWS[row](options)


if __name__ == "__main__":
    main()
