"""The selection of the gate's seeds, with made-up runs."""

from __future__ import annotations

from tests.rig.coverage import EVERYTHING
from tests.rig.seeds import FIRST, LIKELY, ROUND, SELECTED, Campaign, format_seeds, read_seeds
from txraft.testing.faults.profiles import PROFILES
from txraft.testing.simulation import Options, Report

RARE = "follower TimeoutNow: ignored: a leader is alive"
FIXED = sum(FIRST.values())


def run(lucky, selected=(), rare=RARE, limit=400, failing=None):
    """Run a campaign in which only the lucky seed reaches the rare outcome."""

    def outcome(seed):
        reached = {name: 1 for name in EVERYTHING if name != rare or seed == lucky}
        report = Report(Options.expand(seed[1], seed[0]), 1, 1.0, {}, {}, reached, 1, "", False)
        return "two leaders" if seed == failing else (report, 0.0)

    campaign = Campaign(lambda seeds: map(outcome, seeds))
    campaign.run(selected, limit)
    return campaign


def test_a_selected_seed_that_still_reaches_its_outcome_saves_the_search():
    campaign = run(("late", 900), selected=[("late", 800), ("late", 900)])
    assert (campaign.missing, campaign.further, campaign.totals.seeds) == ([], 0, FIXED + 2)
    assert read_seeds(format_seeds(campaign.needed)) == [("late", 900)]


def test_a_lost_outcome_is_searched_in_its_likely_profile():
    lucky = "strangers", FIRST["strangers"] + 2 * ROUND
    campaign = run(lucky, selected=[("late", 900)])
    assert (campaign.missing, campaign.further, campaign.needed) == ([], 3 * ROUND, {lucky: [RARE]})


def test_any_other_outcome_is_searched_in_all_profiles():
    lucky = "traffic", FIRST["traffic"] + 3
    assert run(lucky, rare="E01").needed == {lucky: ["E01"]}


def test_the_search_ends_at_its_limit():
    campaign = run(None, limit=5 * ROUND)
    assert (campaign.missing, campaign.totals.seeds) == ([RARE], FIXED + 5 * ROUND)


def test_a_failed_seed_is_named_and_ends_the_search():
    campaign = run(None, failing=("late", 2))
    assert (campaign.failures, campaign.further) == (
        ["python -m tests.rig.simulate --profile late --seed 2: two leaders"],
        0,
    )


def test_the_tables_name_existing_outcomes_and_profiles():
    assert [words for words in LIKELY if not any(words in name for name in EVERYTHING)] == []
    assert {*FIRST, *(profile for profiles in LIKELY.values() for profile in profiles)} == {*PROFILES}
    assert all(number >= FIRST[profile] for profile, number in read_seeds(SELECTED.read_text()))
