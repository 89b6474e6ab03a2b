"""The cost of a batch and of a lone request in syncs, frames, flushes and calls. It is the same on any host."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from statistics import median

import pytest

from tests.support.client_bank import Bank
from tests.support.counting_calls import assert_within, counted, server_of
from txraft.core.messages import AppendEntries, AppendEntriesResponse
from txraft.formats import codec
from txraft.node import RaftNode
from txraft.node.loop import Loop
from txraft.node.requests.proposals import LARGE_BATCH
from txraft.testing.world.cluster import Cluster
from txraft.typed.state_machine import TypedStateMachine


def settled_cluster() -> Cluster:
    """A cluster whose leader has learned that its state machine is fast."""
    cluster = Cluster(seed=1)
    cluster.segment_bytes = 1 << 20  # So that no new segment is counted.
    cluster.start()
    leader = cluster.elect()
    leader.propose_many([b"warm up"] * 100)
    cluster.run(1)
    return cluster


def test_a_thousand_proposals_in_one_turn_cost_one_of_everything(monkeypatch):
    """1 encode, 1 sync per server, 2 frames out, 2 back, 2 notices of the commit, 1 apply at the leader."""
    cluster = settled_cluster()
    leader = cluster.leader()
    assert leader is not None
    me = leader.settings.server_id
    encoded: list[int] = []
    serialize = codec._serialize_run
    monkeypatch.setattr(codec, "_serialize_run", lambda run: encoded.append(run.first_index) or serialize(run))
    syncs = {server_id: server.disk.calls["fdatasync"] for server_id, server in cluster.servers.items()}
    writes = {server_id: server.disk.calls["pwrite"] for server_id, server in cluster.servers.items()}
    calls = cluster.servers[me].machine.calls
    cluster.network.frames.clear()
    results: list[int] = []
    for number in range(1000):
        leader.propose(b"%d" % number).addCallback(results.append)
    # Before the next heartbeat, which is a frame, too.
    assert cluster.run_until(lambda: len(results) == 1000, leader.settings.heartbeat_rate / 1000 / 2)
    cluster.run(0.01)
    assert len(encoded) == 1
    frames = cluster.network.frames
    assert sum(n for (sender, _, name), n in frames.items() if sender == me and name == "AppendEntries") == 4
    assert sum(n for (_, to, name), n in frames.items() if to == me and name == "AppendEntriesResponse") == 2
    assert sum(n for (_, _, name), n in frames.items() if name != "Report") == 6
    for server_id, server in cluster.servers.items():
        assert server.disk.calls["fdatasync"] - syncs[server_id] == 1
        assert server.disk.calls["pwrite"] - writes[server_id] <= 2, "the record, and zeros ahead of need"
    assert cluster.servers[me].machine.calls - calls == 1


def test_a_thousand_reads_in_one_turn_cost_one_confirmation_and_no_sync():
    cluster = settled_cluster()
    leader = cluster.leader()
    assert leader is not None
    syncs = sum(server.disk.calls["fdatasync"] for server in cluster.servers.values())
    cluster.network.frames.clear()
    results: list[int] = []
    for _ in range(1000):
        leader.read(b"").addCallback(results.append)
    assert cluster.run_until(lambda: len(results) == 1000, leader.settings.heartbeat_rate / 1000 / 2)
    assert sum(cluster.network.frames.values()) == 4
    assert sum(server.disk.calls["fdatasync"] for server in cluster.servers.values()) == syncs


def test_proposals_during_a_write_become_one_batch():
    """Group commit without a timer: proposals gather while a write is outstanding."""
    cluster = settled_cluster()
    leader = cluster.leader()
    assert leader is not None
    server = cluster.servers[leader.settings.server_id]
    server.disk_seconds = lambda: 0.02
    before = server.disk.calls["fdatasync"]
    results: list[int] = []
    for _ in range(20):
        leader.propose(b"x").addCallback(results.append)
        cluster.run(0.001)
    assert cluster.run_until(lambda: len(results) == 20, 1)
    assert server.disk.calls["fdatasync"] - before == 2


def test_an_idle_cluster_writes_nothing():
    cluster = settled_cluster()

    def writes() -> int:
        return sum(server.disk.calls["pwrite"] + server.disk.calls["fsync"] for server in cluster.servers.values())

    before = writes()
    cluster.run(10)
    assert writes() == before


# -- a lone request

REQUESTS = 20


def quiet_cluster() -> tuple[Cluster, list[RaftNode]]:
    """Return a cluster with quick disks and rare ticks, and its nodes, the leader first."""
    cluster = Cluster(seed=1, heartbeat_rate=8000, min_election_timeout=15_000, max_election_timeout=30_000)
    cluster.segment_bytes = 1 << 20
    for server in cluster.servers.values():
        server.disk_seconds = lambda: 0.0002
    cluster.start()
    assert cluster.run_until(lambda: cluster.leader() is not None, 100)
    cluster.run(10)
    return cluster, sorted(cluster.running(), key=lambda node: node is not cluster.leader())


def one_by_one(cluster: Cluster, request: Callable[[], object], count: int) -> None:
    for _ in range(count):
        request()
        cluster.run(0.01)


@pytest.mark.gate
@pytest.mark.parametrize(
    ("method", "asked", "budgets"),
    [("propose", 0, [2, 2, 2]), ("propose", 1, [2, 3, 2]), ("read", 0, [2, 0, 1]), ("read", 1, [2, 2, 1])],
)
def test_a_lone_request_stays_within_its_flushes(method, asked, budgets, monkeypatch):
    """The budgets are for the leader and both followers. A tick adds a flush now and then."""
    flushes: Counter[Loop] = Counter()
    flush = Loop.flush

    def noted(loop, *args, **kwargs):
        flushes[loop] += 1
        flush(loop, *args, **kwargs)

    monkeypatch.setattr(Loop, "flush", noted)
    cluster, nodes = quiet_cluster()
    results: list[object] = []

    def request() -> None:
        getattr(nodes[asked], method)(b"").addCallback(results.append)

    one_by_one(cluster, request, 2)
    flushes.clear()
    one_by_one(cluster, request, REQUESTS)
    found = [flushes[node._main_loop] / REQUESTS for node in nodes]
    if (method, asked) == ("read", 0):
        found[1:] = sorted(found[1:])  # Either follower may be the quicker one.
    assert len(results) == 2 + REQUESTS
    assert all(each <= most + 0.2 for each, most in zip(found, budgets, strict=True)), found
    assert found[0] > 1, "nothing was counted"


def calls_of_a_request(method: str, asked: int) -> list[float]:
    """Return the calls in `node` and `core` of the leader and both followers. The median leaves ticks out."""
    cluster, nodes = quiet_cluster()
    rows = []
    for _ in range(REQUESTS + 1):
        with counted(server_of) as calls:
            one_by_one(cluster, lambda: getattr(nodes[asked], method)(b""), 1)
        rows.append([calls[node._server] for node in nodes])
    return [*map(median, zip(*rows, strict=True))]


def calls_of_a_tick(may_sleep: bool = True) -> list[float]:
    """Return the same for a tick of an idle cluster, on average and with the heartbeats."""
    cluster = settled_cluster()
    nodes = sorted(cluster.running(), key=lambda node: node is not cluster.leader())
    for node in () if may_sleep else nodes:
        node._main_loop.wake()
        node._main_loop.ticker._stable_ticks = -160
    with counted(server_of) as calls:
        cluster.run(160 * nodes[0].settings.tick_s)
    return [calls[node._server] / 160 for node in nodes]


@pytest.mark.gate
@pytest.mark.parametrize(
    ("method", "asked", "budgets"),
    [
        ("propose", 0, [150, 101, 101]),
        ("propose", 1, [165, 153, 101]),
        ("read", 0, [67, 0, 32]),
        ("read", 1, [60, 57, 32]),
    ],
)
def test_a_lone_request_stays_within_its_calls(method, asked, budgets):
    found = calls_of_a_request(method, asked)
    if (method, asked) == ("read", 0):
        found[1:] = sorted(found[1:])  # Either follower may be the quicker one.
    assert_within(found, budgets)


@pytest.mark.gate
def test_a_tick_stays_within_its_calls():
    """A server has 100 ticks a second, so a single request of 1 ms pays for a tenth of one."""
    assert_within(calls_of_a_tick(may_sleep=False), [83, 42, 42])


def test_a_tick_of_a_sleeping_server_stays_within_its_calls():
    assert_within(calls_of_a_tick(), [23, 13, 13])


@pytest.mark.gate
@pytest.mark.parametrize("settings", [{}, {"machine": lambda: TypedStateMachine(Bank)}], ids=["plugin", "typed"])
def test_an_idle_node_has_one_timer_for_each_heartbeat(settings):
    cluster = Cluster(seed=1, **settings)
    cluster.start()
    cluster.elect()
    cluster.run(5)
    with counted(lambda frame: frame.f_code.co_qualname) as calls:
        cluster.run(24 * 0.08)
    assert calls["Loop._tick"] + calls["LocalServer._armed_flush"] == pytest.approx(3 * 24, abs=2)
    assert calls["Loop._tick_components"] == pytest.approx(3 * 8, abs=2)


def test_followers_that_are_equally_far_get_the_same_message(monkeypatch):
    """So the transport encodes it once."""
    cluster, (leader, _, _) = quiet_cluster()
    send, sent = leader._transport.send, []
    monkeypatch.setattr(leader._transport, "send", lambda to, message: (sent.append(message), send(to, message)))
    one_by_one(cluster, lambda: leader.propose(b""), 1)
    first, second, *notices = sent
    assert isinstance(first, AppendEntries) and first is second and notices[0] is notices[1]


def test_a_forwarded_write_costs_eight_frames():
    """Propose and Proposed, and for each follower the entries, its answer and the notice of the commit."""
    cluster, nodes = quiet_cluster()
    one_by_one(cluster, lambda: nodes[1].propose(b""), 1)
    cluster.network.frames.clear()
    one_by_one(cluster, lambda: nodes[1].propose(b""), 1)
    assert sum(cluster.network.frames.values()) == 8


def test_a_follower_acknowledges_entries_before_it_applies_earlier_ones(monkeypatch):
    cluster, (leader, follower, _) = quiet_cluster()
    # Without the notice, the next entries bring the commit index.
    monkeypatch.setattr(leader.leadership(), "_owes_commit", lambda progress: False)
    one_by_one(cluster, lambda: leader.propose(b"first"), 1)
    applied_index, send, seen = follower.raft.applied_index, follower._transport.send, []

    def note(receiver, message):
        if isinstance(message, AppendEntriesResponse):
            seen.append((message.match_index, follower.raft.applied_index))
        send(receiver, message)

    monkeypatch.setattr(follower._transport, "send", note)
    one_by_one(cluster, lambda: leader.propose(b"second"), 1)
    assert (seen, follower.raft.applied_index) == ([(applied_index + 2, applied_index)], applied_index + 1)


@pytest.mark.parametrize("asked", [1, 2])
def test_a_read_at_a_follower_after_a_write_waits_for_no_heartbeat(asked):
    cluster, nodes = quiet_cluster()
    results: list[object] = []
    one_by_one(cluster, lambda: nodes[0].read(b""), 1)
    one_by_one(cluster, lambda: nodes[0].propose(b""), 1)
    one_by_one(cluster, lambda: nodes[asked].read(b"").addCallback(results.append), 1)
    assert len(results) == 1


# -- the end of a leader's write flushes only if something waits for it


def with_a_slow_leader() -> tuple[Cluster, list[RaftNode]]:
    cluster, nodes = quiet_cluster()
    # The leader measures its speed with the first write, and flushes at every event meanwhile.
    one_by_one(cluster, lambda: nodes[0].propose(b""), 2)
    assert not nodes[0].succession.has_work
    cluster.servers[nodes[0].settings.server_id].disk_seconds = lambda: 0.02
    return cluster, nodes


def test_a_leader_whose_disk_is_the_slowest_answers_at_the_end_of_its_write():
    cluster, (leader, _, _) = with_a_slow_leader()
    results: list[object] = []
    one_by_one(cluster, lambda: leader.propose(b"").addCallback(results.append), 1)
    assert leader.raft.commit_index > leader.raft.log.durable_index and not results
    cluster.run(0.02)
    assert results


@pytest.mark.parametrize("count", [1, LARGE_BATCH], ids=["gathered", "appended"])
def test_a_leader_begins_its_next_write_without_an_answer_or_a_tick(count):
    cluster, (leader, *followers) = with_a_slow_leader()
    for follower in followers:
        cluster.pause(follower.settings.server_id)
    before = leader.raft.log.last_index
    one_by_one(cluster, lambda: leader.propose(b""), 1)
    one_by_one(cluster, lambda: leader.propose_many([b""] * count), 1)
    cluster.run(0.04)
    assert leader.raft.log.durable_index == before + 1 + count
