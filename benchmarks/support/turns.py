"""Measures two or more clusters alternately, so that a change in the host's speed affects them alike."""

from __future__ import annotations

import argparse
import statistics
import time
from collections.abc import Callable, Collection

from benchmarks.support import servers
from benchmarks.support.load import Result
from benchmarks.support.servers import checkout_in

Turn = Callable[[], Result]
"""Gives one cluster its load once."""
PAUSE_S = 0.15
"""The time between two turns, in which a cluster finishes its work in the background."""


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


def parse_turns(
    parser: argparse.ArgumentParser, rows: Collection[str], turns: int = 7, seconds: float = 1
) -> argparse.Namespace:
    """Add the arguments that choose rows, turns and the checkout. Return the parsed command line."""
    add = parser.add_argument
    add("row", nargs="*", help=f"any of {', '.join(rows)}; default: all")
    add("--turns", type=int, default=turns, help=f"how many pairs to measure for each row; default: {turns}")
    add("--seconds", type=float, default=seconds, help=f"about how long each turn takes; default: {seconds}")
    add("--checkout", type=checkout_in, metavar="DIR", default=servers.ROOT, help="measure the txraft in this checkout")
    options = parser.parse_args()
    if unknown := [row for row in options.row if row not in rows]:
        parser.error(f"there is no row {unknown[0]}; use any of {', '.join(rows)}")
    if options.turns < 1:
        parser.error(f"--turns is {options.turns}; use 1 or more")
    if not 0 < options.seconds <= 10:
        parser.error(f"--seconds is {options.seconds}; use more than 0, and at most 10")
    return options
