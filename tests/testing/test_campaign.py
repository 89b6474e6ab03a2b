"""The fixed seeds of the gate. No invariant may be broken. `make soak` runs fresh seeds."""

from __future__ import annotations

import os

import pytest

from txraft.testing.campaign import Failure, Totals, run_seeds
from txraft.testing.coverage import missing
from txraft.testing.faults.profiles import PROFILES
from txraft.testing.simulation import Options

SEEDS = dict.fromkeys(PROFILES, 60) | {"calm": 15, "laggards": 30, "late": 64}
"""By profile. A seed of the slow ones takes two to four times as long. `late` needs more for a rare late answer."""

pytestmark = pytest.mark.long

Campaign = tuple[Totals, list[Failure]]


@pytest.fixture(scope="module")
def campaign() -> Campaign:
    runs = [Options.expand(seed, profile) for profile in sorted(PROFILES) for seed in range(SEEDS[profile])]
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
    assert totals.events >= 1500 * totals.seeds
    assert faults >= 20 * totals.seeds
    assert totals.liveness_endings >= totals.seeds / 2


def test_every_outcome_and_every_row_of_the_catalogue_was_reached(campaign: Campaign) -> None:
    totals, _ = campaign
    assert missing(totals.reached) == []
