"""
Run many seeds of every profile. No invariant may be broken, and all situations must be reached.

If one of 200 seeds shows a bug, then 600 seeds miss it with a probability of 5 %, and 460 seeds with 10 %. If two
profiles each show the bug at that rate, 460 seeds of each miss it with 1 %. With 600 seeds of every profile, `.ci/run`
could exceed its limit of 90 minutes on 2 cores.
"""

from __future__ import annotations

import os

import pytest

from txraft.testing.campaign import Failure, Totals, run_seeds
from txraft.testing.coverage import missing
from txraft.testing.profiles import PROFILES
from txraft.testing.simulation import Options

MEMBERSHIP_PROFILES = ("removals", "rejoins", "members", "newcomers", "handovers")
SEEDS = dict.fromkeys(PROFILES, 460) | dict.fromkeys(MEMBERSHIP_PROFILES, 600)
"""By profile. Membership changes get the most seeds, as they have had the rarest bugs."""

EVENTS = 18_000_000
FAULTS = 250_000

pytestmark = pytest.mark.long

Campaign = tuple[Totals, list[Failure]]


@pytest.fixture(scope="module")
def campaign() -> Campaign:
    runs = [Options.expand(seed, profile) for profile, count in sorted(SEEDS.items()) for seed in range(count)]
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
    assert totals.seeds == sum(SEEDS.values())
    assert totals.events >= EVENTS
    assert faults >= FAULTS
    assert totals.liveness_endings >= totals.seeds / 2


def test_every_outcome_and_every_row_of_the_catalogue_was_reached(campaign: Campaign) -> None:
    totals, _ = campaign
    assert missing(totals.reached) == []
