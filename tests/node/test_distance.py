"""A cluster works at any distance with its default timeouts, and a killed leader is replaced at once."""

from __future__ import annotations

import pytest

from txraft.core.change import Change
from txraft.errors import ChangeFailed, Stopped
from txraft.node.report_kinds import ReportKind
from txraft.seams import LinkDiagnosis, LinkState
from txraft.testing.world.cluster import Cluster

pytestmark = pytest.mark.gate


def place(cluster, round_trip_s, distant=None):
    """Put this distance between all servers, or only between `distant` and the others."""
    network = cluster.network

    def send(delay_s, sender, receiver, payload):
        is_far = distant in (None, sender.server_id, receiver)
        type(network)._send(network, delay_s + is_far * round_trip_s / 2, sender, receiver, payload)

    network._send = send


def started(round_trip_s=0.0, **more):
    cluster = Cluster(**more)
    place(cluster, round_trip_s)
    cluster.start()
    assert cluster.run_until(lambda: cluster.leader() is not None, 20)
    cluster.run(1 + 5 * round_trip_s)
    leader_id = cluster.leader().raft.server_id
    return cluster, leader_id, [each for each in cluster.leader().raft.membership.voters if each != leader_id]


def succeeds(cluster, request, within_s):
    results = []
    request.addCallback(results.append)
    return cluster.run_until(lambda: results, within_s)


@pytest.mark.parametrize("round_trip_s", [0.07, 0.32, 0.6])
def test_distant_servers_keep_their_leader_add_a_member_and_transfer_the_leadership(round_trip_s):
    cluster, leader_id, others = started(round_trip_s, passive=1)
    leader = cluster.node(leader_id)
    assert succeeds(cluster, cluster.node(others[0]).propose(b"x"), 2.3 * round_trip_s)
    assert succeeds(cluster, leader.change_membership(Change(voters=("s4",))), 10)
    cluster.run(3)
    assert cluster.leader_count == 1
    assert [each.round_trip_s for each in leader.status().members if each.server_id != leader_id] == pytest.approx(
        [round_trip_s] * 3, abs=0.003
    )
    assert succeeds(cluster, leader.transfer_leadership("s4"), 5)


@pytest.mark.parametrize("size", [3, 5])
@pytest.mark.parametrize("seed", range(3))
def test_a_killed_leader_is_replaced_at_once_in_one_term(seed, size):
    cluster, leader_id, others = started(seed=seed, size=size)
    term = cluster.node(leader_id).raft.term
    cluster.crash(leader_id, keep="all")
    assert succeeds(cluster, cluster.node(others[-1]).propose(b"x"), 0.05)
    assert cluster.leader().raft.term == term + 1


def test_a_wrong_report_of_a_closed_port_deposes_nobody():
    cluster, leader_id, others = started()
    for _ in range(10):
        cluster.servers[others[0]].transport.port_closed(leader_id)
        cluster.run(0.1)
    assert (cluster.leader_count, cluster.node(others[0]).raft.leader_id) == (1, leader_id)


@pytest.mark.parametrize(
    ("size", "keep", "within_s"), [(5, "all", 0.07), (5, "some", 0.65), (3, "all", 5), (3, "some", 5)]
)
def test_a_distant_follower_delays_a_failover_only_if_its_vote_is_needed(size, keep, within_s):
    cluster, leader_id, others = started(size=size)
    place(cluster, 0.4, distant=others[0])
    cluster.run(4)
    # The distant server lacks this entry, so it can't win.
    cluster.network.cut(leader_id, others[0])
    assert succeeds(cluster, cluster.node(leader_id).propose(b"x"), 0.05)
    cluster.crash(leader_id, keep)
    assert cluster.run_until(lambda: cluster.leader_count == 2, within_s)


def test_timeouts_follow_a_distance_that_changes():
    cluster, _, _ = started()
    place(cluster, 0.5)
    cluster.run(15)
    assert succeeds(cluster, cluster.leader().propose(b"x"), 0.6)
    place(cluster, 0)
    cluster.run(0.3)
    assert all(node.raft.liveness.are_all_near for node in cluster.running())


@pytest.mark.parametrize(("apply_s", "restarts"), [(0.035, False), (0.3, True)])
def test_busy_servers_on_a_quick_network_keep_their_timeouts(apply_s, restarts):
    cluster, leader_id, others = started()
    for server in cluster.servers.values():
        server.apply_seconds = apply_s
    leader = cluster.node(leader_id)

    def go_on(_=None):
        leader.propose(b"x").addCallback(go_on)

    for number in range(4):
        cluster.servers[leader_id].clock.callLater(0.07 * number, go_on)
    if restarts:
        cluster.crash(others[0])
        cluster.run(1)
        cluster.start(others[0])
    assert not cluster.run_until(lambda: not all(node.raft.liveness.are_all_near for node in cluster.running()), 8)


def test_bytes_keep_a_leader_but_do_not_make_a_state_younger():
    cluster, leader_id, others = started()
    cluster.network.partition([leader_id], others)
    for _ in range(100):
        for other in others:
            cluster.node(other).raft.arriving(leader_id)
            cluster.node(leader_id).raft.arriving(other)
        cluster.run(0.01)
    assert {node.raft.leader_id for node in cluster.running()} == {leader_id}
    assert {type(node.stale_reads.answer(b"", 900)) for node in cluster.running()} == {Stopped}


def test_a_new_server_that_catches_up_slowly_does_not_call_itself_removed():
    cluster, leader_id, _ = started(0.07, passive=1, max_append_bytes=2000, max_inflight_bytes=2000)
    assert succeeds(cluster, cluster.node(leader_id).propose_many([b"x" * 500] * 30), 5)
    cluster.node(leader_id).change_membership(Change(voters=("s4",)))
    new = cluster.node("s4")
    assert cluster.run_until(lambda: new.raft.log.last_index, 2)
    assert "s4" not in new.raft.membership.members
    assert "This server is new" in str(new.reasons())


def test_a_new_server_of_a_distant_cluster_has_time_for_its_handshakes():
    cluster, leader_id, _ = started(0.32, passive=1)
    cluster.pause("s4")
    added = cluster.node(leader_id).change_membership(Change(voters=("s4",)))
    cluster.run(4)
    cluster.resume("s4")
    assert succeeds(cluster, added, 10)


@pytest.mark.parametrize(("connect_s", "is_added"), [(0.32, True), (0.001, False)])
def test_a_near_cluster_waits_longer_only_for_a_new_server_that_tcp_has_found_distant(connect_s, is_added):
    cluster, leader_id, _ = started(passive=1)
    leader, network = cluster.node(leader_id), cluster.network
    leader._server.transport.diagnose_link = lambda _: LinkDiagnosis(LinkState.CONNECTED, connect_s=connect_s)
    send = network._send
    # Its own link to the leader is still connecting.
    network._send = lambda delay_s, sender, *rest: sender.server_id == "s4" or send(delay_s, sender, *rest)
    leader.change_membership(Change(voters=("s4",))).addErrback(lambda failure: failure.trap(ChangeFailed))
    cluster.run(4)
    network._send = send
    cluster.run(2)
    assert leader.raft.membership.is_voter("s4") == is_added


@pytest.mark.parametrize(
    ("command_s", "read_after_s", "is_answered"),
    [(0.5, 0.05, False), (0.5, 0.2, True), (0.05, 0.005, False), (0.05, 0.02, True)],
)
def test_a_ping_gets_no_answer_if_a_busy_host_reads_it_soon_after_a_slow_command(
    monkeypatch, command_s, read_after_s, is_answered
):
    cluster, leader_id, (follower_id, _) = started()
    node, sent = cluster.node(follower_id), []
    server = node._server
    server.after_commands(node.raft, server.clock.seconds() - command_s)
    cluster.run(read_after_s)
    monkeypatch.setattr(server.transport, "send", lambda receiver, report: sent.append(report.payload))
    node._round_trips.receive(leader_id, ReportKind.PING.prefix + b"its time")
    assert sent == [ReportKind.PONG.prefix + b"its time"] * is_answered
