"""The limits of an HTTP connection: size, time, and how much one client can pile up."""

import attrs
import pytest
from twisted.internet.interfaces import IHalfCloseableProtocol

from tests.support.awkward import Awkward
from tests.support.simulated_api import serving
from txraft.api import connection
from txraft.api.exchange import BaseExchange
from txraft.api.port import SMALL_BYTES, Turns

CALL = b"POST /call/anything HTTP/1.1\r\nContent-Type: application/json\r\n"
CHUNKS = CALL + b"Transfer-Encoding: chunked\r\n\r\n"
UNKNOWN = b"GET /x HTTP/1.1\r\n\r\n"


@pytest.fixture
def ports(monkeypatch):
    monkeypatch.setattr("txraft.testing.world.server.DEATHS", 0)
    # Slow heartbeats make minutes cheap.
    timing = {"heartbeat_rate": 800, "min_election_timeout": 1600, "max_election_timeout": 3200}
    return serving(Awkward, max_command_bytes=10_000, **timing)


def call(value):
    body = b'{"value": %b}' % value
    return CALL + b"Content-Length: %d\r\n\r\n%b" % (len(body), body)


@pytest.mark.parametrize(
    ("data", "status"),
    [
        (b"\x16\x03\x01 hello\r\n", 400),
        (CALL + b"Content-Length: " + b"9" * 5000 + b"\r\n\r\n", 400),
        (CALL + b"Content-Length: 2\r\nTransfer-Encoding: chunked\r\n\r\n", 400),
        (CALL + b"Transfer-Encoding: chunked\r\n\r\nxyz\r\n", 400),
        (CHUNKS + b"0x2\r\n{}\r\n0\r\n\r\n", 400),
        (CHUNKS + b"1\r\n{}\r\n0\r\n\r\n", 400),
        (CHUNKS + b"2;a\n{}\r\n0\r\n\r\n", 400),
        (CHUNKS + b"2\r\n{}\n0\r\n\r\n", 400),
        (CHUNKS + b"2\r\n{}\r\n0\r\nA: b\r\r\n\r\n", 400),
        (CHUNKS + b"2;" + b"x" * 70_000, 431),
        (CHUNKS + b"0\r\n" + b"A: b\r\n" * 12_000, 431),
        (CALL + b"Content-Length: 2\x0b\r\n\r\n{}", 400),
        (CALL + b"Transfer-Encoding: \x0bchunked\r\n\r\n0\r\n\r\n", 400),
        (CALL + b"A: b\r\n" * 6000 + b"\r\n", 431),
        (b"GET /" + b"x" * 20_000, 431),
        (b"\x16\x03\x01", 400),
        (b"GET /openapi.json HTTP/1.1\n\n", 400),
        (b"GET /openapi.json HTTP/2.0\r\n\r\n", 400),
        (b"GET /openapi.json\r\n HTTP/1.1\r\n\r\n", 400),
        (b"CONNECT localhost:80 HTTP/1.1\r\n\r\n", 400),
        (CALL + b"Accept:\r\n\t*/*\r\n\r\n", 400),
        (CALL + b"Transfer-Encoding: identity\r\n\r\n", 400),
        (CALL + b"Content-Length : 2\r\n\r\n{}", 400),
        (CALL + b"Upgrade: x\nContent-Length: 2\r\n\r\n{}", 400),
        (CALL + b"Transfer-Encoding: gzip, chunked\r\n\r\n0\r\n\r\n", 400),
        (CALL + b"Transfer-Encoding: chunked\r\n\r\n0\r\nA: " + b"x" * 70_000 + b"\r\n\r\n", 431),
        (CALL + b"Content-Length: 99999999\r\n\r\n", 413),
        (CALL + b"Content-Length: 20001\r\nExpect: 100-continue\r\n\r\n", 413),
        (CALL + b"Transfer-Encoding: chunked\r\n\r\n2000000\r\n" + b"x" * (17 << 20), 413),
    ],
    ids=lambda each: each if isinstance(each, int) else len(each),
)
def test_what_is_no_request_gets_one_problem_and_ends_the_connection(ports, data, status):
    client = ports.connect()
    client.connection.dataReceived(data)
    assert (client.response.problem[0], client.is_closed) == (status, True)
    assert client.transport.value().count(b"\r\nContent-Length") == 1


def test_a_body_that_is_a_little_too_long_is_read_before_the_refusal(ports):
    client = ports.connect()
    assert client.ask("POST", "/call/anything", {"value": "x" * 20_000}).problem == (413, "too_large")
    assert client.ask("POST", "/call/anything", {"value": 1}).json == 1


def test_a_body_may_come_in_chunks_and_byte_by_byte(ports):
    client = ports.connect()
    for byte in CALL + b'Transfer-Encoding: chunked\r\n\r\n5\r\n{"val\r\n6\r\nue":7}\r\n0\r\n\r\n':
        client.connection.dataReceived(bytes([byte]))
    assert client.wait().json == 7


SEVEN = b'Content-Length: 11\r\n\r\n{"value":7}'


@pytest.mark.gate
@pytest.mark.parametrize(
    "request_",
    [
        b"\r\n" + CALL + SEVEN,
        CALL + b"Connection: Upgrade, HTTP2-Settings\r\nUpgrade: h2c\r\nHTTP2-Settings: AA\r\n" + SEVEN,
        CALL + b"Connection: closed\r\n" + SEVEN,
        CALL + b'Transfer-Encoding: chunked\r\n\r\nf;a=b\r\n{"value":\r\n\r\n7}\r\n0\r\nOrigin: null\r\n\r\n',
        CALL.replace(b"/call", b"HTTP://localhost:8080/call") + SEVEN,
        CALL.replace(b"/call", b"/./call") + SEVEN,
        CHUNKS.replace(b"chunked", b"Chunked ") + b'0B; a = b\r\n{"value":7}\r\n0;\r\nContent-Length: 11\r\n\r\n',
    ],
    ids=["empty line", "upgrade", "no close", "trailer", "whole URL", "dot", "spaces"],
)
def test_a_request_in_a_rare_form_is_answered_wherever_it_is_cut_and_so_is_the_next(ports, request_):
    for cut in range(len(request_)):
        client = ports.connect()
        client.connection.dataReceived(request_[:cut])
        client.connection.dataReceived(request_[cut:] + call(b"8"))
        assert ports.cluster.run_until(lambda client=client: len(results(client)) == 2, 5)
        assert results(client) == [7, 8]


def results(client):
    return [int(line) for line in client.transport.value().split(b"\n") if line.isdigit()]


def test_a_client_that_asks_is_told_to_send_its_body(ports):
    client = ports.connect()
    client.connection.dataReceived(CALL + b"Expect: 100-Continue\r\nContent-Length: 11\r\n\r\n")
    assert client.transport.value() == b"HTTP/1.1 100 Continue\r\n\r\n"
    client.transport.clear()
    client.connection.dataReceived(b'{"value":7}')
    assert client.wait().json == 7


@pytest.mark.parametrize(("count", "rest"), [(0, b""), (1, b""), (3, b"\r\n"), (1, call(b"5")[:-1])])
def test_a_client_that_has_closed_its_side_gets_its_responses(ports, count, rest):
    client = ports.connect()
    client.connection.dataReceived(call(b"1") * count + rest)
    IHalfCloseableProtocol(client.connection).readConnectionLost()
    assert ports.cluster.run_until(lambda: client.is_closed, 4)
    assert (results(client), b"HTTP/1.1 400" in client.transport.value()) == ([1] * count, bool(rest.strip()))


@pytest.mark.parametrize("seconds", [0, 1])
def test_a_watch_ends_after_a_result_if_the_client_may_have_left(ports, seconds):
    client = ports.connect().begin("GET", "/call/divide?top=1&bottom=1", Accept="text/event-stream")
    if seconds:
        ports.cluster.run(seconds)
    client.connection.readConnectionLost()
    ports.cluster.run(1)
    assert (client.response.events, client.response.is_complete, client.is_closed) == ([0], True, True)
    assert len(ports.cluster.elect().watches) == 0


@pytest.mark.parametrize(
    "request_",
    [
        b"GET /openapi.json HTTP/1.0\r\n\r\n",
        CALL + b"Connection: close\r\n\r\n",
        CALL + b"Connection: close, TE\r\n\r\n",
        CALL + b"Connection: TE\r\nConnection: a,Close\r\n\r\n",
    ],
)
def test_a_client_may_ask_for_the_end_of_its_connection(ports, request_):
    client = ports.connect()
    client.connection.dataReceived(request_ + call(b"1"))
    assert (client.wait().headers["connection"], client.is_closed) == ("close", True)


def test_pipelined_requests_are_answered_in_order_and_reading_pauses_meanwhile(ports):
    client = ports.connect()
    client.connection.dataReceived(b"".join(call(b"%d" % number) + UNKNOWN for number in range(200)))
    assert client.transport.producerState == "paused"
    assert ports.cluster.run_until(lambda: client.transport.value().count(b"HTTP/1.1 404") == 200)
    assert results(client) == [*range(200)]
    assert client.transport.producerState == "producing"


def test_a_client_that_reads_nothing_gets_no_further_response_and_is_dropped(ports):
    client = ports.connect()
    client.connection.pauseProducing()
    client.connection.dataReceived(UNKNOWN * 3)
    ports.cluster.run(connection.IDLE_S - 1)
    assert (client.transport.value().count(b"HTTP/1.1 404"), client.is_closed) == (1, False)
    ports.cluster.run(2 * connection.TICK_S)
    assert client.is_closed


def test_long_bodies_have_a_common_limit(monkeypatch, ports):
    monkeypatch.setattr(connection, "LONG_BODY_BYTES", 100)
    monkeypatch.setattr(connection, "MAX_LONG_BODIES", 2)
    answered, lost, late, later, last = (ports.connect() for _ in range(5))
    request = call(b"1" * 200)
    for client in answered, lost, late:
        client.connection.dataReceived(request[:-1])
    assert not late.is_closed, "a client that is still sending would get a broken pipe"
    assert not late.connection._arriving.pieces
    answered.connection.dataReceived(request[-1:])
    answered.wait()
    late.connection.dataReceived(request[-1:])
    assert late.response.problem == (503, "not_done"), "a place is free by now, but the body is gone"
    lost.connection.connectionLost()
    for client in later, last:
        client.connection.dataReceived(request)
    assert [later.wait().status, last.wait().status] == [200, 200]


def test_long_requests_share_a_slice_of_each_reactor_turn(ports, monkeypatch):
    monkeypatch.setattr("txraft.api.port.SLICE_S", 0)
    clients = [ports.connect() for _ in range(3)]
    for client in clients:
        client.connection.dataReceived(call(b"!" * SMALL_BYTES))
    for count in range(1, 4):
        assert ports.cluster.run_until(lambda count=count: clients[count - 1].response is not None)
        assert sum(client.response is not None for client in clients) == count


def test_a_leader_sends_a_heartbeat_between_two_long_steps():
    ports, sent = serving(Awkward, size=3), []
    cluster, host = ports.cluster, ports.connect().connection.host

    def step():
        sent.append(sum(count for (*_, name), count in cluster.network.frames.items() if name == "AppendEntries"))
        cluster.clock.now += 0.015

    turns = Turns(host)
    for _ in range(3):
        turns.add(BaseExchange(), step)
    assert cluster.run_until(lambda: len(sent) == 3)
    assert sent[0] < sent[1] < sent[2]


def test_a_request_that_trickles_in_has_a_deadline_and_an_idle_connection_a_longer_one(ports):
    slow, idle = ports.connect(), ports.connect()
    slow.connection.dataReceived(CALL)
    for _ in range(connection.REQUEST_S + connection.TICK_S + 1):
        slow.connection.dataReceived(b"A: b\r\n")
        ports.cluster.run(1)
    assert (slow.response.problem, slow.is_closed, idle.is_closed) == ((408, "too_slow"), True, False)
    ports.cluster.run(connection.IDLE_S - connection.REQUEST_S)
    assert (idle.response, idle.is_closed) == (None, True)


def test_a_command_without_an_answer_in_time_has_an_unknown_outcome(ports):
    ports.cluster.elect()._server.must_not_append = True
    client = ports.connect()
    assert client.ask("POST", "/call/anything").problem == (504, "outcome_unknown")
    ports.cluster.elect()._server.must_not_append = False
    assert client.ask("POST", "/call/anything", {"value": 2}).json == 2
    assert client.transport.value().count(b"HTTP/1.1") == 1


def test_a_connection_beyond_the_limit_is_told_to_try_again(ports):
    factory = ports.factories["s1"]
    factory.accepted = factory.limits.connections
    client = ports.connect()
    assert (client.response.problem, client.response.headers["connection"]) == ((503, "not_done"), "close")
    ports.cluster.run(connection.TICK_S + 0.1)
    assert client.is_closed


def test_a_stop_answers_the_pending_command_and_ends_a_watch(ports):
    watching = ports.connect()
    watching.ask("GET", "/call/divide?top=1&bottom=1", Accept="text/event-stream")
    idle, busy = ports.connect(), ports.connect().begin("POST", "/call/anything", {"value": 3})
    ports.factories["s1"].finish()
    assert [each.is_closed for each in (watching, idle, busy)] == [True, True, False]
    assert (watching.response.events[-1]["status"], busy.wait().json, busy.is_closed) == (503, 3, True)


def test_a_few_clients_above_the_limit_can_finish_sending_after_their_503(monkeypatch, ports):
    monkeypatch.setattr(connection, "MAX_LINGERING", 2)
    factory = ports.connect().connection.factory
    factory.limits = attrs.evolve(factory.limits, connections=1)
    leaving, staying, _ = clients = [ports.connect() for _ in range(3)]
    assert [each.response.problem for each in clients] == [(503, "not_done")] * 3
    assert [each.is_closed for each in clients] == [False, False, True]
    leaving.connection.readConnectionLost()
    assert leaving.is_closed
    refusal = staying.transport.value()
    for _ in range(2):
        assert not staying.is_closed
        staying.connection.dataReceived(call(b"7"))
        ports.cluster.run(0.6 * connection.TICK_S)
    assert (staying.is_closed, staying.transport.value()) == (True, refusal)
