"""The simulation must find known bugs. The gate plants a few of them, and `make soak` the others."""

from __future__ import annotations

import json
import pathlib
import re

import attrs
import pytest

from tests.rig import mutants
from tests.rig.mutants import Mutant, kill, kill_all, line, main, read_mutants

TESTS = pathlib.Path(__file__).parents[1]
CATALOGUE = TESTS.parent / "docs" / "pitfalls.md"
SEEDS = 60
"""Number of seeds within which each mutant must be found. See `profile` in mutants.toml."""


@pytest.fixture(scope="module")
def planted() -> list[Mutant]:
    """Return all planted bugs. Each must still fit the source."""
    return read_mutants(TESTS / "mutants.toml")


def test_there_are_eighty_and_each_names_a_row_of_the_catalogue(planted):
    rows = {text.split("|")[1].strip() for text in CATALOGUE.read_text().splitlines() if text.startswith("| ")}
    assert len(planted) >= 80
    assert {mutant.row for mutant in planted} <= rows


def test_each_named_test_exists(planted):
    named = [mutant.test.partition("[")[0].split("::") for mutant in planted if "::" in mutant.test]
    assert not [name for path, *_, name in named if not re.search(f" {name}[(:]", (TESTS.parent / path).read_text())]


@pytest.mark.long
def test_a_bug_of_each_chapter_of_the_catalogue_is_found(planted):
    firsts = {mutant.row[0]: mutant for mutant in reversed(planted)}
    deaths = kill_all([*firsts.values()], SEEDS, jobs=2, quick=True)
    assert [mutant.name for mutant, death in deaths if death is None] == []


def test_a_harmless_mutant_survives_and_sets_the_exit_status(capsys, tmp_path):
    harmless = Mutant("harmless", "E01", "Raft.election_timeout", "return 1", "return 0 + 1")
    fields = [f"{name} = {json.dumps(value)}" for name, value in attrs.asdict(harmless).items()]
    path = tmp_path / "mutants.toml"
    path.write_text("\n".join(["[[mutant]]", *fields]))
    assert main([str(path), "--seeds", "1", "--jobs", "1"]) == 1
    assert capsys.readouterr().out == f"{line(harmless, None)}\n1 mutants, 1 survived 1 seeds\n"
    assert line(harmless, None).endswith("SURVIVED")


def test_a_quote_that_is_not_in_the_source_is_refused(tmp_path):
    path = tmp_path / "mutants.toml"
    path.write_text('[[mutant]]\nname = "a"\nrow = "E01"\nwhere = "Raft.send"\nold = "nowhere to be found"\nnew = ""\n')
    with pytest.raises(ValueError, match="0 times, not once"):
        read_mutants(path)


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
