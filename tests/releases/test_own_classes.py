"""A program's own log store and transport need only the members of their interfaces."""

from __future__ import annotations

from txraft.node import RaftNode
from txraft.seams import ILogStore, ITransport
from txraft.testing.world import cluster as simulated
from txraft.testing.world.cluster import Cluster


class Only:
    """Exposes only those members of an object that an interface declares."""

    def __init__(self, whole, interface):
        self._whole, self._interface = whole, interface

    def __getattr__(self, name):
        if name not in self._interface:
            raise AttributeError(name)
        return getattr(self._whole, name)


def test_a_cluster_with_only_the_declared_members_commits_forwards_and_takes_snapshots(monkeypatch):
    def node(settings, store, transport, *others, **keywords):
        return RaftNode(settings, Only(store, ILogStore), Only(transport, ITransport), *others, **keywords)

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
    follower.propose(b"two").addBoth(answers.append)
    assert cluster.run_until(lambda: len(answers) == 3)
    assert answers[2] == 2
