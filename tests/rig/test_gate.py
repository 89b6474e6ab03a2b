"""Each test runs in the gate or in the soak, and belongs to a subject."""

from __future__ import annotations

import itertools
import re
import shlex
import shutil
import sys

import pytest

from tests.rig import soak, tiers
from tests.support.processes import ROOT, run

FILES = [path.relative_to(ROOT).as_posix() for path in tiers.TESTS.rglob("test_*.py")]
MARKS = "process", "long", "soak", "alone"


@pytest.fixture
def collected(tmp_path):
    """Return a function that lists what a command selects, among tests with each kind of name and all marks."""
    slow = {tier: name for name, tier in tiers.slow_tests().items() if name.count("::") == 1}
    files = "tests/kv/test_z.py", "tests/process/kv/test_y.py", "tests/process/cluster/test_kill.py", tiers.SEEDS[0]
    sets = [each for count in range(len(MARKS) + 1) for each in itertools.combinations(MARKS, count)]
    for name in (*slow.values(), *(f"{each}::test_new" for each in files)):
        path, function = name.split("::")
        (tmp_path / path).parent.mkdir(parents=True, exist_ok=True)
        with (tmp_path / path).open("a") as file:
            file.write(
                "from pytest import mark, param\n"
                f"CASES = [param('+'.join(each), marks=[getattr(mark, it) for it in each]) for each in {sets}]\n"
                f"@mark.parametrize('marks', CASES)\ndef {function}(marks): pass\n"
            )
    shutil.copy(ROOT / "setup.cfg", tmp_path)
    shutil.copy(ROOT / "tests" / "conftest.py", tmp_path / "tests")

    def collected(*options):
        command = [sys.executable, "-m", "pytest", "-q", "-n", "0", "--collect-only", "-o", f"pythonpath='{ROOT}'"]
        ran = run([*command, *options], tmp_path)
        assert ran.returncode == 0, ran.stdout + ran.stderr
        return re.findall(".*::.*", ran.stdout)

    return collected


def selections_of(function):
    """Return the options with which a function of .ci/run selects tests, for each time that it runs pytest."""
    body = re.search(rf"(?ms)^{function}\(\) {{$.*?^}}", (ROOT / ".ci" / "run").read_text())[0]
    lines = re.findall(r"(?m)^[^#\n]* pytest (.*)", body)
    return [shlex.split(" ".join(re.findall(r'--tier=\w+|-m "[^"]*"', line))) for line in lines]


def test_each_test_runs_exactly_once_in_the_gate_or_in_the_soak(collected):
    selections = [*selections_of("gate"), *(soak.STAGES[name].selection for name in ("nightly", "alone", "long"))]
    assert sorted(case for each in selections for case in collected(*each)) == sorted(collected("--long"))


def test_the_nightly_run_has_the_same_tests_as_those_stages_of_the_soak():
    assert selections_of("nightly") == [[*each.selection[:3]] for each in (soak.Nightly, soak.Alone)]


def test_a_subject_has_its_slow_and_process_tests_but_not_those_of_the_soak(collected):
    cases = {case.rpartition("/")[2] for case in collected("--subject=kv", "-m", "not alone")}
    common = {f"test_{file}.py::test_new[{marks}]" for file in "yz" for marks in ("", "process", "process+long")}
    assert cases == {*common, "test_y.py::test_new[long]"}


def test_a_selection_by_hand_includes_the_slow_tests(collected):
    added = {*collected("-k", "test")} - {*collected()}
    assert {tiers.slow_tests()[case.partition("[")[0]] for case in added} == {"gate", "nightly"}


@pytest.mark.parametrize(
    ("name", "marks", "tier"),
    [
        ("tests/process/kv/test_new.py::test_it", "process", "quick"),
        ("tests/process/kv/test_new.py::test_it", "process slow", "nightly"),
        ("tests/process/kv/test_new.py::test_it", "process long", "nightly"),
        ("tests/process/cluster/test_kill.py::test_it", "process long", "gate"),
        ("tests/process/cluster/test_kill.py::test_it", "process long soak", "soak"),
        ("tests/core/test_new.py::test_it", "long", "soak"),
        ("tests/testing/test_campaign.py::test_it", "long", "seeds"),
    ],
)
def test_only_the_short_list_brings_slow_processes_into_the_gate(name, marks, tier):
    assert tiers.tier_of(name, {*marks.split()}) == tier


@pytest.mark.parametrize("prefix", tiers.SHORT_LIST + tiers.SEEDS)
def test_the_short_list_names_tests_that_exist(prefix):
    path, _, function = prefix.partition("::")
    texts = ((ROOT / each).read_text() for each in FILES if each.startswith(path))
    assert any(f"def {function}" in text for text in texts), "correct this name in tests/rig/tiers.py"


def test_each_file_belongs_to_a_subject():
    folders = tuple(f"tests/{each}/" for folders in tiers.SUBJECTS.values() for each in folders)
    assert not [each for each in FILES if not each.startswith(folders)], "add the folder in tests/rig/tiers.py"
