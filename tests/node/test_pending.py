"""When gathered proposals become a batch, and how proposals and reads end."""

from __future__ import annotations

from typing import Any

from twisted.internet.defer import Deferred

from txraft.core.log import EntryKind, EntryRun
from txraft.errors import NotLeader, OutcomeUnknown
from txraft.node.requests.proposals import GATHER_TURNS, LARGE_BATCH, Proposals
from txraft.node.requests.reads import Reads
from txraft.node.requests.waiters import OnlyHere
from txraft.testing.world.cluster import Cluster


def gather(proposals, command):
    outcome = Deferred()
    proposals.add((command,), EntryKind.COMMAND, outcome)
    return outcome


def gathered(count: int) -> Proposals:
    proposals = Proposals()
    for _ in range(count):
        gather(proposals, b"x")
    return proposals


def add_read(reads: Reads, requests: list[bytes], is_many: bool, forward: bool = True) -> Deferred[Any]:
    waiter: Deferred[Any] = Deferred() if forward else OnlyHere()
    reads.add(requests, is_many, waiter)
    return waiter


def test_a_lone_proposal_is_due_at_once():
    assert gathered(1).is_due(is_writing=False)


def test_one_clients_commands_are_due_at_once():
    proposals = Proposals()
    proposals.gather_many([b"x"] * (LARGE_BATCH - 1))
    assert proposals.is_due(is_writing=False)


def test_a_growing_batch_waits_for_a_turn_without_proposals():
    proposals = gathered(2)
    assert not proposals.is_due(is_writing=False)
    gather(proposals, b"x")
    assert not proposals.is_due(is_writing=False)
    assert proposals.is_due(is_writing=False)


def test_a_batch_waits_for_a_few_turns_only():
    proposals = gathered(2)
    waits = 0
    while not proposals.is_due(is_writing=False):
        waits += 1
        gather(proposals, b"x")
    assert waits == GATHER_TURNS - 1


def test_a_small_batch_waits_for_the_end_of_a_write_and_a_large_one_does_not():
    proposals = gathered(LARGE_BATCH - 1)
    assert not proposals.is_due(is_writing=True)
    assert not proposals.is_due(is_writing=True)
    gather(proposals, b"x")
    assert proposals.is_due(is_writing=True)


def test_the_next_batch_waits_again():
    proposals = gathered(2)
    assert not proposals.is_due(is_writing=False)
    proposals.take_gathered()
    proposals.appended(1, term=1)
    gather(proposals, b"x")
    assert proposals.is_due(is_writing=False)


def test_proposals_during_a_write_are_one_message_to_each_follower():
    cluster = Cluster(seed=1)
    cluster.start()
    leader = cluster.elect()
    cluster.run(1)
    cluster.servers[leader.settings.server_id].disk_seconds = lambda: 0.02
    leader.propose(b"first")
    cluster.run(0.001)
    cluster.network.frames.clear()
    results: list[int] = []
    for _ in range(10):
        leader.propose(b"x").addCallback(results.append)
        cluster.run(0.001)
    assert cluster.run_until(lambda: len(results) == 10, 1)
    sent = [n for (_, _, name), n in cluster.network.frames.items() if name == "AppendEntries"]
    # Only this message, the notices of two commits, and the heartbeats of that time.
    heartbeats = -(-0.06 // (leader.settings.heartbeat_rate / 1000))
    assert max(sent) <= 3 + heartbeats


def test_commands_proposed_together_fail_as_soon_as_one_of_them_is_lost():
    """C12: entries 5 and 6 will still be applied, but there will never be a result for entry 7."""
    proposals, outcomes = Proposals(), []
    proposals.gather_many([b"a", b"b", b"c"]).addErrback(lambda failure: outcomes.append(failure.type))
    proposals.take_gathered()
    proposals.appended(5, term=1)
    proposals.end("the leadership ended", kept_index=7)
    assert outcomes == []
    proposals.end("the leadership ended", kept_index=6)
    assert outcomes == [OutcomeUnknown]


def test_new_reads_that_must_not_be_forwarded_fail_when_the_server_does_not_lead():
    reads, outcomes = Reads(), []
    add_read(reads, [b"a"], is_many=True, forward=False).addErrback(lambda failure: outcomes.append(failure.type))
    add_read(reads, [b"b"], is_many=True)
    reads.refuse_new(lambda: NotLeader(None))
    assert (outcomes, reads.count) == ([NotLeader], 1)


def test_refused_reads_are_no_longer_pending():
    """Otherwise a server that lost its leadership a few times would refuse all reads as overloaded."""
    reads, outcomes = Reads(), []
    add_read(reads, [b"a", b"b"], is_many=True).addErrback(lambda failure: outcomes.append(failure.type))
    assert reads.count == 2
    reads.take_new()
    reads.refuse_unconfirmed(NotLeader(None))
    assert (outcomes, reads.count) == ([NotLeader], 0)


def batch(*commands: bytes) -> tuple[Proposals, list[Deferred[Any]], list[object]]:
    """Proposals whose entries begin at index 1, their Deferreds, and a list of results and of lost indexes."""
    proposals, outcomes = Proposals(), []
    deferreds = [gather(proposals, command) for command in commands]
    for deferred in deferreds:
        deferred.addCallbacks(outcomes.append, lambda failure: outcomes.append(failure.value.index))
    proposals.take_gathered()
    proposals.appended(1, term=1)
    return proposals, deferreds, outcomes


def test_a_proposal_does_not_get_the_result_of_a_later_terms_entry():
    """C09"""
    proposals, _, outcomes = batch(b"a")
    proposals.answer(EntryRun(1, 2, EntryKind.COMMAND, 0, [b"b"]), ["B"])
    assert outcomes == [1]
    assert not proposals


def test_a_callback_that_ends_all_proposals_leaves_one_answer_to_each():
    """C12: the first client stops the server when it has its result."""
    proposals, [first, *_], outcomes = batch(b"a", b"b", b"c")
    first.addCallback(lambda _: proposals.end("this server is stopping", kept_index=0))
    proposals.answer(EntryRun(1, 1, EntryKind.COMMAND, 0, [b"a", b"b", b"c"]), ["A", "B", "C"])
    assert outcomes == ["A", 2, 3]
    assert not proposals


def test_a_callback_that_ends_the_last_proposal_leaves_the_others_their_results():
    proposals, [first, *_], outcomes = batch(b"a", b"b", b"c")
    first.addCallback(lambda _: proposals.end("the leadership ended", kept_index=2))
    proposals.answer(EntryRun(1, 1, EntryKind.COMMAND, 0, [b"a", b"b", b"c"]), ["A", "B", "C"])
    assert outcomes == ["A", 3, "B"]
    assert not proposals


def test_a_callback_that_refuses_all_reads_leaves_one_answer_to_each():
    """C12."""
    reads, outcomes = Reads(), []
    first = add_read(reads, [b"a"], is_many=False)
    first.addCallback(lambda _: reads.refuse_all(NotLeader(None)))
    add_read(reads, [b"b"], is_many=False).addErrback(lambda failure: outcomes.append(failure.type))
    reads.confirm(reads.take_new(), 1)
    reads.answer(1, lambda request: request, is_over=lambda: False, began=0.0)
    assert (first.called, outcomes, reads.count) == (True, [NotLeader], 0)


def test_a_query_that_would_end_the_process_fails_only_its_read():
    """argparse raises SystemExit for a wrong request."""

    def query(request: bytes) -> object:
        raise SystemExit(2)

    reads, failures = Reads(), []
    add_read(reads, [b"x"], False).addErrback(failures.append)
    reads.confirm(reads.take_new(), 0)
    reads.answer(0, query, lambda: False, 0.0)
    assert [failure.getErrorMessage() for failure in failures] == ["the query raised SystemExit(2)"]
    assert reads.count == 0
