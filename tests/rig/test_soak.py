"""Short runs of the soak add up to a whole one, and its report hides nothing."""

import math

import pytest

from tests.rig.soak import INCOMPLETE, Long, Seeds, Stage, soak
from tests.rig.soak_results import FAILED, NOT_RUN, PASSED, SKIPPED, Results

SHORT_S = 1e-9
"""Each case takes longer."""


class Letters(Stage):
    def __init__(self, directory, letters, **outcomes):
        directory.mkdir(exist_ok=True)
        super().__init__(directory)
        self.letters, self.outcomes, self.ran = letters, outcomes, ""

    def find_cases(self):
        return [*self.letters]

    def run_case(self, case):
        self.ran += case
        if isinstance(outcome := self.outcomes.get(case, PASSED), BaseException):
            raise outcome
        return outcome, "why"


@pytest.fixture
def run(tmp_path):
    """Runs a stage for each word, with a case for each letter. Returns the cases that ran, and the exit status."""

    def run(words, seconds=SHORT_S, **outcomes):
        stages = [Letters(tmp_path / word[0], word, **outcomes) for word in words.split()]
        status = soak(stages, seconds)
        return "".join(stage.ran for stage in stages), status

    return run


def test_a_finished_stage_waits_for_the_others_and_then_the_oldest_cases_run_again(run, capsys):
    assert run("abc x") == ("ax", INCOMPLETE)
    assert "is incomplete: 2 not run, 2 passed" in capsys.readouterr().out
    assert [run("abc x") for _ in range(4)] == [("b", INCOMPLETE), ("c", 0), ("ax", 0), ("bx", 0)]
    assert [run("abcd x", 0), run("abcd x")] == [("", INCOMPLETE), ("d", 0)]


def test_a_failure_stays_until_it_passes_and_holds_up_no_other_case(run):
    assert [run("ab", a=FAILED), run("ab"), run("ab", a=SKIPPED), run("ab")] == [("a", 1), ("b", 1), ("a", 1), ("a", 0)]


def test_a_skipped_case_is_named_and_tried_again(run, capsys):
    run("ab", math.inf, b=SKIPPED)
    output = capsys.readouterr().out
    assert "skipped: b: why" in output and "1 passed, 0 failed, 1 skipped" in output
    assert run("ab", math.inf) == ("b", 0)


def test_an_interruption_loses_only_the_running_case(run):
    assert [run("abc", math.inf, b=KeyboardInterrupt()), run("abc", math.inf)] == [("ab", INCOMPLETE), ("bc", 0)]


def test_a_broken_stage_fails_until_it_runs_again(run):
    run("a x")
    assert [run("a x", a=RuntimeError()), run("a x", 0), run("a x", math.inf)] == [("ax", 1), ("", 1), ("a", 0)]


def test_a_torn_line_costs_only_its_own_result(tmp_path):
    results = Results(tmp_path / "results")
    results.path.write_text('["a", "pas')
    results.record("b", PASSED)
    assert results.of("ab") == {"a": (NOT_RUN, ""), "b": (PASSED, "")}


def test_only_a_failed_case_keeps_its_seed(tmp_path):
    stage = Seeds(tmp_path)
    stage.arguments = lambda case, seed: ["keyword"]
    stage.results.record("a", FAILED, "seed 7"), stage.results.record("b", PASSED, "seed 7")
    assert stage.run_case("a") == (PASSED, "seed 7") != stage.run_case("b")


TESTS = """
import pytest
@pytest.fixture
def broken():
    yield
    raise OSError
def test_passes(): pass
def test_fails(): assert False
def test_teardown(broken): pass
def test_skips(): pytest.skip("no redis")
def test_interrupted(): raise KeyboardInterrupt
"""


def test_pytest_records_each_finished_test_and_none_without_time(tmp_path):
    (tmp_path / "test_it.py").write_text(TESTS)
    stage = Long(tmp_path)
    stage.selection = ("-n", "0", f"--rootdir={tmp_path}", str(tmp_path))
    passes, fails, teardown, skips, interrupted = stage.cases = stage.find_cases()
    stage.run([skips, passes], 0)
    assert stage.results.of([skips, passes]) == {skips: (SKIPPED, "no redis"), passes: (NOT_RUN, "")}
    with pytest.raises(RuntimeError, match="exit status 2"):
        stage.run(stage.having(NOT_RUN), math.inf)
    assert [*map(stage.having, (PASSED, FAILED, NOT_RUN))] == [[passes], [fails, teardown], [interrupted]]
