"""
Runs what is too slow for the gate. It remembers each result in build/soak, so short runs add up to a whole one.

    make soak MINUTES=20                                    go on for about 20 minutes
    make soak-all                                           run each case that hasn't passed, without a limit
    rm -r build/soak && make soak-all                       start afresh
    python -m tests.rig.soak --minutes 5 --only seeds bugs
    python -m tests.rig.soak --minutes 0                    only report

Cases that never ran come first, then failed ones. When all have run, failed and skipped ones come first, and then the
oldest results are renewed. A case that has begun is finished, however long it takes. Ctrl-C loses only running cases.

The exit status is 1 while a case is failing, 3 while the soak is incomplete, and otherwise 0.
"""

from __future__ import annotations

import argparse
import collections
import configparser
import importlib.util
import json
import math
import os
import pathlib
import random
import re
import shlex
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import FIRST_COMPLETED, Future, ThreadPoolExecutor, wait
from functools import partial

from tests.rig import mutants
from tests.rig.soak_results import FAILED, NOT_RUN, PASSED, SKIPPED, Results

ROOT = pathlib.Path(__file__).parents[2]

INCOMPLETE = 3

LISTING, RUNNING = "listing the cases", "running the stage"
"""The names under which a failure outside of any case is recorded, such as one of pip."""


class Stage:
    """
    One kind of cases. Its output and its results are in `directory`, under its name.

    :ivar share: its weight when the time is divided.
    :ivar jobs: how many cases run at once.
    """

    share, jobs = 1, 1

    def __init__(self, directory: pathlib.Path) -> None:
        self.name, self.directory = type(self).__name__.lower(), directory
        self.output, self.results = directory / f"{self.name}.txt", Results(directory / f"{self.name}.jsonl")
        self.cases: list[str] = []

    def find_cases(self) -> list[str]:
        """Return the names of all cases that this checkout has."""
        raise NotImplementedError

    def run_case(self, case: str) -> tuple[str, str]:
        """Return the outcome of a case, and its detail."""
        raise NotImplementedError

    def run(self, cases: list[str], seconds: float) -> None:
        """Run the first case, and further ones while there is time. Record each result."""
        deadline, waiting = time.monotonic() + seconds, collections.deque(cases)
        running: dict[Future[tuple[str, str]], str] = {}
        with ThreadPoolExecutor(self.jobs) as pool:
            while waiting or running:
                while waiting and len(running) < self.jobs:
                    case = waiting.popleft()
                    running[pool.submit(self.run_case, case)] = case
                # Only this thread records. So a child that dies of Ctrl-C doesn't count as a failure.
                for done in wait(running, return_when=FIRST_COMPLETED).done:
                    self.results.record(running.pop(done), *done.result())
                if time.monotonic() >= deadline:
                    waiting.clear()

    def call(self, *command: str | pathlib.Path, allowed: Sequence[int] = (0,)) -> int:
        """Run a command, and keep its output. Return its exit status, or raise `RuntimeError` if that isn't allowed."""
        text = shlex.join(map(str, command))
        with self.output.open("a") as output:
            print(f"$ {text}", file=output, flush=True)
            process = subprocess.Popen(command, cwd=ROOT, stdout=output, stderr=output)
            try:
                process.wait()
            finally:
                # After Ctrl-C, the child needs time to stop its servers.
                process.wait()
        if process.returncode not in allowed:
            raise RuntimeError(f"exit status {process.returncode} of {text}")
        return process.returncode

    def having(self, *outcomes: str) -> list[str]:
        """Return the cases with the first of these outcomes, oldest first, then those with the second, and so on."""
        found = self.results.of(self.cases)
        return [case for wanted in outcomes for case, (outcome, _) in found.items() if outcome == wanted]


class Long(Stage):
    """The long tests that run nowhere else."""

    share = 6
    python: str | pathlib.Path = sys.executable
    selection: Sequence[str] = ("--long", "--tier=soak")

    @property
    def _list(self) -> pathlib.Path:
        return self.output.with_suffix(".json")

    def _pytest(self, *options: str, allowed: Sequence[int] = (0,)) -> int:
        plugins = ("-p", "no:cacheprovider", "-p", "tests.rig.timebox", f"--cases={self._list}")
        return self.call(self.python, "-m", "pytest", "-q", *plugins, *options, *self.selection, allowed=allowed)

    def find_cases(self) -> list[str]:
        self._pytest("--collect-only", "-qq", "-n", "0")
        return json.loads(self._list.read_text())

    def run(self, cases: list[str], seconds: float) -> None:
        self._list.write_text(json.dumps(cases))
        # With work stealing, the second worker would begin in the middle of the list.
        options = ("--dist=load", "--maxschedchunk=1", f"--results={self.results.path}", f"--seconds={seconds}")
        # Many tests wait, hence one more worker than cores, as in .ci/run. A stage's `selection` may override that.
        options += ("-n", str(len(os.sched_getaffinity(0)) + 1))
        # Status 5 means that none of the cases was collected. They are recorded as skipped.
        if self._pytest(*options, allowed=(0, 1, 5)) == 1 and not self.having(FAILED):
            raise RuntimeError("pytest has failed outside of any test")


class Nightly(Long):
    """The slow and process tests that don't fit into the gate."""

    selection = ("--tier=nightly", "-m", "not alone")


class Alone(Long):
    """The tests that measure pauses, with nothing beside them."""

    share = 1
    selection = ("--tier=nightly", "-m", "alone", "-n", "0")


def lowest_requirements(setup_cfg: str) -> list[str]:
    """Return each package that servers need, at the lowest version that is allowed."""
    config = configparser.ConfigParser()
    config.read_string(setup_cfg)
    wanted = config["options"]["install_requires"] + config["options.extras_require"]["tls"]
    return [f"{name}=={version}" for name, version in re.findall(r"(\S+) >= ([\w.]+)", wanted)]


class Lowest(Long):
    """The tests without real servers, with the lowest versions that setup.cfg allows."""

    share = 5
    # Old versions have warnings of their own.
    selection = ("-W", "ignore", "--slow", "-m", "not process")

    def run(self, cases: list[str], seconds: float) -> None:
        with tempfile.TemporaryDirectory() as directory:
            self.python = pathlib.Path(directory, "venv", "bin", "python")
            # Building leaves traces in the checkout.
            copy = shutil.copytree(ROOT, f"{directory}/copy", ignore=shutil.ignore_patterns(".*", "build", "*venv*"))
            self.call(sys.executable, "-m", "venv", self.python.parents[1])
            requirements = lowest_requirements((ROOT / "setup.cfg").read_text())
            self.call(self.python, "-m", "pip", "install", f"{copy}[test,lint]", "gevent", *requirements)
            super().run(cases, seconds)


class Bugs(Stage):
    """The planted bugs, each of which must be found."""

    share, jobs = 6, 2

    def find_cases(self) -> list[str]:
        self._mutants = {each.name: each for each in mutants.read_mutants(ROOT / "tests" / "mutants.toml")}
        return [*self._mutants]

    def texts_of(self, case: str) -> tuple[str, str]:
        """Return the line that names a bug in mutants.toml, and the source of the definition that the bug changes."""
        return f'name = "{case}"', self._mutants[case].source()

    def run_case(self, case: str) -> tuple[str, str]:
        try:
            death = mutants.kill(self._mutants[case], mutants.SEEDS, quick=True)
        except RuntimeError as error:
            death, why = None, str(error)
        else:
            why = "the bug has survived"
        with self.output.open("a") as output:
            print(f"{case}: {death or why}", file=output)
        return (PASSED, "") if death else (FAILED, why)


class Seeded(Stage):
    """A stage whose cases take a fresh seed each time. A failed case keeps its seed until it passes."""

    def arguments(self, case: str, seed: int) -> Sequence[str]:
        """Return the module that runs a case, and its arguments."""
        raise NotImplementedError

    def run_case(self, case: str) -> tuple[str, str]:
        outcome, detail = self.results.of([case])[case]
        seed = int(detail[5:]) if (outcome, detail[:5]) == (FAILED, "seed ") else random.randrange(10**6, 2**31)
        try:
            self.call(sys.executable, "-m", *self.arguments(case, seed))
        except RuntimeError:
            return FAILED, f"seed {seed}"
        return PASSED, f"seed {seed}"


class Fuzz(Seeded):
    """The parsers, with atheris."""

    def find_cases(self) -> list[str]:
        from tests.rig.fuzz_targets import TARGETS

        return [*TARGETS]

    def arguments(self, case: str, seed: int) -> Sequence[str]:
        return "tests.rig.fuzz", case, "--seconds=10", f"--seed={seed}", f"--findings={self.directory / 'fuzz' / case}"

    def run_case(self, case: str) -> tuple[str, str]:
        # The same seed may not reach a failing input again in time.
        for path in filter(pathlib.Path.is_file, sorted(self.directory.glob(f"fuzz/{case}/*"))):
            if self.call(sys.executable, "-m", "tests.rig.fuzz", case, f"--replay={path}", allowed=(0, 1)):
                return FAILED, f"the input {path}"
        return super().run_case(case) if importlib.util.find_spec("atheris") else (SKIPPED, "atheris is not installed")


class Projects(Seeded):
    """Drawn projects on real servers."""

    share = 2

    def find_cases(self) -> list[str]:
        return [f"project {number}" for number in range(1, 11)]

    def arguments(self, case: str, seed: int) -> Sequence[str]:
        return "tests.rig.projects", f"--first-seed={seed}", "--seeds=1", f"--directory={self.directory}"


class Seeds(Seeded):
    """Simulated clusters."""

    share = 3

    def find_cases(self) -> list[str]:
        return [*(f"batch {number}" for number in range(1, 21)), "auto-join"]

    def arguments(self, case: str, seed: int) -> Sequence[str]:
        which = ["--seeds=20", "--profile=auto-join"] if case == "auto-join" else ["--seeds=50"]
        return "tests.rig.simulate", f"--first-seed={seed}", *which, f"--scripts={self.directory}"


STAGES = {kind.__name__.lower(): kind for kind in (Fuzz, Alone, Projects, Seeds, Nightly, Lowest, Long, Bugs)}
"""The short ones come first, so that the others get the time that these leave."""


def _attempt(stage: Stage, step: str, work: Callable[[], object]) -> None:
    """Do a step of a stage, and record its result. So a broken stage is reported, and the others still run."""
    try:
        work()
    except (RuntimeError, ValueError, ImportError) as error:
        stage.results.record(step, FAILED, str(error))
    else:
        stage.results.record(step, PASSED)


def advance(stages: Sequence[Stage], seconds: float) -> None:
    """Divide the time among the stages that have cases to run. With infinite time, run all that haven't passed."""
    if seconds == math.inf:
        wanted = [NOT_RUN, FAILED, SKIPPED]
    else:
        wanted = [NOT_RUN, FAILED] if any(each.having(NOT_RUN) for each in stages) else [FAILED, SKIPPED, PASSED]
    divide_time({stage: stage.having(*wanted) for stage in stages}, seconds)


def divide_time(wanted: Mapping[Stage, list[str]], seconds: float) -> None:
    """Run each stage's cases for its share of the time. A stage that ends early leaves its time to the later ones."""
    due = {stage: cases for stage in wanted if (cases := wanted[stage] or _to_retry(stage))}
    end = time.monotonic() + seconds
    for stage, cases in [*due.items()]:
        share_s = max(0, end - time.monotonic()) * stage.share / sum(each.share for each in due)
        del due[stage]
        print(f"{stage.name}: {len(cases)} cases are due", flush=True)
        _attempt(stage, RUNNING, partial(stage.run, cases, share_s))


def _to_retry(stage: Stage) -> list[str]:
    """Return one case if the stage's last run failed outside of its cases, since only another run ends that failure."""
    return stage.cases[:1] if stage.results.of([RUNNING])[RUNNING][0] == FAILED else []


def print_results(stages: Sequence[Stage]) -> collections.Counter[str]:
    """Print the results of all runs so far, with the name of each failed or skipped case. Count each outcome."""
    totals: collections.Counter[str] = collections.Counter()
    for stage in stages:
        steps = {step: result for step, result in stage.results.of([LISTING, RUNNING]).items() if result[0] == FAILED}
        found = stage.results.of(stage.cases) | steps
        totals += (counts := collections.Counter(outcome for outcome, _ in found.values()))
        print(f"{stage.name:9}{counted(counts)}" + f"; see {os.path.relpath(stage.output)}" * (FAILED in counts))
        for case, (outcome, detail) in found.items():
            if outcome in (FAILED, SKIPPED):
                print(f"    {outcome}: {case}: {''.join(detail.strip().splitlines()[-1:])}")
    return totals


def report(stages: Sequence[Stage]) -> int:
    """Print the results and the verdict. Return the exit status."""
    totals = print_results(stages)
    is_incomplete = totals[NOT_RUN] or not all(stage.cases for stage in stages)
    subject = "The soak" if len(stages) == len(STAGES) else "This part of the soak"
    verdict = "has FAILED, and " * (FAILED in totals) + ("is incomplete" if is_incomplete else "is complete")
    print(f"{subject} {verdict}: {counted(totals)}.")
    return 1 if totals[FAILED] else INCOMPLETE if is_incomplete else 0


def counted(counts: collections.Counter[str]) -> str:
    return ", ".join(f"{counts[outcome]} {outcome}" for outcome in (NOT_RUN, PASSED, FAILED, SKIPPED))


def list_cases(stages: Sequence[Stage]) -> None:
    """Fill in the `cases` of each stage."""
    for stage in stages:
        _attempt(stage, LISTING, lambda stage=stage: stage.cases.extend(stage.find_cases()))


def soak(stages: Sequence[Stage], seconds: float) -> int:
    """Run cases for about this time, or until Ctrl-C. Then report, and return the exit status."""
    try:
        list_cases(stages)
        if seconds:
            advance(stages, seconds)
    except KeyboardInterrupt:
        print("Interrupted. The next run goes on from here.")
    return report(stages)


def main(arguments: Sequence[str] | None = None) -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--minutes", type=float, default=20, help="0: only report; inf: run all that haven't passed")
    parser.add_argument("--only", nargs="+", choices=STAGES, default=STAGES)
    options = parser.parse_args(arguments)
    if not options.minutes >= 0:
        parser.error(f"--minutes {options.minutes} is not a duration; use 0 or more")
    directory = ROOT / "build" / "soak"
    directory.mkdir(parents=True, exist_ok=True)
    return soak([kind(directory) for name, kind in STAGES.items() if name in options.only], 60 * options.minutes)


if __name__ == "__main__":
    sys.exit(main())
