"""A query that may block its server is sent at most twice, and the client's other calls still get their answers."""

from __future__ import annotations

import pytest

from tests.support.clients import HELLO, Client, no_probe
from txraft.call_signatures import TIMEOUT_S
from txraft.client.calls import QUERY
from txraft.client.connection import CHECK_S, MIN_CHECK_S, SILENCE_S
from txraft.errors import Unavailable
from txraft.typed.calls.wire import VERSION, Forget, Hello, Reason, Result, Unchanged, Welcome, encode

MEMBERS = ("a:1", "b:1", "c:1")
GIVEN_UP_S = SILENCE_S + CHECK_S
"""By then, a client has left a silent server even without a witness."""


class Tempted(Client):
    """
    A client that always has a reason to move. Each server greets it and then falls silent, and each scout finds a newer
    leader.

    :param reason: why it leaves. "silence": a witness tells it to. "timeout": no scout gets an answer. "leader": its
        server names another leader. "cut off": its server has no leader.
    :ivar sent: for each call, the servers that have got it.
    """

    def __init__(self, reason="silence"):
        super().__init__("a:1")
        self.silent.update(MEMBERS)
        self.reason = reason
        self.was_stalled = False
        self.sent = {}
        self._term = 1
        self._seen = []
        self._greeted = None

    def _welcome(self, address, **more):
        more["was_stalled"] = self.was_stalled
        return Welcome(VERSION, MEMBERS, more.pop("leader", ""), 1000, term=self._term, address=address, **more)

    def greet(self):
        other = "c:1" if self.address == "b:1" else "b:1"
        leader = other if self.reason == "leader" else ""
        self.reply(self._welcome(self.address, leader=leader, is_cut_off=self.reason == "cut off", answers_stale=True))

    def _respond(self):
        """Greet a new connection, and answer the newest scout. Return whether there was anything to do."""
        for request in self.requests:
            if not isinstance(request, Hello | Forget) and not any(request is each for each in self._seen):
                self._seen.append(request)
                self.sent.setdefault(request.id, []).append(self.address)
        scout = [None, *self.scouts][-1]
        if self.requests == [HELLO] and self._reader is not self._greeted:
            self._greeted = self._reader  # Each connection has its own.
            self.greet()
        elif scout is not None and scout.welcome is None and self.reason != "timeout":
            self._term += 1
            scout.received(encode(self._welcome(scout.address)), no_probe)
            self.run()
        else:
            return False
        return True

    def wait(self, is_done=lambda: False, seconds=TIMEOUT_S + 1):
        """Let time pass until the condition holds, but at most so many seconds. Return whether it holds."""
        end = self.now + seconds
        self.run()
        while True:
            while self._respond():
                pass
            if is_done():
                return True
            if self.wake_at > end:
                self.now = end
                return False
            self.sleep()

    def repeat(self, call):
        """Wait until a second server has the call."""
        assert self.wait(lambda: len(self.sent.get(call, ())) == 2, GIVEN_UP_S)
        return call


REASONS = ["silence", "timeout", "leader", "cut off"]


@pytest.mark.parametrize("reason", REASONS)
def test_a_query_is_sent_twice_and_gets_the_late_answer_of_the_second_server(reason):
    client = Tempted(reason)
    query = client.repeat(client.query())
    client.wait(seconds=20)
    client.reply(Result(query, b"late"))
    assert (len(client.sent[query]), client.outcomes) == (2, {query: b"late"})


def test_a_stale_query_is_sent_twice():
    client = Tempted()
    query = client.protocol.calls.begin(QUERY, b"query", client.now, None, max_age_ms=1000)
    client.wait(seconds=20)
    assert (len(client.sent[query]), client.outcomes) == (2, {})


def test_a_query_that_the_second_server_never_answers_times_out_and_the_next_one_goes_elsewhere():
    client = Tempted()
    query = client.query()
    assert client.wait(lambda: client.outcomes)
    assert (type(client.outcomes[query]), client.now, len(client.sent[query])) == (Unavailable, TIMEOUT_S, 2)
    later = client.query()
    assert client.wait(lambda: client.address not in ("", client.sent[query][1]) and later in client.sent, 0.5)


@pytest.mark.parametrize("reason", REASONS)
def test_queries_that_waited_together_all_get_the_answers_of_the_second_server(reason):
    client = Tempted(reason)
    slow, innocent = client.query(), client.query()
    client.repeat(slow)
    later = client.query()
    client.wait(seconds=3)
    client.answer()
    assert client.outcomes == dict.fromkeys([slow, innocent, later], b"done")
    assert [len(client.sent[call]) for call in (slow, innocent, later)] == [2, 2, 1]


@pytest.mark.parametrize("begin", [Client.command, Client.query, Client.watch])
@pytest.mark.parametrize(("after_s", "within_s"), [(0, GIVEN_UP_S), (10, 2 * MIN_CHECK_S)])
def test_other_calls_leave_a_frozen_second_server_and_only_the_repeated_query_fails(begin, after_s, within_s):
    client = Tempted()
    query = client.repeat(client.query())
    client.wait(seconds=after_s)
    frozen, other = client.address, begin(client)
    assert client.wait(lambda: client.address not in ("", frozen), within_s)
    if begin is Client.command:
        client.grant("S")
    client.answer()
    assert client.outcomes[other] == b"done"
    assert isinstance(client.outcomes[query], Unavailable)
    assert "isn't sent a third time" in str(client.outcomes[query])
    assert len(client.sent[query]) == 2


def test_a_query_is_sent_again_only_while_slow_commands_explain_the_silence():
    client = Tempted()
    client.was_stalled = True
    query = client.query()
    client.watch()
    assert client.wait(lambda: len(client.sent[query]) == 4, 3 * GIVEN_UP_S)
    client.was_stalled = False
    assert client.wait(lambda: client.outcomes, GIVEN_UP_S)
    assert (type(client.outcomes[query]), len(client.sent[query])) == (Unavailable, 4)


def test_a_server_that_never_greets_the_client_does_not_count_as_the_second_one():
    client = Tempted("timeout")
    query = client.query()
    client.wait(seconds=0)
    while client.address == "a:1":
        client.sleep()
    mute = client.address
    while client.address == mute and client.now < 2 * GIVEN_UP_S:
        client.sleep()
    assert mute not in client.sent[client.repeat(query)]


def test_a_move_keeps_no_note_of_a_query_that_was_given_up():
    client = Tempted()
    gone, query = client.query(), client.query()
    client.wait(seconds=0)
    client.protocol.calls.give_up(gone)
    client.reply(Result(client.repeat(query), b"done"))
    assert not client.protocol.calls._repeats


def test_the_client_goes_to_the_leader_once_the_repeated_query_has_its_answer():
    client = Tempted("leader")
    query = client.repeat(client.query())
    follower, watch = client.address, client.watch()
    client.wait(seconds=1)
    assert client.sent[watch] == [follower]
    client.reply(Result(query, b"done"))
    assert client.wait(lambda: client.address != follower, 0)


def test_a_query_that_was_given_up_holds_no_other_call_back():
    client = Tempted()
    client.protocol.calls.give_up(client.repeat(client.query()))
    other = client.query()
    assert client.wait(lambda: len(client.sent.get(other, ())) == 2, 1)


@pytest.mark.parametrize("begin", [Client.query, Client.watch])
@pytest.mark.parametrize(
    "fail", [Client.lose, lambda client: client.refuse(Reason.NOT_LEADER)], ids=["lost", "refused"]
)
def test_a_lost_connection_or_a_refusal_repeats_a_call_any_number_of_times(begin, fail):
    client = Tempted()
    call = client.repeat(begin(client))
    for count in range(3, 7):
        fail(client)
        assert client.wait(lambda: len(client.sent[call]) == count, 1)  # noqa: B023
    client.answer()
    assert client.outcomes == {call: b"done"}


@pytest.mark.parametrize("reason", ["silence", "leader"])
def test_a_watch_waits_for_its_second_server_but_outlives_it(reason):
    client = Tempted(reason)
    watch = client.repeat(client.watch())
    assert not client.wait(lambda: len(client.sent[watch]) > 2, SILENCE_S)
    assert client.wait(lambda: len(client.sent[watch]) > 2, CHECK_S)
    assert not client.outcomes


def test_a_watch_that_a_server_has_confirmed_leaves_it_early_again():
    client = Tempted()
    watch = client.repeat(client.watch(b"seen"))
    client.reply(Unchanged(watch))
    assert client.wait(lambda: len(client.sent[watch]) == 3, 1)


def test_a_command_leaves_each_silent_server_early():
    client = Tempted()
    command = client.command()
    client.wait(seconds=0)
    client.grant("S")
    assert client.wait(lambda: len(client.sent[command]) == 4, 3)
