"""The simulation must find known bugs. The gate plants a few of them, and `make bugs` all of them."""

from __future__ import annotations

import json
import pathlib

import attrs
import pytest

from tests.rig import mutants
from tests.rig.mutants import Mutant, kill, kill_all, line, main, read_mutants

pytestmark = pytest.mark.gate

TESTS = pathlib.Path(__file__).parents[1]
CATALOGUE = TESTS / "pitfalls.md"
SEEDS = 60
"""Number of seeds within which each mutant must be found. See `profile` in mutants.toml."""

FITTING = Mutant("fitting", "E01", "HardState", "term: int = 0", "term: int = 1")
THIS_FILE = "tests/rig/test_mutants.py"


def write_entries(directory: pathlib.Path, *entries: Mutant) -> pathlib.Path:
    lines = []
    for entry in entries:
        lines += ["[[mutant]]", *(f"{name} = {json.dumps(value)}" for name, value in attrs.asdict(entry).items())]
    path = directory / "mutants.toml"
    path.write_text("\n".join(lines))
    return path


@pytest.fixture(scope="module")
def planted() -> list[Mutant]:
    """Return all planted bugs. Each must still fit the source, and its test must exist."""
    return read_mutants(TESTS / "mutants.toml")


@pytest.mark.full
def test_there_are_eighty_and_each_names_a_row_of_the_catalogue(planted):
    rows = {text.split("|")[1].strip() for text in CATALOGUE.read_text().splitlines() if text.startswith("| ")}
    assert len(planted) >= 80
    assert {mutant.row for mutant in planted} <= rows


@pytest.mark.background
def test_a_bug_of_each_chapter_of_the_catalogue_is_found(planted):
    firsts = {mutant.row[0]: mutant for mutant in reversed(planted)}
    deaths = kill_all([*firsts.values()], SEEDS, jobs=2, quick=True)
    assert [mutant.name for mutant, death in deaths if death is None] == []


def test_a_harmless_mutant_survives_and_sets_the_exit_status(capsys, tmp_path):
    harmless = Mutant("harmless", "E01", "Raft.election_timeout", "return 1", "return 0 + 1")
    path = write_entries(tmp_path, harmless)
    assert main([str(path), "--seeds", "1", "--jobs", "1"]) == 1
    assert capsys.readouterr().out == f"{line(harmless, None)}\n1 mutants, 1 survived 1 seeds\n"
    assert line(harmless, None).endswith("SURVIVED")
    with pytest.raises(SystemExit):
        main([str(path), "--only", "harmles"])
    assert "no planted bug named harmles;" in capsys.readouterr().err


def test_a_quote_that_is_not_in_the_source_is_refused(tmp_path):
    path = tmp_path / "mutants.toml"
    path.write_text('[[mutant]]\nname = "a"\nrow = "E01"\nwhere = "Raft.send"\nold = "nowhere to be found"\nnew = ""\n')
    with pytest.raises(ValueError, match="0 times, not once"):
        read_mutants(path)


FITTING_CASE = f"{THIS_FILE}::test_the_check_passes_an_entry_that_fits[a::b]"


@pytest.mark.parametrize("test", ["", THIS_FILE, FITTING_CASE], ids=["none", "file", "a::b"])
def test_the_check_passes_an_entry_that_fits(test, capsys, tmp_path):
    assert main([str(write_entries(tmp_path, attrs.evolve(FITTING, test=test))), "--check"]) == 0
    assert capsys.readouterr() == ("1 planted bugs fit the source and the tests\n", "")


def test_the_check_names_each_stale_entry_and_says_what_to_do(capsys, tmp_path):
    cases = {
        "fitting": ({}, "2 entries have this name; rename"),
        "reworded": ({"old": "nowhere"}, "'nowhere' 0 times, not once; change `old` and `new`"),
        "ambiguous": ({"old": "e"}, "times, not once; change `old` and `new`"),
        "moved": ({"where": "HardState.gone"}, "txraft has no HardState.gone; set `where`"),
        "no_file": ({"test": "tests/test_gone.py"}, "tests/test_gone.py doesn't exist; set `test`"),
        "no_class": ({"test": f"{THIS_FILE}::Gone::planted"}, "has no Gone; set `test`"),
        "no_function": ({"test": f"{THIS_FILE}::test_the_check[1]"}, "has no test_the_check; set `test`"),
    }
    stale = [attrs.evolve(FITTING, name=name, **changes) for name, (changes, _) in cases.items()]
    path = write_entries(tmp_path, FITTING, *stale)
    assert main([str(path), "--check"]) == 1
    for text, (name, (_, advice)) in zip(capsys.readouterr().err.splitlines(), cases.items(), strict=True):
        assert text.startswith(f"{path}: {name}: ") and advice in text


def test_the_check_names_a_test_whose_parameters_are_gone(capsys, tmp_path):
    gone = FITTING_CASE.replace("a::b", "gone")
    entries = attrs.evolve(FITTING, test=FITTING_CASE), attrs.evolve(FITTING, name="stale", test=gone)
    path = write_entries(tmp_path, *entries)
    assert main([str(path), "--check"]) == 1
    assert capsys.readouterr().err.startswith(f"{path}: stale: {gone} doesn't exist; set `test`")


def test_a_mutant_that_cannot_be_loaded_does_not_count_as_killed():
    broken = Mutant("broken", "E01", "HardState", "term: int = 0", "term int = 0")
    with pytest.raises(RuntimeError, match="the run itself failed"):
        kill(broken, seeds=1)
    assert mutants.SURVIVED == 0


def test_a_mutant_that_never_ends_is_stopped_and_does_not_count_as_killed(monkeypatch):
    monkeypatch.setattr(mutants, "LIMIT_S", 0.5)
    endless = Mutant("endless", "E01", "HardState", "term: int = 0", "term: int = sum(iter(int, 1))")
    with pytest.raises(RuntimeError, match="endless: the run didn't end"):
        kill(endless, seeds=1)
