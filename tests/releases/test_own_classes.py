"""A program's own classes for the disk and the network keep working, whichever release they were written for."""

from __future__ import annotations

import re

import pytest

from tests.releases.surface import frozen_surface
from txraft import interfaces
from txraft.compat.defaults import LogStoreDefaults, TransportDefaults, with_defaults
from txraft.errors import NotLeader
from txraft.node import RaftNode
from txraft.testing.world import cluster as simulated
from txraft.testing.world.cluster import Cluster

DEFAULTS = {"ITransport": TransportDefaults, "ILogStore": LogStoreDefaults}
EXTENDED = {
    "ILeveledMachine": "IVersionedMachine",
    "IMachineWithParts": "IVersionedMachine",
    "ITimeOfDayMachine": "ITimedStateMachine",
}
"""The base that an interface had from the start. The lists have its members only under that name."""


def members(release):
    """Return the members of each interface in a release."""
    found = {}
    for name, member in re.findall(r"interfaces:(I[A-Z]\w+)\.(\w+)", "\n".join(frozen_surface(release))):
        found.setdefault(name, set()).add(member)
    return found


class Only:
    """Has only these members of an object."""

    def __init__(self, whole, names):
        self._whole, self._names = whole, names

    def __getattr__(self, name):
        if name not in self._names:
            raise AttributeError(name)
        return getattr(self._whole, name)


@pytest.mark.parametrize("release", ["0.1", "0.2", "0.3", "0.4"])
def test_each_member_that_an_interface_has_gained_has_a_default(release):
    old = members(release)
    gained = {
        f"{name}.{member}"
        for name in old
        for member in {*getattr(interfaces, name).names(all=True)} - old[name] - old.get(EXTENDED.get(name), set())
        if not hasattr(DEFAULTS.get(name), member)
    }
    assert gained == set()


@pytest.mark.parametrize("release", ["0.1", "0.2", "0.3", "0.4"])
def test_a_cluster_with_the_members_of_a_release_alone_commits_and_takes_snapshots(release, monkeypatch):
    old = members(release)

    def node(settings, store, transport, *others, **keywords):
        store, transport = Only(store, old["ILogStore"]), Only(transport, old["ITransport"])
        return RaftNode(settings, store, transport, *others, **keywords)

    monkeypatch.setattr(simulated, "RaftNode", node)
    cluster = Cluster()
    cluster.start()
    leader, answers = cluster.elect(), []
    leader.propose(b"one").addBoth(answers.append)
    assert cluster.run_until(lambda: answers == [1])
    leader.snapshots.restore_files().addCallback(lambda _: leader.take_snapshot()).addBoth(answers.append)
    assert cluster.run_until(lambda: len(answers) == 2)
    assert answers[1].meta.last_index >= 3

    follower = next(each for each in cluster.running() if each is not leader)
    assert follower.status().leader_id == leader.settings.server_id
    follower.propose(b"two").addErrback(lambda failure: failure.type).addBoth(answers.append)
    assert cluster.run_until(lambda: len(answers) == 3)
    assert answers[2] == (NotLeader if release == "0.1" else 2), "as in that release"


def test_a_complete_object_is_used_without_a_proxy():
    complete = LogStoreDefaults()
    assert with_defaults(complete, LogStoreDefaults()) is complete
