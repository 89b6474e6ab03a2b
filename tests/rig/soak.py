"""
Runs what is too slow for the gate, for as long as it is told. Each run picks other seeds, tests and planted bugs.

    make soak MINUTES=20
    python -m tests.rig.soak --minutes 5 --only seeds bugs

Each stage gets its share of the time that is left. It finishes the test that it has begun, so a run can take a few
minutes longer. The output of each stage is in build/soak. The exit status is 1 if a stage has failed.
"""

from __future__ import annotations

import argparse
import configparser
import os
import pathlib
import random
import re
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Sequence

ROOT = pathlib.Path(__file__).parents[2]
OUTPUT = ROOT / "build" / "soak"
GATE = ("tests/testing/test_campaign.py", "tests/rig/test_mutants.py")
"""The long tests of these files are in the gate. So are those with real processes, unless they are marked `soak`."""


class Stage:
    """Runs commands until `deadline`, in seconds since 1970, and keeps their output."""

    def __init__(self, name: str, deadline: float) -> None:
        self.deadline = deadline
        self.path = OUTPUT / f"{name}.txt"
        self.has_failed = False

    @property
    def left_s(self) -> float:
        return max(1.0, self.deadline - time.time())

    def run(self, *command: str | pathlib.Path, cwd: pathlib.Path = ROOT) -> str:
        """Run a command, unless an earlier one has failed. Return the output of all so far."""
        if not self.has_failed:
            with self.path.open("a") as output:
                self.has_failed = subprocess.call(command, cwd=cwd, stdout=output, stderr=output) != 0
        return self.path.read_text()

    def pytest(self, python: str | pathlib.Path, *arguments: str) -> str:
        """Run tests until the deadline. Return pytest's totals. Tests without time left count as skipped."""
        timebox = ("-p", "tests.rig.timebox", f"--until={self.deadline}")
        output = self.run(python, "-m", "pytest", "-q", "-p", "no:cacheprovider", *timebox, *arguments)
        return _last(r".* in [\d.]+s.*", output)


def _last(pattern: str, output: str) -> str:
    return [*output.splitlines()[-1:], *re.findall(pattern, output)][-1]


def lowest_requirements(setup_cfg: str) -> list[str]:
    """Return each package that servers need, at the lowest version that is allowed."""
    config = configparser.ConfigParser()
    config.read_string(setup_cfg)
    wanted = config["options"]["install_requires"] + config["options.extras_require"]["tls"]
    return [f"{name}=={version}" for name, version in re.findall(r"(\S+) >= ([\w.]+)", wanted)]


def lowest(stage: Stage) -> str:
    """The tests without real servers, with the lowest versions that setup.cfg allows."""
    with tempfile.TemporaryDirectory() as directory:
        python = pathlib.Path(directory, "venv", "bin", "python")
        # Building leaves traces in the checkout.
        copy = shutil.copytree(ROOT, f"{directory}/copy", ignore=shutil.ignore_patterns(".*", "build", "*venv*"))
        stage.run(sys.executable, "-m", "venv", python.parents[1])
        stage.run(
            python, "-m", "pip", "install", f"{copy}[test]", *lowest_requirements((ROOT / "setup.cfg").read_text())
        )
        # Old versions have warnings of their own.
        return stage.pytest(python, "-W", "ignore", "--slow", "-m", "not process")


def long(stage: Stage) -> str:
    """The long tests that the gate leaves out."""
    marks = "soak or (long and not process)"
    return stage.pytest(sys.executable, "--long", "-m", marks, *(f"--ignore={path}" for path in GATE))


def bugs(stage: Stage) -> str:
    """The planted bugs, each of which must be found."""
    arguments = ("tests/mutants.toml", "--quick", f"--minutes={stage.left_s / 60}")
    return _last(r"\d+ mutants.*", stage.run(sys.executable, "-m", "tests.rig.mutants", *arguments))


def fuzz(stage: Stage) -> str:
    """The parsers, with atheris."""
    return _last(r".+", stage.run(sys.executable, "-m", "tests.rig.fuzz", f"--seconds={stage.left_s:.0f}"))


def seeds(stage: Stage) -> str:
    """Simulated clusters, from seeds that have never run."""
    first = random.randrange(10**6, 10**12)
    arguments = (f"--first-seed={first}", f"--minutes={stage.left_s / 60}", f"--scripts={OUTPUT}")
    output = stage.run(sys.executable, "-m", "tests.rig.simulate", *arguments)
    totals = dict(re.findall(r"^(seeds|violations) +([\d,]+)", output, re.MULTILINE))
    return f"{totals.get('seeds', 0)} seeds from {first}, {totals.get('violations', 'unknown')} violations"


def projects(stage: Stage) -> str:
    """Drawn projects on real servers, from seeds that have never run."""
    first = random.randrange(10**6, 10**12)
    arguments = (f"--first-seed={first}", f"--minutes={stage.left_s / 60}", f"--directory={OUTPUT}")
    return _last(r"\d+ projects.*", stage.run(sys.executable, "-m", "tests.rig.projects", *arguments))


STAGES: dict[Callable[[Stage], str], int] = {lowest: 5, long: 6, bugs: 3, fuzz: 1, projects: 3, seeds: 5}
"""With their shares of the time."""


def main(arguments: Sequence[str] | None = None) -> int:
    parser = argparse.ArgumentParser(description="Run the slow tests for some time.")
    parser.add_argument("--minutes", type=float, default=20)
    parser.add_argument("--only", nargs="+", choices=[run.__name__ for run in STAGES])
    options = parser.parse_args(arguments)
    shares = {run: share for run, share in STAGES.items() if not options.only or run.__name__ in options.only}
    end = time.time() + 60 * options.minutes
    shutil.rmtree(OUTPUT, ignore_errors=True)
    OUTPUT.mkdir(parents=True)
    failed = []
    for run in [*shares]:
        began = time.time()
        stage = Stage(run.__name__, began + (end - began) * shares[run] / sum(shares.values()))
        del shares[run]
        summary = run(stage)
        outcome = "FAILED" if stage.has_failed else "ok"
        print(f"{run.__name__:8} {outcome:7} {(time.time() - began) / 60:4.1f} min  {summary}", flush=True)
        failed += [os.path.relpath(stage.path)] * stage.has_failed
    print(f"See {', '.join(failed)}." if failed else "Nothing failed.")
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
