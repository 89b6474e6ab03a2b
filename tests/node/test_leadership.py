"""Who leads a simulated cluster: readiness, priority, preferred servers and a stop. See also test_slow_leader.py."""

from __future__ import annotations

import random

import attrs
import pytest
from twisted.logger import capturedLogs

from tests.support.seed_runs import run_seed
from tests.support.seeds import seeds
from tests.support.watched import Watched
from txraft.admin.operations.operations import Operations
from txraft.core.change import Change
from txraft.node import leadership, slow_leader
from txraft.testing.checks.endings import Endings
from txraft.testing.faults.profiles import PROFILES
from txraft.testing.world.cluster import Cluster

pytestmark = pytest.mark.gate

STEADY_S, REST_S = 1.0, 8.0


def set_rest(monkeypatch, seconds):
    monkeypatch.setattr(leadership, "REST_S", seconds)
    monkeypatch.setattr(slow_leader, "REST_S", seconds)


@pytest.fixture(autouse=True)
def short_waits(monkeypatch):
    monkeypatch.setattr(leadership, "STEADY_S", STEADY_S)
    set_rest(monkeypatch, REST_S)
    monkeypatch.setattr("txraft.testing.world.server.DEATHS", 0)


class Ranked(Cluster):
    """Its servers have `priorities`, in the order of their ids."""

    def __init__(self, *priorities, seed=1, **settings):
        super().__init__(seed, len(priorities), **settings)
        self.segment_bytes = 1 << 18
        self._priorities = dict(zip(self.ids, priorities, strict=True))
        self.record.compares, self.record.skews = True, {}
        self.start()
        self.elect()

    def _node_settings(self, server):
        return attrs.evolve(super()._node_settings(server), leader_priority=self._priorities[server.server_id])


def leader_id(cluster):
    return cluster.elect().settings.server_id


def outcome(cluster, deferred):
    found = []
    deferred.addBoth(found.append)
    assert cluster.run_until(lambda: bool(found))
    return found[0]


def let_lead(cluster, server_id):
    """Move the leadership as an election would: no operator has asked for it."""
    cluster.run(0.2)
    outcome(cluster, cluster.elect()._transfer(server_id))
    assert leader_id(cluster) == server_id
    cluster.run(0.2)
    return cluster.node(server_id)


def leads_within(cluster, server_id, seconds):
    return cluster.run_until(lambda: cluster.leader() is cluster.node(server_id), seconds)


def leaders_during(cluster, seconds):
    """Return the leader of each term, beginning with the present one."""
    leaders = {}

    def note():
        if (leader := cluster.leader()) is not None:
            leaders[leader.raft.term] = leader.settings.server_id

    cluster.run_until(note, seconds)
    return [*leaders.values()]


def keep_writing(cluster, server_id, pause_s=0.05):
    """Let a client write at one server from now on. Return the list that gets its failures."""
    failures = []

    def write():
        written = cluster.node(server_id).propose(b"x").addErrback(failures.append)
        written.addCallback(lambda _: cluster.clock.callLater(pause_s, write))

    cluster.clock.callLater(0, write)
    return failures


def charge(cluster, server_id, command, seconds):
    """Let each such command take this long in the present process of a server."""
    server = cluster.servers[server_id]
    apply = server.machine.apply

    def slowly(first_index, commands, time_ms):
        server.be_busy(seconds * commands.count(command))
        return apply(first_index, commands, time_ms)

    server.machine.apply = slowly


def restart_with_a_long_replay(cluster, *server_ids, seconds=4.0):
    outcome(cluster, cluster.elect().propose_many([b"old"] * 1000))
    cluster.run(0.1)
    for server_id in server_ids:
        cluster.crash(server_id, keep="all")
        cluster.start(server_id)
        charge(cluster, server_id, b"old", seconds / 1000)


def quarantine(cluster, server_id):
    cluster.record.skews[server_id] = b"odd"
    assert server_id in outcome(cluster, cluster.elect().replicas.check()).quarantined


def fill_disk(cluster, server_id):
    """Take away the space for commands, but not that for the leader's entries."""
    raft = cluster.node(server_id).raft
    set_space = raft.set_space
    raft.set_space = lambda for_commands, for_entries: set_space(False, for_entries)
    raft.set_space(False, True)


def make_unfit(cluster, server_id, how):
    if how == "replays":
        restart_with_a_long_replay(cluster, server_id, seconds=7)
    elif how == "stops":
        cluster.node(server_id).succession.leave()
    else:
        {"quarantined": quarantine, "full": fill_disk}[how](cluster, server_id)
    cluster.run(0.5)


def slow_down(cluster, server_id, part):
    server = cluster.servers[server_id]
    quick = server.disk_seconds
    if part == "disk":
        server.disk_seconds = lambda: 0.2
    else:
        server.apply_seconds = 0.06

    def repair():
        server.disk_seconds, server.apply_seconds = quick, 0.0

    return repair


# -- readiness


@pytest.mark.parametrize("how", ["replays", "quarantined", "full", "stops"])
@pytest.mark.parametrize("event", ["stop", "removal", "slow_disk"])
def test_an_unfit_server_is_no_successor(event, how, monkeypatch):
    """All else speaks for s2: its priority, and its id."""
    monkeypatch.setattr(leadership, "STEADY_S", 100)
    cluster = Ranked(1, 2, 1, min_election_timeout=400, max_election_timeout=800)
    leader = let_lead(cluster, "s1")
    make_unfit(cluster, "s2", how)
    if event == "stop":
        leader.succession.leave()
    elif event == "removal":
        leader.change_membership(Change(removed=("s1",)))
    else:
        cluster.servers["s1"].disk_seconds = lambda: 0.6
        # Without this disk, a commit needs both followers. So both count as quick.
        keep_writing(cluster, "s1")
    assert leaders_during(cluster, 5 if event == "slow_disk" else 1) == ["s1", "s3"]


def test_a_follower_that_has_fallen_behind_is_no_successor():
    cluster = Ranked(2, 2, 1)
    leader = let_lead(cluster, "s1")
    cluster.servers["s2"].apply_seconds = 0.05
    keep_writing(cluster, "s1", pause_s=0.01)
    cluster.run(3)
    leader.succession.leave()
    assert leaders_during(cluster, 0.5) == ["s1", "s3"]


def test_a_follower_that_has_just_lost_its_link_is_no_successor():
    cluster = Ranked(2, 2, 1, 1, 1)
    leader = let_lead(cluster, "s1")
    cluster.crash("s2")
    cluster.network.partition(["s2"], ["s1", "s3", "s4", "s5"])
    cluster.run(0.02)
    leader.succession.leave()
    assert leaders_during(cluster, 0.1) == ["s1", "s3"]


def test_without_a_ready_voter_a_stop_transfers_nothing():
    cluster = Ranked(1, 1)
    leader = let_lead(cluster, "s1")
    make_unfit(cluster, "s2", "replays")
    assert leader.succession.leave().called
    assert leaders_during(cluster, 1) == ["s1"]


def test_a_server_that_leads_while_it_replays_transfers_the_leadership():
    cluster = Ranked(1, 1, 1)
    leader = let_lead(cluster, "s1")
    restart_with_a_long_replay(cluster, "s2")
    cluster.run(1.5)
    leader.transfer_leadership("s2")
    with capturedLogs() as events:
        first, second, third = leaders_during(cluster, 1)
    assert (first, second) == ("s1", "s2")
    assert third != "s2"
    assert [event["why"] for event in events if "successor" in event] == ["it is still replaying the log"]


def test_a_leader_transfers_only_when_it_has_had_no_space_for_ten_election_timeouts():
    cluster = Ranked(1, 1, 1)
    let_lead(cluster, "s1")
    assert leaders_during(cluster, 4) == ["s1"]
    fill_disk(cluster, "s1")
    fill_disk(cluster, "s2")
    assert leaders_during(cluster, 2.5) == ["s1"]
    assert leaders_during(cluster, 1) == ["s1", "s3"]


def test_a_short_replay_of_all_servers_costs_no_second_election():
    cluster = Ranked(1, 1, 1)
    restart_with_a_long_replay(cluster, *cluster.ids, seconds=0)
    assert cluster.run_until(lambda: cluster.leader() is not None)
    charge(cluster, cluster.leader().settings.server_id, b"old", 0.0005)
    assert len(leaders_during(cluster, 2)) == 1


def test_the_cluster_is_not_healthy_until_a_restarted_server_has_caught_up():
    cluster = Watched()
    slow, other = cluster.followers
    restart_with_a_long_replay(cluster, slow)
    goal, raft = cluster.elect().raft.commit_index, cluster.node(slow).raft
    cluster.run(0.1)
    while raft.applied_index < goal:
        assert cluster.verdict(cluster.leader_id).state == "degraded"
        assert cluster.why_not_ready(slow)
        if goal // 2 < raft.applied_index:
            [problem] = cluster.verdict(other).problems
            assert (problem.code, problem.server_ids) == ("replaying", (slow,))
            assert problem.sentence.startswith(f"On {slow}: This server is replaying the log")
            assert cluster.verdict(other).failures_survived == 1
        cluster.run(0.05)
    cluster.run(1)
    assert (cluster.agreed().state, cluster.why_not_ready(slow)) == ("healthy", "")


def test_a_long_replay_is_not_blamed_on_slow_commands():
    cluster = Watched()
    slow, other = cluster.followers
    restart_with_a_long_replay(cluster, slow, seconds=12)
    cluster.run(9)
    assert [problem.code for problem in cluster.verdict(other).problems] == ["replaying"]


def test_a_server_that_stays_overloaded_does_not_replay_for_ever():
    cluster = Ranked(1, 1, 1)
    let_lead(cluster, "s1")
    outcome(cluster, cluster.node("s1").propose(b"x"))
    cluster.crash("s2")
    cluster.servers["s2"].disk_seconds = lambda: 1.1
    keep_writing(cluster, "s1")
    cluster.start("s2")
    server = cluster.node("s2")._server
    assert server.is_replaying
    assert cluster.run_until(lambda: server.may_lead, 15)


def test_a_follower_that_replays_quick_commands_does_not_make_the_leader_slow():
    cluster = Ranked(1, 1, 1)
    leader = let_lead(cluster, "s1")
    restart_with_a_long_replay(cluster, "s2", seconds=5)
    for server_id in cluster.ids:
        charge(cluster, server_id, b"x", 0.04)
    keep_writing(cluster, "s1", pause_s=0.2)
    assert leaders_during(cluster, 4) == ["s1"]
    assert leader.raft.leader().progress["s2"].apply_ns == 0
    assert leaders_during(cluster, 6) == ["s1"]
    assert cluster.node("s2")._server.may_lead


# -- priority


@pytest.mark.full
@pytest.mark.parametrize("writer", ["s1", "s2", "s3"])
def test_the_highest_priority_takes_over_after_a_while_and_no_write_fails(writer):
    cluster = Ranked(0, 1, 5, 1, 2)
    let_lead(cluster, "s1")
    failures = keep_writing(cluster, writer, pause_s=0)
    for server in cluster.servers.values():
        server.disk_seconds = lambda: cluster.rng.uniform(0.01, 0.04)
    assert leaders_during(cluster, STEADY_S / 2) == ["s1"]
    assert leaders_during(cluster, 3 * STEADY_S) == ["s1", "s3"]
    assert failures == []


def test_equal_priorities_move_nothing():
    cluster = Ranked(3, 3, 1)
    let_lead(cluster, "s2")
    assert leaders_during(cluster, 3 * STEADY_S) == ["s2"]


def test_a_learner_does_not_take_over():
    cluster = Ranked(1, 1, 5)
    leader = let_lead(cluster, "s1")
    outcome(cluster, leader.change_membership(Change(learners=("s3",))))
    assert leaders_during(cluster, 3 * STEADY_S) == ["s1"]


def test_the_wait_begins_when_the_replay_is_over():
    cluster = Ranked(1, 1, 5)
    let_lead(cluster, "s3")
    restart_with_a_long_replay(cluster, "s3", seconds=3)
    assert "s3" not in leaders_during(cluster, 3 + STEADY_S / 2)
    assert leads_within(cluster, "s3", 2 * STEADY_S)


def test_a_server_that_comes_and_goes_does_not_take_over():
    cluster = Ranked(1, 1, 5)
    let_lead(cluster, "s1")
    for _ in range(5):
        cluster.pause("s3")
        assert leaders_during(cluster, 0.5) == ["s1"]
        cluster.resume("s3")
        assert leaders_during(cluster, 0.4 * STEADY_S) == ["s1"]


def test_a_server_that_fails_whenever_it_leads_waits_twice_as_long_each_time():
    cluster = Ranked(1, 0, 5)
    let_lead(cluster, "s1")
    waits = []
    for _ in range(4):
        began = cluster.clock.now
        assert leads_within(cluster, "s3", 2 * REST_S)
        waits.append(round(cluster.clock.now - began))
        cluster.crash("s3")
        cluster.elect()
        cluster.start("s3")
        let_lead(cluster, "s1")
    assert waits == [1, 2, 4, 8]


@pytest.mark.parametrize("leads_already", [False, True])
def test_an_operators_transfer_lasts_for_a_while(leads_already):
    """The server that would take over is a third one, which knows nothing of the transfer."""
    cluster = Ranked(1, 1, 5)
    outcome(cluster, let_lead(cluster, "s2" if leads_already else "s1").transfer_leadership("s2"))
    assert leaders_during(cluster, REST_S - 0.5) == ["s2"]
    assert leaders_during(cluster, 1) == ["s2", "s3"]


def test_an_operator_is_told_if_a_transfer_will_not_last(monkeypatch):
    set_rest(monkeypatch, 600)
    cluster = Ranked(5, 1, 5)

    def notes(server_id):
        cluster.run(0.2)
        return outcome(cluster, Operations(cluster.elect(), read_server_id=str).transfer(server_id))["notes"]

    let_lead(cluster, "s1")
    assert notes("s3") == []
    assert notes("s2") == ["A server with a higher leader_priority (s1, s3) takes over again in 10 minutes."]
    fill_disk(cluster, "s1")
    [warning] = notes("s1")
    assert warning.startswith("Warning: s1 was not ready to lead")


def test_the_transfer_of_a_stop_does_not_last():
    cluster = Ranked(1, 1, 5)
    leader = let_lead(cluster, "s3")
    outcome(cluster, leader.succession.leave())
    cluster.crash("s3")
    cluster.start("s3")
    assert leads_within(cluster, "s3", 2 * STEADY_S)


@pytest.mark.full
@pytest.mark.parametrize("part", ["disk", "machine"])
def test_a_slow_leader_does_not_come_back_before_it_has_been_quick_for_a_while(part):
    cluster = Ranked(5, 1, 1)
    let_lead(cluster, "s1")
    repair = slow_down(cluster, "s1", part)
    keep_writing(cluster, "s2", pause_s=0.2)
    assert leaders_during(cluster, 5 + 2 * REST_S) == ["s1", "s2"]
    repair()
    assert leaders_during(cluster, REST_S - 2) == ["s2"]
    assert leaders_during(cluster, 5) == ["s2", "s1"]


@pytest.mark.parametrize("seed", seeds(2, 20))
def test_after_any_faults_the_highest_priority_leads_and_stays(seed):
    cluster, rng = Ranked(1, 3, 2, 0, 1, seed=seed), random.Random(seed)
    for _ in range(8):
        victim = rng.choice([leader_id(cluster), "s2", rng.choice(cluster.ids)])
        cluster.elect().propose(b"x").addErrback(lambda _: None)
        begin, end = rng.choice([(cluster.crash, cluster.start), (cluster.pause, cluster.resume)])
        begin(victim)
        cluster.run(rng.uniform(0, 1))
        end(victim)
        cluster.run(rng.uniform(0, 1.5 * STEADY_S))
    assert leads_within(cluster, "s2", REST_S + 2)
    assert leaders_during(cluster, 3 * STEADY_S) == ["s2"]


@pytest.mark.parametrize("seed", seeds(1, len(PROFILES)))
def test_priorities_keep_every_promise_of_the_simulation(seed, monkeypatch):
    monkeypatch.setattr(leadership, "STEADY_S", 0.2)
    settings = Cluster._node_settings

    def ranked(cluster, server):
        return attrs.evolve(settings(cluster, server), leader_priority=cluster.ids.index(server.server_id))

    def best_leads_and_stays(endings, stays=Endings._require_stable_leader):
        cluster = endings._cluster
        best = max(cluster.elect().raft.membership.voters, key=cluster.ids.index)
        assert leads_within(cluster, best, 2 * REST_S + 5)
        endings._require_agreement()
        stays(endings)

    monkeypatch.setattr(Cluster, "_node_settings", ranked)
    monkeypatch.setattr(Endings, "_require_stable_leader", best_leads_and_stays)
    assert run_seed(seed).leaders


# -- preferred servers


def prefer(cluster, *server_ids):
    for node in cluster.running():
        node.succession.preferred.insert(0, lambda: server_ids)


def test_preferred_servers_come_before_priority_and_before_an_operator():
    cluster = Ranked(5, 1, 2)
    outcome(cluster, let_lead(cluster, "s1").transfer_leadership("s1"))
    prefer(cluster, "s2")
    failures = keep_writing(cluster, "s1")
    assert leaders_during(cluster, 3 * STEADY_S) == ["s1", "s2"]
    assert failures == []


def test_priority_counts_among_the_preferred_servers():
    cluster = Ranked(5, 1, 2)
    prefer(cluster, "s2", "s3")
    let_lead(cluster, "s2")
    assert leaders_during(cluster, 3 * STEADY_S) == ["s2", "s3"]


@pytest.mark.parametrize(("preferred", "leaders"), [(("s1",), ["s1"]), (("s1", "s3"), ["s1", "s3"])])
def test_a_slow_leader_transfers_only_to_a_preferred_server(preferred, leaders):
    cluster = Ranked(1, 1, 1)
    let_lead(cluster, "s1")
    prefer(cluster, *preferred)
    slow_down(cluster, "s1", "machine")
    keep_writing(cluster, "s1")
    assert leaders_during(cluster, 6) == leaders


def test_a_preferred_server_that_cannot_lead_is_ignored():
    cluster = Ranked(1, 1, 2)
    let_lead(cluster, "s1")
    cluster.crash("s2")
    prefer(cluster, "s2")
    assert leaders_during(cluster, 3 * STEADY_S) == ["s1", "s3"]


@pytest.mark.parametrize("event", ["stop", "removal"])
@pytest.mark.parametrize(("preferred", "successor"), [(("s1", "s3"), "s3"), (("s1",), "s2")])
def test_a_leader_that_must_go_prefers_a_preferred_server_and_takes_any_other(event, preferred, successor):
    cluster = Ranked(1, 1, 1)
    leader = let_lead(cluster, "s1")
    prefer(cluster, *preferred)
    cluster.run(0.2)
    if event == "stop":
        leader.succession.leave()
    else:
        leader.change_membership(Change(removed=("s1",)))
    # Sooner than any election.
    assert leaders_during(cluster, 0.1) == ["s1", successor]
