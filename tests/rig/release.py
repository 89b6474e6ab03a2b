"""
The check before a release: the gate, the other Pythons, and as much of the soak as fits into a time limit.

    make release-check              ends within 150 minutes on 2 cores
    make release-check MINUTES=0    after a fix: repeat the gate, and the required cases that haven't passed

Each case has a `Rank`. The required cases always run, and the others share the time that is left. The commit decides
which case represents a test function, and the order of the sample, so successive releases try different cases.

The results are kept in build/release-VERSION, and count for later commits, too. Delete that directory after a large
change. The exit status is 1 while a case is failing, 3 while the check is incomplete, and otherwise 0.
"""

from __future__ import annotations

import argparse
import ast
import collections
import enum
import functools
import hashlib
import importlib.util
import io
import math
import pathlib
import re
import shutil
import subprocess
import sys
import tarfile
import time
from collections.abc import Sequence

import txraft
from tests.rig import soak
from tests.rig.soak import ROOT, Stage
from tests.rig.soak_results import FAILED, NOT_RUN, PASSED, SKIPPED
from tests.support.releases import RELEASES

RESERVE_S = 600
"""No optional case begins this close to the time limit, because a case that has begun is always finished."""

FROZEN = ("tests/releases/test_frozen_", "tests/releases/test_files_of_", "tests/releases/test_entries_of_")
"""The files that open each release's frozen data."""

LONGEST = "tests/core/test_core_coverage.py"
"""A test in this file takes over 20 minutes. It starts first, or the other cores would be idle until it ends."""

LAST_TWO = {"last", *[*RELEASES][-2:]}
"""The parameters that name the last two releases; see `releases.since`."""


class Rank(enum.Enum):
    """Why a case runs. The value is the fraction of the remaining time that the cases of this rank may use."""

    REQUIRED = math.inf
    """A case of each test function, all frozen data, the upgrades from the last two releases, and what has failed."""
    CHANGED = 2 / 3
    """The other cases of a test function, or a planted bug, whose code is new since the last release."""
    SAMPLE = 1


def git(*arguments: str) -> bytes:
    return subprocess.run(["git", *arguments], cwd=ROOT, capture_output=True, check=True).stdout


@functools.cache
def released_text() -> str:
    """Return all source, tests and planted bugs of the last release. Code that has only moved still occurs in it."""
    archive = git("archive", [*RELEASES.values()][-1], "txraft", "tests")
    with tarfile.open(fileobj=io.BytesIO(archive)) as files:
        wanted = [each for each in files if each.name.endswith((".py", "mutants.toml"))]
        return "".join(files.extractfile(each).read().decode() for each in wanted)


@functools.cache
def _changed_functions(file: str) -> set[str]:
    source = (ROOT / file).read_text()
    lines = source.splitlines(keepends=True)
    return {
        node.name
        for node in ast.walk(ast.parse(source))
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef) and node.name.startswith("test")
        if "".join(lines[min(each.lineno for each in [node, *node.decorator_list]) - 1 : node.end_lineno])
        not in released_text()
    }


def is_changed_test(case: str) -> bool:
    """Return whether the function of this test case, with its decorators, differs from the last release's."""
    file, *_, function = case.partition("[")[0].split("::")
    return function in _changed_functions(file)


def is_about_recent_data(case: str) -> bool:
    """Return whether a test case opens frozen data, or runs beside one of the last two releases."""
    parameters = {*re.split(r"[-\]]", case.partition("[")[2])}
    return case.startswith(FROZEN) or (case.startswith("tests/releases/") and bool(parameters & LAST_TWO))


class Gate(Stage):
    """`.ci/run`. Its case is named after the commit, so that it runs again after each fix."""

    def find_cases(self) -> list[str]:
        return [git("rev-parse", "--short", "HEAD").decode().strip()]

    def run_case(self, case: str) -> tuple[str, str]:
        return (FAILED, "see its table of stages") if self.call("bash", ".ci/run", allowed=range(256)) else (PASSED, "")


class Pythons(Stage):
    """The quick tests on each Python but the gate's."""

    def find_cases(self) -> list[str]:
        return re.search(r"env_list = (.*)", (ROOT / "setup.cfg").read_text())[1].split(", ")[1:]

    def run_case(self, case: str) -> tuple[str, str]:
        if not importlib.util.find_spec("tox"):
            return SKIPPED, "tox is not installed"
        if not shutil.which(f"python{case}"):
            return SKIPPED, f"python{case} is not on the PATH"
        command = sys.executable, "-m", "tox", "-e", case, "--skip-missing-interpreters=false"
        return (FAILED, "tox has failed") if self.call(*command, allowed=range(256)) else (PASSED, "")


STAGES = {"gate": Gate, "pythons": Pythons, **soak.STAGES}

WHOLE = Gate, Pythons, soak.Fuzz
"""The stages whose cases are all required."""


def ranks_of(stage: Stage, commit: str) -> dict[str, Rank]:
    """Return the rank of each case of a stage. The cases that aren't required are in an order that `commit` decides."""
    outcomes = {case: outcome for case, (outcome, _) in stage.results.of(stage.cases).items()}
    drawn = sorted(stage.cases, key=lambda case: hashlib.sha256(f"{commit} {case}".encode()).digest())
    required = {case for case in drawn if outcomes[case] == FAILED}
    changed = set()
    if isinstance(stage, soak.Bugs):
        changed = {case for case in drawn if not all(text in released_text() for text in stage.texts_of(case))}
    elif isinstance(stage, WHOLE):
        required.update(drawn)
    elif isinstance(stage, soak.Long) and not isinstance(stage, soak.Lowest):
        changed = {*filter(is_changed_test, drawn)}
        # Prefer a case that has passed, so that the commit of a fix doesn't ask for another one of each function.
        best_last = sorted(drawn, key=lambda case: (outcomes[case] != SKIPPED, outcomes[case] == PASSED))
        required.update({case.partition("[")[0]: case for case in best_last}.values())
        required.update(filter(is_about_recent_data, drawn))
    # Keep the order of the required cases, so that the tests of one file can share a cluster.
    in_order = sorted(stage.cases, key=lambda case: not case.startswith(LONGEST))
    ranks = {case: Rank.REQUIRED for case in in_order if case in required}
    return ranks | {case: Rank.CHANGED if case in changed else Rank.SAMPLE for case in drawn if case not in required}


def due_cases(stage: Stage, rank: Rank, commit: str) -> list[str]:
    """Return the cases of this rank that haven't passed yet."""
    passed = {*stage.having(PASSED)}
    return [case for case, found in ranks_of(stage, commit).items() if found is rank and case not in passed]


def run_required(stages: Sequence[Stage], commit: str) -> None:
    """Run each required case once. If the case that represents a test function is skipped, try its other cases."""
    tried = {stage: set[str]() for stage in stages}
    due = {stage: due_cases(stage, Rank.REQUIRED, commit) for stage in stages}
    while due:
        soak.divide_time(due, math.inf)
        for stage, cases in due.items():
            tried[stage].update(cases)
        due = {
            stage: cases
            for stage in due
            if (cases := [case for case in due_cases(stage, Rank.REQUIRED, commit) if case not in tried[stage]])
        }


def report(stages: Sequence[Stage], commit: str, left_out_path: pathlib.Path) -> int:
    """Print the results and what was left out, and list the latter in a file. Return the exit status."""
    totals = soak.print_results(stages)
    left_out = [
        (stage.name, rank, case)
        for stage in stages
        for waiting in [{*stage.having(NOT_RUN)}]
        for case, rank in ranks_of(stage, commit).items()
        if case in waiting
    ]
    left_out_path.write_text("".join(sorted(f"{name}\t{rank.name.lower()}\t{case}\n" for name, rank, case in left_out)))
    for stage in stages:
        ranks = collections.Counter(rank for name, rank, _ in left_out if name == stage.name)
        if ranks:
            kinds = f"{ranks[Rank.REQUIRED]} required, {ranks[Rank.CHANGED]} changed and {ranks[Rank.SAMPLE]} unchanged"
            print(f"Left out of {stage.name}: {kinds} cases.")
    if left_out:
        print(f"Their names are in {left_out_path}.")
    # Other tests may be skipped, such as those that need Wine or Kubernetes. They are named above.
    is_incomplete = any(
        isinstance(stage, WHOLE) or is_about_recent_data(case) for stage in stages for case in stage.having(SKIPPED)
    )
    is_incomplete |= any(rank is Rank.REQUIRED for _, rank, _ in left_out) or not all(each.cases for each in stages)
    verdict = "has FAILED" if totals[FAILED] else "is incomplete" if is_incomplete else "has passed"
    subject = "The release check" if len(stages) == len(STAGES) else "This part of the release check"
    print(f"{subject} {verdict}: {soak.counted(totals)}.")
    return 1 if totals[FAILED] else soak.INCOMPLETE if is_incomplete else 0


def check(stages: Sequence[Stage], commit: str, seconds: float) -> int:
    """Run the required cases, and others while `seconds` allow. Then report, and return the exit status."""
    began = time.monotonic()
    with (commits := stages[0].directory / "commits.txt").open("a") as file:
        print(commit[:8], file=file)
    try:
        soak.list_cases(stages)
        for rank in Rank:
            left_s = began + seconds - RESERVE_S - time.monotonic()
            if rank is Rank.REQUIRED or left_s > 0:
                print(f"== {rank.name.lower()} cases, after {(time.monotonic() - began) / 60:.0f} minutes", flush=True)
                if rank is Rank.REQUIRED:
                    run_required(stages, commit)
                else:
                    soak.divide_time({stage: due_cases(stage, rank, commit) for stage in stages}, left_s * rank.value)
    except KeyboardInterrupt:
        print("Interrupted. The next run goes on from here.")
    took_s = time.monotonic() - began
    print(f"== results of {', '.join(dict.fromkeys(commits.read_text().split()))}, after {took_s / 60:.0f} minutes")
    if took_s > seconds > 0:
        print(f"That is over the limit of {seconds / 60:g} minutes, because required cases always run.")
    return report(stages, commit, stages[0].directory / "left-out.txt")


def main(arguments: Sequence[str] | None = None) -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--minutes", type=float, default=150, help="the time limit; the required cases ignore it")
    parser.add_argument("--only", nargs="+", choices=STAGES, default=STAGES)
    options = parser.parse_args(arguments)
    if not 0 <= options.minutes < math.inf:
        parser.error(f"--minutes {options.minutes} is not a time limit; use 0 or more, or run `make soak-all`")
    try:
        commit = git("rev-parse", "HEAD").decode().strip()
        released_text()
    except subprocess.CalledProcessError as error:
        parser.error(f"the check needs the whole git history, so run it in a clone: {error.stderr.decode().strip()}")
    if git("status", "--porcelain", "--untracked-files=no"):
        parser.error("the checkout has uncommitted changes, but the results must belong to a commit; commit them first")
    directory = ROOT / "build" / f"release-{txraft.__version__}"
    directory.mkdir(parents=True, exist_ok=True)
    stages = [kind(directory) for name, kind in STAGES.items() if name in options.only]
    return check(stages, commit, 60 * options.minutes)


if __name__ == "__main__":
    sys.exit(main())
