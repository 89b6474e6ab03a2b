"""An operator can end a catch-up, but nothing that comes after it."""

from __future__ import annotations

import pytest

from txraft.core.change import Change, ChangeRefused, TooEarly
from txraft.testing.world.cluster import Cluster


@pytest.fixture
def cluster():
    cluster = Cluster(seed=3, size=3, passive=1)
    cluster.start()
    cluster.elect()
    cluster.run(1)
    return cluster


def test_a_cancelled_replacement_leaves_the_members_as_they_were(cluster):
    raft = cluster.leader().raft
    changes, before = raft.role.reconfiguration, raft.membership
    cluster.crash("s4")
    changes.begin(Change(voters=("s4",), removed=("s1",)))
    with pytest.raises(TooEarly):
        changes.cancel()
    cluster.run(0.5)
    begun_index = raft.memberships.current_index
    changes.cancel()
    cluster.run(0.5)
    assert (raft.membership, changes.cancelled) == (before, ("s4",))
    assert raft.memberships.at(begun_index).next_voters
    changes.begin(Change(voters=("s4",)))
    assert changes.cancelled == ()


def test_a_change_goes_on_once_its_joint_configuration_is_in_the_log(cluster):
    raft = cluster.leader().raft
    changes = raft.role.reconfiguration
    changes.begin(Change(voters=("s4",)))
    cluster.run_until(lambda: bool(raft.membership.outgoing), 5)
    with pytest.raises(ChangeRefused, match="too late"):
        changes.cancel()
    cluster.run(1)
    with pytest.raises(ChangeRefused, match="nothing to cancel"):
        changes.cancel()
    assert raft.membership.voters == ("s1", "s2", "s3", "s4")
