"""When a server answers from its own state, and when it refuses."""

import pytest
from twisted.internet.defer import Deferred

from tests.support.client_bank import Bank
from tests.support.simulated_deployments import World, show_code
from tests.support.tills import capped
from txraft.core.change import Change
from txraft.errors import Overloaded, Quarantined, Stopped
from txraft.testing.world.cluster import Cluster
from txraft.typed.calls.methods import decode_outcome, encode_call
from txraft.typed.state_machine import TypedStateMachine

BALANCE = encode_call(Bank.balance, ("ann",), {})
ANY_AGE = 1e9
NOT_CAUGHT_UP = "this server hasn't caught up with a leader yet"


def started(size=3, **settings):
    """Return a cluster in which each member knows the balance 20."""
    cluster = Cluster(0, size, machine=lambda: TypedStateMachine(Bank), **settings)
    cluster.start()
    deposit(cluster, 20)
    cluster.run(0.5)
    return cluster


def done(cluster, deferred):
    results = []
    deferred.addCallback(results.append)
    assert cluster.run_until(lambda: bool(results))
    return results[0]


def deposit(cluster, amount, count=1):
    done(cluster, cluster.elect().propose_many([encode_call(Bank.deposit, ("ann", amount), {})] * count))


def read(cluster, server_id, max_age_s=ANY_AGE):
    """Return the balance, or the text of the refusal."""
    answer = cluster.node(server_id).stale_reads.answer(BALANCE, int(max_age_s * 1000))
    if isinstance(answer, bytes):
        return decode_outcome(Bank.balance, answer)
    assert isinstance(answer, Stopped | Quarantined), "a client tries another server only after these"
    return str(answer)


def roles(cluster):
    """Return the leader's id, and then those of the followers."""
    leader_id = cluster.elect().settings.server_id
    return leader_id, *(each for each in cluster.founders if each != leader_id)


def answers_of(cluster, server_id, seconds, max_age_s=ANY_AGE):
    """Return the different answers that a server gives after each event of this time, in their order."""
    seen = {}
    cluster.run_until(lambda: seen.setdefault(read(cluster, server_id, max_age_s), False), seconds)
    return [*seen]


@pytest.mark.parametrize("size", [1, 3])
def test_an_idle_cluster_always_meets_a_bound_of_two_heartbeats(size):
    cluster = started(size)
    assert [answers_of(cluster, each, 0.5, 0.16) for each in cluster.ids] == [[20]] * size


@pytest.mark.gate
def test_each_server_answers_without_a_majority_until_the_bound_is_reached():
    cluster = started()
    cluster.network.partition(*([each] for each in cluster.ids))
    cluster.run(1.8)
    assert [read(cluster, each, 2) for each in cluster.ids] == [20] * 3
    cluster.run(0.25)
    assert all("s ago, and max_age is 2 s" in read(cluster, each, 2) for each in cluster.ids)
    assert [read(cluster, each) for each in cluster.ids] == [20] * 3


def test_a_leader_must_have_heard_from_a_majority():
    cluster = started(5, min_election_timeout=3000, max_election_timeout=4000)
    leader_id, near, *far = roles(cluster)
    cluster.network.partition([leader_id, near], far)
    cluster.run(1)
    assert cluster.node(leader_id).status().role == "leader"
    assert "max_age" in read(cluster, leader_id, 0.9)
    cluster.network.heal()
    cluster.network.partition([leader_id, near, far[0]], far[1:])
    assert cluster.run_until(lambda: read(cluster, leader_id, 0.2) == 20, 2)


@pytest.mark.parametrize("role", [0, 1])
def test_the_pause_of_a_process_counts_in_full(role):
    cluster = started()
    paused = roles(cluster)[role]
    # Its last tick has seen no message yet, so the first one after the pause does.
    raft = cluster.node(paused).raft
    peers = getattr(raft.role, "progress", {}).values()
    assert cluster.run_until(
        lambda: any(not peer.silent_ticks for peer in peers) or not (peers or raft.role.elapsed_ticks)
    )
    cluster.pause(paused)
    cluster.network.partition([paused], [each for each in cluster.ids if each != paused])
    cluster.run(3)
    cluster.resume(paused)
    assert 20 not in answers_of(cluster, paused, 0.1, 1)


@pytest.mark.gate
@pytest.mark.parametrize("role", [0, 1])
def test_messages_that_have_waited_for_a_paused_process_do_not_renew_its_age(role):
    cluster = started()
    paused = roles(cluster)[role]
    transport, buffered = cluster.servers[paused].transport, []
    receive, transport._receive = transport._receive, lambda *arguments: buffered.append(arguments)
    cluster.run(0.1)
    transport._receive = receive
    cluster.pause(paused)
    cluster.network.partition([paused], [each for each in cluster.ids if each != paused])
    cluster.run(3)
    leader = next(it for it in cluster.running() if it.status().role == "leader" and it is not cluster.node(paused))
    done(cluster, leader.propose(encode_call(Bank.deposit, ("ann", 1), {})))
    cluster.resume(paused)
    cluster.run(0.001)
    assert [receive(*each) for each in buffered]
    assert 20 not in answers_of(cluster, paused, 0.5, 1)
    cluster.network.heal()
    assert [each for each in answers_of(cluster, paused, 1, 1) if isinstance(each, int)] == [21]


def test_a_server_that_returns_is_young_only_when_it_has_applied_what_it_missed():
    cluster = started(max_append_bytes=128, max_inflight_bytes=128)
    leader_id, away, other = roles(cluster)
    cluster.network.partition([away], [leader_id, other])
    deposit(cluster, 1, 200)
    cluster.run(1.1)
    cluster.network.heal()
    assert [each for each in answers_of(cluster, away, 1, 1) if isinstance(each, int)] == [220]


@pytest.mark.parametrize("has_snapshot", [False, True])
def test_a_restarted_server_refuses_until_it_has_caught_up(has_snapshot):
    cluster = started()
    leader_id, restarted, other = roles(cluster)
    if has_snapshot:
        done(cluster, cluster.node(restarted).take_snapshot())
    cluster.crash(restarted)
    deposit(cluster, 1)
    cluster.network.partition([restarted], [leader_id, other])
    cluster.start(restarted)
    refusals = ["this server is restoring its state from a snapshot"] * has_snapshot
    assert answers_of(cluster, restarted, 1) == [*refusals, NOT_CAUGHT_UP]
    cluster.network.heal()
    assert answers_of(cluster, restarted, 1)[1:] == [21]


def test_a_server_refuses_while_a_snapshot_replaces_its_state_and_until_it_has_the_later_entries():
    cluster = started(max_append_bytes=512, max_inflight_bytes=1024)
    leader_id, away, other = roles(cluster)
    cluster.network.partition([away], [leader_id, other])
    for _ in range(3):
        deposit(cluster, 1)
        done(cluster, cluster.node(leader_id).take_snapshot())
    deposit(cluster, 1, 100)
    cluster.network.heal()
    node = cluster.node(away)
    assert cluster.run_until(lambda: node.snapshots.receiver.is_restoring)
    assert read(cluster, away) == "this server is restoring its state from a snapshot"
    assert cluster.run_until(lambda: node._server.is_replaying)
    assert answers_of(cluster, away, 1) == [NOT_CAUGHT_UP, 123]


def test_an_empty_server_never_answers_from_the_initial_state():
    cluster = Cluster(0, machine=lambda: TypedStateMachine(Bank), passive=1)
    cluster.start()
    assert [read(cluster, each) for each in cluster.founders] == [NOT_CAUGHT_UP] * 3
    assert read(cluster, "s4") == "this server is not a member of a cluster"
    deposit(cluster, 20)
    cluster.elect().change_membership(Change(learners=("s4",)))
    assert [each for each in answers_of(cluster, "s4", 2) if isinstance(each, int)] == [20]
    done(cluster, cluster.elect().change_membership(Change(removed=("s4",))))
    cluster.run(3)
    assert read(cluster, "s4") == "this server was removed from the cluster"


def test_a_quarantined_server_refuses(monkeypatch):
    monkeypatch.setattr("txraft.testing.world.server.DEATHS", 0)
    cluster = Cluster(0)
    cluster.record.compares, cluster.record.skews = True, {}
    cluster.start()
    done(cluster, cluster.elect().propose(b"x"))
    node = cluster.node(roles(cluster)[1])
    assert cluster.run_until(lambda: not isinstance(node.stale_reads.answer(b"", 1000), Exception))
    cluster.record.skews[node.settings.server_id] = b"odd"
    assert done(cluster, cluster.elect().replicas.check()).quarantined
    assert cluster.run_until(lambda: node.replicas.is_quarantined)
    assert isinstance(node.stale_reads.answer(b"", 1000), Quarantined)


def test_a_server_on_standby_refuses_also_once_its_state_is_unconfirmed(monkeypatch):
    show_code(monkeypatch)
    world = World()
    world.deploy("s1", capped)
    world.run(0.5)
    server = world.node("s1")._server
    assert (server.refuses_clients, server.must_not_lead) == (True, False)
    assert "on standby" in read(world.cluster, "s1")
    world.sell(1, "s2")
    world.wait(lambda: server.must_not_lead)
    assert "on standby" in read(world.cluster, "s1")


def test_slow_queries_are_answered_in_slices_and_only_so_many_wait(monkeypatch):
    cluster = started(1, max_pending_reads=50, apply_slice_ms=10)
    reads, answers = cluster.elect().stale_reads, []
    seconds, query = reads._clock.seconds, reads._query
    monkeypatch.setattr(reads._clock, "seconds", lambda: seconds() + 0.004 * len(answers))
    waiters = [Deferred().addBoth(answers.append) for _ in range(50)]
    for waiter in waiters:
        reads.submit(BALANCE, 10**9, waiter)
    refusals = []
    reads.submit(BALANCE, 10**9, Deferred().addErrback(lambda failure: refusals.append(failure.type)))
    assert cluster.run_until(lambda: bool(answers))
    assert (len(answers), refusals) == (3, [Overloaded])
    assert cluster.run_until(lambda: len(answers) == 50)
    assert {*answers} == {query(BALANCE)}
