"""The release check runs what it must, fills its time with the rest, and names what it has left out."""

import pytest

from tests.rig import mutants, release, soak
from tests.rig.release import RESERVE_S, Rank, check, ranks_of
from tests.rig.soak_results import FAILED, PASSED, SKIPPED
from tests.support.processes import ROOT
from tests.support.releases import RELEASES

THIS_FILE = "tests/rig/test_release.py"
BEFORE_LAST = [*RELEASES][-2]
OLD, NEW = ([f"tests/test_it.py::test_{name}[{seed}]" for seed in range(20)] for name in ("old", "new"))


class Listed(soak.Long):
    """A stage of tests that only records its cases. With a time limit, it has time for three."""

    def __init__(self, directory, cases, failing=()):
        super().__init__(directory)
        self.find_cases, self.failing, self.ran = lambda: cases, failing, []

    def run(self, cases, seconds):
        for case in cases if seconds == float("inf") else cases[:3]:
            if isinstance(self.failing, BaseException):
                raise self.failing
            self.ran.append(case)
            self.results.record(case, FAILED if case in self.failing else PASSED)


@pytest.fixture
def run(tmp_path, monkeypatch):
    """Run the check on these cases. Return those that ran, and the exit status."""
    monkeypatch.setattr(release, "is_changed_test", NEW.__contains__)

    def run(cases, commit="a", seconds=0, failing=(), directory=""):
        (tmp_path / directory).mkdir(exist_ok=True)
        stage = Listed(tmp_path / directory, cases, failing)
        status = check([stage], commit, seconds)
        return stage.ran, status

    return run


def functions_of(cases):
    return [case.partition("::test_")[2].partition("[")[0] for case in cases]


def test_each_function_runs_without_time_and_the_others_are_named(run, tmp_path, capsys):
    ran, status = run(OLD + NEW)
    assert (functions_of(ran), status) == (["old", "new"], 0)
    assert "Left out of listed: 0 required, 19 changed and 19 unchanged cases." in capsys.readouterr().out
    left_out = [line.split("\t")[2] for line in (tmp_path / "left-out.txt").read_text().splitlines()]
    assert sorted(left_out + ran) == sorted(OLD + NEW)


def test_changed_cases_come_before_the_sample_but_leave_time_for_it(run):
    ran, _ = run(OLD + NEW, seconds=RESERVE_S + 60)
    assert functions_of(ran) == ["old", "new", *["new"] * 3, *["old"] * 3]


def test_the_longest_test_starts_first(run):
    longest = f"{release.LONGEST}::test_it"
    assert (ROOT / release.LONGEST).exists() and run([*OLD, longest])[0][0] == longest


def test_the_commit_decides_the_sample(run):
    first, again, other = (run(OLD, each[0], RESERVE_S + 60, directory=each)[0] for each in ("a1", "a2", "b"))
    assert first == again != other


def test_all_frozen_data_and_the_upgrades_from_the_last_two_releases_are_required(run):
    frozen = [f"tests/releases/test_frozen_projects.py::test_it[typed-{each}]" for each in RELEASES]
    upgrade = "tests/releases/test_rolling_upgrade.py::test_it[{}-plain]".format
    upgrades = [*map(upgrade, [*RELEASES][:-1] + ["last"])]
    ran, _ = run(frozen + upgrades)
    assert {*ran} >= {*frozen, upgrade(BEFORE_LAST), upgrade("last")}
    assert len(ran) <= len(frozen) + 3


def test_after_a_fix_only_the_failed_case_runs_again(run):
    [first], _ = run(OLD)
    ran, status = run(OLD, seconds=RESERVE_S + 60, failing=OLD)
    assert first not in ran and status == 1
    again, status = run(OLD, "the fix")
    assert (sorted(again), status) == (sorted(ran), 0)


def test_an_interrupted_check_has_not_passed(run):
    assert run(OLD, failing=KeyboardInterrupt()) == ([], soak.INCOMPLETE)


def test_a_skipped_case_does_not_stand_for_its_function(run, tmp_path):
    [first], _ = run(OLD, directory="other")
    Listed(tmp_path, OLD).results.record(first, SKIPPED)
    [second], _ = run(OLD)
    assert second != first


@pytest.mark.parametrize("runnable", [OLD[:1], []], ids=["one can run", "all are skipped"])
@pytest.mark.usefixtures("run")
def test_one_run_tries_further_cases_of_a_function_while_they_are_skipped(tmp_path, runnable):
    stage = Listed(tmp_path, OLD)
    stage.run = lambda cases, _: [stage.results.record(each, PASSED if each in runnable else SKIPPED) for each in cases]
    assert check([stage], "a", 0) == 0
    assert stage.having(PASSED) == runnable


@pytest.mark.parametrize(
    ("case", "status"),
    [("tests/releases/test_frozen_it.py::test_it", soak.INCOMPLETE), (OLD[0], 0)],
    ids=["frozen", "other"],
)
@pytest.mark.usefixtures("run")
def test_the_check_is_incomplete_if_frozen_data_was_skipped(tmp_path, case, status):
    stage = Listed(tmp_path, [case])
    stage.run = lambda cases, seconds: stage.results.record(case, SKIPPED, "why")
    assert check([stage], "a", 0) == status


def test_a_test_is_changed_unless_the_last_release_has_its_text(monkeypatch):
    text = (ROOT / THIS_FILE).read_text()
    monkeypatch.setattr(release, "released_text", lambda: text.replace("first == again" + " != other", "True"))
    monkeypatch.setattr(release, "_changed_functions", release._changed_functions.__wrapped__)
    assert release.is_changed_test(f"{THIS_FILE}::test_the_commit_decides_the_sample[a::b]")
    assert not release.is_changed_test(f"{THIS_FILE}::test_an_interrupted_check_has_not_passed")


def test_a_planted_bug_is_changed_if_it_is_new_or_its_function_differs(tmp_path, monkeypatch):
    bugs = {
        name: mutants.Mutant(name, "E01", where, old, "")
        for name, where, old in [
            ("same", "HardState", "term: int = 0"),
            ("new", "HardState", "term: int = 0"),
            ("edited", "Raft.election_timeout", "return 1"),
        ]
    }
    monkeypatch.setattr(mutants, "read_mutants", lambda path: bugs.values())
    monkeypatch.setattr(release, "released_text", lambda: f'name = "same" name = "edited" {bugs["same"].source()}')
    stage = soak.Bugs(tmp_path)
    soak.list_cases([stage])
    assert ranks_of(stage, "a") == {"same": Rank.SAMPLE, "new": Rank.CHANGED, "edited": Rank.CHANGED}
