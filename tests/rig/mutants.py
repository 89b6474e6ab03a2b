"""
Plants known bugs into the real code, one at a time, and says which of them the simulation or a test finds.

A mutant is data: the row of tests/pitfalls.md that it stands for, the function that it changes, a piece of that
function's text, and what replaces it. Each mutant runs in a process of its own. An import hook changes the text while
the module is loaded, so the files stay as they are.

    python -m tests.rig.mutants tests/mutants.toml [--only NAME ...] [--seeds N] [--jobs N] [--quick]

The seeds are 0, 1, 2, ..., and each takes the next profile by name. With `--quick` all seeds run under the profile that
the mutant's entry names, which finds it within few seeds.

With `--check` nothing runs. It names each entry whose quoted text, test or test parameters are gone.
"""

from __future__ import annotations

import argparse
import ast
import functools
import gc
import importlib.machinery
import importlib.util
import json
import pathlib
import re
import subprocess
import sys
import tomllib
from collections import Counter
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from importlib.machinery import ModuleSpec
from types import ModuleType

import attrs

ROOT = pathlib.Path(__file__).parents[2]
PACKAGE = ROOT / "txraft"

SEEDS = 200
"""A mutant has survived if so many seeds don't find it."""

LIMIT_S = 1800
"""Ends the process of a bug that loops in a test. A simulation fails by itself then."""

KILLED, SURVIVED = 3, 0
"""Exit statuses of a mutant's process."""


@attrs.frozen
class Mutant:
    """
    One planted bug.

    `where` is a function, class or constant of txraft by its qualified name, such as `Raft.send`, in whichever file it
    is. `old` occurs exactly once in its source. `profile` is one under which few seeds find the bug. If there is none,
    a check or a fault is missing.

    `test` names a test that finds the bug, if no profile finds it within few seeds. The simulation has no clients of
    typed machines, for example.
    """

    name: str
    row: str
    where: str
    old: str
    new: str
    profile: str = "standard"
    test: str = ""

    def file(self) -> pathlib.Path:
        """
        The file that holds the text to replace.

        :raises ValueError: `where` doesn't exist, or `old` isn't in it exactly once.
        """
        return self._found()[0]

    def source(self) -> str:
        """Return the text of `where`, without the bug."""
        return _source(*self._found())

    def plant(self, source: str) -> str:
        """Return the file's source with the bug."""
        _, first_line, last_line = self._found()
        lines = source.splitlines(keepends=True)
        changed = "".join(lines[first_line - 1 : last_line]).replace(self.old.strip("\n"), self.new.strip("\n"))
        return "".join([*lines[: first_line - 1], changed, *lines[last_line:]])

    def check_test(self) -> None:
        """
        Look for `test` in the text of its file. Only pytest can list its parameters; see `check_cases`.

        :raises ValueError: its file, class or function is gone.
        """
        file, *names = self.test.partition("[")[0].split("::")
        advice = "set `test` to a test that fails with this bug"
        if not (ROOT / file).exists():
            raise ValueError(f"{self.name}: {file} doesn't exist; {advice}")
        for name in names:
            if name not in _names_in_test(file):
                raise ValueError(f"{self.name}: {file} has no {name}; {advice}")

    def _found(self) -> tuple[pathlib.Path, int, int]:
        # To parse all files would take longer than most bugs take to be found.
        paths = _files_by_name().get(self.where.partition(".")[0], [])
        places = [place for path in paths for place in definitions(path).get(self.where, [])]
        if not places:
            raise ValueError(
                f"{self.name}: txraft has no {self.where}; "
                "set `where` to the code's new place, or delete the entry if its rule is gone"
            )
        # Two definitions may share a name, as a property and its setter do.
        counts = [_source(*place).count(self.old.strip("\n")) for place in places]
        if counts.count(1) != 1:
            shown = ", ".join(f"{path.relative_to(ROOT)}:{first_line}" for path, first_line, _ in places)
            raise ValueError(
                f"{self.name}: {self.where} ({shown}) has the text {self.old!r} {sum(counts)} times, not once; "
                "change `old` and `new` so that they plant the same bug in today's code"
            )
        return places[counts.index(1)]


@functools.cache
def _sources() -> dict[pathlib.Path, str]:
    return {path: path.read_text() for path in sorted(PACKAGE.rglob("*.py")) if path.parent.name != "_proto"}


@functools.cache
def _files_by_name() -> dict[str, list[pathlib.Path]]:
    """Return the files that may define each name at their top level."""
    found: dict[str, list[pathlib.Path]] = {}
    for path, source in _sources().items():
        for name in {*re.findall(r"\n(?:class |def |async def )?(\w+)", f"\n{source}")}:
            found.setdefault(name, []).append(path)
    return found


@functools.cache
def _names_in_test(file: str) -> set[str]:
    return {*re.findall(r"(?:def|class) (\w+)[(:]", (ROOT / file).read_text())}


@functools.cache
def definitions(path: pathlib.Path) -> dict[str, list[tuple[pathlib.Path, int, int]]]:
    """Return the file, first line and last line of each function, class and constant in a file, by qualified name."""
    found: dict[str, list[tuple[pathlib.Path, int, int]]] = {}

    def note(node: ast.AST, prefix: str) -> None:
        for child in ast.iter_child_nodes(node):
            if isinstance(child, ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef):
                name, first_line = (
                    prefix + child.name,
                    min(child.lineno, *(d.lineno for d in child.decorator_list), 10**9),
                )
                note(child, name + ".")
            elif isinstance(child, ast.Assign | ast.AnnAssign):
                target = child.targets[0] if isinstance(child, ast.Assign) else child.target
                name, first_line = prefix + (target.id if isinstance(target, ast.Name) else "?"), child.lineno
            else:
                continue
            found.setdefault(name, []).append((path, first_line, child.end_lineno or child.lineno))

    note(ast.parse(_sources()[path]), "")
    return found


def _source(path: pathlib.Path, first_line: int, last_line: int) -> str:
    return "".join(_sources()[path].splitlines(keepends=True)[first_line - 1 : last_line])


@attrs.frozen
class Death:
    """How a mutant was found: the number of seeds it took, and the error."""

    seeds: int
    why: str


def read_mutants(path: pathlib.Path) -> list[Mutant]:
    """
    Read the mutants from a TOML file.

    :raises ValueError: two have one name, or an entry's text or test is gone. The message has a line for each fault.
    """
    mutants = [Mutant(**fields) for fields in tomllib.loads(path.read_text())["mutant"]]
    names = Counter(mutant.name for mutant in mutants)
    faults = [f"{name}: {count} entries have this name; rename them" for name, count in names.items() if count > 1]
    for mutant in mutants:
        for check in (mutant.file, mutant.check_test):
            try:
                check()
            except ValueError as error:
                faults.append(str(error))
    if faults:
        raise ValueError("\n".join(f"{path}: {fault}" for fault in faults))
    return mutants


def check_cases(path: pathlib.Path, mutants: Sequence[Mutant]) -> None:
    """
    Ask pytest whether each `test` that has parameters still exists. This imports those tests, which takes some seconds.

    :raises ValueError: a test has no such case any more. The message has a line for each one.
    """
    wanted = [each for each in mutants if "[" in each.test]
    if not wanted:
        return
    files = sorted({each.test.partition("::")[0] for each in wanted})
    command = [sys.executable, "-m", "pytest", "--collect-only", "-q", "-n", "0", "-p", "no:cacheprovider", *files]
    run = subprocess.run(command, capture_output=True, text=True, check=False, cwd=ROOT)
    if run.returncode:
        raise ValueError(f"{path}: pytest can't list the tests of the planted bugs:\n{run.stdout}{run.stderr}")
    cases = {*run.stdout.splitlines()}
    advice = "set `test` to a case that fails with this bug"
    if faults := [f"{each.name}: {each.test} doesn't exist; {advice}" for each in wanted if each.test not in cases]:
        raise ValueError("\n".join(f"{path}: {fault}" for fault in faults))


class _MutatedLoader(importlib.machinery.SourceFileLoader):
    def __init__(self, name: str, path: str, mutant: Mutant) -> None:
        super().__init__(name, path)
        self._mutant = mutant

    def path_stats(self, path: str) -> dict[str, float]:
        raise OSError("no compiled file is right for this text")

    def get_data(self, path: str) -> bytes:
        return self._mutant.plant(pathlib.Path(path).read_text()).encode()


class _Finder:
    """An import hook that plants the bug into one module."""

    def __init__(self, mutant: Mutant) -> None:
        self._mutant = mutant
        self.has_planted = False
        self._file = mutant.file()
        parts = self._file.relative_to(ROOT).with_suffix("").parts
        self._name = ".".join(parts).removesuffix(".__init__")

    def find_spec(self, name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> ModuleSpec | None:
        if name != self._name:
            return None
        self.has_planted = True
        file = str(self._file)
        return importlib.util.spec_from_file_location(name, file, loader=_MutatedLoader(name, file, self._mutant))


def kill(mutant: Mutant, seeds: int, quick: bool = False) -> Death | None:
    """Run a mutant in its own process. Return how it was found, or None. `quick`: only use the mutant's profile."""
    child = json.dumps(attrs.asdict(mutant))
    command = [sys.executable, "-m", "tests.rig.mutants", "--child", child, "--seeds", str(seeds)]
    command += ["--quick"] * quick
    try:
        run = subprocess.run(command, capture_output=True, text=True, check=False, cwd=ROOT, timeout=LIMIT_S)
    except subprocess.TimeoutExpired:
        raise RuntimeError(f"{mutant.name}: the run didn't end within {LIMIT_S} s; look for an endless loop") from None
    if run.returncode == SURVIVED:
        return None
    if run.returncode != KILLED:
        raise RuntimeError(f"{mutant.name}: the run itself failed: {run.stderr[-2000:]}")
    count, _, why = run.stdout.splitlines()[-1].partition(" ")
    return Death(int(count), why)


def kill_all(
    mutants: Sequence[Mutant], seeds: int, jobs: int, quick: bool = False
) -> Iterator[tuple[Mutant, Death | None]]:
    """Run `jobs` mutants at a time. Yield each with the result of `kill`, in the given order."""
    with ThreadPoolExecutor(jobs) as pool:
        yield from zip(mutants, pool.map(lambda mutant: kill(mutant, seeds, quick), mutants), strict=True)


def line(mutant: Mutant, death: Death | None) -> str:
    """Return a line of the report."""
    outcome = f"seed {death.seeds:4}: {death.why[:110]}" if death else "SURVIVED"
    return f"{mutant.row:4} {mutant.name:44} {outcome}"


def _child(mutant: Mutant, seeds: int, quick: bool) -> int:
    """Run the seeds with the bug. If one fails, print the number of seeds and the error. Return the exit status."""
    # Modules that are already loaded don't have the bug, so import them again.
    for name in [name for name in sys.modules if name.partition(".")[0] == "txraft"]:
        del sys.modules[name]
    finder = _Finder(mutant)
    sys.meta_path.insert(0, finder)
    sys.dont_write_bytecode = False
    # Imports make little garbage. For a test, conftest.py enables the collector again.
    gc.disable()
    if mutant.test:
        return _run_test(mutant.test, finder)
    from twisted.logger import globalLogBeginner

    from tests.rig.coverage.watch import observe_simulations
    from txraft.testing.faults.profiles import ALL
    from txraft.testing.simulation import Options, run_options

    gc.freeze()
    gc.enable()
    observe_simulations()
    if not finder.has_planted:
        raise RuntimeError(f"{mutant.where} was not loaded")
    globalLogBeginner.beginLoggingTo([], redirectStandardIO=False, discardBuffer=True)
    for seed in range(seeds):
        try:
            run_options(Options.expand(seed, mutant.profile if quick else ALL))
        except Exception as error:
            why = " ".join(f"{type(error).__name__}: {error}".split())
            print(f"{seed + 1} {why}")
            return KILLED
    return SURVIVED


class _QuickExit:
    """A plugin for pytest that saves the garbage collections after the last test."""

    def pytest_sessionfinish(self) -> None:
        gc.freeze()


def _run_test(test: str, finder: _Finder) -> int:
    """Run a test with the bug. If it fails, say so. Return the exit status."""
    import pytest

    options = ["-q", "-x", "-n", "0", "--tb=native", "-p", "no:cacheprovider", "-p", "no:anyio"]
    status = pytest.main([*options, test], plugins=[_QuickExit()])
    if not finder.has_planted or status not in (pytest.ExitCode.OK, pytest.ExitCode.TESTS_FAILED):
        raise RuntimeError(f"{test} could not run with the bug")
    if status == pytest.ExitCode.OK:
        return SURVIVED
    print(f"1 {test} failed")
    return KILLED


def main(arguments: Sequence[str] | None = None) -> int:
    """Run mutants from the command line. Return 1 if an entry is stale or a mutant survives, else 0."""
    parser = argparse.ArgumentParser(description="Plant known bugs and see whether the simulation finds them.")
    parser.add_argument("file", nargs="?", type=pathlib.Path)
    parser.add_argument("--only", nargs="*", default=[], metavar="NAME")
    parser.add_argument("--seeds", type=int, default=SEEDS)
    parser.add_argument("--jobs", type=int, default=2)
    parser.add_argument("--quick", action="store_true", help="only the profile that a mutant's entry names")
    parser.add_argument("--check", action="store_true", help="only check that each quoted text and test exists")
    parser.add_argument("--child", help=argparse.SUPPRESS)
    options = parser.parse_args(arguments)
    if options.child:
        return _child(Mutant(**json.loads(options.child)), options.seeds, options.quick)
    if options.file is None:
        parser.error("name the file of planted bugs, such as tests/mutants.toml")
    try:
        mutants = read_mutants(options.file)
        if options.check:
            check_cases(options.file, mutants)
    except ValueError as error:
        print(error, file=sys.stderr)
        return 1
    if options.check:
        print(f"{len(mutants)} planted bugs fit the source and the tests")
        return 0
    if unknown := {*options.only} - {mutant.name for mutant in mutants}:
        parser.error(f"{options.file} has no planted bug named {', '.join(sorted(unknown))}; check the spelling")
    mutants = [mutant for mutant in mutants if not options.only or mutant.name in options.only]
    count = survivors = 0
    for mutant, death in kill_all(mutants, options.seeds, options.jobs, options.quick):
        count += 1
        survivors += death is None
        print(line(mutant, death), flush=True)
    print(f"{count} mutants, {survivors} survived {options.seeds} seeds")
    return 1 if survivors else 0


if __name__ == "__main__":
    sys.exit(main())
