"""
Compares txraft with etcd and PySyncObj on this machine: python benchmarks/compare.py [row ...]

Both clusters run at the same time, and get their load by turns. The ratio is the median of these pairs. Quote that: the
other numbers depend on the machine and its load. See docs/speed.md for what has to be installed.
"""

from __future__ import annotations

import argparse
import concurrent.futures
import contextlib
import functools
import pathlib
import statistics
import threading
import time
from collections.abc import Callable, Iterator

import attrs
import servers
from calls import Depositor
from load import Result, joined
from stores import ELECTION_MS, Etcd, Load, Txraft, etcd_client

Store = Txraft | Etcd
FILLING = Load(10_000, in_flight=256)
PAUSE_S = 0.15
"""The time between two turns, in which a cluster finishes its work in the background."""


@attrs.frozen
class Comparison:
    """The results of txraft and of the other cluster, turn by turn."""

    name: str
    other_name: str
    ours: list[Result]
    others: list[Result]

    @property
    def ratios(self) -> list[float]:
        return sorted(our.rate / other.rate for our, other in zip(self.ours, self.others, strict=True))

    @property
    def ratio(self) -> float:
        return statistics.median(self.ratios)

    def __str__(self) -> str:
        lines = [
            f"{self.name}: {self.ratio:.2f} times {self.other_name} ({self.ratios[0]:.2f} to {self.ratios[-1]:.2f})"
        ]
        for name, result in ("txraft", joined(self.ours)), (self.other_name, joined(self.others)):
            lines.append(
                f"    {name:10} {result.rate:9,.0f} ops/s   p50 {result.percentile_ms(50):6.2f} ms   "
                f"p99 {result.percentile_ms(99):6.2f} ms   longest {result.percentile_ms(100):6.1f} ms"
            )
        return "\n".join(lines)


def by_turns(ours: Callable[[], Result], other: Callable[[], Result], turns: int) -> tuple[list[Result], list[Result]]:
    """Return the results of both. One more turn comes first, to warm up."""
    results: tuple[list[Result], list[Result]] = [], []
    for _ in range(turns + 1):
        for measure, kept in zip((ours, other), results, strict=True):
            kept.append(measure())
            time.sleep(PAUSE_S)
    return results[0][1:], results[1][1:]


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
class Row:
    """
    A load for txraft and etcd.

    :ivar scale: txraft gets this many times the load's operations, so that both turns take about as long.
    :ivar filling: the writes that both get first.
    """

    name: str
    load: Load
    scale: int = 1
    size: int = 3
    filling: Load = FILLING
    measure: Callable[[Store, Load], Result] = measure

    def __call__(self, turns: int) -> Comparison:
        scaled = attrs.evolve(self.load, operations=self.scale * self.load.operations)
        with Txraft.start(self.size) as txraft, Etcd.start(self.size) as etcd:
            txraft.measure(self.filling)
            etcd.measure(self.filling)
            results = by_turns(lambda: self.measure(txraft, scaled), lambda: self.measure(etcd, self.load), turns)
        return Comparison(self.name, "etcd", *results)


def beside_pysyncobj(name: str, operations: int, in_flight: int, turns: int) -> Comparison:
    """Compare typed calls with PySyncObj's, with the settings that are best for this load."""
    import syncobj

    def other(settings: dict[str, object]) -> Result:
        # A new cluster for each turn: with these settings, idle servers would take much CPU time from txraft.
        with syncobj.cluster(settings) as cluster:
            cluster.closed_loop(operations // 5, in_flight)
            return cluster.closed_loop(operations, in_flight)

    best = max(syncobj.SETTINGS, key=lambda settings: other(settings).rate)
    with (
        servers.cluster(settings="state_machine=bank:Bank", port_key="client_port") as bank,
        contextlib.closing(Depositor([server.port for server in bank])) as ours,
    ):
        results = by_turns(lambda: ours.closed_loop(operations, in_flight), lambda: other(best), turns)
    print(f"PySyncObj doesn't sync its journal, and its caller is inside the leader. Its best settings: {best}")
    return Comparison(name, "PySyncObj", *results)


def fail_over(turns: int) -> Comparison:
    """Measure the time from the kill of a leader to the next successful write, with the same election timeouts."""

    def kill(starting: contextlib.AbstractContextManager[Store]) -> Result:
        with starting as store:
            store.measure(Load(100))
            leader, *others = store.roles()
            began = time.perf_counter()
            leader.process.kill()
            while not any(map(store.accepts_a_write, others)):
                time.sleep(0.002)
            seconds = time.perf_counter() - began
        return Result(1, seconds, [seconds])

    timeouts = f"--election-timeout={ELECTION_MS}", f"--heartbeat-interval={ELECTION_MS // 10}"
    results = by_turns(lambda: kill(Txraft.start(3)), lambda: kill(Etcd.start(3, *timeouts)), turns)
    return Comparison("fail-over", "etcd", *results)


ROWS: dict[str, Callable[[int], Comparison]] = {
    "write": Row("one write in flight", Load(300)),
    "follower": Row("one write in flight, at a follower", Load(300, at_follower=True)),
    "read": Row("one linearizable read in flight", Load(800, "read")),
    "connections": Row("64 connections, one write each", Load(3000, connections=64), scale=3),
    "pipelined": Row("256 writes in flight", Load(5000, in_flight=256), scale=8),
    "large": Row("values of 64 KiB, 8 in flight", Load(500, in_flight=8, value_bytes=64 << 10, keys=1000)),
    "five": Row("five servers, one write in flight", Load(200), size=5),
    "five-connections": Row("five servers, 64 connections", Load(3000, connections=64), scale=3, size=5),
    "snapshot": Row(
        "one write in flight, during snapshots",
        Load(300),
        filling=Load(100_000, in_flight=256, keys=10**6),
        measure=measure_during_snapshots,
    ),
    "fail-over": fail_over,
    "call": functools.partial(beside_pysyncobj, "one typed call in flight", 300, 1),
    "calls": functools.partial(beside_pysyncobj, "256 typed calls in flight", 10_000, 256),
}


def draw(comparisons: list[Comparison], path: pathlib.Path) -> None:
    """Draw a bar for each comparison with etcd."""
    import matplotlib.figure

    shown = [each for each in reversed(comparisons) if each.other_name == "etcd"]
    with matplotlib.rc_context({"svg.fonttype": "none", "svg.hashsalt": "txraft", "font.family": "sans-serif"}):
        figure = matplotlib.figure.Figure(figsize=(7.5, 0.9 + 0.3 * len(shown)), layout="constrained")
        axes = figure.subplots()
        colours = ["#2f6f9f" if each.ratio >= 1 else "#c8742b" for each in shown]
        bars = axes.barh([each.name for each in shown], [each.ratio for each in shown], height=0.65, color=colours)
        axes.bar_label(bars, fmt="%.1f", padding=4, bbox={"facecolor": "white", "edgecolor": "none", "pad": 1})
        axes.axvline(1, color="black", linewidth=1)
        axes.set_xlabel("speed of txraft, as a multiple of etcd's (the line)")
        axes.spines[["top", "right"]].set_visible(False)
        figure.savefig(path, metadata={"Date": None, "Creator": None})


def compare(rows: list[str], turns: int) -> Iterator[Comparison]:
    for row in rows:
        comparison = ROWS[row](turns)
        print(comparison, flush=True)
        yield comparison


def main() -> None:
    parser = argparse.ArgumentParser(description="Compare txraft with etcd and PySyncObj on this machine.")
    parser.add_argument("row", nargs="*", help=f"any of {', '.join(ROWS)}; default: all")
    parser.add_argument("--turns", type=int, default=7, help="how many pairs to measure for each row")
    parser.add_argument("--chart", type=pathlib.Path, metavar="FILE", help="draw the ratios, such as in docs/speed.svg")
    parser.add_argument("--checkout", type=pathlib.Path, default=servers.ROOT, help="run the servers of this checkout")
    options = parser.parse_args()
    if unknown := [row for row in options.row if row not in ROWS]:
        parser.error(f"there is no row {unknown[0]}; use any of {', '.join(ROWS)}")
    if options.turns < 1:
        parser.error(f"--turns is {options.turns}; use 1 or more")
    if not (options.checkout / "txraft").is_dir():
        parser.error(f"--checkout: {options.checkout} has no directory txraft")
    servers.CHECKOUT = options.checkout.absolute()
    if {*(options.row or ROWS)} - {"call", "calls"}:
        etcd_client()
    comparisons = [*compare(options.row or [*ROWS], options.turns)]
    if options.chart:
        draw(comparisons, options.chart)


if __name__ == "__main__":
    main()
