"""Simulated runs with lost disks and edited lists, and the check of each bootstrap."""

from __future__ import annotations

import pytest

from txraft.core.errors import InvariantBroken
from txraft.node.members.cluster_identity import ClusterIdentity
from txraft.testing.faults.schedule import parse_schedule
from txraft.testing.simulation import Options, Simulation

pytestmark = pytest.mark.gate

LONE_FOUNDER_IS_WIPED = (
    "0 start s2\n0 start s3\n2000 change leader-0 +s2 +s3\n3000 isolate s1\n3001 lose-disk s1\n6000 heal"
)


def faults_of(schedule, size=3, spares=0):
    options = Options(seed=2, profile="standard", size=size, ending="agreement", timing=0, limits=0, spares=spares)
    return Simulation(options, parse_schedule(schedule)).run().faults


def test_a_lost_disk_is_repaired_before_the_ending():
    assert "lost for good" not in faults_of("1000 edit-servers all s1,s2,s3,s4\n1001 lose-disk s2", spares=1)


def test_a_lost_majority_is_excused_and_bootstraps_nothing():
    faults = faults_of("1000 lose-disk s1\n1001 lose-disk s2\n4000 heal")
    assert (faults["lost for good"], "second cluster" in faults) == (1, False)


def test_a_second_cluster_is_excused_if_all_listed_servers_are_empty():
    assert faults_of("1000 lose-disk s1\n1001 lose-disk s2\n1002 lose-disk s3\n2000 heal")["second cluster"] == 1


def test_a_second_cluster_of_one_must_stop(monkeypatch):
    assert faults_of(LONE_FOUNDER_IS_WIPED, size=1, spares=2)["second cluster stopped"] == 1
    monkeypatch.setattr(ClusterIdentity, "claimed", lambda self, claimant: None)
    with pytest.raises(InvariantBroken, match="a second cluster of one goes on"):
        faults_of(LONE_FOUNDER_IS_WIPED, size=1, spares=2)
