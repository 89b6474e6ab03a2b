"""
Each kind of caller, at a server in each kind of trouble, while the other servers are healthy.

A caller that can choose its server must soon be served at normal speed, and keep its locks and jobs. A caller that is
bound to the server must get a result or a definite refusal. `troubled_site` has the callers and the judge.
"""

from __future__ import annotations

import pytest

from tests.support.simulated_deployments import show_code
from tests.support.troubled_site import CONDITIONS, TroubledSite

pytestmark = pytest.mark.background

LIMITS = {"frozen": {"HTTP": "no answer"}}
"""The cells that fail, as the manual says."""

QUICK = {("replaying", "follower"), ("slow disk", "leader"), ("hung disk", "follower")}


@pytest.mark.full
@pytest.mark.parametrize(
    ("condition", "role"),
    [
        pytest.param(condition, role, marks=() if (condition, role) in QUICK else pytest.mark.full)
        for condition in CONDITIONS
        for role in ("follower", "leader")
    ],
)
def test_callers_are_served_while_one_server_is_in_trouble(monkeypatch, condition, role):
    show_code(monkeypatch)
    monkeypatch.setattr("txraft.testing.world.server.DEATHS", 0)
    site = TroubledSite(role)
    site.suffer(CONDITIONS[condition])
    assert site.complaints() == LIMITS.get(condition, {})
