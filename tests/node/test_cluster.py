"""Clusters in memory with dead links, leaders that are cut off, hanging disks and power failures."""

from __future__ import annotations

import itertools
import random

import pytest

from tests.support.seeds import seeds
from txraft.errors import NotLeader, OutcomeUnknown, Refusal
from txraft.testing.world.cluster import Cluster


def has_settled(cluster: Cluster) -> bool:
    rafts = [node.raft for node in cluster.running()]
    last = max(raft.log.last_index for raft in rafts)
    return all(raft.applied_index == last for raft in rafts)


LINKS = [*itertools.permutations(range(3), 2)]


def renamed(pattern: int) -> int:
    """Return the smallest pattern of dead links that differs from this one only in the names of the servers."""
    cut = [link for bit, link in enumerate(LINKS) if pattern >> bit & 1]
    names = itertools.permutations(range(3))
    return min(sum(1 << LINKS.index((name[a], name[b])) for a, b in cut) for name in names)


@pytest.mark.full
@pytest.mark.parametrize("pattern", [pattern for pattern in range(64) if renamed(pattern) == pattern])
def test_with_any_links_dead_a_connected_majority_has_a_leader_and_commits(pattern):
    """E14: every set of dead directed links between three servers. A fully connected majority must work."""
    cluster = Cluster(seed=pattern)
    cut = {(cluster.ids[a], cluster.ids[b]) for bit, (a, b) in enumerate(LINKS) if pattern >> bit & 1}
    cluster.start()
    cluster.elect()
    for link in cut:
        cluster.network.cut(*link)
    pairs = [(a, b) for a in cluster.ids for b in cluster.ids if a < b]
    is_possible = any((a, b) not in cut and (b, a) not in cut for a, b in pairs)
    cluster.run(10)
    commits = [commit_something(cluster) for _ in range(5)]
    assert any(commits) is is_possible


@pytest.mark.full
@pytest.mark.parametrize("part", seeds(1, 20))
def test_with_any_links_of_five_dead_a_connected_majority_commits(part):
    """E14: a sample of the sets of dead links. Two of three spare a majority."""
    kinds = [run_pattern(number) for number in range(part * 10, part * 10 + 10)]
    assert sum(kinds) >= 4, "a sample without connected majorities would show nothing"


def run_pattern(number: int) -> bool:
    """Return whether the pattern leaves three fully connected servers. If so, check that they commit soon."""
    rng = random.Random(number)
    cluster = Cluster(seed=number, size=5)
    links = [(a, b) for a in cluster.ids for b in cluster.ids if a != b]
    cluster.start()
    cluster.elect()
    kept = set(rng.sample(cluster.ids, 3)) if number % 3 else set()
    share = rng.uniform(0.1, 0.9)
    cut = {(a, b) for a, b in links if not {a, b} <= kept and rng.random() < share}
    for link in cut:
        cluster.network.cut(*link)
    cliques = itertools.combinations(cluster.ids, 3)
    is_possible = any(all((a, b) not in cut for a, b in itertools.permutations(clique, 2)) for clique in cliques)
    # The old leader may stay for a while and commit nothing.
    cluster.run(0.6)
    longest_election_s, commits = 0.3, False
    deadline = cluster.clock.now + 20 * longest_election_s
    while not commits and cluster.clock.now < deadline:
        commits = commit_something(cluster)
    assert commits or not is_possible, (number, sorted(cut))
    return is_possible


def commit_something(cluster: Cluster) -> bool:
    done: list[object] = []
    leader = cluster.leader()
    if leader is not None:
        leader.propose(b"x").addCallbacks(done.append, lambda failure: failure.trap(Refusal))
    cluster.run(0.3)
    return bool(done)


def test_a_leader_that_is_cut_off_commits_nothing_and_fails_its_proposals():
    """E15, C09, C12: its proposals have an unknown outcome, and entries of the next leader replace them."""
    cluster = Cluster(seed=3)
    cluster.start()
    old = cluster.elect()
    outcomes: list[object] = []
    others = [server_id for server_id in cluster.ids if server_id != old.settings.server_id]
    cluster.network.partition([old.settings.server_id], others)
    old.propose(b"lost").addErrback(lambda failure: outcomes.append(failure.value))
    old.read(b"", forward=False).addErrback(lambda failure: outcomes.append(failure.value))
    assert cluster.run_until(lambda: len(outcomes) == 2, 5)
    assert {type(error) for error in outcomes} == {OutcomeUnknown, NotLeader}
    assert cluster.run_until(lambda: cluster.leader() is not old and cluster.leader() is not None, 5)
    new = cluster.elect()
    assert new is not old
    kept: list[object] = []
    new.propose(b"kept").addCallback(kept.append)
    cluster.network.heal()
    assert cluster.run_until(lambda: has_settled(cluster) and bool(kept), 10)
    assert all(server.machine.commands == [b"kept"] for server in cluster.servers.values())


def test_a_leader_whose_disk_hangs_steps_down():
    """D14."""
    cluster = Cluster(seed=5)
    cluster.start()
    old = cluster.elect()
    cluster.servers[old.settings.server_id].disk_seconds = lambda: 1e9
    old.propose(b"x").addErrback(lambda failure: failure.trap(OutcomeUnknown))
    assert cluster.run_until(lambda: cluster.leader() not in (None, old), 20)
    assert "disk" in " ".join(old.status().waiting_for)


@pytest.mark.full
def test_a_crash_of_all_servers_loses_nothing_acknowledged():
    """R13, DUR: all servers lose power right after the acknowledgements."""
    for seed in range(30):
        cluster = Cluster(seed=seed)
        cluster.start()
        leader = cluster.elect()
        acknowledged: list[int] = []
        for number in range(20):
            leader.propose(b"%d" % number).addCallbacks(acknowledged.append, lambda failure: None)
        cluster.run(cluster.rng.uniform(0, 0.004))
        for server_id in cluster.ids:
            cluster.crash(server_id, keep="none")
        cluster.start()
        cluster.elect()
        assert cluster.run_until(lambda: has_settled(cluster), 10)  # noqa: B023
        for server in cluster.servers.values():
            assert server.machine.commands[: len(acknowledged)] == [b"%d" % n for n in range(len(acknowledged))]


def test_a_single_server_with_a_slow_disk_becomes_leader():
    """D15: a candidate begins no other term while its vote is being written."""
    cluster = Cluster(seed=1, size=1)
    cluster.servers["s1"].disk_seconds = lambda: 0.5
    cluster.start()
    assert cluster.elect(seconds=10).status().term == 2


@pytest.mark.gate
def test_disks_that_take_half_an_election_timeout_do_not_prevent_a_leader():
    for seed in range(20):
        cluster = Cluster(seed=seed)
        for server in cluster.servers.values():
            server.disk_seconds = lambda: 0.07
        cluster.start()
        cluster.elect(seconds=5)
