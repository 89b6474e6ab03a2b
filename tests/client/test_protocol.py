"""The client without I/O: what it sends to which server, and what its callers learn."""

from __future__ import annotations

import itertools
import random
import ssl
from math import inf

import pytest

from tests.support.clients import HELLO, Client, no_probe
from txraft.client.connection import CHECK_S, CONNECT_S, DRAIN_S, MIN_CHECK_S, REFRESH_S, SILENCE_S
from txraft.client.protocol import ClientProtocol, ClientSettings
from txraft.errors import AnswerNotKept, CommandTooLarge, OutcomeUnknown, Refusal, Unavailable
from txraft.net.trust import LOWEST_ONLY, MEMBERS_ONLY
from txraft.typed.calls.wire import (
    MAX_PENDING,
    VERSION,
    Forget,
    Query,
    Reason,
    Refused,
    Result,
    Unchanged,
    Watch,
    Welcome,
    encode,
)


def test_a_command_is_sent_in_a_session_and_returns_the_result() -> None:
    client = Client()
    call = client.command(b"one")
    client.open("S")
    assert client.commands == [("S", 1, 1, b"one")]
    client.answer()
    assert client.outcomes == {call: b"done"}


def test_all_calls_of_a_turn_travel_in_one_write() -> None:
    client = Client()
    client.command()
    client.open()
    client.answer()
    writes = client.writes
    for _ in range(50):
        client.command()
        client.query()
    client.run()
    assert (len(client.requests), client.writes - writes) == (100, 1)


@pytest.mark.parametrize(("joins", "size", "frames"), [(True, 7, 1), (True, 500, 3), (False, 7, 3)])
def test_short_calls_travel_in_one_frame_if_the_server_knows_that(joins: bool, size: int, frames: int) -> None:
    client = Client()
    client.query()
    client.run()
    client.welcome(joins=joins)
    client.answer()
    before = client.frames
    for _ in range(3):
        client.query(bytes(size))
    client.run()
    assert (len(client.requests), client.frames - before) == (3, frames)


def test_answers_may_come_in_any_order() -> None:
    client = Client()
    first, second = client.query(b"1"), client.query(b"2")
    client.run()
    client.welcome()
    client.reply(Result(second, b"two"))
    client.reply(Result(first, b"one"))
    assert client.outcomes == {first: b"one", second: b"two"}


def test_unanswered_commands_are_repeated_with_the_same_number_after_the_connection_is_lost() -> None:
    client = Client()
    calls = [client.command(b"one"), client.command(b"two"), client.command(b"three")]
    client.open("S")
    client.reply(Result(calls[1], b"done"))
    before = client.address
    client.lose()
    client.welcome()
    assert client.address != before
    assert client.commands == [("S", 1, 1, b"one"), ("S", 3, 1, b"three")]
    client.answer()
    assert set(client.outcomes) == set(calls)


def test_queries_are_repeated_too() -> None:
    client = Client()
    call = client.query(b"q")
    client.run()
    client.welcome()
    client.lose()
    client.welcome()
    assert client.requests == [Query(call, b"q")]


def test_the_client_follows_the_leader() -> None:
    client = Client()
    client.command()
    client.open()
    client.refuse(Reason.NOT_LEADER, leader="d:7")
    assert client.address == "d:7"
    client.welcome()
    assert client.commands == [("S", 1, 1, b"command")]


def test_the_client_goes_to_the_leader_while_its_session_is_opened() -> None:
    client = Client()
    client.command()
    client.run()
    client.welcome(leader="d:7")
    client.grant("S")
    client.welcome()
    assert (client.address, client.commands) == ("d:7", [("S", 1, 1, b"command")])


def test_a_new_client_with_tls_makes_a_second_handshake_only_if_it_is_still_used_after_50_ms() -> None:
    client = Client(encrypts=True)
    first = client.query()
    client.run()
    client.welcome(leader="d:7")
    client.answer()
    assert first in client.outcomes
    client.query()
    client.run()
    assert not client.scouts
    client.sleep()
    assert [(scout.address, began) for scout, began in client.scouts.items()] == [("d:7", 0.05)]


def test_a_new_client_with_tls_leaves_a_server_that_is_cut_off_at_once() -> None:
    client = Client(encrypts=True)
    client.query()
    client.run()
    client.reply(Welcome(VERSION, (), "", 1000, is_cut_off=True))
    assert [*client.scouts.values()] == [0]


def test_a_client_with_tls_follows_a_later_leader_at_once() -> None:
    client = Client(encrypts=True)
    client.command()
    client.open()
    client.sleep()
    client.welcome(leader="d:7")
    assert [*client.scouts.values()] == [client.now]


def test_a_busy_client_goes_to_the_leader_when_its_answers_have_come() -> None:
    client = Client()
    first = client.command(b"first")
    client.open()
    follower = client.address
    client.sleep()
    client.welcome(leader="d:7")
    client.command(b"second")
    client.run()
    assert (client.address, len(client.commands)) == (follower, 1)
    client.reply(Result(first, b"done"))
    assert client.address == "d:7"
    client.welcome()
    assert client.commands == [("S", 2, 2, b"second")]


def test_a_client_that_waits_too_long_for_a_follower_repeats_its_calls_at_the_leader() -> None:
    client = Client()
    client.command()
    client.open()
    client.sleep()
    client.welcome(leader="d:7")
    while client.address != "d:7":
        client.sleep()
    assert client.now == MIN_CHECK_S + DRAIN_S
    client.welcome()
    assert (client.address, client.commands) == ("d:7", [("S", 1, 1, b"command")])


def test_a_client_that_connects_before_there_is_a_leader_soon_goes_to_it() -> None:
    client = Client()
    client.command()
    client.open()
    client.sleep()
    client.welcome(leader="d:7")
    client.answer()
    client.command()
    client.run()
    assert (client.address, client.now) == ("d:7", MIN_CHECK_S)


def test_a_leader_that_has_refused_the_connection_while_it_started_is_soon_tried_again() -> None:
    client = Client()
    client.down.add("d:7")
    client.query()
    client.run()
    client.welcome(leader="d:7")
    assert len(client.scouts) == 1
    client.down.clear()
    client.sleep()
    client.welcome(leader="d:7")
    client.answer()
    client.query()
    client.run()
    assert client.address == "d:7"
    assert client.now < 0.2


def test_a_leader_that_could_not_be_reached_is_tried_again_ever_less_often() -> None:
    """It may have been about to start."""
    client = Client(timeout_s=1000)
    client.query()
    client.run()
    client.silent.add("d:7")
    while len(client.scouts) < 5:
        if HELLO in client.requests:
            client.welcome(leader="d:7")
        else:
            client.sleep()
    pauses = [later - earlier - CONNECT_S for earlier, later in itertools.pairwise(client.scouts.values())]
    assert 2 <= pauses[0] < 6
    assert pauses[3] >= 16


def test_a_follower_may_forward_if_the_client_cannot_reach_the_leader() -> None:
    client = Client()
    client.query(b"q")
    client.run()
    client.silent.add("d:7")
    client.welcome(leader="d:7")
    assert client.address != "d:7"
    assert len(client.requests) == 1


@pytest.mark.parametrize(
    "answer",
    [
        b"HTTP/1.1 400 Bad Request\r\n\r\n",
        encode(Welcome(2, (), "", 1000)),
        encode(Welcome(VERSION, (), "", 1000, cluster_id="another")),
        encode(Welcome(VERSION, (), "", 1000, is_cut_off=True)),
    ],
    ids=["garbage", "version", "cluster", "cut off"],
)
def test_the_client_stays_if_the_scout_finds_an_unfit_server(answer: bytes) -> None:
    client = Client("a:1")
    client.silent.add("d:7")
    client.watch()
    client.run()
    client.reply(Welcome(VERSION, (), "d:7", 1000, cluster_id="ours"))
    [scout] = client.scouts
    scout.received(answer, no_probe)
    client.run()
    assert (client.address, client.protocol.ready(0).scout) == ("a:1", None)


def test_a_scout_that_is_connected_has_time_for_a_slow_login() -> None:
    client = Client("a:1")
    client.silent.add("d:7")
    client.query()
    client.run()
    client.welcome(leader="d:7")
    [scout] = client.scouts
    scout.is_made = True
    assert client.protocol.ready(SILENCE_S).scout is scout
    assert client.protocol.ready(CONNECT_S + SILENCE_S).scout is None


def test_calls_go_on_at_the_follower_if_the_leader_fails_before_the_move() -> None:
    client = Client("a:1")
    client.query()
    client.run()
    client.welcome(leader="d:7")
    [scout] = client.scouts
    scout.is_lost = True
    client.query()
    client.run()
    assert (client.address, len(client.requests)) == ("a:1", 2)


def test_a_further_connection_of_a_client_avoids_a_leader_that_has_not_answered() -> None:
    client, further = Client("a:1"), Client("a:1")
    client.silent.add("d:7")
    client.query()
    client.run()
    client.welcome(leader="d:7")
    further.protocol.learn_from(client.protocol)
    further.query()
    further.run()
    assert further.address == "a:1"


def test_a_connection_that_was_made_at_the_end_of_a_blocking_call_serves_a_much_later_one() -> None:
    client = Client()
    client.query()
    client.protocol.ready(0)
    client.protocol.connected(0)
    assert client.protocol.ready(10).data == encode(HELLO)


def test_a_gateway_gets_four_of_five_attempts_if_no_member_can_be_reached() -> None:
    """It leads to a standby each time. All members are still tried, since the address may be a single server's."""
    client, members, attempts = Client("balancer:1"), ("a:1", "b:1", "c:1"), []
    client.query()
    client.run()
    while len(attempts) < 15:
        if not client.address:
            client.sleep()
            continue
        attempts.append(client.address)
        if client.address in members:
            client.lose()
        else:
            client.welcome(members)
            client.refuse(Reason.NOT_LEADER)
    assert (attempts.count("balancer:1"), attempts[4::5]) == (12, [*members])


def test_servers_that_send_the_client_to_each_other_are_asked_ever_less_often() -> None:
    client = Client(timeout_s=60)
    client.query()
    moments = []
    while len(moments) < 20:
        client.run()
        if client.address:
            client.welcome()
            client.refuse(Reason.NOT_LEADER, leader={"a:1": "b:1"}.get(client.address, "a:1"))
            moments.append(client.now)
        else:
            client.sleep()
    pauses = [later - earlier for earlier, later in itertools.pairwise(moments)]
    assert sum(pauses[:4]) < 0.3
    assert all(0.5 <= pause <= 1 for pause in pauses[-8:])
    assert len(set(pauses[-8:])) == 8  # with jitter


def test_all_known_servers_are_tried_including_new_members() -> None:
    client = Client("a:1")
    client.query()
    client.run()
    client.welcome(servers=("a:1", "b:1", "c:1", "nonsense:"))
    tried = []
    for _ in range(5):
        client.lose()
        while not client.address:
            client.sleep()
        tried.append(client.address)
    assert set(tried) == {"a:1", "b:1", "c:1"}


def test_an_idle_client_keeps_learning_the_members() -> None:
    client = Client("a:1")
    client.query()
    client.run()
    client.welcome()
    client.answer()
    client.sleep()
    client.welcome()
    client.sleep()
    assert client.now == MIN_CHECK_S + REFRESH_S
    client.welcome(servers=("b:1",))
    client.lose()
    assert client.address == ""  # Nothing to do, so no connection.
    assert client.wake_at == inf
    client.down.add("a:1")
    client.query()
    client.run()
    client.sleep()
    assert client.address == "b:1"


def test_a_silent_server_is_given_up_and_its_calls_go_to_another_one() -> None:
    client = Client()
    client.command()
    client.open()
    silent = client.address
    while client.address == silent:
        client.sleep()
    assert client.now == MIN_CHECK_S + SILENCE_S
    client.welcome()
    assert client.commands == [("S", 1, 1, b"command")]


def test_a_slow_command_is_no_reason_to_leave_a_server_that_answers_hello() -> None:
    client = Client()
    client.command()
    client.open()
    server = client.address
    while client.now < 20:
        client.sleep()
        if HELLO in client.requests:
            client.welcome()
    assert client.address == server


def test_an_attempt_to_connect_has_a_limit() -> None:
    client = Client()
    client.query()
    first = step = client.protocol.ready(0)
    assert first.connect is not None
    while step.wake_at < CONNECT_S:
        step = client.protocol.ready(step.wake_at)
    assert (step.disconnect, step.wake_at) == (False, CONNECT_S)
    second = client.protocol.ready(CONNECT_S)
    assert second.disconnect
    assert second.connect not in (None, first.connect)


def test_an_overloaded_client_gives_an_attempt_more_time_but_not_for_ever() -> None:
    client = Client("10.0.0.1:1")
    client.protocol.patience.crowded_until = inf  # No witness wakes it.
    client.query()
    client.protocol.ready(0)
    client.protocol.ready(0.5)
    steps = [client.protocol.ready(1)]
    for _ in range(4):
        steps.append(client.protocol.ready(steps[-1].wake_at + 0.5))
    assert [each.disconnect for each in steps] == [False, False, False, False, True]


def test_a_scout_to_a_silent_leader_does_not_keep_the_client_at_a_server_that_is_cut_off() -> None:
    client = Client("a:1")
    client.silent.add("d:7")
    client.query()
    client.run()
    client.welcome(leader="d:7")
    client.now = 0.05
    client.reply(Welcome(VERSION, ("a:1", "d:7", "b:1"), "", 1000, is_cut_off=True))
    assert client.address == "b:1"


def test_after_its_deadline_a_command_that_no_server_took_is_unavailable() -> None:
    client = Client(timeout_s=3)
    call = client.command()
    client.run()
    while call not in client.outcomes:
        if client.address and client.requests:
            client.welcome()
            client.refuse(Reason.NOT_LEADER)
        client.sleep()
    assert client.now == 3
    assert type(client.outcomes[call]) is Unavailable
    assert "no answer within 3 s; last problem: " in str(client.outcomes[call])


@pytest.mark.parametrize("how", ["pending", "lost", "unknown"])
def test_after_its_deadline_a_command_that_a_server_may_have_taken_has_an_unknown_outcome(how: str) -> None:
    client = Client(timeout_s=3)
    call = client.command()
    client.open()
    if how == "lost":
        client.lose()
    elif how == "unknown":
        client.refuse(Reason.OUTCOME_UNKNOWN)
    client.now = 3
    client.run()
    assert type(client.outcomes[call]) is OutcomeUnknown


def test_a_query_never_has_an_unknown_outcome() -> None:
    client = Client(timeout_s=3)
    call = client.query()
    client.run()
    client.welcome()
    client.now = 3
    client.run()
    assert type(client.outcomes[call]) is Unavailable


def test_an_overloaded_server_is_asked_again_after_a_pause() -> None:
    client = Client()
    client.command()
    client.open()
    pauses = []
    for _ in range(10):
        client.refuse(Reason.OVERLOADED)
        assert client.requests == []
        before = client.now
        while not client.commands:
            client.sleep()
            if client.requests[:1] == [HELLO]:
                client.welcome()
        pauses.append(client.now - before)
        assert client.commands == [("S", 1, 1, b"command")]
    assert pauses[0] < 0.03
    assert pauses[-1] >= 0.5


def test_an_expired_session_is_replaced_for_commands_that_did_nothing() -> None:
    client = Client()
    client.command()
    client.open("S")
    client.refuse(Reason.SESSION_EXPIRED)
    client.sleep()
    client.grant("T")
    assert client.commands == [("T", 1, 1, b"command")]


def test_an_expired_session_leaves_the_outcome_of_an_earlier_attempt_unknown() -> None:
    client = Client()
    unanswered = client.command(b"unanswered")
    client.open("S")
    client.lose()
    client.welcome()
    harmless = client.command(b"harmless")
    client.run()
    client.refuse(Reason.SESSION_EXPIRED)
    client.sleep()
    client.grant("T")
    assert type(client.outcomes[unanswered]) is OutcomeUnknown
    assert client.commands == [("T", 1, 1, b"harmless")]
    client.answer()
    assert client.outcomes[harmless] == b"done"


def test_commands_stay_within_the_window_of_the_session() -> None:
    client = Client(window=10)
    calls = [client.command(b"%d" % number) for number in range(30)]
    client.open()
    assert [sequence for _, sequence, _, _ in client.commands] == list(range(1, 11))
    client.reply(*[Result(call, b"done") for call in calls[1:10]])
    assert [sequence for _, sequence, _, _ in client.commands] == [1]
    client.reply(Result(calls[0], b"done"))
    assert [(sequence, lowest) for _, sequence, lowest, _ in client.commands] == [(n, 11) for n in range(11, 21)]


def test_a_refused_command_is_not_stuck_behind_new_ones_that_wait_for_it() -> None:
    client = Client(window=2)
    calls = [client.command(b"%d" % number) for number in range(5)]
    client.open()
    client.reply(Refused(calls[0], Reason.OVERLOADED, ""), Result(calls[1], b"done"))
    assert client.commands == []
    client.sleep()
    assert [sequence for _, sequence, _, _ in client.commands] == [1]


def test_a_call_that_was_given_up_does_not_hold_up_the_session() -> None:
    client = Client(window=1)
    first = client.command(b"first")
    client.command(b"second")
    client.open()
    client.protocol.calls.give_up(first)
    client.run()
    assert client.commands[1:] == [("S", 2, 2, b"second")]
    client.answer()
    assert first not in client.outcomes


def test_large_requests_do_not_delay_the_answer_to_hello() -> None:
    client = Client()
    client.query()
    client.run()
    client.welcome()
    for _ in range(5000):
        client.query(b"x" * 1000)
    client.run()
    assert len(client.requests) == 4096


def test_final_refusals_reach_the_caller() -> None:
    client = Client()
    refused, lost, large = client.command(b"refused"), client.command(b"lost"), client.command(b"x" * 1001)
    client.open()
    client.reply(Refused(refused, Reason.REFUSED, "no"), Refused(lost, Reason.RESULT_LOST, "gone"))
    assert (type(client.outcomes[refused]), str(client.outcomes[refused])) == (Refusal, "no")
    assert type(client.outcomes[lost]) is AnswerNotKept
    assert type(client.outcomes[large]) is CommandTooLarge


@pytest.mark.parametrize("garbage", [b"HTTP/1.1 400 Bad Request\r\n\r\n", b"-ERR unknown command\r\n", b"\0" * 99])
def test_a_server_that_answers_garbage_is_left(garbage: bytes) -> None:
    client = Client()
    client.command()
    client.open()
    before = client.address
    client.protocol.received(garbage, client.now)
    client.run()
    assert client.address not in ("", before)
    client.welcome()
    assert client.commands == [("S", 1, 1, b"command")]


def test_a_reply_to_no_request_is_garbage() -> None:
    client = Client()
    client.command()
    client.open()
    before = client.address
    client.reply(Result(12345, b"done"))
    assert client.address != before


def ssl_error(reason: str) -> ssl.SSLError:
    error = ssl.SSLError()
    error.reason = reason
    return error


WRONG_PORT = " (is this its client_port? Has it reached max_clients? If the servers use TLS, pass tls_dir)"


@pytest.mark.parametrize(
    ("cause", "advice"),
    [
        (None, WRONG_PORT),
        (OSError("certificate verify failed, says this alert of TLS "), WRONG_PORT),
        (ssl_error("WRONG_VERSION_NUMBER"), WRONG_PORT),
        (
            ssl_error("TLSV1_ALERT_INTERNAL_ERROR"),
            f". The server refuses the certificate in tls_dir, and its log says why. {MEMBERS_ONLY}",
        ),
        (
            ssl_error("TLSV1_ALERT_UNKNOWN_CA"),
            f". The server doesn't trust the authority of the certificate in tls_dir. {LOWEST_ONLY}",
        ),
        (
            ssl.SSLCertVerificationError(),
            f". The files in tls_dir belong to a different cluster, or have expired. {LOWEST_ONLY}",
        ),
        (Exception([("SSL routines", "", "tlsv1 alert unknown ca")]), ""),
    ],
)
def test_the_error_says_what_to_check_if_connections_are_closed_without_an_answer(cause, advice) -> None:
    client = Client("a:1", timeout_s=3)
    call = client.query()
    client.run()
    while call not in client.outcomes:
        if client.address:
            client.lose(str(cause), cause)
        client.sleep()
    assert str(client.outcomes[call]).endswith(f"last problem: a:1: {cause}{advice}")


def test_a_user_that_is_removed_while_the_session_is_opened_gets_an_error_and_may_come_back() -> None:
    client = Client("a:1")
    call = client.command()
    client.run()
    client.welcome()
    client.refuse(Reason.REFUSED)
    client.reply(Welcome(VERSION, (), "", 1000, True, "no such user", "no such user"))
    client.sleep()
    assert str(client.outcomes[call]) == "no such user"
    client.reply(Welcome(VERSION, (), "", 1000, True))
    client.command()
    client.run()
    client.grant("S")
    assert len(client.commands) == 1


def test_the_error_names_a_server_that_says_nothing() -> None:
    client = Client("a:1", timeout_s=1)
    call = client.query()
    client.run()
    while call not in client.outcomes:
        client.sleep()
    assert "last problem: a:1: no answer in time" in str(client.outcomes[call])


def test_a_python_list_of_servers_is_refused_with_an_example() -> None:
    with pytest.raises(TypeError, match="use a string, such as"):
        ClientProtocol(ClientSettings(["10.0.0.1"]), random.Random())  # type: ignore[arg-type]


def test_a_server_with_another_version_is_left() -> None:
    client = Client("a:1,b:1")
    client.query()
    client.run()
    before = client.address
    client.welcome(version=2)
    assert client.address not in ("", before)


def test_closing_ends_all_calls() -> None:
    client = Client()
    sent = client.command()
    client.open()
    waiting = client.query()
    client.protocol.close(client.now)
    client.run()
    assert type(client.outcomes[sent]) is OutcomeUnknown
    assert type(client.outcomes[waiting]) is Unavailable
    assert (client.address, client.wake_at) == ("", inf)


def test_a_call_after_closing_fails_at_once_and_connects_to_no_server() -> None:
    """Such as that of a watch whose user was busy meanwhile."""
    client = Client()
    client.protocol.close(client.now, "closed by the test")
    call_id = client.watch()
    client.run()
    assert str(client.outcomes[call_id]) == "closed by the test"
    assert (client.address, client.wake_at) == ("", inf)


def test_addresses_have_a_default_port_and_are_checked() -> None:
    client = Client("localhost")
    client.query()
    client.run()
    assert client.address == "localhost:29921"
    with pytest.raises(ValueError, match="is not a number"):
        Client("localhost:http")


def test_a_watch_waits_for_any_time_while_its_server_answers() -> None:
    client = Client(timeout_s=10)
    watch = client.watch(b"seen")
    client.run()
    client.welcome()
    assert client.requests == [Watch(watch, b"query", b"seen")]
    client.reply(Unchanged(watch))
    while client.now < 100:
        client.sleep()
        if HELLO in client.requests:
            client.welcome()
    assert client.outcomes == {}
    client.reply(Result(watch, b"new"))
    assert client.outcomes == {watch: b"new"}


@pytest.mark.parametrize("how", ["lost", "refused"])
def test_a_watch_moves_to_another_server_and_has_the_whole_timeout_again(how: str) -> None:
    client = Client(timeout_s=10)
    watch = client.watch(b"seen")
    client.run()
    client.welcome()
    client.reply(Unchanged(watch))
    before, client.now = client.address, 9.0
    if how == "lost":
        client.lose()
    else:
        client.reply(Refused(watch, Reason.NOT_LEADER, "why"))
    client.welcome()
    assert client.address != before
    assert client.requests == [Watch(watch, b"query", b"seen")]
    client.now = 18.9
    client.run()
    assert client.outcomes == {}
    client.now = 19.0
    client.run()
    assert isinstance(client.outcomes[watch], Unavailable)


def test_the_server_learns_of_a_watch_that_was_given_up() -> None:
    client = Client()
    watch = client.watch()
    client.run()
    client.welcome()
    client.reply(Unchanged(watch))
    client.protocol.calls.give_up(watch)
    client.run()
    assert client.requests == [Forget(watch)]
    client.run()
    assert client.requests == [Forget(watch)]
    client.reply(Result(watch, b"late"))
    assert client.outcomes == {}


def test_a_command_is_sent_even_if_there_are_always_more_queries_than_may_be_pending() -> None:
    client = Client()
    client.command()
    client.open()
    client.answer()
    for _ in range(MAX_PENDING + 2):
        client.query()
    client.command(b"late")
    for _ in range(3):
        client.run()
        client.query()
        client.reply(Result(min(each.id for each in client.requests if isinstance(each, Query)), b"done"))
    assert [body for _, _, _, body in client.commands] == [b"late"]


def test_a_long_command_is_sent_even_if_there_is_always_a_query_pending(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("txraft.client.call_table.MAX_PENDING_BYTES", 100)
    client = Client()
    client.command()
    client.open()
    client.answer()
    first = client.query()
    client.run()
    client.command(bytes(100))
    client.query()
    client.run()
    client.reply(Result(first, b"done"))
    assert [body for _, _, _, body in client.commands] == [bytes(100)]


def test_watches_leave_room_for_calls_and_do_not_keep_the_client_from_the_leader() -> None:
    client = Client()
    watches = [client.watch() for _ in range(MAX_PENDING)]
    client.run()
    client.welcome()
    client.reply(*map(Unchanged, watches))
    query = client.query()
    client.run()
    assert client.requests == [Query(query, b"query")]
    client.answer()
    client.now += CHECK_S
    client.run()
    client.welcome(leader="d:7")
    assert client.address == "d:7"
