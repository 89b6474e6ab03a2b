"""Runs simulations with many seeds in parallel processes, and records the totals in a ledger file."""

from __future__ import annotations

import json
import multiprocessing
import pathlib
import platform
import signal
import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator

import attrs
from twisted.logger import globalLogBeginner

from txraft.testing.checks.spins import EndlessCall
from txraft.testing.shrinking import commit, kind_of
from txraft.testing.simulation import Observer, Options, Report, Simulation, run_options
from txraft.testing.world.cluster import Cluster
from txraft.util.tracebacks import chain_of


@attrs.frozen
class Failure:
    """A failed simulation run: its options, the error as text, and whether that is an `EndlessCall`."""

    options: Options
    why: str
    is_endless: bool = False


@attrs.define
class Totals:
    """The summed statistics of several simulation runs. Times are in seconds."""

    commit: str = attrs.field(factory=commit)
    seeds: int = 0
    events: int = 0
    simulated_s: float = 0.0
    cpu_s: float = 0.0
    leaders: int = 0
    liveness_endings: int = 0
    violations: int = 0
    undecided: int = 0
    faults: Counter[str] = attrs.field(factory=Counter)
    outcomes: Counter[str] = attrs.field(factory=Counter)
    reached: Counter[str] = attrs.field(factory=Counter)

    def add(self, report: Report, cpu_s: float) -> None:
        """Add a successful run."""
        self.seeds += 1
        self.events += report.events
        self.simulated_s += report.seconds
        self.cpu_s += cpu_s
        self.leaders += report.leaders
        self.liveness_endings += report.options.ending == "liveness"
        self.undecided += report.is_undecided
        self.faults.update(report.faults)
        self.outcomes.update(report.outcomes)
        self.reached.update(report.reached)

    @property
    def events_per_core_second(self) -> float:
        """The speed of the simulation; 0 before the first run."""
        return self.events / self.cpu_s if self.cpu_s else 0.0


_Outcome = tuple[Report, float] | Failure


def _run(options: Options) -> _Outcome:
    began = time.process_time()
    try:
        return run_options(options), time.process_time() - began
    except Exception as error:
        # A simulated server treats Ctrl-C as an error in its state machine.
        if any(isinstance(each, KeyboardInterrupt) for each in chain_of(error)):
            raise KeyboardInterrupt from error
        return Failure(options, f"{type(error).__name__}: {error}", isinstance(error, EndlessCall))


def run_seeds(
    runs: Iterable[Options],
    jobs: int,
    on_progress: Callable[[Totals], None] = lambda totals: None,
    stop_at: Callable[[], bool] = lambda: False,
    warnings: dict[str, str] | None = None,
) -> tuple[Totals, list[Failure]]:
    """
    Run simulations in parallel processes. Return the totals and the failures.

    :param jobs: number of processes.
    :param on_progress: called with the totals after each run.
    :param stop_at: called after each run. True ends the campaign early.
    :param warnings: collects `Report.warnings` of all runs.
    """
    totals, failures = Totals(), list[Failure]()
    for outcome in _outcomes(runs, jobs):
        if isinstance(outcome, Failure):
            totals.seeds += 1
            totals.violations += 1
            failures.append(outcome)
        else:
            totals.add(*outcome)
            if warnings is not None:
                warnings.update(outcome[0].warnings)
        on_progress(totals)
        if stop_at():
            break
    return totals, failures


def be_quiet() -> None:
    """Turn off the log of a child process, because simulated disk failures would fill it."""
    globalLogBeginner.beginLoggingTo([], redirectStandardIO=False, discardBuffer=True)


def _begin_child(make_observer: Callable[[Cluster], Observer] | None) -> None:
    Simulation.make_observer = make_observer
    # Ctrl-C also reaches this child process. Ignore it, because the parent terminates the child.
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    be_quiet()


def _outcomes(runs: Iterable[Options], jobs: int) -> Iterator[_Outcome]:
    if jobs == 1:
        yield from map(_run, runs)
        return
    with multiprocessing.get_context("spawn").Pool(jobs, _begin_child, (Simulation.make_observer,)) as pool:
        yield from pool.imap_unordered(_run, runs)


def add_to_ledger(
    path: pathlib.Path, totals: Totals, failures: Iterable[Failure], profile: str, first_seed: int
) -> None:
    """Append the totals and the failed seeds to a file, as one line of JSON. `ledger_totals` adds up the lines."""
    failed = {failure.options.seed: kind_of(failure.why) for failure in failures}
    python = f"{platform.python_implementation()} {platform.python_version()}"
    record = attrs.asdict(totals) | {
        "profile": profile,
        "first_seed": first_seed,
        "failed_seeds": failed,
        "python": python,
    }
    with path.open("a") as file:
        file.write(json.dumps(record, sort_keys=True) + "\n")


_SUMS = ("seeds", "events", "simulated_s", "cpu_s", "leaders", "liveness_endings", "violations", "undecided")


def ledger_totals(path: pathlib.Path) -> Totals:
    """Return the sum of all lines of a ledger."""
    totals = Totals(commit="all")
    for line in path.read_text().splitlines():
        record = json.loads(line)
        for name in _SUMS:
            setattr(totals, name, getattr(totals, name) + record[name])
        totals.faults.update(record["faults"])
        totals.outcomes.update(record["outcomes"])
        totals.reached.update(record["reached"])
    return totals
