"""A plain `pytest` runs the quickest tests. The gate, and each selection by hand, also runs the slow ones."""

from __future__ import annotations

import pathlib
import re
import shutil
import sys

import pytest

from tests.rig import slow
from tests.support.processes import ROOT, run


def test_the_quickest_tests_fill_what_the_required_ones_leave_of_the_budget():
    durations = {"three": [3], "one": [1], "two": [2], slow.ALWAYS[0]: [10]}
    groups = [{name} for name in [*durations, "not measured"]]
    assert slow.choose(groups, durations, budget_s=13) == {"three"}
    assert slow.choose(groups, durations, budget_s=0) == {"one", "two", "three"}


def test_tests_that_share_a_slow_fixture_go_together():
    durations = {"first": [9], "second": [0], "other": [1]}
    assert slow.choose([{"first", "second"}, {"other"}], durations, budget_s=5) == {"first", "second"}


def test_a_report_gives_the_cases_of_each_test_that_has_run(tmp_path: pathlib.Path):
    report = tmp_path / "report.xml"
    report.write_text("""<testsuite>
        <testcase classname="tests.test_a.Class" name="test_cases[a.py::b]" time="1"/>
        <testcase classname="tests.test_a.Class" name="test_cases[[]]" time="2"/>
        <testcase classname="tests.test_a.Class" name="test_cases[long]" time="9">
            <properties><property name="long" value="True"/></properties>
        </testcase>
        <testcase classname="tests.test_a" name="test_skipped" time="0"><skipped/></testcase>
        <testcase classname="tests.test_a" name="test_deleted" time="3"/>
    </testsuite>""")
    names = ["tests/test_a.py::Class::test_cases", "tests/test_a.py::test_skipped"]
    assert slow.read_durations([report, report], names) == {names[0]: [1, 2]}


@pytest.mark.parametrize("name", slow.ALWAYS)
def test_a_required_test_exists_and_is_quick(name: str):
    path, function = name.split("::")
    assert f"def {function}(" in (ROOT / path).read_text()
    assert name not in slow.listed()


def test_the_gate_runs_the_slow_tests_that_a_plain_pytest_leaves_out(tmp_path: pathlib.Path):
    def collected(*options: str) -> str:
        command = [sys.executable, "-m", "pytest", "-q", "-n", "0", "--collect-only", "-o", f"pythonpath='{ROOT}'"]
        ran = run([*command, *options], tmp_path)
        assert ran.returncode == 0, ran.stdout + ran.stderr
        return ran.stdout

    name = min(each for each in slow.listed() if each.count("::") == 1)
    path, function = name.split("::")
    (tmp_path / path).parent.mkdir(parents=True)
    (tmp_path / path).write_text(f"def {function}(): pass\ndef test_new(): pass\n")
    marks = ("process", "long", "long_process", "long_process_alone", "process_soak")
    tests = ("".join(f"@mark.{mark}\n" for mark in each.split("_")) + f"def test_{each}(): pass\n" for each in marks)
    (tmp_path / "tests" / "test_z.py").write_text("from pytest import mark\n" + "".join(tests))
    shutil.copy(ROOT / "setup.cfg", tmp_path)
    shutil.copy(ROOT / "tests" / "conftest.py", tmp_path)

    plain = collected()
    assert (name in plain, "::test_new" in plain, "`pytest --slow`" in plain) == (False, True, True)
    [of_gate] = re.findall(r'stage "slow tests.*" pytest \S+ \S+ (.*) \|\|', (ROOT / ".ci" / "run").read_text())
    assert re.findall(".*::.*", collected(*of_gate.split())) == ["tests/test_z.py::test_long_process", name]
    assert name in collected("-m", "not process")
