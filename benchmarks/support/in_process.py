"""Times the cases of a benchmark in two checkouts, each in a process of its own. They take turns."""

import argparse
import os
import statistics
import subprocess
import sys
from collections.abc import Callable, Mapping
from typing import Any

Timer = Callable[[], float]
"""Runs a case, and returns its CPU time in seconds."""


def compare(script: str, description: str, cases: Mapping[str, Callable[[], Timer]]) -> None:
    """Run the command line of the benchmark in the file `script`. Print the median ratio of the times of each case."""
    parser = argparse.ArgumentParser(description=description)
    parser.add_argument("case", nargs="*", help=f"any of {', '.join(map(repr, cases))}; default: all")
    parser.add_argument("--against", metavar="DIR", help="the earlier checkout. Without it, time the cases on stdin")
    parser.add_argument("--turns", type=int, default=30, help="how many pairs to measure; the first quarter warms up")
    options = parser.parse_args()
    if unknown := [name for name in options.case if name not in cases]:
        parser.error(f"there is no case {unknown[0]!r}; use any of {', '.join(map(repr, cases))}")
    if options.against is None:
        timers: dict[str, Timer] = {}
        for name in map(str.strip, sys.stdin):
            timers = {name: timers.get(name) or cases[name]()}
            print(timers[name](), flush=True)
        return
    with _child(script, options.against) as old, _child(script, os.getcwd()) as new:
        for name in options.case or cases:
            pairs = [(_ask(new, name), _ask(old, name)) for _ in range(options.turns)][options.turns // 4 :]
            ratio, ours, theirs = map(statistics.median, zip(*((a / b, a, b) for a, b in pairs), strict=True))
            print(f"{name:24} {ratio:6.2f} times   {1e6 * ours:12,.1f} µs   against {1e6 * theirs:12,.1f} µs")


def _child(script: str, checkout: str) -> Any:
    # The benchmark comes from this checkout, and only txraft from the other.
    code = (
        f"import runpy, sys, benchmarks.support; sys.path.insert(0, {os.path.abspath(checkout)!r}); "
        f"runpy.run_path({script!r}, run_name='__main__')"
    )
    return subprocess.Popen([sys.executable, "-c", code], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)


def _ask(child: Any, name: str) -> float:
    print(name, file=child.stdin, flush=True)
    return float(child.stdout.readline())
