"""
Each pair of troubles, on two of three servers, with the leader in the first one, in the second one, or in neither.

- Queries are answered whenever Raft allows that.
- No call waits beyond its timeout, and a refused command never runs.
- An operator who follows the verdict's advice in its order gets a healthy cluster, with every acknowledged write unless
  the advice has warned of a loss.

`troubled_pair` has the callers and their judge, and `literal_operator` follows the advice.
"""

from __future__ import annotations

import pytest

from tests.support.literal_operator import LiteralOperator
from tests.support.simulated_deployments import visible_code  # noqa: F401
from tests.support.troubled_pair import CONDITIONS, PAIRS, TroubledPair, show_links

pytestmark = pytest.mark.background

LEADERS = ("first", "second", "none")

QUICK = {
    ("down", "full disk", "none"),
    ("full disk", "full disk", "second"),
    ("wiped", "full disk", "first"),
    ("wiped", "frozen", "none"),
    ("wiped", "wiped", "second"),
    ("quarantined", "hung disk", "second"),
}


@pytest.mark.full
@pytest.mark.parametrize(
    ("first", "second", "leader"),
    [
        pytest.param(*pair, leader, marks=() if (*pair, leader) in QUICK else pytest.mark.full)
        for pair in PAIRS
        for leader in LEADERS
    ],
)
def test_two_faults_spare_the_reads_and_the_advice_repairs_both(monkeypatch, first, second, leader):
    show_links(monkeypatch)
    # Otherwise, the verdict mentions a standby only after ten minutes.
    monkeypatch.setattr("txraft.deploy.texts.USUAL_ROLLOUT_S", 0.0)
    site = TroubledPair()
    site.suffer(first, second, leader)
    # The three cells of a pair ask different servers for the verdict.
    choice = [*CONDITIONS].index(first) + [*CONDITIONS].index(second) + LEADERS.index(leader)
    complaints = site.complaints() | LiteralOperator(site, choice).repair()
    assert complaints == {}
