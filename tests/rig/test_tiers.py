"""Each test runs in exactly one stage of `.ci/run full`, and an interrupted run continues with what hasn't passed."""

from __future__ import annotations

import itertools
import re
import shlex
import shutil
import sys

import pytest

from tests.support.processes import ROOT, run

pytestmark = pytest.mark.gate

MARKS = "gate", "full", "background", "alone"
ALL = {"+".join(each) for count in range(len(MARKS) + 1) for each in itertools.combinations(MARKS, count)}

MARKED = f"""
from pytest import mark, param

CASES = [param(each, marks=[getattr(mark, it) for it in each.split("+") if it]) for each in {sorted(ALL)}]

@mark.parametrize("marks", CASES)
def test_it(marks): pass
"""

MIXED = """
import pathlib, pytest

def is_broken(): return pathlib.Path("broken").exists()

@pytest.fixture
def teardown():
    yield
    assert not is_broken()

def test_passes(): pass
def test_fails(): assert not is_broken()
def test_fails_in_its_teardown(teardown): pass
def test_is_skipped():
    if is_broken(): pytest.skip()
def test_is_interrupted():
    if is_broken(): raise KeyboardInterrupt
def test_is_not_reached(): pass
"""


@pytest.fixture
def pytest_on(tmp_path):
    """Return a function that runs pytest, with our configuration, on a file with the given source."""
    (tmp_path / "tests").mkdir()
    shutil.copy(ROOT / "setup.cfg", tmp_path)
    shutil.copy(ROOT / "tests" / "conftest.py", tmp_path / "tests")

    def pytest_on(source, *options):
        (tmp_path / "tests" / "test_new.py").write_text(source)
        return run([sys.executable, "-m", "pytest", "-q", "-n", "0", "-o", f"pythonpath='{ROOT}'", *options], tmp_path)

    return pytest_on


@pytest.fixture
def selected(pytest_on):
    """Return a function that lists the marks of the cases that some options select."""
    return lambda *options: re.findall(r"::test_it\[(.*)\]", pytest_on(MARKED, "--collect-only", *options).stdout)


def selections_of(function):
    """Return the options with which a function of .ci/run selects tests, for each time that it runs pytest."""
    body = re.search(rf"(?ms)^{function}\(\) {{$.*?^}}", (ROOT / ".ci" / "run").read_text())[0]
    lines = re.findall(r"(?m)^[^#\n]* (?:pytest|simulate) (.*)", body)
    return [shlex.split(" ".join(re.findall(r'--tier=\w+|-m "[^"]*"', line))) for line in lines]


def test_the_gate_runs_each_test_once_that_is_not_of_the_full_tier_and_the_rest_runs_the_others(selected):
    in_gate, in_rest = ([case for each in selections_of(name) for case in selected(*each)] for name in ("gate", "rest"))
    assert sorted(in_gate) == sorted(each for each in ALL if "full" not in each and "alone" not in each)
    assert sorted(in_gate + in_rest) == sorted(ALL)


def test_a_selection_by_hand_includes_slower_tiers(selected):
    assert {*selected()} == {"", "background"}
    assert {*selected("tests")} == {*selected("-k", "it")} == {"", "background", "gate", "gate+background"}
    assert {*selected("tests/test_new.py")} == {*selected("--all")} == ALL


@pytest.mark.full
def test_a_resumed_run_repeats_exactly_the_tests_that_have_not_passed(pytest_on, tmp_path):
    def passed(*options):
        ran = pytest_on(MIXED, "--resume=build/passed.txt", "-rp", *options)
        return ran.returncode, sorted(re.findall(r"PASSED .*::(\w+)", ran.stdout))

    (tmp_path / "broken").touch()
    assert passed()[0] == pytest.ExitCode.INTERRUPTED
    (tmp_path / "broken").unlink()
    assert passed("-n", "2") == (0, sorted({*re.findall(r"def (test_\w+)", MIXED)} - {"test_passes"}))
    assert passed("-n", "2") == (0, [])
    assert len((tmp_path / "build" / "passed.txt").read_text().splitlines()) == MIXED.count("def test_")
