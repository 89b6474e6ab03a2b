"""The single queries of many connections run together, and then their replies leave together."""

from types import SimpleNamespace

import pytest

from txraft.machine_extras import Unfinished
from txraft.node.requests.reads import LARGE_BYTES, READS_TOGETHER, Reads
from txraft.typed.calls.wire import Query
from txraft.typed.port import _SingleWaiter
from txraft.util.presence import Presence


def waiting(count):
    """Return confirmed reads of the typed port, and a list that gets each reply's request id and outcome."""
    reads, replies = Reads(), []
    connection = SimpleNamespace(answer=lambda outcome, request, size: replies.append((request.id, outcome)))
    connection.presence = lambda request_id: Presence.WAITING
    for number in range(count):
        reads.add([b"%d" % number], False, _SingleWaiter(connection, Query(number, b""), 1))
    reads.confirm(reads.take_new(), 1)
    return reads, replies


def test_replies_wait_only_for_the_queries_of_their_group():
    reads, replies = waiting(2 * READS_TOGETHER + 1)
    reads.answer(1, lambda request: len(replies), lambda: False, 0.0)
    assert replies == [(number, number - number % READS_TOGETHER) for number in range(2 * READS_TOGETHER + 1)]
    assert not reads and not reads.count


def test_a_group_ends_with_the_slice_of_time():
    (reads, replies), asked = waiting(5), []
    reads.answer(1, asked.append, lambda: len(asked) >= 2, 0.0)
    assert (len(replies), reads.count) == (2, 3)


def test_a_slow_or_failing_query_in_a_group_concerns_only_its_caller():
    (reads, replies), slow = waiting(3), []
    reads.finish = lambda answer, requests, is_many, waiter: slow.append((requests, waiter.request.id))
    reads.answer(1, {b"0": Unfinished(), b"2": b"="}.__getitem__, lambda: False, 0.0)
    assert slow == [([b"0"], 0)]
    assert [(number, type(outcome)) for number, outcome in replies] == [(1, KeyError), (2, bytes)]


@pytest.mark.parametrize("count", [1, 3])
def test_a_large_answer_is_delivered_in_the_next_flush_from_the_same_state(count):
    (reads, replies), asked, large = waiting(count), [], bytes(LARGE_BYTES + 1)

    def query(request):
        asked.append(request)
        return large if request == b"0" else b"="

    reads.answer(1, query, lambda: True, 0.0)
    assert (replies, reads.count, reads.holds_state) == ([], count, True)
    reads.answer(1, query, lambda: False, 0.0)
    assert replies == [(0, large), (1, b"="), (2, b"=")][:count]
    assert (len(asked), reads.count) == (count, 0)
