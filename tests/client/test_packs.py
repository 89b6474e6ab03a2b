"""The commands of one turn travel as one, and each still behaves like a command of its own."""

from __future__ import annotations

import random

import msgspec
import pytest
from twisted.internet.testing import StringTransport

from tests.support.clients import Client
from tests.support.simulated_clients import Network
from txraft import Machine, command, query
from txraft.client.driver import result_of
from txraft.core.log import EntryKind
from txraft.errors import AnswerNotKept, OutcomeUnknown, Unavailable
from txraft.sessions.table import SessionPack, decode_entry
from txraft.testing.world.cluster import Cluster
from txraft.typed.calls.methods import encode_call
from txraft.typed.calls.packs import MAX_PACK_CALLS, MAX_PACK_US, calls_in, encode_pack
from txraft.typed.calls.wire import (
    MAX_PENDING,
    Command,
    Costs,
    Hello,
    Pack,
    Reader,
    Reason,
    Refused,
    Reply,
    Result,
    Welcome,
    encode,
)
from txraft.typed.state_machine import TypedStateMachine


class Ledger(Machine):
    numbers: list[int]

    @command
    def add(self, number: int, padding: bytes = b"") -> int:
        if number < 0:
            raise ValueError(number)
        self.numbers.append(number)
        return number

    @command
    def fill(self, size: int) -> bytes:
        return bytes(size)

    @query
    def all(self) -> list[int]:
        return self.numbers


def add(number, padding=0):
    return encode_call(Ledger.add, (number, bytes(padding)), {})


# -- the protocol, with a server that the test plays


def allowed(window=1000, **call_us):
    client = Client(window=window)
    client.command()
    client.open()
    client.reply(Costs(call_us or {"add": 1}), Result(1, b"="))
    return client


def send(client, *bodies):
    ids = [*map(client.command, bodies)]
    client.run()
    return ids


def sent(client):
    return [each for each in client.requests if isinstance(each, Command)]


def sizes(client):
    return [len(calls_in(each.body)) if type(each) is Pack else 1 for each in sent(client)]


def answer(client, *outcomes):
    client.reply(Result(sent(client)[0].id, msgspec.msgpack.encode(outcomes)))


def reconnect(client):
    client.lose()
    client.welcome()


def test_each_call_of_a_pack_gets_its_own_outcome():
    client = allowed()
    ids = send(client, add(1), add(2), add(3))
    assert [calls_in(each.body) for each in sent(client)] == [[add(1), add(2), add(3)]]
    answer(client, b"=1", b"!2", b"=3")
    assert [client.outcomes[each] for each in ids] == [b"=1", b"!2", b"=3"]
    send(client, add(4))
    assert client.commands == [("S", 5, 5, add(4))]


def test_a_server_that_has_sent_no_costs_gets_no_new_pack():
    client = allowed()
    client.lose()
    send(client, add(1), add(2))
    client.welcome()
    assert sizes(client) == [1, 1]


@pytest.mark.parametrize(
    ("call_us", "window", "bodies", "expected"),
    [
        (1, 1000, [add(1, 300)] * 7, [3, 3, 1]),  # The server takes commands of 1,000 bytes.
        (MAX_PACK_US // 2, 1000, [add(1)] * 5, [2, 2, 1]),
        (MAX_PACK_US, 1000, [add(1)] * 2, [1, 1]),
        (1, 5, [add(1)] * 9, [5]),
        (1, 1000, [add(1), add(1), encode_call(Ledger.fill, (1,), {}), b"no call", add(1), add(1)], [2, 1, 1, 2]),
    ],
)
def test_a_pack_is_bounded_in_bytes_expected_time_and_kept_outcomes(call_us, window, bodies, expected):
    client = allowed(window, add=call_us)
    send(client, *bodies)
    assert sizes(client) == expected


def test_a_pack_that_may_have_run_is_repeated_byte_for_byte_although_callers_have_given_up():
    client = allowed()
    first, second, third = send(client, add(1), add(2), add(3))
    [before] = sent(client)
    client.lose()
    client.protocol.calls.give_up(first)
    client.protocol.calls.expire(second, "late")
    client.welcome()
    assert sent(client) == [before]
    answer(client, b"=1", b"=2", b"=3")
    assert first not in client.outcomes and client.outcomes[third] == b"=3"
    assert isinstance(client.outcomes[second], OutcomeUnknown)


def test_a_call_that_ended_with_nothing_done_is_not_sent_in_its_refused_pack():
    client = allowed()
    first, *_ = send(client, add(1), add(2), add(3))
    client.refuse(Reason.OVERLOADED)
    client.protocol.calls.expire(first, "late")
    client.sleep()
    assert isinstance(client.outcomes[first], Unavailable)
    assert [calls_in(each.body) for each in sent(client)] == [[add(2), add(3)]]


def test_the_calls_of_a_broken_up_pack_do_not_wait_in_front_of_the_pack_that_fills_the_window():
    client = allowed(window=4)
    send(client, add(1), add(2))
    third, _ = send(client, add(3), add(4))
    first_pack, second_pack = sent(client)
    client.reply(*[Refused(each.id, Reason.OVERLOADED, "why") for each in (second_pack, first_pack)])
    client.protocol.calls.give_up(third)
    client.sleep()
    assert sent(client) == [first_pack]
    answer(client, b"=1", b"=2")
    assert [each.body for each in sent(client)] == [add(4)]


def test_a_method_never_takes_the_cost_of_another():
    # The length of these tags is the code of a slash.
    quick, slow = (msgspec.msgpack.encode([f"{letter * 36}/0/00000000"]) for letter in "qs")
    client = allowed(**{"q" * 36: 1, "s" * 36: MAX_PACK_US})
    send(client, quick, quick, slow, slow)
    assert sizes(client) == [2, 1, 1]


def test_the_calls_of_a_pack_that_is_refused_for_good_are_tried_alone():
    client = allowed()
    send(client, add(1), add(2))
    client.refuse(Reason.REFUSED)
    assert [each.body for each in sent(client)] == [add(1), add(2)]


@pytest.mark.parametrize("may_have_run", [False, True])
def test_a_pack_is_divided_for_a_server_with_a_lower_limit_only_if_it_has_done_nothing(may_have_run):
    client = allowed()
    ids = send(client, add(1, 300), add(2, 300))
    client.refuse(Reason.OUTCOME_UNKNOWN if may_have_run else Reason.OVERLOADED)
    client.lose()
    client.reply(Welcome(1, (), "", 400, True))
    assert sizes(client) == ([] if may_have_run else [1, 1])
    assert [isinstance(client.outcomes.get(each), OutcomeUnknown) for each in ids] == [may_have_run] * 2


def test_a_pack_that_nobody_waits_for_frees_its_place():
    client = allowed(window=2)
    for each in send(client, add(1), add(2)):
        client.protocol.calls.give_up(each)
    send(client, add(3))
    answer(client, b"=1", b"=2")
    assert client.commands == [("S", 4, 4, add(3))] and [*client.outcomes] == [1]


@pytest.mark.parametrize("may_have_run", [False, True])
def test_a_pack_moves_to_a_new_session_only_if_it_has_done_nothing(may_have_run):
    client = allowed()
    ids = send(client, add(1), add(2))
    if may_have_run:
        reconnect(client)
    client.refuse(Reason.SESSION_EXPIRED)
    client.sleep()
    client.grant("T")
    errors = {client.outcomes[each] for each in ids if each in client.outcomes}
    assert [each.session for each in sent(client)] == ([] if may_have_run else ["T"])
    assert [type(each) for each in errors] == [OutcomeUnknown] * 2 * may_have_run


def test_a_pack_that_moves_to_a_new_session_waits_for_room_for_all_its_calls():
    client = allowed(window=4)
    send(client, add(1), add(2))
    send(client, add(3), add(4))
    client.refuse(Reason.SESSION_EXPIRED)
    client.sleep()
    client.window = 3
    client.grant("T")
    assert sizes(client) == [2]
    answer(client, b"=1", b"=2")
    assert sizes(client) == [2]


def test_a_call_that_the_active_version_lacks_is_sent_again_alone():
    client = allowed()
    send(client, add(1), add(2), add(3))
    answer(client, b"?no", b"?no", b"=3")
    assert [(each[1], each[3]) for each in client.commands] == [(5, add(1)), (6, add(2))]


def test_an_answer_with_too_few_outcomes_ends_the_connection_and_no_call():
    client = allowed()
    send(client, add(1), add(2))
    [before] = sent(client)
    answer(client, b"=1")
    client.welcome()
    assert sent(client) == [before] and [*client.outcomes] == [1]


def test_a_second_answer_with_too_few_outcomes_makes_the_client_pause():
    client = allowed()
    send(client, add(1), add(2))
    answer(client, b"=1")
    client.welcome()
    answer(client, b"=1")
    assert client.address == ""
    client.sleep()
    assert client.address != ""


# -- with servers


def started(seed=0, **settings):
    cluster = Cluster(seed, machine=lambda: TypedStateMachine(Ledger), **settings)
    network = Network(cluster, seed)
    cluster.start()
    cluster.elect()
    cluster.run(1)
    return cluster, network


def together(cluster, client, *calls):
    outcomes = {}
    for number, (method, *args) in enumerate(calls):
        client.call(method, args, {}, lambda outcome, number=number: outcomes.update({number: outcome}))
    assert cluster.run_until(lambda: len(outcomes) == len(calls), 10)
    return [outcomes[number] for number in range(len(calls))]


def packs_of(cluster):
    log = cluster.elect().raft.log
    runs = [run for run in log.runs(log.base_index + 1, log.last_index + 1) if run.kind is EntryKind.SESSION]
    entries = [decode_entry(data) for run in runs for data in run.commands]
    return [calls_in(entry.command) for entry in entries if type(entry) is SessionPack]


@pytest.mark.gate
def test_each_call_has_its_own_exception_and_its_own_64_kib():
    cluster, network = started()
    client = network.client(machine=Ledger)
    together(cluster, client, (Ledger.add, 1), (Ledger.fill, 1))
    longest = (64 << 10) - 9  # The outcome has 4 more bytes, and a session counts another 5.
    calls = [(Ledger.fill, longest), (Ledger.add, -1), (Ledger.fill, longest + 1), (Ledger.fill, longest)]
    packed = together(cluster, client, *calls)
    alone = [together(cluster, client, call)[0] for call in calls]
    assert [*map(len, packs_of(cluster))] == [4]
    assert [*map(repr, packed)] == [*map(repr, alone)]
    assert isinstance(packed[2], AnswerNotKept) and result_of(Ledger.fill, packed[3]) == bytes(longest)


@pytest.mark.gate
def test_the_longest_answer_passes_through_a_snapshot():
    cluster, network = started()
    client = network.client(machine=Ledger)
    together(cluster, client, (Ledger.add, 1), (Ledger.fill, 1))
    assert {*map(len, together(cluster, client, *[(Ledger.fill, 65_000)] * 100))} == {65_004}
    assert [*map(len, packs_of(cluster))] == [100]
    node = cluster.elect()
    kept = b"".join(node.sessions.chunks())
    node.take_snapshot()
    cluster.run(1)
    network.crash(node.settings.server_id)
    cluster.start(node.settings.server_id)
    cluster.run(1)
    restarted = cluster.node(node.settings.server_id)
    assert restarted._state.origin and b"".join(restarted.sessions.chunks()) == kept


def test_a_pack_has_a_limit_of_calls_and_a_follower_forwards_it_in_one_message():
    cluster, network = started(max_append_bytes=1024)
    network.unreachable = {cluster.elect().settings.server_id}
    client = network.client(machine=Ledger)
    together(cluster, client, (Ledger.add, 1), (Ledger.add, 1))
    client.protocol.calls.in_flight.costs.by_name["add"] = 1
    for number in range(MAX_PACK_CALLS + 2):
        client.protocol.command(add(number), cluster.clock.now)
    client.run()
    cluster.run(0.1)
    assert [*map(len, packs_of(cluster))] == [MAX_PACK_CALLS, 2]


@pytest.mark.gate
@pytest.mark.parametrize("seed", range(3))
def test_under_faults_each_call_does_what_its_caller_was_told(seed):
    cluster, network = started(seed, snapshot_log_bytes=8 << 10)
    rng, outcomes, given_up, calls = random.Random(seed), {}, set(), 0
    clients = [network.client(timeout_s, Ledger) for timeout_s in (30, 30, 0.3)]
    for step in range(40):
        for client in clients:
            for _ in range(rng.randrange(10)):
                calls += 1
                call_id = client.call(Ledger.add, (calls,), {}, lambda got, key=calls: outcomes.update({key: got}))
                if rng.random() < 0.1:
                    given_up.add(calls)
                    cluster.clock.callLater(rng.uniform(0, 0.01), client.give_up, call_id)
        cluster.run(rng.uniform(0, 0.008))
        if step % 15 == 10 and (leader := cluster.leader()) is not None:
            network.crash(leader.settings.server_id)
            cluster.run(rng.uniform(0, 1))
            cluster.start(leader.settings.server_id)
        elif step % 3 == 0:
            network.reset(lambda wire: rng.random() < 0.5)
        cluster.run(rng.uniform(0, 0.1))
    assert cluster.run_until(lambda: len(given_up | {*outcomes}) == calls, 40)
    done = result_of(Ledger.all, *together(cluster, clients[0], (Ledger.all,)))
    assert len(done) == len({*done})
    for number, outcome in outcomes.items():
        if isinstance(outcome, bytes):
            assert result_of(Ledger.add, outcome) == number and number in done
        else:
            assert isinstance(outcome, OutcomeUnknown) or number not in done
    assert cluster.elect().raft.log.last_index < len(done) * 0.8


def test_a_port_refuses_what_must_not_be_a_pack_in_the_log():
    cluster, network = started()

    def ask(*requests):
        transport = StringTransport()
        connection = network.factories[cluster.elect().settings.server_id].buildProtocol(None)
        connection.makeConnection(transport)
        connection.dataReceived(b"".join(map(encode, requests)))
        cluster.run(0.1)
        return connection.is_connected, [type(each) for each in Reader(Reply, 1 << 20).feed(transport.value())]

    good = encode_pack([add(1)])
    for wrong in (Pack(1, "1-00000000", 1, 1, add(1)), Command(1, "1-00000000", 1, 1, good)):
        assert ask(wrong) == (False, [])
    # Release 0.3 would take `Costs` for a broken stream.
    commands = [Command(number, "1-00000000", number, 1, add(1)) for number in (1, 2)]
    assert ask(Hello(1, True), *commands) == (True, [Welcome, Refused, Refused])
    assert ask(Hello(1, True, packs=True), *commands) == (True, [Welcome, Costs, Refused, Refused])
    assert packs_of(cluster) == []


def test_each_call_of_a_pack_counts_for_what_a_connection_may_have_pending():
    cluster, network = started()
    connection = network.factories[cluster.elect().settings.server_id].buildProtocol(None)
    connection.makeConnection(StringTransport())
    body = encode_pack([add(1)] * MAX_PACK_CALLS)
    for number in range(1, MAX_PENDING // MAX_PACK_CALLS + 2):
        assert connection.is_reading
        connection.dataReceived(encode(Pack(number, "1-00000000", number, 1, body)))
    assert not connection.is_reading
    cluster.run(1)
    assert connection.is_reading and connection.pending == 0
