"""The faults of the simulation, and the checks that need them."""

from __future__ import annotations

import itertools
import random
from collections import Counter
from collections.abc import Sequence
from contextlib import nullcontext
from types import SimpleNamespace

import pytest
from twisted.internet.defer import Deferred, succeed

from txraft.core.change import Change
from txraft.core.errors import InvariantBroken
from txraft.core.messages import RequestVoteResponse
from txraft.formats.codec import decode_message, encode_message
from txraft.testing.checks.open_requests import OpenRequests
from txraft.testing.faults.kinds import Faults
from txraft.testing.faults.schedule import Action
from txraft.testing.workloads.registers import RegisterClients
from txraft.testing.world.cluster import Cluster
from txraft.testing.world.disk import FakeDisk


def running_cluster() -> tuple[Cluster, Faults, str]:
    """Return a running cluster, its faults, and the leader's id."""
    cluster = Cluster(seed=1)
    cluster.start()
    leader_id = cluster.elect().settings.server_id
    return cluster, Faults(cluster, random.Random(1)), leader_id


def test_a_replay_repeats_all_kinds_of_messages_equally():
    """Nearly all messages are heartbeats, so an even choice among messages would rarely repeat an old vote."""
    cluster, _, _ = running_cluster()
    cluster.run(20)
    delivered: Counter[str] = Counter()

    def count(line: bytes) -> None:
        delivered[type(decode_message(line.split(b" ", 1)[1])).__name__] += 1

    cluster.network.trace = count
    cluster.network.replay(600)
    # What is replayed comes at once, its answers later.
    cluster.run(0)
    assert len(delivered) == 7
    assert min(delivered.values()) > 60
    assert delivered.total() == 600


def test_messages_of_a_dead_process_arrive_until_the_next_one_connects():
    cluster, _, leader_id = running_cluster()
    follower = cluster.servers[next(server_id for server_id in cluster.ids if server_id != leader_id)]
    leader, dead = cluster.servers[leader_id].transport, follower.transport
    cluster.crash(follower.server_id)
    cluster.run(1)
    assert dead.shakes_hands_with(leader)
    cluster.start(follower.server_id)
    cluster.run(1)
    assert follower.transport.shakes_hands_with(leader)
    assert not dead.shakes_hands_with(leader)


@pytest.mark.parametrize("starts_again", [False, True])
def test_a_paused_process_drops_what_arrived_before_the_senders_next_process_connected(starts_again):
    cluster, _, leader_id = running_cluster()
    follower = cluster.servers[next(server_id for server_id in cluster.ids if server_id != leader_id)]
    leader = cluster.servers[leader_id].transport
    cluster.pause(leader_id)
    leader.arrive(follower.transport, encode_message(RequestVoteResponse(term=1000, granted=False)))
    cluster.crash(follower.server_id)
    if starts_again:
        cluster.start(follower.server_id)
    cluster.run(0.1)
    cluster.resume(leader_id)
    with nullcontext() if starts_again else pytest.raises(InvariantBroken, match="a term without a candidate"):
        cluster.run(0)


@pytest.mark.parametrize("how", ["pause", "stall", "cut"])
def test_the_others_elect_a_leader_when_the_old_one_is_stranded(how):
    """D14, T02"""
    cluster, faults, leader_id = running_cluster()
    term = cluster.node(leader_id).raft.term
    cluster.node(leader_id).propose(b"x").addErrback(lambda failure: None)
    faults.carry_out(Action(0, "strand", (how,)))
    assert faults.counts[f"strand {how}"] == 1
    assert cluster.is_paused(leader_id) is (how == "pause")
    others = [server_id for server_id in cluster.ids if server_id != leader_id]
    assert all(cluster.network.is_cut(leader_id, other) for other in others) is (how == "cut")
    cluster.servers[leader_id].disk_seconds = lambda: 10.0 if how != "pause" else 0.001
    assert cluster.run_until(lambda: any(cluster.node(other).raft.role.name == "leader" for other in others), 5)
    assert cluster.leader().raft.term > term


def test_strand_does_nothing_without_a_leader():
    cluster, faults, leader_id = running_cluster()
    for server_id in cluster.ids:
        cluster.crash(server_id)
    faults.carry_out(Action(0, "strand", ("cut",)))
    assert not faults.counts
    assert not cluster.network.is_cut(leader_id, cluster.ids[0])


def test_a_role_in_a_schedule_is_resolved_when_the_action_runs():
    cluster, faults, leader_id = running_cluster()
    faults.carry_out(Action(0, "pause", ("follower",)))
    assert not cluster.is_paused(leader_id)
    assert sum(map(cluster.is_paused, cluster.ids)) == 1
    faults.carry_out(Action(0, "pause", ("leader",)))
    assert cluster.is_paused(leader_id)


@pytest.mark.parametrize(
    ("direction", "out", "back"), [("out", True, False), ("in", False, True), ("both", True, True)]
)
def test_a_blip_ends_by_itself_and_mends_only_what_it_cut(direction, out, back):
    cluster, faults, _ = running_cluster()
    faults.carry_out(Action(0, "cut", ("s1", "s2")))
    faults.carry_out(Action(0, "blip", ("s1", direction, "100")))
    assert (cluster.network.is_cut("s1", "s3"), cluster.network.is_cut("s3", "s1")) == (out, back)
    cluster.run(0.2)
    assert cluster.network.is_cut("s1", "s2")
    assert not cluster.network.is_cut("s1", "s3")
    assert not cluster.network.is_cut("s3", "s1")


def test_a_bounced_server_comes_back_and_a_hiccup_ends():
    cluster, faults, _ = running_cluster()
    faults.carry_out(Action(0, "bounce", ("s1", "all", "100")))
    faults.carry_out(Action(0, "hiccup", ("s2", "100")))
    assert cluster.servers["s1"].node is None
    assert cluster.is_paused("s2")
    cluster.run(0.2)
    assert cluster.node("s1").raft is not None
    assert not cluster.is_paused("s2")


def test_faults_stay_once_the_ending_has_begun():
    cluster, faults, _ = running_cluster()
    faults.carry_out(Action(0, "bounce", ("s1", "all", "100")))
    faults.carry_out(Action(0, "hiccup", ("s2", "100")))
    faults.carry_out(Action(0, "blip", ("s3", "both", "100")))
    faults.end()
    cluster.run(0.2)
    assert cluster.servers["s1"].node is None
    assert cluster.is_paused("s2")
    assert cluster.network.is_cut("s3", "s1")


@pytest.mark.gate
def test_a_server_halts_within_a_write_and_starts_again():
    """D02, D08, D21"""
    cluster, faults, leader_id = running_cluster()
    old = cluster.node(leader_id)
    faults.carry_out(Action(0, "halt", (leader_id, "none", "2")))
    old.propose(b"x").addErrback(lambda failure: None)
    cluster.run(0.1)
    assert faults.counts["halt"] == 1
    assert cluster.node(leader_id) is not old
    assert cluster.elect() is not None


def test_an_ambush_cuts_off_the_next_leader_and_no_other():
    """R01: nobody else has this leader's entries yet."""
    cluster, faults, leader_id = running_cluster()
    faults.carry_out(Action(0, "ambush", ("new-leader", "cut", "400", "1")))
    assert not any(cluster.network.is_cut(leader_id, other) for other in cluster.ids)
    cluster.crash(leader_id)
    terms = cluster.leader_count
    assert cluster.run_until(lambda: cluster.leader_count > terms)
    ambushed = cluster.leader().settings.server_id
    assert all(cluster.network.is_cut(ambushed, other) for other in cluster.ids if other != ambushed)
    assert cluster.leader().raft.commit_index < cluster.leader().raft.log.last_index
    cluster.run(0.5)
    assert cluster.elect() is not None


def test_an_ambush_cuts_off_a_leader_with_a_new_membership():
    """M07: the leader may have removed itself, and be the only server that can win an election."""
    cluster, faults, leader_id = running_cluster()
    other = next(server_id for server_id in cluster.ids if server_id != leader_id)
    cluster.run(1)
    faults.carry_out(Action(0, "ambush", ("new-membership", "cut", "50", "1")))
    cluster.node(leader_id).change_membership(Change(removed=(other,))).addErrback(lambda failure: None)
    assert cluster.run_until(lambda: faults.counts["ambush cut"], 1)
    assert cluster.node(leader_id).raft.membership.outgoing
    cluster.run(0.01)
    assert not any(cluster.node(at).raft.membership.outgoing for at in cluster.ids if at != leader_id)
    assert cluster.run_until(
        lambda: cluster.node(leader_id).raft.membership.voters == tuple(ids_without(cluster, other)), 5
    )


def ids_without(cluster: Cluster, server_id: str) -> list[str]:
    return [other for other in cluster.ids if other != server_id]


def test_a_usurped_leader_still_writes_entries_that_others_replace():
    """R14"""
    cluster, faults, leader_id = running_cluster()
    faults.carry_out(Action(0, "usurp", ("400",)))
    cluster.servers[leader_id].disk_seconds = lambda: 2.0
    cluster.node(leader_id).propose(b"x").addErrback(lambda failure: None)
    assert cluster.run_until(lambda: cluster.leader().settings.server_id != leader_id, 2)
    log = cluster.node(leader_id).raft.log
    assert cluster.run_until(lambda: log.last_term == cluster.leader().raft.term, 0.2)
    assert b"x" not in [log.command(index) for index in range(1, log.last_index + 1)]
    assert log.durable_index < log.last_index
    cluster.run(0.5)
    assert not cluster.network.is_cut(leader_id, "s1" if leader_id != "s1" else "s2")


def test_an_oversleeping_server_stays_disconnected_after_the_pause():
    """T02, C01"""
    cluster, faults, leader_id = running_cluster()
    faults.carry_out(Action(0, "oversleep", (leader_id, "1000")))
    assert cluster.is_paused(leader_id)
    assert cluster.run_until(lambda: cluster.leader().settings.server_id != leader_id, 1)
    cluster.run(1.1)
    assert not cluster.is_paused(leader_id)
    assert cluster.network.is_cut("s1", "s2" if leader_id == "s1" else leader_id)
    cluster.run(1.5)
    assert cluster.node(leader_id).raft.role.name == "follower"


@pytest.mark.gate
@pytest.mark.parametrize("how", ["mute", "sleep", "stall", "kill"])
def test_an_ambush_hits_the_next_server_that_takes_the_role(how):
    cluster, faults, leader_id = running_cluster()
    faults.carry_out(Action(0, "ambush", ("new-pre-candidate", how, "20", "1")))
    cluster.crash(leader_id)
    cluster.run(5)
    assert faults.counts[f"ambush {how}"] == 1
    cluster.elect()


def test_a_pre_candidate_is_crowned():
    cluster, faults, leader_id = running_cluster()
    heir = next(server_id for server_id in cluster.ids if server_id != leader_id)
    faults.carry_out(Action(0, "ambush", ("new-pre-candidate", "crown", "20", "1")))
    cluster.network.cut(leader_id, heir)
    # A pre-candidate ignores TimeoutNow. This entry makes it a follower first.
    cluster.node(leader_id).propose(b"x")
    assert cluster.run_until(lambda: faults.counts["ambush crown"], 5)
    assert cluster.run_until(lambda: cluster.node(heir).raft.role.name == "leader", 1)


def test_an_unknown_ambush_is_an_error():
    cluster, faults, leader_id = running_cluster()
    faults.carry_out(Action(0, "ambush", ("new-leader", "surprise", "20", "1")))
    cluster.crash(leader_id)
    with pytest.raises(ValueError, match="unknown ambush in a schedule: surprise"):
        cluster.run(5)


def test_a_server_that_keeps_running_after_a_disk_failure_is_found():
    """T06, D01"""
    cluster, faults, leader_id = running_cluster()
    cluster.servers[leader_id].disk.fail("fdatasync")
    cluster.node(leader_id).propose(b"x").addErrback(lambda failure: None)
    cluster.run(0.1)
    cluster.node(leader_id)._server.failure = None
    with pytest.raises(InvariantBroken, match="kept running after its disk had failed"):
        faults.restart_failed()


def test_an_entry_that_wrongly_counts_as_durable_is_found():
    """R14: the server itself can't notice this."""
    cluster, _, leader_id = running_cluster()
    log = cluster.node(leader_id).raft.log
    cluster.servers[leader_id].disk_seconds = lambda: 1.0
    cluster.node(leader_id).propose(b"x").addErrback(lambda failure: None)
    cluster.run(0.1)
    assert log.durable_index < log.written_index
    log.durable_index = log.written_index
    with pytest.raises(InvariantBroken, match="an entry counts as durable but is not on disk"):
        cluster.run(1)


def test_a_request_pending_at_a_follower_is_found():
    """C12"""
    cluster, _, leader_id = running_cluster()
    requests = OpenRequests(cluster)
    requests.add(cluster.node(leader_id), ("read", "k1"))
    for _ in range(100):
        cluster.run(0.02)
        requests.check()
    follower_id = next(server_id for server_id in cluster.ids if server_id != leader_id)
    number = requests.add(cluster.node(follower_id), ("read", "k2"))
    with pytest.raises(InvariantBroken, match=f"still pending after its leadership had ended.*{follower_id}.*k2"):
        for _ in range(100):
            cluster.run(0.02)
            requests.check()
    requests.answered(number)
    requests.check()
    with pytest.raises(InvariantBroken, match="never"):
        requests.require_none("never")
    cluster.crash(leader_id)
    requests.require_none("what a dead process was asked is never answered")


def test_a_slow_command_excuses_a_pending_request_only_for_three_times_its_duration():
    cluster, _, leader_id = running_cluster()
    follower = cluster.node(next(server_id for server_id in cluster.ids if server_id != leader_id))
    requests = OpenRequests(cluster)
    requests.add(follower, ("read", "k1"))
    for server_id in {*cluster.ids} - {follower.settings.server_id}:
        cluster.pause(server_id)
    cluster.servers[follower.settings.server_id].longest_busy_s = 0.6
    for _ in range(75):
        cluster.run(0.02)
        requests.check()
    with pytest.raises(InvariantBroken, match="still pending"):
        for _ in range(50):
            cluster.run(0.02)
            requests.check()


class _Confused:
    """A machine that returns the number of the previous command."""

    def propose(self, command: bytes, forward: bool = True) -> Deferred:
        return succeed((True, 1))


def test_a_result_of_another_command_is_found():
    """C09"""
    clients = RegisterClients(lambda: 0)
    machine = clients.machine("s1")
    machine.apply(1, [b"write k1 1", b"write k1 2"], 0)
    clients.request(_Confused(), "write", "k1")
    assert clients.check_history()
    clients.request(_Confused(), "write", "k1")
    with pytest.raises(InvariantBroken, match="the result of another command"):
        clients.check_history()


def concurrent_writes_and_a_read(applied: Sequence[int], value_read: bytes) -> RegisterClients:
    """Return clients that have written 1 to 30 at once, and then read. Only the writes in `applied` get an answer."""
    pending: list[Deferred] = [Deferred() for _ in range(30)]
    unsent = iter(pending)
    node = SimpleNamespace(propose=lambda *_, **__: next(unsent), read=lambda *_, **__: succeed((value_read, 30)))
    clients = RegisterClients(lambda: 0)
    for _ in pending:
        clients.request(node, "write", "k1")
    results = clients.machine("s1").apply(1, [b"write k1 %d" % value for value in applied], 0)
    for value, result in zip(applied, results, strict=True):
        pending[value - 1].callback(result)
    clients.request(node, "read", "k1")
    return clients


def test_a_history_with_many_concurrent_writes_is_decided():
    """A search through all orders would give up, because the first write took effect last."""
    assert concurrent_writes_and_a_read(range(28, 0, -1), b"1").check_history()


def test_an_order_that_is_not_the_logs_also_explains_a_history():
    assert concurrent_writes_and_a_read([1, 2], b"1").check_history()


def test_a_read_of_a_value_that_no_client_wrote_is_found():
    with pytest.raises(InvariantBroken, match="not linearizable"):
        concurrent_writes_and_a_read([1, 2], b"99").check_history()


def test_a_stale_read_is_found():
    clients = RegisterClients(itertools.count().__next__)
    machine, indexes = clients.machine("s1"), itertools.count(1)
    node = SimpleNamespace(
        propose=lambda command, **_: succeed(machine.apply(next(indexes), [command], 0)[0]),
        read=lambda *_, **__: succeed((b"1", 2)),
    )
    clients.request(node, "write", "k1")
    clients.request(node, "write", "k1")
    clients.request(node, "read", "k1")
    with pytest.raises(InvariantBroken, match="not linearizable"):
        clients.check_history()


@pytest.mark.gate
@pytest.mark.parametrize("number", range(1, 40))
def test_a_server_that_crashes_during_its_start_starts_the_next_time(number):
    """D21: this holds for the first start and for later ones."""
    cluster = Cluster(seed=number)
    faults = Faults(cluster, random.Random(number))
    for server_id in cluster.ids:
        faults.stumble(server_id, "some", number)
    cluster.elect()
    for server_id in cluster.ids:
        faults.carry_out(Action(0, "stumble", (server_id, "some", str(number))))
    cluster.elect()
    assert faults.counts["halt in a start"] >= (3 if number < 25 else 0)


def test_a_server_without_room_to_start_stays_stopped():
    cluster, faults, leader_id = running_cluster()
    server = cluster.servers[leader_id]
    cluster.crash(leader_id)
    own_disk, server.disk = server.disk, FakeDisk(random.Random(1))
    faults.carry_out(Action(0, "fill-disk", (leader_id, "2000")))
    faults.carry_out(Action(0, "start", (leader_id,)))
    assert server.node is None
    assert faults.counts["no start on a full disk"] == 1
    server.disk = own_disk
    faults.carry_out(Action(0, "start", (leader_id,)))
    assert server.node is not None


def test_a_server_on_a_full_disk_continues_when_there_is_room():
    """D09"""
    cluster, faults, leader_id = running_cluster()
    faults.carry_out(Action(0, "fill-disk", (leader_id, "2000")))
    for _ in range(40):
        for node in cluster.running():
            node.propose(b"x" * 200).addErrback(lambda failure: None)
        cluster.run(0.02)
    faults.carry_out(Action(0, "crash", (leader_id, "some")))
    faults.carry_out(Action(0, "start", (leader_id,)))
    assert faults.counts["start on a full disk"] == 1
    cluster.run(2)
    last_index = cluster.elect().raft.log.last_index
    assert cluster.run_until(lambda: cluster.node(leader_id).raft.applied_index >= last_index, 5)
