"""Run simulations from your own tests: `simulate` tests a state machine, and `replay` repeats a saved failure."""

from __future__ import annotations

import os
import pathlib
import re
import shlex
import time
from collections.abc import Mapping

from txraft.testing.campaign import Totals
from txraft.testing.faults.profiles import ALL, profile_of
from txraft.testing.shrinking import parse_script, script, shrink
from txraft.testing.simulation import Options, Simulation, run_options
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
) -> Totals:
    """
    Test a state machine in simulated clusters with faults, like `raftctl simulate --machine`. Return the totals.

    :param machine: a plugin's name, or `package.module:attribute`. The plugin must also provide `ISimulatedPlugin`.
    :param seeds: number of runs. Each seed gives a different run, and always the same one.
    :param first_seed: the first run's seed.
    :param profile: the kind of faults, as for `raftctl simulate --profile`.
    :param options: the machine's settings, as in raft.conf.
    :raises AssertionError: a run failed. The message says what is wrong, and which command repeats the run.
    :raises ConfigError: the machine can't be found, or doesn't provide `ISimulatedPlugin`.
    """
    find_simulated(machine, options or {})
    totals = Totals()
    for seed in range(first_seed, first_seed + seeds):
        run = Options.expand(seed, profile, machine, tuple(sorted((options or {}).items())))
        began = time.process_time()
        try:
            report = run_options(run)
        except AssertionError as error:
            error.args = (
                f"{error}\nTo repeat this run (add --scripts DIR to save a short script): {command_line(run)}",
            )
            raise
        totals.add(report, time.process_time() - began)
    return totals


def replay(path: str | os.PathLike[str]) -> None:
    """
    Run a script that `raftctl simulate --scripts` has written.

    :param path: the script's file.
    :raises AssertionError: the run fails, as it did when the script was written or in another way.
    """
    options, schedule = parse_script(pathlib.Path(path).read_text())
    Simulation(options, schedule).run()


def write_regression(options: Options, why: str, directory: pathlib.Path) -> tuple[pathlib.Path, pathlib.Path]:
    """Shorten a failing run, and write it as a script and a test that replays it. Return the paths of both."""
    directory.mkdir(parents=True, exist_ok=True)
    text = script(options, shrink(options, Simulation(options).schedule), why)
    # Part of a function's name, too.
    name = re.sub(r"\W", "_", "_".join(filter(None, (options.machine, options.profile, str(options.seed)))))
    script_path, test_path = directory / f"{name}.txt", directory / f"test_{name}.py"
    script_path.write_text(text)
    test_path.write_text(TEST.format(name=name, line=command_line(options)))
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
