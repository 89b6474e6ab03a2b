"""
Compares txraft with PySyncObj, Postgres, etcd or its earlier self: python benchmarks/compare.py [row ...]

Both clusters get their load by turns. The ratio is the median of these pairs. Quote that: the other numbers depend on
the host and its load. See benchmarks/README.md for what has to be installed.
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
from collections.abc import Callable, Collection, Iterator
from contextlib import AbstractContextManager
from typing import Any
from unittest import mock

import attrs
import calls
import frozen
import orders
import pgbench
import postgres
import psutil
import servers
from callers import Callers
from load import Result, joined
from servers import checkout_in
from stores import SAME_TIMEOUTS, Etcd, Load, Txraft, etcd_client

Store = Txraft | Etcd
Turn = Callable[[], Result]
"""Gives one cluster its load once."""
FILLING = Load(10_000, in_flight=256)
LARGE = Load(200, in_flight=8, value_bytes=64 << 10, keys=1000)
PAUSE_S = 0.15
"""The time between two turns, in which a cluster finishes its work in the background."""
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


def ratios_of(ours: list[Result], others: list[Result]) -> list[float]:
    return [our.rate / other.rate for our, other in zip(ours, others, strict=True)]


def summary(ratios: list[float], peer_name: str) -> str:
    return f"{statistics.median(ratios):.2f} times {peer_name} ({min(ratios):.2f} to {max(ratios):.2f})"


def by_turns(turns: list[Turn], count: int) -> list[list[Result]]:
    """Return `count` results of each cluster."""
    results: list[list[Result]] = [[] for _ in turns]
    for _ in range(count):
        for turn, kept in zip(turns, results, strict=True):
            time.sleep(PAUSE_S)
            kept.append(turn())
    return results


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


def lasting(seconds: float, run: Callable[[int], Result], operations: int) -> Turn:
    """Warm a cluster up. Return a turn of at least `operations` that takes about `seconds`, if the rate stays."""
    last = run(operations)
    while last.seconds < seconds / 5:
        last = run(3 * last.operations)

    def turn() -> Result:
        nonlocal last
        last = run(max(operations, round(last.rate * seconds)))
        return last

    return turn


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
        import syncobj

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


Row = StoreRow | CallRow | OrderRow | PgbenchRow | FailOver | FrozenRow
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


def draw(ratios: dict[str, float], path: pathlib.Path) -> None:
    """Draw a bar for each of these ratios, in one panel for each peer and distance. Encrypted rows are hatched."""
    import matplotlib.figure
    import matplotlib.patches

    titles = {
        ("PySyncObj", False): "Plugins and typed calls, as a multiple of PySyncObj",
        ("Postgres", False): "Rows and jobs, as a multiple of Postgres",
        ("Postgres", True): "Rows and jobs, with a round trip of 1 ms",
        ("etcd", False): "Key-value store, as a multiple of etcd",
        ("etcd", True): "Key-value store, with a round trip of 1 ms",
    }
    groups: dict[str, list[str]] = {}
    measured = {key.removesuffix(TLS_SUFFIX) for key in ratios}
    suffixes = sorted({TLS_SUFFIX * key.endswith(TLS_SUFFIX) for key in ratios})
    for panel, title in titles.items():
        for key, row in sorted(ROWS.items(), key=lambda item: [*ROWS].index(item[0].removesuffix("-lease"))):
            if key in measured and (row.peer_name, key in DISTANT) == panel and not isinstance(row, FrozenRow):
                groups.setdefault(title, []).append(key)
    heights = [len(shown) for shown in groups.values()]
    with matplotlib.rc_context({"svg.fonttype": "none", "svg.hashsalt": "txraft", "font.family": "sans-serif"}):
        inches = 0.4 + 0.6 * len(groups) + (0.2 + 0.1 * len(suffixes)) * sum(heights)
        figure = matplotlib.figure.Figure(figsize=(7.5, inches), layout="constrained")
        panels = figure.subplots(len(groups), sharex=True, squeeze=False, height_ratios=heights)[:, 0]
        for axes, (title, shown) in zip(panels, groups.items(), strict=True):
            _draw_bars(axes, shown, suffixes, ratios)
            axes.axvline(1, color="black", linewidth=1)
            axes.set_ylim(len(shown) - 0.5, -0.5)
            axes.set_title(title, loc="left", fontsize="medium", fontweight="bold")
            axes.spines[["top", "right"]].set_visible(False)
        panels[-1].set_xlabel("speed of txraft; at the line, both are equally fast")
        if TLS_SUFFIX in suffixes:
            legend = [
                matplotlib.patches.Patch(facecolor="grey", label=label, **_style(suffix))
                for suffix, label in (("", "neither side is encrypted"), (TLS_SUFFIX, "both sides are encrypted"))
                if suffix in suffixes
            ]
            figure.legend(handles=legend, loc="outside upper right", ncols=2, frameon=False)
        figure.savefig(path, metadata={"Date": None, "Creator": None})


def _style(suffix: str) -> dict[str, Any]:
    return {"hatch": "////" if suffix else None, "edgecolor": "white", "linewidth": 0}


def _draw_bars(axes: Any, keys: list[str], suffixes: list[str], ratios: dict[str, float]) -> None:
    """Draw a bar for each of these rows and suffixes that has a ratio."""
    height = 0.8 / len(suffixes)
    for number, suffix in enumerate(suffixes):
        offset = (number + 0.5) * height - 0.4
        own = {place + offset: ratios[key + suffix] for place, key in enumerate(keys) if key + suffix in ratios}
        colours = ["#2f6f9f" if ratio >= 1 else "#c8742b" for ratio in own.values()]
        bars = axes.barh([*own], [*own.values()], height=0.9 * height, color=colours, **_style(suffix))
        background = {"facecolor": "white", "edgecolor": "none", "pad": 0}
        axes.bar_label(bars, fmt="%.1f", padding=4, fontsize="small", bbox=background)
    axes.set_yticks(range(len(keys)), [*map(title_of, keys)])


def parse_turns(parser: argparse.ArgumentParser, rows: Collection[str]) -> argparse.Namespace:
    """Add the arguments that choose rows, turns and the checkout. Return the parsed command line."""
    add = parser.add_argument
    add("row", nargs="*", help=f"any of {', '.join(rows)}; default: all")
    add("--turns", type=int, default=7, help="how many pairs to measure for each row; default: 7")
    add("--seconds", type=float, default=1.0, help="about how long each turn takes; default: 1")
    add("--checkout", type=checkout_in, metavar="DIR", default=servers.ROOT, help="measure the txraft in this checkout")
    options = parser.parse_args()
    if unknown := [row for row in options.row if row not in rows]:
        parser.error(f"there is no row {unknown[0]}; use any of {', '.join(rows)}")
    if options.turns < 1:
        parser.error(f"--turns is {options.turns}; use 1 or more")
    if not 0 < options.seconds <= 10:
        parser.error(f"--seconds is {options.seconds}; use more than 0, and at most 10")
    return options


def _options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description="Compare txraft with its peers, or with another version of itself.")
    add, path = parser.add_argument, pathlib.Path
    add("--tls", action="store_true", help="encrypt both sides, between their servers and to their clients")
    other = parser.add_mutually_exclusive_group()
    against = "compare with the txraft in this checkout, and suspend the resting side; may be repeated"
    other.add_argument("--against", type=checkout_in, action="append", metavar="DIR", help=against)
    other.add_argument("--alone", action="store_true", help="compare with nothing, such as to see the CPU times")
    add("--chart", type=path, metavar="FILE", help="draw the ratios, such as in docs/speed.svg")
    add("--ratios", type=path, metavar="FILE", help="collect the ratios of several runs in this file, for one chart")
    options = parse_turns(parser, ROWS)
    if (options.chart or options.ratios) and (options.against or options.alone):
        parser.error("--chart and --ratios are for the peers; leave out --against and --alone")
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
        if options.chart:
            draw(ratios, options.chart)


if __name__ == "__main__":
    main()
