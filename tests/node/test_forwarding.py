"""Any server answers: followers pass commands on to the leader, and ask it how far they must be for a read."""

from __future__ import annotations

from functools import partial
from math import inf
from typing import Any, get_args

import pytest
from twisted.internet.defer import Deferred

from txraft.core.change import Change
from txraft.core.log import EntryKind
from txraft.core.messages import Message, PreVote, Propose, Proposed, ProposeOutcome, ReadIndexResponse
from txraft.errors import NotLeader, OutcomeUnknown
from txraft.node import RaftNode
from txraft.node.requests.forwarding import WINDOW, Inbox, Outbox
from txraft.node.requests.proposals import Batch
from txraft.testing.world.cluster import Cluster

RUNS = [(EntryKind.COMMAND, [b"x"])]
RAFT_MESSAGES = {message.__name__ for message in get_args(Message)}


def outcome(deferred: Deferred[Any]) -> list[Any]:
    fired: list[Any] = []
    deferred.addCallbacks(fired.append, lambda failure: fired.append(failure.value))
    return fired


def led() -> tuple[Cluster, RaftNode, RaftNode]:
    """A cluster, its leader and a follower."""
    cluster = Cluster(seed=1)
    cluster.start()
    leader = cluster.elect()
    cluster.run(0.5)
    return cluster, leader, next(node for node in cluster.running() if node is not leader)


def outbox(*deadlines: float) -> Outbox:
    box = Outbox(lambda: 7, retry_s=0.1, max_bytes=1)
    for deadline in deadlines:
        batch = Batch(deadline)
        batch.add(EntryKind.COMMAND, [b"x"], (), 9)
        box.add([batch])
    return box


def test_a_follower_answers_writes_and_reads_before_the_next_heartbeat():
    cluster, _, follower = led()
    written = outcome(follower.propose_many([b"a", b"b"]))
    assert cluster.run_until(lambda: bool(written), follower.settings.heartbeat_rate / 4000)
    read = outcome(follower.read(b""))
    assert cluster.run_until(lambda: bool(read), follower.settings.heartbeat_rate / 4000)
    assert (written, read) == ([[1, 2]], [2])


def test_a_follower_waits_for_the_next_leader():
    cluster, leader, follower = led()
    cluster.crash(leader.settings.server_id)
    assert cluster.run_until(lambda: follower.raft is not None and follower.raft.leader_id is None, 3)
    written, read = outcome(follower.propose(b"a")), outcome(follower.read(b""))
    assert cluster.run_until(lambda: bool(written and read), 3)
    assert written == [1]
    assert read[0] in (0, 1)


def test_the_next_leader_gets_commands_that_a_dead_one_has_not_appended():
    cluster, leader, follower = led()
    written = outcome(follower.propose(b"a"))
    assert cluster.run_until(lambda: follower._forwarder.outbox.awaits_answers, 1)
    cluster.crash(leader.settings.server_id)
    assert cluster.run_until(lambda: bool(written), 3)
    assert written == [1]


def test_a_command_that_a_dead_leader_has_appended_is_not_sent_again():
    """C11"""
    cluster, leader, follower = led()
    written = outcome(follower.propose(b"a"))
    cluster.network.cut(leader.settings.server_id, follower.settings.server_id)
    servers = cluster.servers
    assert cluster.run_until(lambda: servers[leader.settings.server_id].machine.commands == [b"a"], 1)
    cluster.crash(leader.settings.server_id)
    # So the follower knows the next leader for some ticks before it applies the command.
    servers[follower.settings.server_id].disk_seconds = lambda: 0.05
    assert cluster.run_until(lambda: bool(written), 5)
    assert isinstance(written[0], OutcomeUnknown)
    cluster.run(1)
    assert [server.machine.commands for server in servers.values()] == [[b"a"]] * 3


def test_a_follower_that_is_late_does_not_call_a_committed_command_uncommitted():
    cluster, leader, follower = led()
    late = cluster.servers[follower.settings.server_id]
    late.disk_seconds = lambda: 60
    written = outcome(follower.propose(b"a"))
    assert cluster.run_until(lambda: bool(written), 30)
    assert (cluster.servers[leader.settings.server_id].machine.commands, late.machine.commands) == ([b"a"], [])
    assert isinstance(written[0], OutcomeUnknown)
    assert "this server has not applied it in time" in str(written[0])


def test_without_a_leader_requests_fail_after_the_timeout():
    cluster = Cluster(seed=1, forward_timeout=500)
    cluster.start("s1")
    fired = [outcome(cluster.node("s1").propose(b"x")), outcome(cluster.node("s1").read(b""))]
    cluster.run(0.4)
    assert fired == [[], []]
    cluster.run(0.2)
    assert [type(error) for [error] in fired] == [NotLeader, NotLeader]


def test_a_server_outside_of_any_cluster_refuses_requests_at_once():
    cluster = Cluster(seed=1, size=1, passive=1)
    cluster.start("s1", "s2")
    cluster.elect()
    fired = [outcome(cluster.node("s2").propose(b"x")), outcome(cluster.node("s2").read(b""))]
    for [error] in fired:
        assert type(error) is NotLeader
        assert "not a member of a cluster; run `raftctl add` on a member" in str(error)


@pytest.mark.gate
def test_a_removed_server_refuses_requests_at_once():
    """Those that clients send while it is being removed are answered or refused soon."""
    cluster, leader, follower = led()
    outcome(leader.change_membership(Change(removed=(follower.settings.server_id,))))
    for _ in range(200):
        fired = [outcome(follower.propose(b"x")), outcome(follower.read(b""))]
        assert cluster.run_until(lambda fired=fired: all(fired), 0.5)
        cluster.run(0.02)
    fired = [outcome(follower.propose(b"x")), outcome(follower.read(b""))]
    assert [error.leader_id for [error] in fired] == [leader.settings.server_id] * 2
    assert all(f"was removed from the cluster; the leader is {error.leader_id}" in str(error) for [error] in fired)


def test_a_removed_server_that_knows_no_leader_says_that_it_was_removed():
    cluster, leader, follower = led()
    removed = follower.settings.server_id
    outcome(leader.change_membership(Change(removed=(removed,))))
    cluster.run(1)
    for server_id in cluster.ids:
        cluster.crash(server_id)
    cluster.start(removed)
    for _ in range(2):
        fired = [outcome(cluster.node(removed).propose(b"x")), outcome(cluster.node(removed).read(b""))]
        cluster.run(6)
        for [error] in fired:
            assert (type(error), error.leader_id) == (NotLeader, None)
            assert str(error) == "not the leader, because this server was removed from the cluster; ask a member"


@pytest.mark.gate
@pytest.mark.parametrize("is_wiped", [False, True], ids=["never a member", "a member with its last disk"])
def test_a_new_server_that_loses_its_leader_while_it_catches_up_does_not_say_that_it_was_removed(is_wiped):
    cluster = Cluster(seed=1, passive=1)
    cluster.start()
    leader = cluster.elect()
    if is_wiped:
        for change in (Change(learners=("s4",)), Change(removed=("s4",))):
            outcome(leader.change_membership(change))
            cluster.run(3)
        cluster.crash("s4")
        cluster.wipe("s4")
        cluster.start("s4")
    last_change = leader.raft.memberships.current_index
    for _ in range(60):
        leader.propose(b"x" * 100_000)
        cluster.run(0.02)
    outcome(leader.change_membership(Change(learners=("s4",))))
    new = cluster.node("s4")
    assert cluster.run_until(lambda: new.raft.log.last_index >= max(last_change, 1))
    for server_id in cluster.founders:
        cluster.crash(server_id)
    cluster.run(3)
    assert "s4" not in new.raft.membership.members
    fired = outcome(new.read(b""))
    assert cluster.run_until(lambda: bool(fired))
    assert type(fired[0]) is NotLeader and "removed" not in str(fired[0])
    assert "unless this server is new" in " ".join(new.status().waiting_for)


def test_a_follower_redirects_if_its_transport_carries_no_requests():
    cluster, leader, follower = led()
    leader_id, follower_id = leader.settings.server_id, follower.settings.server_id
    cluster.servers[follower_id].transport.takes_requests = lambda server_id: False
    cluster.network.frames.clear()
    fired = [outcome(follower.propose(b"x")), outcome(follower.read(b""))]
    cluster.run(0.1)
    assert [error.leader_id for [error] in fired] == [leader_id] * 2
    assert {name for sender, _, name in cluster.network.frames if sender == follower_id} <= RAFT_MESSAGES


def test_a_removed_server_cannot_write():
    """The leader answers a removed server that asks for votes, but takes no commands from it."""
    cluster, leader, _ = led()
    last_index = leader.raft.log.last_index
    cluster.servers[leader.settings.server_id].transport.receive("s9", PreVote(99, 0, 0, 0))
    assert "s9" in leader.leadership().progress
    cluster.servers[leader.settings.server_id].transport.receive("s9", Propose(leader.raft.term, 7, 1, RUNS))
    cluster.run(0.5)
    assert leader.raft.log.last_index == last_index


def test_a_repeated_message_is_accepted_once_and_answered_again():
    inbox, message, answer = Inbox(3), Propose(3, 7, 1, RUNS), Proposed(3, 7, 1, first_index=5)
    assert inbox.accept("s2", message)
    inbox.answer("s2", answer)
    assert not inbox.accept("s2", message)
    assert inbox.answers("s2", message) == [answer]


def test_after_a_refusal_the_leader_takes_no_later_message_of_the_stream():
    """The sender sends the later commands again, in a new stream."""
    inbox, refusal = Inbox(3), Proposed(3, 7, 1, ProposeOutcome.NOT_LEADING)
    assert inbox.accept("s2", Propose(3, 7, 1, RUNS))
    inbox.answer("s2", refusal)
    assert not inbox.accept("s2", Propose(3, 7, 2, RUNS))
    assert inbox.accept("s2", Propose(3, 8, 1, RUNS))


def test_a_message_after_a_lost_one_is_not_accepted():
    inbox = Inbox(3)
    assert not inbox.accept("s2", Propose(3, 7, 2, RUNS))
    [answer] = inbox.answers("s2", Propose(3, 7, 1))
    assert answer.outcome is ProposeOutcome.NOT_RECEIVED


def test_later_commands_wait_for_the_answer_of_the_old_leader():
    box = outbox(5.0)
    assert [message.id for message in box.messages("s1", 3, now=0.0)] == [1]
    late = Batch(6.0)
    late.add(EntryKind.COMMAND, [b"y"], (), 9)
    box.add([late])
    assert box.messages("s2", 4, now=0.01) == [Propose(3, 7, 1)]
    box.answered("s1", Proposed(3, 7, 1, ProposeOutcome.NOT_LEADING), now=0.02)
    sent = box.messages("s2", 4, now=0.02)
    assert [(message.term, message.runs[0][1]) for message in sent] == [(4, [b"x"]), (4, [b"y"])]


def test_without_an_answer_of_the_old_leader_the_log_tells_what_to_send_again():
    box = outbox(5.0, 5.0, 5.0, 5.0)
    ids = {id(batch): number for number, batch in enumerate(box._waiting)}
    box.messages("s1", 3, now=0.0)
    box.messages("s2", 4, now=0.01)
    assert not box.is_overdue(0.05)
    assert box.is_overdue(0.12)
    # The first batch isn't in the log. But it must not follow the second one.
    unknown = box.settle(lambda batch: ids[id(batch)] == 1)
    assert [ids[id(batch)] for batch in unknown] == [0, 1]
    assert (len(box.messages("s2", 4, now=0.13)), box.size) == (2, 18)


def test_a_refusal_that_came_too_early_is_not_forgotten():
    """The leader refuses the second message at once, but appends the first one only after a disk write."""
    box, inbox = outbox(5.0, 5.0), Inbox(3)

    def answer(message: Propose, outcome: ProposeOutcome = ProposeOutcome.APPENDED) -> None:
        answer = Proposed(3, message.stream, message.id, outcome, first_index=message.id)
        inbox.answer("s2", answer)
        box.answered("s1", answer, 0.0)

    first, second = box.messages("s1", 3, 0.0)
    assert inbox.accept("s2", first)
    assert inbox.accept("s2", second)
    answer(second, ProposeOutcome.OVERLOADED)
    answer(first)
    for _ in range(WINDOW):
        batch = Batch(5.0)
        batch.add(EntryKind.COMMAND, [b"x"], (), 9)
        box.add([batch])
    for message in box.messages("s1", 3, 0.05):
        assert inbox.accept("s2", message)
        answer(message)
    [question] = [message for message in box.messages("s1", 3, 0.2) if not message.runs]
    for known in inbox.answers("s2", question):
        box.answered("s1", known, 0.2)
    assert not box.awaits_answers


def test_a_late_answer_of_a_deposed_leader_ends_the_call():
    """The entry can't be applied any more, since a later leader's entries are in its place."""
    _, leader, follower = led()
    assert leader.raft is not None
    box, called = leader._forwarder.outbox, Deferred[Any]()
    batch = Batch(1e9)
    batch.add(EntryKind.COMMAND, [b"x"], (called,), 9)
    box.add([batch])
    old_term = leader.raft.term - 1
    [message] = box.messages(follower.settings.server_id, old_term, 0.0)
    late = Proposed(old_term, message.stream, message.id, first_index=leader.raft.applied_index + 1)
    ended = outcome(called)
    leader._forwarder.receive(leader.raft, follower.settings.server_id, late)
    assert isinstance(ended[0], OutcomeUnknown)


def test_a_founder_that_waits_for_an_older_cluster_refuses_requests_in_time():
    cluster = Cluster(size=1, forward_timeout=200)
    cluster.start()
    ended: list[object] = []
    cluster.node("s1").propose(b"x").addErrback(lambda failure: ended.append(failure.value))
    assert cluster.run_until(lambda: ended, 0.5)
    assert isinstance(ended[0], NotLeader)


def test_a_read_index_for_an_earlier_process_answers_no_read():
    """C11. Each process counts its reads from 1, and the index may be from before an acknowledged write."""
    cluster, leader, follower = led()
    leader_id, follower_id = leader.settings.server_id, follower.settings.server_id
    outcome(follower.read(b""))
    cluster.run(0.1)
    late = ReadIndexResponse(leader.raft.term, follower._forwarder._read_stream, 1, leader.raft.commit_index)
    cluster.crash(follower_id)
    cluster.start(follower_id)
    cluster.run(0.5)
    cluster.network.cut(follower_id, leader_id)
    read = outcome(cluster.node(follower_id).read(b""))
    cluster.run(0.01)
    cluster.servers[follower_id].transport.receive(leader_id, late)
    cluster.run(0.01)
    assert read == []


def test_a_command_that_may_be_in_a_snapshot_is_not_sent_again():
    """C11. The follower can't look for the command in its log."""
    cluster, leader, follower = led()
    [third] = [node for node in cluster.running() if node not in (leader, follower)]
    written = outcome(follower.propose(b"a"))
    cluster.network.cut(leader.settings.server_id, follower.settings.server_id)
    assert cluster.run_until(lambda: cluster.servers[third.settings.server_id].machine.commands == [b"a"], 1)
    third.take_snapshot()
    assert cluster.run_until(lambda: third.raft.log.base_index > follower.raft.log.last_index, 1)
    cluster.crash(leader.settings.server_id)
    assert cluster.run_until(lambda: bool(written), 5)
    cluster.run(1)
    assert follower.snapshots.receiver.received_count == 1
    assert [server.machine.commands for server in cluster.servers.values()] == [[b"a"]] * 3
    assert isinstance(written[0], OutcomeUnknown)


def lose_answers(cluster: Cluster, leader: RaftNode, follower: RaftNode, count: int = 1) -> list[list[Any]]:
    """Commit commands of a follower that hears nothing from the leader. Each is forwarded in a message of its own."""
    machine = cluster.servers[leader.settings.server_id].machine
    cluster.network.cut(leader.settings.server_id, follower.settings.server_id)
    written = []
    for number in range(count):
        written.append(outcome(follower.propose(command := b"lost %d" % number)))
        assert cluster.run_until(lambda command=command: command in machine.commands, 1)
    return written


def shake_hands(cluster: Cluster, leader: RaftNode, follower: RaftNode) -> None:
    """Replace the connections, so that the messages in transit are lost."""
    cluster.network.heal()
    cluster.network.reset()
    assert cluster.network.reached(cluster.servers[leader.settings.server_id].transport, follower.settings.server_id)


def never_ask_again(follower: RaftNode) -> None:
    """Otherwise, the answers to the follower's next question might overtake the entries by chance."""
    follower._forwarder.outbox._ask_at = inf


@pytest.mark.gate
@pytest.mark.parametrize("handshakes", [1, 3])
@pytest.mark.parametrize("count", [1, WINDOW])
def test_answers_that_were_lost_with_a_link_arrive_before_their_entries(count, handshakes):
    cluster, leader, follower = led()
    for number in range(3 * WINDOW):
        assert cluster.run_until(partial(bool, outcome(follower.propose(b"earlier %d" % number))), 1)
    written = lose_answers(cluster, leader, follower, count)
    never_ask_again(follower)
    for _ in range(handshakes):
        shake_hands(cluster, leader, follower)
    assert cluster.run_until(lambda: all(written), 1)
    assert written == [[3 * WINDOW + 1 + number] for number in range(count)]


def test_an_answer_for_an_earlier_process_gives_no_command_a_result():
    """C11. Each process counts its messages from 1."""
    cluster, leader, follower = led()
    follower_id = follower.settings.server_id
    lose_answers(cluster, leader, follower)
    cluster.crash(follower_id)
    cluster.network.heal()
    cluster.start(follower_id)
    cluster.servers[follower_id].disk_seconds = lambda: 0.1  # So the earlier process's command isn't applied yet.
    follower = cluster.node(follower_id)
    assert cluster.run_until(lambda: follower.raft.leader_id is not None, 1)
    written = outcome(follower.propose(b"new"))
    assert cluster.run_until(lambda: follower._forwarder.outbox.awaits_answers, 1)
    assert cluster.servers[follower_id].machine.commands == []
    shake_hands(cluster, leader, follower)
    assert cluster.run_until(lambda: bool(written), 2)
    assert written == [2]


@pytest.mark.parametrize("overtaken_by", ["entry", "snapshot"])
def test_an_answer_after_its_entry_was_applied_gives_no_other_commands_result(overtaken_by):
    """C11"""
    cluster, leader, follower = led()
    [written] = lose_answers(cluster, leader, follower)
    never_ask_again(follower)
    if overtaken_by == "snapshot":
        leader.take_snapshot()
        assert cluster.run_until(lambda: leader.raft.log.base_index > follower.raft.log.last_index, 1)
    cluster.network.heal()
    assert cluster.run_until(lambda: follower.raft.applied_index == leader.raft.applied_index, 1)
    assert (written, follower.snapshots.receiver.received_count) == ([], overtaken_by == "snapshot")
    shake_hands(cluster, leader, follower)
    leader.propose(b"other")
    assert cluster.run_until(lambda: bool(written), 1)
    assert isinstance(written[0], OutcomeUnknown) and "came after the entry" in str(written[0])


def test_a_deposed_leaders_answer_gives_no_result_of_the_entry_that_replaced_its_own():
    """C11"""
    cluster, leader, follower = led()
    leader_id = leader.settings.server_id
    others = [each for each in cluster.ids if each != leader_id]
    for other in others:
        cluster.network.cut(leader_id, other)
    written = outcome(follower.propose(b"a"))
    last_index = leader.raft.log.last_index
    assert cluster.run_until(lambda: leader.raft.log.last_index > last_index, 1)
    never_ask_again(follower)
    assert cluster.run_until(lambda: any(cluster.node(each).raft.leader_id == each for each in others), 2)
    [successor] = [cluster.node(each) for each in others if cluster.node(each).raft.leader_id == each]
    successor.propose(b"other")
    shake_hands(cluster, leader, follower)
    assert cluster.run_until(lambda: bool(written), 2)
    assert isinstance(written[0], OutcomeUnknown) and "another entry replaced it" in str(written[0])


def test_a_handshake_repeats_only_the_last_answers_of_each_followers_newest_stream():
    inbox = Inbox(3)
    for sender, stream, count in [("s2", 7, 1), ("s3", 9, 1), ("s2", 5, 5 * WINDOW)]:
        for id_ in range(1, count + 1):
            assert inbox.accept(sender, Propose(3, stream, id_, RUNS))
        for id_ in sorted(range(1, count + 1), key=lambda id_: id_ == count - 1):
            inbox.answer(sender, Proposed(3, stream, id_))
    assert [(sender, answer.stream, answer.id) for sender, answer in inbox.recent_answers()] == [
        *(("s2", 5, id_) for id_ in range(4 * WINDOW + 1, 5 * WINDOW + 1)),
        ("s3", 9, 1),
    ]
