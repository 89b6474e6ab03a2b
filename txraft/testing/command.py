"""`raftctl simulate`: run many seeds, show the totals, and save a short script for each kind of failure."""

from __future__ import annotations

import argparse
import itertools
import os
import pathlib
import sys
import time
from collections.abc import Callable, Sequence

from txraft.config_values import build_options
from txraft.testing.campaign import Failure, Totals, add_to_ledger, ledger_totals, run_seeds
from txraft.testing.faults.profiles import ALL, PROFILES
from txraft.testing.running import command_line, write_regression
from txraft.testing.shrinking import kind_of
from txraft.testing.simulation import Options
from txraft.testing.workloads.machines import find_simulated
from txraft.util.working_directory import StartDirectory

PROGRESS_EVERY_S = 0.5
BAR_WIDTH = 30
SEEDS = 200
MACHINE_S = 30
"""
The default time limit with `--machine`, in seconds, as a user's machine may be slow. It is checked after each run.
"""


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Declare the arguments of `raftctl simulate`."""
    parser.description = (
        "Test txraft or your own state machine in simulated clusters that crash, lose messages and change their "
        "members. The same seed always gives the same run. The exit status is 0 if no safety property was violated."
    )
    parser.epilog = "Example: raftctl simulate --machine counter --seeds 100"
    _add_seeds(parser)
    parser.add_argument(
        "--profile",
        choices=[ALL, *sorted(PROFILES)],
        default=ALL,
        metavar="NAME",
        help=f"kind of faults: {', '.join([ALL, *sorted(PROFILES)])} (default: all, a different kind for each seed)",
    )
    parser.add_argument(
        "--jobs",
        type=int,
        default=os.cpu_count() or 1,
        metavar="N",
        help="number of parallel processes (default: one per CPU core)",
    )
    parser.add_argument(
        "--machine",
        metavar="NAME",
        default="",
        help="state machine to test: the name of an installed plugin, or package.module:attribute (default: the "
        "built-in registers, which test txraft itself)",
    )
    parser.add_argument(
        "--option",
        type=_key_and_value,
        action="append",
        default=[],
        metavar="KEY=VALUE",
        help="setting of the state machine, as in raft.conf; can be repeated",
    )
    _add_output_arguments(parser)


def _add_output_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--ledger", type=pathlib.Path, metavar="FILE", help="append the totals to this file, as a line of JSON"
    )
    parser.add_argument(
        "--scripts",
        type=pathlib.Path,
        metavar="DIR",
        help="for each kind of failure, write a short script and a test that replays it into this directory",
    )


def _add_seeds(parser: argparse.ArgumentParser) -> None:
    which = parser.add_mutually_exclusive_group()
    which.add_argument(
        "--seeds",
        type=int,
        metavar="N",
        help=f"number of seeds to run (default: {SEEDS}; with --machine, as many of them as fit into {MACHINE_S} s)",
    )
    which.add_argument("--seed", type=int, metavar="S", help="run only this seed, to repeat a failure")
    which.add_argument("--minutes", type=float, metavar="M", help="run as many seeds as possible in this many minutes")
    parser.add_argument("--first-seed", type=int, default=0, metavar="S", help="number of the first seed (default: 0)")


def run(
    options: argparse.Namespace,
    print_line: Callable[[str], None] = print,
    more_rows: Callable[[Totals], Sequence[tuple[str, str]]] = lambda totals: (),
) -> int:
    """Run the seeds and print the results. Return the exit status: 0 if no safety property was violated, else 1."""
    machine_options, start = tuple(options.option), StartDirectory()
    if options.machine:
        plugin = find_simulated(options.machine, dict(machine_options))
        # A failed seed's script includes the options, so leave out those that only the machine's service uses.
        machine_options = tuple(build_options(plugin, dict(machine_options)).items())
    first_seed, limit = _seeds(options)
    seeds = itertools.count(first_seed) if limit is None else range(first_seed, first_seed + limit)
    deadline = time.monotonic() + 60 * options.minutes if options.minutes else None
    if options.machine and deadline is None and options.seeds is None:
        deadline = time.monotonic() + MACHINE_S
    progress, warnings = _Progress(limit, sys.stderr.isatty()), dict[str, str]()
    totals, failures = run_seeds(
        (Options.expand(seed, options.profile, options.machine, machine_options) for seed in seeds),
        max(1, options.jobs),
        progress.show,
        lambda: deadline is not None and time.monotonic() >= deadline,
        warnings,
    )
    progress.end()
    for warning in warnings.values():
        print_line(f"warning: {warning}")
    for line in _table(totals, more_rows(totals)):
        print_line(line)
    scripts, ledger = (each and pathlib.Path(start.locate(str(each))) for each in (options.scripts, options.ledger))
    _print_failures(failures, scripts, print_line)
    if ledger is not None:
        add_to_ledger(ledger, totals, failures, options.profile, first_seed)
        sum_ = ledger_totals(ledger)
        print_line(f"ledger {options.ledger}: {sum_.seeds} seeds, {sum_.events} events, {sum_.violations} violations")
    return 1 if failures else 0


def _print_failures(
    failures: Sequence[Failure], scripts: pathlib.Path | None, print_line: Callable[[str], None]
) -> None:
    """Print the first failure of each kind in full, and only the seeds of the others."""
    kinds: dict[str, list[Failure]] = {}
    for failure in sorted(failures, key=lambda failure: failure.options.seed):
        kinds.setdefault(kind_of(failure.why), []).append(failure)
    for first, *others in kinds.values():
        print_line(f"VIOLATED by seed {first.options.seed}: {first.why}")
        print_line(f"  repeat: {command_line(first.options)}")
        if others:
            print_line(
                f"  also by {len(others)} more seeds: {', '.join(str(other.options.seed) for other in others[:20])}"
            )
        if scripts is not None:
            script, test = write_regression(first, scripts)
            print_line(f"  script: {script}")
            print_line(f"  test: pytest {test}")


def _seeds(options: argparse.Namespace) -> tuple[int, int | None]:
    """Return the first seed and the number of seeds. The number is None if `--minutes` ends the run."""
    if options.seed is not None:
        return options.seed, 1
    return options.first_seed, None if options.minutes else SEEDS if options.seeds is None else options.seeds


def _key_and_value(text: str) -> tuple[str, str]:
    key, equals, value = text.partition("=")
    if not key or not equals:
        raise argparse.ArgumentTypeError(f"{text!r} is not a setting; use KEY=VALUE")
    return key, value


class _Progress:
    """A progress line on stderr. Without a terminal, nothing is shown."""

    def __init__(self, limit: int | None, is_terminal: bool) -> None:
        self._limit = limit
        self._is_terminal = is_terminal
        self._next = 0.0
        self._began = time.monotonic()

    def show(self, totals: Totals) -> None:
        now = time.monotonic()
        if not self._is_terminal or now < self._next:
            return
        self._next = now + PROGRESS_EVERY_S
        bar = f"{totals.seeds} seeds"
        if self._limit:
            done = BAR_WIDTH * totals.seeds // self._limit
            bar = f"[{'#' * done}{'.' * (BAR_WIDTH - done)}] {totals.seeds}/{self._limit}"
        rate = totals.events / max(now - self._began, 0.001)
        faults = totals.faults.total()
        print(
            f"\r{bar}  {rate:,.0f} events/s  {faults:,} faults  {totals.violations} violations ",
            end="",
            file=sys.stderr,
        )

    def end(self) -> None:
        if self._is_terminal:
            print(file=sys.stderr)


def _table(totals: Totals, more_rows: Sequence[tuple[str, str]]) -> Sequence[str]:
    """Format the totals as the lines of a two-column table."""
    rows = [
        ("commit", totals.commit),
        ("seeds", f"{totals.seeds:,} ({totals.liveness_endings:,} tested liveness)"),
        ("events", f"{totals.events:,} ({totals.events_per_core_second:,.0f} per core-second, with all checks)"),
        ("simulated time", f"{totals.simulated_s / 3600:.2f} h"),
        ("leaders", f"{totals.leaders:,}"),
        ("faults", f"{totals.faults.total():,}"),
        *((f"  {kind}", f"{count:,}") for kind, count in sorted(totals.faults.items())),
        ("requests", f"{totals.outcomes.total():,}"),
        *((f"  {kind}", f"{count:,}") for kind, count in sorted(totals.outcomes.items())),
        *more_rows,
        ("undecided", f"{totals.undecided:,} histories that were too long to check for linearizability"),
        ("violations", f"{totals.violations:,}"),
    ]
    width = max(len(name) for name, _ in rows)
    return [f"{name:{width}}  {value}" for name, value in rows]
