"""A plain `pytest` runs the quickest tests. The gate also runs the next ones."""

from __future__ import annotations

import pathlib

import pytest

from tests.rig import slow, tiers
from tests.support.processes import ROOT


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
    assert name not in tiers.slow_tests()


def test_the_gate_gets_the_cheap_slow_tests_without_processes_and_its_short_list():
    listed = tiers.SHORT_LIST[-1]
    durations = {"quick": [1], "cheap": [2], "servers": [2], "costly": [slow.GATE_BUDGET_S], listed: [9999]}
    chosen = slow.choose_tiers([{name} for name in durations], durations, {"servers", listed}, budget_s=1)
    assert chosen == {"cheap": "gate", listed: "gate", "servers": "nightly", "costly": "nightly"}
