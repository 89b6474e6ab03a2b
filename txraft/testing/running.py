"""Run simulations from your own tests: `simulate` tests a state machine, and `replay` repeats a saved failure."""

from __future__ import annotations

import os
import pathlib
import re
import shlex
import time
import warnings
from collections.abc import Mapping

from txraft.config_values import build_options
from txraft.testing.campaign import Failure, Totals
from txraft.testing.faults.profiles import ALL, profile_of
from txraft.testing.shrinking import parse_script, script, shrink
from txraft.testing.simulation import Options, Report, Simulation, run_options
from txraft.testing.workloads.machines import find_simulated

TEST = '''\
"""A failure that `{line}` has found."""

import pathlib
import unittest

from txraft.testing import replay


class Regression(unittest.TestCase):
    def test_{name}(self):
        replay(pathlib.Path(__file__).with_name("{name}.txt"))
'''


def simulate(
    machine: str,
    seeds: int = 50,
    first_seed: int = 0,
    profile: str = ALL,
    options: Mapping[str, str] | None = None,
    *,
    strict: bool = True,
) -> Totals:
    """
    Test a state machine in simulated clusters with faults, like `raftctl simulate --machine`. Return the totals.

    Each run compares the servers' results and snapshots, but only samples large snapshots. At its end, it replays the
    log on machines restored from a snapshot, and in other processes with different hash seeds and time zones.

    :param machine: a plugin's name, or `package.module:attribute`. The plugin must also provide `ISimulatedPlugin`.
    :param seeds: number of runs. Each seed gives a different run, and always the same one.
    :param first_seed: the first run's seed.
    :param profile: the kind of faults, as for `raftctl simulate --profile`.
    :param options: the machine's settings, as in raft.conf.
    :param strict: has no effect. A failed command that has changed the state always fails the run.
    :raises AssertionError: a run failed. The message says what is wrong, and which command repeats the run.
    :raises ConfigError: the machine can't be found, doesn't provide `ISimulatedPlugin`, or fails the source check.
    """
    plugin = find_simulated(machine, options or {})
    machine_options = tuple(sorted(build_options(plugin, dict(options or {})).items()))
    totals, warned = Totals(), set[str]()
    for seed in range(first_seed, first_seed + seeds):
        run = Options.expand(seed, profile, machine, machine_options)
        began = time.process_time()
        try:
            report = run_options(run)
        except AssertionError as error:
            error.args = (
                f"{error}\nTo repeat this run (add --scripts DIR to save a short script): {command_line(run)}",
            )
            raise
        totals.add(report, time.process_time() - began)
        _warn(report, warned)
    return totals


def _warn(report: Report, warned: set[str]) -> None:
    """Issue a run's warnings to the caller of `simulate` or `replay`, skipping those whose cause is in `warned`."""
    for cause, message in report.warnings.items():
        if cause not in warned:
            warned.add(cause)
            warnings.warn(message, stacklevel=3)


def replay(path: str | os.PathLike[str]) -> None:
    """
    Run a script that `raftctl simulate --scripts` has written.

    :param path: the script's file.
    :raises AssertionError: the run fails, as it did when the script was written or in another way.
    """
    _warn(Simulation(*parse_script(pathlib.Path(path).read_text("utf-8"))).run(), set())


def write_regression(failure: Failure, directory: pathlib.Path) -> tuple[pathlib.Path, pathlib.Path]:
    """Shorten a failing run, and write it as a script and a test that replays it. Return the paths of both."""
    directory.mkdir(parents=True, exist_ok=True)
    options = failure.options
    schedule = Simulation(options).schedule
    # Each attempt to shorten the run would wait for the endless call again.
    text = script(options, schedule if failure.is_endless else shrink(options, schedule), failure.why)
    # The name is also used in the test function's name, so it must be an identifier.
    name = re.sub(r"\W", "_", "_".join(filter(None, (options.machine, options.profile, str(options.seed)))))
    script_path, test_path = directory / f"{name}.txt", directory / f"test_{name}.py"
    script_path.write_text(text, "utf-8")
    test_path.write_text(TEST.format(name=name, line=command_line(options)), "utf-8")
    return script_path, test_path


def command_line(options: Options) -> str:
    """Return the command that runs this seed again."""
    words = ["raftctl", "simulate", "--seed", str(options.seed)]
    if options.profile != profile_of(options.seed):
        words += ["--profile", options.profile]
    if options.machine:
        words += ["--machine", options.machine]
    for key, value in options.machine_options:
        words += ["--option", f"{key}={value}"]
    return shlex.join(words)
