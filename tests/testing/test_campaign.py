"""The fixed seeds of the gate. No invariant may be broken. `make seeds` runs fresh seeds."""

from __future__ import annotations

import pytest

from tests.rig.seeds import COMMAND, FIRST, Campaign, run_campaign

FURTHER = 600
"""How many further seeds the gate tries if a change has cost the selected ones a rare outcome."""

pytestmark = [pytest.mark.gate, pytest.mark.background]


@pytest.fixture(scope="module")
def campaign() -> Campaign:
    return run_campaign(FURTHER)


def test_no_seed_violates_an_invariant(campaign: Campaign) -> None:
    assert not campaign.failures, "\n".join(campaign.failures)


def test_every_history_was_checked_completely(campaign: Campaign) -> None:
    assert campaign.totals.undecided == 0


def test_runs_have_many_faults_and_requests(campaign: Campaign) -> None:
    """Lost, late and duplicated frames are faults, too, but they aren't counted here."""
    totals = campaign.totals
    faults = sum(count for kind, count in totals.faults.items() if not kind.startswith("frame "))
    assert totals.seeds + len(campaign.failures) >= sum(FIRST.values())
    assert totals.events >= 1500 * totals.seeds
    assert faults >= 20 * totals.seeds
    assert totals.liveness_endings >= totals.seeds / 2


def test_every_outcome_and_every_row_of_the_catalogue_was_reached(campaign: Campaign, capsys) -> None:
    assert not campaign.missing, f"no seed has reached {campaign.missing}; select new seeds with `{COMMAND}`"
    if campaign.further:
        with capsys.disabled():
            print(f"\nThe gate has needed {campaign.further} further seeds. `{COMMAND}` saves it that time.")
