"""A cluster is bootstrapped once: `servers` is a wish. See docs/identity.md."""

from __future__ import annotations

import random

import attrs
import pytest
from twisted.python.failure import Failure

from txraft.core.change import Change
from txraft.core.log import EntryKind, EntryRun
from txraft.core.membership import Membership
from txraft.core.messages import HardState
from txraft.errors import ChangeRefused, OutdatedData, Stopped
from txraft.formats.codec import decode_hello
from txraft.interfaces import Identity, Recovered
from txraft.node.members.cluster_identity import REDIAL_S
from txraft.node.startup import without_unfinished_bootstrap
from txraft.seams import LinkDiagnosis, LinkState
from txraft.testing.world.cluster import Cluster
from txraft.testing.world.disk import FakeDisk
from txraft.testing.world.network import SimulatedTransport

SIZES = pytest.mark.parametrize("size", [3, 5])


def result(cluster, deferred):
    found = []
    deferred.addBoth(found.append)
    assert cluster.run_until(lambda: bool(found), 10)
    return found[0].value if isinstance(found[0], Failure) else found[0]


def why(cluster, server_id):
    return " ".join(cluster.node(server_id).status().waiting_for)


def with_data(**options):
    cluster = Cluster(**options)
    cluster.start(*cluster.founders)
    assert result(cluster, cluster.elect().propose(b"x")) == 1
    cluster.run(0.2)
    return cluster


def wipe(cluster, *server_ids):
    for server_id in server_ids:
        cluster.crash(server_id)
        cluster.wipe(server_id)
    cluster.start(*server_ids)


def are_empty(cluster, *server_ids):
    return all(cluster.node(server_id).raft.log.last_index == 0 for server_id in server_ids)


def edit_servers(cluster, listed):
    for server in cluster.servers.values():
        server.listed = tuple(listed)


@SIZES
def test_nothing_is_written_until_every_listed_server_has_answered(size):
    cluster = Cluster(size=size)
    *early, late = cluster.ids
    cluster.start(*early)
    cluster.run(3)
    assert are_empty(cluster, *early)
    assert f"a new cluster: {late} doesn't answer (cannot connect). Start" in why(cluster, "s1")
    waiting = cluster.node("s1").propose(b"x")
    cluster.start(late)
    assert result(cluster, waiting) == 1
    first = cluster.node("s1").raft.memberships.at(1)
    assert dict(first.incarnations) == {name: cluster.node(name).identity.incarnation for name in cluster.ids}
    assert {node.identity.cluster_id for node in cluster.running()} == {first.cluster_id}


@SIZES
def test_a_server_that_has_answered_and_is_gone_is_not_ready(size):
    """It may have got data since, or may come back with another disk."""
    cluster = Cluster(size=size)
    *early, gone, late = cluster.ids
    cluster.start(*early, gone)
    assert cluster.run_until(lambda: gone in cluster.servers["s1"].transport.identities())
    cluster.crash(gone)
    cluster.run(1)
    # The last one has never met it, but each of the others has had an answer from all.
    cluster.start(late)
    cluster.run(3)
    assert are_empty(cluster, *early, late)
    assert f"a new cluster: {gone} doesn't answer (cannot connect). Start" in why(cluster, "s1")
    cluster.start(gone)
    assert result(cluster, cluster.elect().propose(b"x")) == 1


@pytest.mark.parametrize("other", [{"listed": ("s1", "s3")}, {"listed": ()}, {"cluster_id": "another name"}])
def test_a_server_with_another_list_is_named_and_may_be_corrected(other):
    cluster = Cluster()
    right = cluster.servers["s3"]
    cluster.servers["s3"] = attrs.evolve(right, **other)
    cluster.start()
    cluster.run(3)
    assert are_empty(cluster, *cluster.ids)
    assert "s3 has a different `servers` or `cluster_name`" in why(cluster, "s1")
    cluster.crash("s3")
    cluster.servers["s3"] = right
    cluster.start("s3")
    assert cluster.elect().raft.membership.voters == ("s1", "s2", "s3")


@pytest.mark.gate
@pytest.mark.parametrize(("size", "more"), [(1, 2), (1, 4), (3, 1), (3, 2), (2, 3)])
@pytest.mark.parametrize("is_reachable", [True, False])
def test_servers_that_a_longer_list_names_wait_to_be_added(size, more, is_reachable):
    cluster = with_data(size=size, passive=more)
    new = tuple(cluster.ids[size:])
    edit_servers(cluster, cluster.ids)
    if not is_reachable:
        cluster.network.partition(cluster.founders, new)
    cluster.start(*new)
    cluster.run(3)
    assert are_empty(cluster, *new)
    assert ("run `raftctl add`" if is_reachable else "s1 doesn't answer") in why(cluster, new[0])
    cluster.network.heal()
    assert result(cluster, cluster.leader().change_membership(Change(voters=new))).voters == tuple(cluster.ids)
    assert cluster.run_until(lambda: all(server.machine.commands == [b"x"] for server in cluster.servers.values()))


@SIZES
def test_a_server_that_entry_1_names_votes_and_joins_although_it_is_empty(size):
    cluster = Cluster(size=size)
    late = cluster.ids[size // 2 + 1 :]
    cluster.start_without(*late)
    leader = cluster.elect()
    assert result(cluster, leader.propose(b"x")) == 1
    cluster.crash(leader.settings.server_id)
    cluster.start(late[0])
    assert result(cluster, cluster.elect().propose(b"y")) == 2


@pytest.mark.gate
@SIZES
def test_a_wiped_server_gives_no_vote_to_one_that_has_been_away_since_entry_1(size):
    cluster = Cluster(size=size)
    holders, away = cluster.ids[: size // 2 + 1], cluster.ids[size // 2 + 1 :]
    cluster.start()
    cluster.run(0.1)
    for server_id in away:
        cluster.crash(server_id)
    assert result(cluster, cluster.elect().propose(b"x")) == 1
    for server_id in holders[1:]:
        cluster.crash(server_id)
    wipe(cluster, "s1")
    cluster.start(*away)
    cluster.run(3)
    assert cluster.leader() is None
    cluster.start(*holders[1:])
    assert result(cluster, cluster.elect().propose(b"y")) == 2


@pytest.mark.gate
@SIZES
def test_a_wiped_majority_bootstraps_nothing_while_the_rest_is_down_or_has_data(size):
    cluster = with_data(size=size)
    *wiped, last = cluster.ids
    cluster.crash(last)
    wipe(cluster, *wiped)
    cluster.run(3)
    cluster.start(last)
    cluster.run(3)
    assert are_empty(cluster, *wiped)
    assert f"{last} refuses this server ('s1' has lost its data" in why(cluster, "s1")
    refusal = result(cluster, cluster.node("s1").bootstrap())
    assert isinstance(refusal, ChangeRefused) and last in str(refusal)
    assert are_empty(cluster, *wiped)


@pytest.mark.gate
@pytest.mark.parametrize("size", [1, 3])
def test_wiped_servers_bootstrap_nothing_once_an_unlisted_member_has_connected(size):
    cluster = with_data(size=size, passive=size + 1)
    added = tuple(cluster.ids[size:])
    cluster.start(*added)
    result(cluster, cluster.leader().change_membership(Change(voters=added)))
    cluster.run(0.5)
    for server_id in cluster.founders:
        wipe(cluster, server_id)
        cluster.run(0.5)
    cluster.network.partition(cluster.founders, added)
    cluster.run(3)
    assert are_empty(cluster, *cluster.founders)
    assert "has data" in why(cluster, "s1")


@SIZES
def test_bootstrap_leaves_out_the_missing_servers_which_then_wait_to_be_added(size):
    cluster = Cluster(size=size)
    *early, late = cluster.ids
    cluster.start(*early)
    assert result(cluster, cluster.node("s2").bootstrap()).members == tuple(early)
    assert cluster.clock.now >= REDIAL_S, "members of an earlier cluster had time to connect"
    leader = cluster.elect()
    assert "already belongs to the cluster" in str(result(cluster, leader.bootstrap()))
    cluster.start(late)
    cluster.run(2)
    assert are_empty(cluster, late)
    assert result(cluster, leader.change_membership(Change(voters=(late,)))).voters == tuple(cluster.ids)


def test_bootstrap_is_refused_beside_a_server_whose_release_is_too_old():
    """Its handshake is refused, so it is unknown whether it has data."""
    cluster = Cluster()
    cluster.start("s1")
    too_old = LinkDiagnosis(LinkState.REFUSED, needs_upgrade=True)
    cluster.servers["s1"].transport.diagnose_link = lambda server_id: too_old
    assert "needs an upgrade of txraft" in str(result(cluster, cluster.node("s1").bootstrap()))
    assert are_empty(cluster, "s1")


def test_bootstrap_is_refused_by_a_server_that_is_not_listed_and_ends_with_the_server():
    cluster = Cluster(passive=1)
    cluster.start("s1", "s4")
    assert "doesn't name s4" in str(result(cluster, cluster.node("s4").bootstrap()))
    pending = cluster.node("s1").bootstrap()
    cluster.node("s1").stopService()
    assert isinstance(result(cluster, pending), Stopped)


@pytest.mark.parametrize("size", [1, 3])
@pytest.mark.parametrize("calls", range(1, 16))
def test_a_power_failure_of_all_servers_during_the_bootstrap_leaves_a_cluster_that_starts(size, calls):
    cluster = Cluster(size=size)
    cluster.start()
    assert cluster.run_until(lambda: not any(are_empty(cluster, server_id) for server_id in cluster.ids))
    cluster.run(calls * 0.0002)
    for server_id in cluster.ids:
        cluster.crash(server_id, "none")
    cluster.start()
    assert result(cluster, cluster.elect().propose(b"x")) == 1
    cluster.run(0.2)
    assert len({node.identity.cluster_id for node in cluster.running()}) == 1


def test_a_server_that_may_have_lost_its_whole_log_has_no_vote():
    """D11, M21: its directory is the right one, but it may have acknowledged entries."""
    cluster = with_data()
    for server_id in cluster.ids:
        cluster.crash(server_id)
    disk, path = cluster.servers["s1"].disk, "/data/raft.log.0000000000000001"
    disk.write_file(path, disk.read_file(path)[:512].ljust(len(disk.read_file(path)), b"\0"))
    cluster.note_loss("s1")
    cluster.start("s1", "s2")
    cluster.run(3)
    assert cluster.leader() is None
    assert "its log is empty" in why(cluster, "s1")


@pytest.mark.parametrize(
    ("stored", "entries", "is_dropped"),
    [
        ("blue", 0, True),
        ("blue", 1, True),
        ("blue", 2, False),
        ("blue.0.0000000b", 1, False),
        # It has joined a new cluster, and crashed before the new entry 1 replaced the old one.
        ("red.0.0000000b", 1, True),
    ],
)
def test_what_an_earlier_release_wrote_before_any_leader_counts_as_empty(stored, entries, is_dropped):
    runs = [
        EntryRun(1, 1, EntryKind.CONFIGURATION, 0, [Membership("blue", ("s1", "s2")).encode()]),
        EntryRun(2, 2, EntryKind.NOOP, 0, [b""]),
    ][:entries]
    found = without_unfinished_bootstrap(Recovered(Identity(stored, "s1", 7), HardState(2), runs))
    assert found.runs == ([] if is_dropped else runs)
    assert found.identity.cluster_id == ("" if is_dropped and stored == "blue" else stored)


def test_a_server_of_another_cluster_in_the_list_keeps_the_others_from_bootstrapping():
    cluster = Cluster()
    cluster.put_in("s3", FakeDisk(random.Random(1)), cluster_id="another")
    cluster.start("s1", "s2")
    cluster.run(3)
    assert are_empty(cluster, "s1", "s2")
    assert "s3 has data" in why(cluster, "s1")


@pytest.mark.parametrize(("is_alone", "stops"), [(True, True), (False, False)])
def test_a_server_that_has_bootstrapped_alone_stops_at_a_claim_only_while_it_is_alone(is_alone, stops):
    cluster = with_data(size=1, passive=1)
    node = cluster.node("s1")
    if not is_alone:
        cluster.start("s2")
        result(cluster, node.change_membership(Change(learners=("s2",))))
    node.belonging.claimed("'s9'")
    assert isinstance(node.failure, OutdatedData) is stops


def test_the_last_of_several_founders_goes_on_at_a_claim():
    cluster = with_data()
    node = cluster.leader()
    result(cluster, node.change_membership(Change(removed=tuple({*cluster.ids} - {node.settings.server_id}))))
    node.belonging.claimed("'s9'")
    assert node.failure is None


def test_a_transport_that_passes_on_no_wishes_still_bootstraps_a_cluster(monkeypatch):
    """A program's own class may build each `Identity` from the three fields that release 0.1 had."""
    whole = SimulatedTransport.identities

    def identities(transport):
        return {name: Identity(peer.cluster_id, name, peer.incarnation) for name, peer in whole(transport).items()}

    monkeypatch.setattr(SimulatedTransport, "identities", identities)
    with_data()


def crash_while_empty(cluster, server_id):
    """Let a server hear from the leader, and crash just before its first entry is on its disk."""
    node = cluster.node(server_id)
    assert cluster.run_until(lambda: bool(node.identity.cluster_id))
    cluster.network.partition((server_id,), tuple({*cluster.ids} - {server_id}))
    cluster.run(0.05)
    assert are_empty(cluster, server_id)
    cluster.crash(server_id)
    cluster.network.heal()


def test_a_server_that_crashes_just_before_it_writes_entry_1_keeps_its_vote():
    cluster = Cluster()
    cluster.start("s1", "s2")
    cluster.node("s1").bootstrap()
    crash_while_empty(cluster, "s2")
    cluster.run(2)
    cluster.start("s2")
    assert result(cluster, cluster.elect().propose(b"x")) == 1


def test_a_late_server_that_crashes_before_it_writes_entry_1_helps_to_replace_the_leader():
    cluster = Cluster()
    cluster.start_without("s3")
    leader = cluster.elect()
    assert result(cluster, leader.propose(b"x")) == 1
    # With answers from all, it would write entry 1 by itself.
    cluster.network.partition(("s3",), tuple({"s1", "s2"} - {leader.settings.server_id}))
    cluster.start("s3")
    crash_while_empty(cluster, "s3")
    cluster.crash(leader.settings.server_id)
    cluster.start("s3")
    assert result(cluster, cluster.elect().propose(b"y")) == 2


@pytest.mark.parametrize("from_snapshot", [False, True])
def test_a_listed_server_that_is_added_stores_the_cluster_id_before_any_data(from_snapshot):
    """Its data don't tell it which cluster they belong to."""
    cluster = with_data(passive=1, snapshot_log_bytes=4096)
    leader = cluster.leader()
    if from_snapshot:
        for _ in range(20):
            result(cluster, leader.propose(bytes(1000)))
        assert cluster.run_until(lambda: leader.raft.log.base_index > 0)
    edit_servers(cluster, cluster.ids)
    cluster.start("s4")
    leader.change_membership(Change(voters=("s4",))).addErrback(lambda _: None)
    new = cluster.node("s4")
    assert cluster.run_until(lambda: new.snapshots.receiver.received_count or new.raft.log.durable_index)
    assert new.snapshots.receiver.received_count == from_snapshot
    cluster.crash("s4", "none")
    cluster.start("s4")
    assert cluster.node("s4").identity.cluster_id == leader.identity.cluster_id


def is_claimed(cluster, server_id, by):
    """Return whether `by` would now stop a cluster of one that has taken over the address of `server_id`."""
    return decode_hello(cluster.servers[by].transport.hello_to(server_id)).receiver_incarnation != 0


def is_ever_claimed(cluster, server_id, seconds):
    running = [node.settings.server_id for node in cluster.running()]
    return cluster.run_until(lambda: any(is_claimed(cluster, server_id, by) for by in running), seconds)


def without_a_follower(**options):
    cluster = with_data(**options)
    gone, other, *_ = sorted({*cluster.founders} - {cluster.leader().settings.server_id})
    cluster.crash(gone)
    return cluster, gone, other


@pytest.mark.gate
def test_a_removed_server_is_not_claimed_after_an_election_or_a_restart():
    cluster, gone, other = without_a_follower()
    leader_id = cluster.leader().settings.server_id
    assert is_claimed(cluster, gone, by=leader_id)
    result(cluster, cluster.leader().change_membership(Change(removed=(gone,))))
    assert not is_ever_claimed(cluster, gone, 5)
    cluster.crash(leader_id)
    cluster.crash(other)
    cluster.start(other)
    assert not is_ever_claimed(cluster, gone, 3)
    cluster.start(leader_id)
    assert not is_ever_claimed(cluster, gone, 5)
    assert cluster.leader() is not None


@pytest.mark.gate
def test_a_removed_server_is_not_claimed_by_a_member_that_has_missed_the_removal():
    cluster, gone, late = without_a_follower(size=5)
    cluster.crash(late)
    result(cluster, cluster.leader().change_membership(Change(removed=(gone,))))
    cluster.start(late)
    assert gone in cluster.node(late).raft.membership.members
    assert not is_ever_claimed(cluster, gone, 3)


def test_a_member_is_claimed_by_a_server_that_has_been_without_a_leader_for_a_while():
    cluster, gone, other = without_a_follower()
    cluster.crash(cluster.leader().settings.server_id)
    assert cluster.run_until(lambda: is_claimed(cluster, gone, by=other), 2)
