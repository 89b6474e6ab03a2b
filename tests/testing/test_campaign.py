"""
Run many seeds of every profile. No invariant may be broken, and all situations must be reached.

If one of 200 seeds shows a bug, then 600 seeds miss it with a probability of 5 %. If two profiles each show the bug
at that rate, they miss it with 0.25 %. More seeds don't fit into the 90 minutes that `.ci/run` may take on 2 cores.
"""

from __future__ import annotations

import os

import pytest

from txraft.testing.campaign import Failure, Totals, run_seeds
from txraft.testing.coverage import missing
from txraft.testing.profiles import PROFILES
from txraft.testing.simulation import Options

SEEDS = 600
"""Of each profile."""

EVENTS = 18_000_000
FAULTS = 250_000

pytestmark = pytest.mark.long

Campaign = tuple[Totals, list[Failure]]


@pytest.fixture(scope="module")
def campaign() -> Campaign:
    runs = [Options.expand(seed, profile) for profile in sorted(PROFILES) for seed in range(SEEDS)]
    return run_seeds(runs, os.cpu_count() or 1)


def test_no_seed_violates_an_invariant(campaign: Campaign) -> None:
    _, failures = campaign
    assert not failures, "\n".join(f"{failure.options}: {failure.why}" for failure in failures)


def test_every_history_was_checked_completely(campaign: Campaign) -> None:
    totals, _ = campaign
    assert totals.undecided == 0


def test_runs_have_many_faults_and_requests(campaign: Campaign) -> None:
    """Lost, late and duplicated frames are faults, too, but they aren't counted here."""
    totals, _ = campaign
    faults = sum(count for kind, count in totals.faults.items() if not kind.startswith("frame "))
    assert totals.seeds == SEEDS * len(PROFILES)
    assert totals.events >= EVENTS
    assert faults >= FAULTS
    assert totals.liveness_endings >= totals.seeds / 2


def test_every_outcome_and_every_row_of_the_catalogue_was_reached(campaign: Campaign) -> None:
    totals, _ = campaign
    assert missing(totals.reached) == []
