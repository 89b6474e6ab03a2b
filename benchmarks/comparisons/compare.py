"""
Compares txraft with PySyncObj, Postgres, etcd or an earlier checkout.

    python -m benchmarks.comparisons.compare [ROW ...] [--against DIR]

The two clusters are measured alternately, and the ratio is the median of these pairs. Quote the ratio, because the
other figures depend on the host and its load. benchmarks/README.md lists the programs that must be installed.
"""

from __future__ import annotations

import argparse
import concurrent.futures
import contextlib
import functools
import json
import os
import pathlib
import statistics
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager
from typing import Any
from unittest import mock

import attrs
import psutil

from benchmarks.comparisons.helpers import frozen, orders, pgbench, typed_loads
from benchmarks.support import calls, postgres, servers
from benchmarks.support.callers import Callers
from benchmarks.support.load import Result, joined
from benchmarks.support.servers import checkout_in
from benchmarks.support.stores import SAME_TIMEOUTS, Etcd, Load, Txraft, etcd_client
from benchmarks.support.turns import PAUSE_S, Turn, by_turns, lasting, parse_turns, ratios_of, summary

Store = Txraft | Etcd
FILLING = Load(10_000, in_flight=256)
LARGE = Load(200, in_flight=8, value_bytes=64 << 10, keys=1000)
NO_ENCRYPTED_FAIL_OVER = "it has no encrypted rival, since a handshake could use up the 10 ms of each write to etcd"
TLS_SUFFIX = "+tls"
"""Follows the key of a row in the file of `--ratios`, if it was measured with `--tls`."""


def described(name: str, results: list[Result]) -> str:
    """Return a line with the rate, the latencies, and the CPU time of one operation in all processes and in each."""
    result = joined(results)
    line = (
        f"    {name:12} {result.rate:9,.0f} ops/s   p50 {result.percentile_ms(50):6.2f} ms   "
        f"p99 {result.percentile_ms(99):6.2f} ms   longest {result.percentile_ms(100):6.1f} ms"
    )
    if times := [1e6 * seconds / result.operations for seconds in result.cpu_s]:
        line += f"   CPU {sum(times):.1f} µs = {' + '.join(f'{each:.1f}' for each in times)}"
    return line


@contextlib.contextmanager
def frozen_at_rest(starting: AbstractContextManager[Turn]) -> Iterator[Turn]:
    """Start a cluster whose processes are suspended between its turns, so that they leave the cores to the others."""
    before = {*psutil.Process().children(recursive=True)}

    def each(action: Callable[[psutil.Process], None]) -> None:
        for process in processes:
            with contextlib.suppress(psutil.NoSuchProcess):
                action(process)

    def thawed_turn() -> Result:
        each(psutil.Process.resume)
        time.sleep(PAUSE_S)
        result = turn()
        time.sleep(PAUSE_S)
        each(psutil.Process.suspend)
        return result

    with starting as turn:
        processes = {*psutil.Process().children(recursive=True)} - before
        each(psutil.Process.suspend)
        try:
            yield thawed_turn
        finally:
            each(psutil.Process.resume)


def calling(callers: Callers | calls.PluginCallers, in_flight: int, seconds: float) -> Turn:
    """Return a turn of deposits, orders or reads."""
    # The first call waits for an election.
    callers.closed_loop(1, 1)
    return lasting(seconds, functools.partial(callers.closed_loop, in_flight=in_flight), in_flight)


def measure(store: Store, load: Load) -> Result:
    return store.measure(load)


def measure_during_snapshots(store: Store, load: Load) -> Result:
    """Measure while the leader takes one snapshot after the other, and a client downloads each."""
    leader, is_over = store.roles()[0], threading.Event()

    def back_up() -> None:
        while not is_over.is_set():
            store.back_up(leader)

    with concurrent.futures.ThreadPoolExecutor(1) as pool:
        backups = pool.submit(back_up)
        try:
            result = store.measure(load)
        finally:
            is_over.set()
        backups.result()
    return result


@attrs.frozen
class StoreRow:
    """
    A load for the key-value store and etcd. Its operations are the least that a turn has.

    :ivar filling: the writes that both get first.
    :ivar length: a turn takes this many times `--seconds`, so that it has its share of snapshots.
    """

    name: str
    load: Load
    size: int = 3
    filling: Load = FILLING
    measure: Callable[[Store, Load], Result] = measure
    length: int = 1
    network: servers.Network = servers.LOOPBACK
    encrypts: bool = False
    peer_name = "etcd"

    def txraft(self, checkout: pathlib.Path, seconds: float) -> AbstractContextManager[Turn]:
        return self._turn(Txraft.start(self.size, checkout, self.network, self.encrypts), seconds)

    def peer(self, seconds: float) -> AbstractContextManager[Turn]:
        return self._turn(Etcd.start(self.size, network=self.network, encrypts=self.encrypts), seconds)

    @contextlib.contextmanager
    def _turn(self, starting: AbstractContextManager[Store], seconds: float) -> Iterator[Turn]:
        def run(operations: int) -> Result:
            with servers.cpu_times([server.process for server in store.roles()]) as cpu_s:
                result = self.measure(store, attrs.evolve(self.load, operations=operations))
            return attrs.evolve(result, cpu_s=cpu_s)

        with starting as store:
            store.measure(self.filling)
            yield lasting(self.length * seconds, run, self.load.operations)
            store.prove_encryption()


@attrs.frozen
class CallRow:
    """Typed calls, beside PySyncObj with its caller inside its leader. Either both sync their logs, or neither."""

    name: str
    in_flight: int
    is_embedded: bool = True
    syncs: bool = True
    encrypts: bool = False
    peer_name = "PySyncObj"

    @contextlib.contextmanager
    def txraft(self, checkout: pathlib.Path, seconds: float) -> Iterator[Turn]:
        start = functools.partial(calls.embedded, syncs=self.syncs) if self.is_embedded else calls.remote
        with start(checkout, encrypts=self.encrypts) as callers:
            yield calling(callers, self.in_flight, seconds)

    @contextlib.contextmanager
    def peer(self, seconds: float) -> Iterator[Turn]:
        from benchmarks.comparisons.helpers import syncobj

        def turn(settings: dict[str, Any]) -> Result:
            # A new cluster for each turn: with these settings, idle servers would take much CPU time from txraft.
            with syncobj.cluster(settings, self.syncs, self.encrypts) as callers:
                return calling(callers, self.in_flight, seconds)()

        rates = [turn(settings).rate for settings in syncobj.SETTINGS]
        best = syncobj.SETTINGS[rates.index(max(rates))]
        print(f"    PySyncObj's settings reach {', '.join(f'{rate:,.0f}' for rate in rates)} ops/s; the best: {best}")
        if self.encrypts:
            print("    PySyncObj has no TLS. Its connections use its own encryption, Fernet with a password")
        yield functools.partial(turn, best)


@attrs.frozen
class PluginRow(CallRow):
    """The same deposits as a plugin's commands. Unless `is_embedded`, each one in flight has its own connection."""

    @contextlib.contextmanager
    def txraft(self, checkout: pathlib.Path, seconds: float) -> Iterator[Turn]:
        with calls.plugin(checkout, self.is_embedded, self.encrypts) as callers:
            yield calling(callers, self.in_flight, seconds)


@attrs.frozen
class UnrivalledRow:
    """A load that only another checkout can run: "plugin reads", or one of `typed_loads`."""

    name: str
    load: str
    in_flight: int = 1
    encrypts: bool = False
    peer_name = ""

    @contextlib.contextmanager
    def txraft(self, checkout: pathlib.Path, seconds: float) -> Iterator[Turn]:
        if self.load == "plugin reads":
            with calls.plugin(checkout, True, self.encrypts) as plugin:
                yield calling(attrs.evolve(plugin, verb=b"reads"), self.in_flight, seconds)
        else:
            with typed_loads.in_txraft(checkout, self.load, self.encrypts) as callers:
                yield calling(callers, self.in_flight, seconds)

    def peer(self, seconds: float) -> AbstractContextManager[Turn]:
        raise SystemExit("this row has no rival; add --against DIR or --alone")


@attrs.frozen
class OrderRow:
    """
    Orders or reads of them, beside Postgres with two standbys. Both callers are in a process of their own.

    :ivar form: how Postgres gets an order, as one "statement" or as a "transaction" of four.
    :ivar clients: how many clients share txraft's calls in flight. Each has one connection.
    """

    name: str
    in_flight: int
    form: str = "statement"
    load: str = "order"
    clients: int = 1
    network: servers.Network = servers.LOOPBACK
    encrypts: bool = False
    peer_name = "Postgres"

    @contextlib.contextmanager
    def txraft(self, checkout: pathlib.Path, seconds: float) -> Iterator[Turn]:
        with orders.in_txraft(checkout, self.load, self.clients, self.network, self.encrypts) as callers:
            yield calling(callers, self.in_flight, seconds)

    @contextlib.contextmanager
    def peer(self, seconds: float) -> Iterator[Turn]:
        with orders.in_postgres(self.form, self.load, self.in_flight, self.network, self.encrypts) as callers:
            yield calling(callers, self.in_flight, seconds)


@attrs.frozen
class PgbenchRow:
    """
    A workload of pgbench, beside Postgres with two standbys. Each connection has one call in flight.

    :ivar form: how Postgres gets a write, as seven "statements" or as a stored "function".
    """

    name: str
    connections: int
    form: str = "statements"
    load: str = "write"
    network: servers.Network = servers.LOOPBACK
    encrypts: bool = False
    peer_name = "Postgres"

    @contextlib.contextmanager
    def txraft(self, checkout: pathlib.Path, seconds: float) -> Iterator[Turn]:
        with pgbench.in_txraft(checkout, self.load, self.connections, self.network, self.encrypts) as callers:
            yield calling(callers, self.connections, seconds)

    @contextlib.contextmanager
    def peer(self, seconds: float) -> Iterator[Turn]:
        with pgbench.in_postgres(self.form, self.load, self.connections, self.network, self.encrypts) as callers:
            yield calling(callers, self.connections, seconds)


@attrs.frozen
class FailOver:
    """The time from the kill of a leader to the next successful write, with the same election timeouts."""

    network: servers.Network = servers.LOOPBACK
    encrypts: bool = False
    name = "fail-over"
    peer_name = "etcd"

    def txraft(self, checkout: pathlib.Path, seconds: float) -> AbstractContextManager[Turn]:
        return contextlib.nullcontext(lambda: self._kill(Txraft.start(3, checkout, self.network, self.encrypts)))

    def peer(self, seconds: float) -> AbstractContextManager[Turn]:
        assert not self.encrypts, NO_ENCRYPTED_FAIL_OVER
        return contextlib.nullcontext(lambda: self._kill(Etcd.start(3, *SAME_TIMEOUTS, network=self.network)))

    def _kill(self, starting: AbstractContextManager[Store]) -> Result:
        with starting as store:
            store.measure(Load(100))
            leader, *others = store.roles()
            began = time.perf_counter()
            leader.process.kill()
            while not any(map(store.accepts_a_write, others)):
                time.sleep(0.002)
            seconds = time.perf_counter() - began
        return Result(1, seconds, [seconds])


@attrs.frozen
class FrozenRow:
    """
    The time from SIGSTOP of the leader until a client's next write has succeeded, with the same election timeouts.

    :ivar timeout_s: etcd's client repeats a request after this time. It sets the ratio, so the chart lacks these rows.
    """

    name: str
    timeout_s: float
    encrypts: bool = False
    peer_name = "etcd"

    def txraft(self, checkout: pathlib.Path, seconds: float) -> AbstractContextManager[Turn]:
        return contextlib.nullcontext(functools.partial(frozen.in_txraft, checkout, self.encrypts))

    def peer(self, seconds: float) -> AbstractContextManager[Turn]:
        return contextlib.nullcontext(functools.partial(frozen.in_etcd, self.timeout_s, self.encrypts))


Row = StoreRow | CallRow | UnrivalledRow | OrderRow | PgbenchRow | FailOver | FrozenRow
ROWS: dict[str, Row] = {
    "proposals": PluginRow("a plugin, 256 proposals in flight", 256),
    "proposal": PluginRow("a plugin, one proposal in flight", 1),
    "embedded": CallRow("256 embedded calls in flight", 256),
    "calls": CallRow("256 calls in flight, from another process", 256, is_embedded=False),
    "unsynced": CallRow("256 embedded calls in flight, without syncs", 256, syncs=False),
    "embedded-call": CallRow("one embedded call in flight", 1),
    "call": CallRow("one call in flight, from another process", 1, is_embedded=False),
    "order": OrderRow("one order in flight, as one statement", 1),
    "transaction": OrderRow("one order in flight, as a transaction", 1, "transaction"),
    "orders": OrderRow("64 orders in flight, as one statement each", 64),
    "transactions": OrderRow("64 orders in flight, as transactions", 64, "transaction"),
    "by-key": OrderRow("one read by key in flight", 1, load="read"),
    "write": StoreRow("one write in flight", Load(200)),
    "follower": StoreRow("one write in flight, at a follower", Load(200, at_follower=True)),
    "snapshot": StoreRow(
        "one write in flight, during snapshots",
        Load(100),
        filling=Load(100_000, in_flight=256, keys=10**6),
        measure=measure_during_snapshots,
    ),
    "read": StoreRow("one linearizable read in flight", Load(400, "read")),
    "connections": StoreRow("64 connections, one write each", Load(2000, connections=64)),
    "pipelined": StoreRow("256 writes in flight", Load(5000, in_flight=256)),
    "large": StoreRow("values of 64 KiB, 8 in flight", LARGE, filling=attrs.evolve(LARGE, operations=3000), length=3),
    "five": StoreRow("five servers, one write in flight", Load(200), size=5),
    "five-connections": StoreRow("five servers, 64 connections", Load(2000, connections=64), size=5),
    "fail-over": FailOver(),
    "frozen": FrozenRow("a frozen leader; etcd's client has etcdctl's timeout of 5 s", 5),
    "frozen-tuned": FrozenRow("a frozen leader; etcd's client has a timeout of 0.3 s", 0.3),
}
DISTANT = {
    f"{key}-1ms": ROWS[key] for key in ("order", "transaction", "orders", "by-key", "write", "read", "connections")
} | {
    "tpcb-1": PgbenchRow("TPC-B-like, one writer, as seven statements", 1),
    "tpcb-8": PgbenchRow("TPC-B-like, 8 writers, as seven statements", 8),
    "tpcb-64": PgbenchRow("TPC-B-like, 64 writers, as seven statements", 64),
    "function-8": PgbenchRow("TPC-B-like, 8 writers, as a stored function", 8, "function"),
    "function-64": PgbenchRow("TPC-B-like, 64 writers, as a stored function", 64, "function"),
    "select-8": PgbenchRow("select-only, 8 readers", 8, load="read"),
    "select-64": PgbenchRow("select-only, 64 readers", 64, load="read"),
}
"""These rows run with a round trip of 1 ms between any two hosts, as between the zones of a region."""
ROWS |= DISTANT
LEASED = {
    f"{key}-lease": ROWS[key]
    for key in ("by-key", "read", "fail-over", "by-key-1ms", "read-1ms", "select-8", "select-64")
}
"""These rows run with `read_lease=100ms`."""
ROWS |= LEASED
DISTANT |= {key: row for key, row in LEASED.items() if key.removesuffix("-lease") in DISTANT}
UNLISTED = {
    "plugin-connections": PluginRow("a plugin, 64 connections", 64, is_embedded=False),
    "order-connections": OrderRow("orders from 64 connections, as one statement each", 64, clients=64),
    "by-keys": OrderRow("64 reads by key in flight", 64, load="read"),
    "plugin-read": UnrivalledRow("a plugin, one read in flight", "plugin reads"),
    "plugin-reads": UnrivalledRow("a plugin, 256 reads in flight", "plugin reads", 256),
    "query": UnrivalledRow("one query in flight", "queries"),
    "queries": UnrivalledRow("256 queries in flight", "queries", 256),
    "first-call": UnrivalledRow("a new client for each call", "first calls"),
    "job": UnrivalledRow("one worker's jobs", "jobs"),
    "jobs": UnrivalledRow("one worker's jobs, with batch=64", "jobs", 64),
}
"""These rows run only if they are named. They are meant for `--against`, and the manual doesn't list them."""
ROWS |= UNLISTED


def title_of(key: str) -> str:
    return ROWS[key].name + ", with read_lease" * (key in LEASED)


def compare(row: Row, options: argparse.Namespace) -> float | None:
    """Measure one row, and print its figures. Return the ratio, or None with `--alone`."""
    began = time.monotonic()
    sides = [("txraft", row.txraft(options.checkout, options.seconds))]
    if options.against:
        sides += [(checkout.name, row.txraft(checkout, options.seconds)) for checkout in options.against]
        sides = [(name, frozen_at_rest(starting)) for name, starting in sides]
    elif not options.alone:
        sides.append((row.peer_name, row.peer(options.seconds)))
    with contextlib.ExitStack() as stack:
        results = by_turns([stack.enter_context(starting) for _, starting in sides], options.turns)
    for (name, _), own in zip(sides, results, strict=True):
        print(described(name, own), flush=True)
    for (name, _), other in zip(sides[1:], results[1:], strict=True):
        print(f"    {summary(ratios_of(results[0], other), name)}, in {time.monotonic() - began:.0f} s", flush=True)
    return None if options.alone else statistics.median(ratios_of(*results[:2]))


def _options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description="Compare txraft with its peers, or with another version of itself.")
    add, path = parser.add_argument, pathlib.Path
    add("--tls", action="store_true", help="encrypt both sides, between their servers and to their clients")
    other = parser.add_mutually_exclusive_group()
    against = "compare with the txraft in this checkout, and suspend the resting side; may be repeated"
    other.add_argument("--against", type=checkout_in, action="append", metavar="DIR", help=against)
    other.add_argument("--alone", action="store_true", help="compare with nothing, such as to see the CPU times")
    add("--ratios", type=path, metavar="FILE", help="collect the ratios of several runs in this file, for one chart")
    options = parse_turns(parser, ROWS)
    if options.ratios and (options.against or options.alone):
        parser.error("--ratios is for the peers; leave out --against and --alone")
    return options


def main() -> None:
    options = _options()
    left_out = UNLISTED | (LEASED if options.against else {})
    rows = {key: ROWS[key] for key in options.row or ROWS if options.row or key not in left_out}
    peers = set() if options.against or options.alone else {row.peer_name for row in rows.values()}
    if "etcd" in peers:
        etcd_client()
    if "Postgres" in peers:
        postgres.programs()
    ratios = json.loads(options.ratios.read_text()) if options.ratios and options.ratios.exists() else {}
    for key, row in rows.items():
        if key in DISTANT and not options.row and (reason := servers.why_not_possible()):
            print(f"{key} is left out: {reason}", flush=True)
            continue
        if isinstance(row, FailOver) and options.tls and peers:
            print(f"{key} is left out: {NO_ENCRYPTED_FAIL_OVER}", flush=True)
            continue
        print(
            title_of(key) + ", with a round trip of 1 ms" * (key in DISTANT) + ", encrypted" * options.tls, flush=True
        )
        # The servers inherit the variable.
        with (
            mock.patch.dict(os.environ, {"TXRAFT_READ_LEASE": "100ms"} if key in LEASED else {}),
            servers.distance(1) if key in DISTANT else contextlib.nullcontext() as hosts,
        ):
            changes = {"encrypts": options.tls} | ({"network": hosts} if hosts else {})
            ratios[key + TLS_SUFFIX * options.tls] = compare(attrs.evolve(row, **changes), options)
        if options.ratios:
            options.ratios.write_text(json.dumps(ratios, indent=1))


if __name__ == "__main__":
    main()
