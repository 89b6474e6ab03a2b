"""The servers' port for clients: replies, refusals, strangers and limits."""

from __future__ import annotations

import socket
from collections.abc import Sequence
from types import SimpleNamespace
from typing import Any

import pytest
from twisted.internet.defer import Deferred, DeferredList
from twisted.internet.task import Clock
from twisted.internet.testing import MemoryReactorClock, StringTransport
from twisted.logger import capturedLogs, formatEvent

from tests.support.processes import free_ports
from txraft.client.connection import SILENCE_S
from txraft.errors import (
    AnswerNotKept,
    CommandTooLarge,
    DiskFull,
    NotLeader,
    OutcomeUnknown,
    Overloaded,
    SessionExpired,
    Stopped,
)
from txraft.formats.framing import Splitter, frame
from txraft.frontend import Host
from txraft.frontend.connection import UNREAD_S
from txraft.frontend.logins import Logins
from txraft.node import Session
from txraft.node.meters import Meters
from txraft.node.requests.admission import Admission
from txraft.sessions.table import SessionCommand, SessionTable, decode_entry
from txraft.testing.workloads.recording import RecordingMachine
from txraft.testing.world.cluster import Cluster
from txraft.typed import port
from txraft.typed.calls.wire import (
    MAX_PENDING,
    MAX_WATCHES,
    VERSION,
    Command,
    Forget,
    Hello,
    Open,
    Opened,
    Query,
    Reader,
    Reason,
    Refused,
    Reply,
    Request,
    Result,
    StaleQuery,
    Unchanged,
    Watch,
    Welcome,
    digest,
    encode,
    encode_all,
)
from txraft.typed.port import HELLO_S, listen
from txraft.util import slices

SESSION = "7-0000abcd"


class Node:
    """Has what the port needs of a RaftNode. `asked` has each request with its Deferred."""

    submit = propose = propose_many = propose_in_session = query = tunnels = None

    def __init__(self) -> None:
        self.meters = Meters()
        self.admission = Admission(Clock(), SimpleNamespace(is_switching=bool))
        self.typed_tunnels = SimpleNamespace()
        self.isolation = SimpleNamespace(is_cut_off=False)
        self.succession = SimpleNamespace(delays_answers=False)
        self.checks: list[Any] = []
        self.settings = SimpleNamespace(
            max_command_bytes=1000,
            max_append_bytes=9000,
            max_session_answers=50,
            idempotency_age=86_400_000,
            max_clients=1000,
            server_id="10.0.0.2:29922",
        )
        self.asked: list[tuple[object, Deferred[Any]]] = []
        self.client_address = ""
        self.logins: Logins | None = None
        self.sessions = SessionTable()
        self.running = True
        self.inspector = SimpleNamespace(client_addresses=lambda: ("c.0.1", ("s1:1", "s2:1"), "s1:1"))
        self.inspector.for_new_clients = lambda stall_s: (7, "s2:1", False, False)
        self.watches = SimpleNamespace(wait=lambda request, is_news, index: self._ask(is_news))
        self.watches.shared_query = lambda request, is_first: None
        self.watches.index_of_known = self.watches.record_answer = lambda request, answer: None

    def _ask(self, request: object) -> Deferred[Any]:
        self.asked.append((request, Deferred()))
        return self.asked[-1][1]

    def why_not_serving(self) -> None:
        return None

    def open_session(self) -> Deferred[Any]:
        return self._ask("open")

    def read(self, request: bytes) -> Deferred[Any]:
        return self._ask(request)

    def submit_read(self, request: object, waiter: Any) -> None:
        self._ask(request).addCallbacks(waiter.callback, lambda failure: waiter.errback(failure.value))

    def submit_in_session(self, entry: bytes, longest: int, waiter: Any) -> None:
        self.submit_read(decode_entry(entry), waiter)

    def catch_up(self) -> Deferred[Any]:
        return self.read_many(())

    def read_many(self, requests: Sequence[bytes]) -> Deferred[Any]:
        return self._ask_together(requests)

    def read_each(self, requests: Sequence[bytes], deliver: Any, presence: Any, release: Any) -> None:
        self._ask_together(requests).addCallback(lambda answers: deliver(slice(None), answers))

    def propose_in_sessions(self, entries: Sequence[SessionCommand]) -> Deferred[Any]:
        return self._ask_together(entries)

    def _ask_together(self, requests: Sequence[object]) -> Deferred[Any]:
        """Each request has its own Deferred in `asked`. The results come when all have theirs."""
        outcomes = DeferredList(list(map(self._ask, requests)), consumeErrors=True)
        return outcomes.addCallback(lambda pairs: [outcome for _, outcome in pairs])

    def advertise(self, client_address: str) -> None:
        self.client_address = client_address


class Client:
    """One connection to a port with a `Node`."""

    def __init__(self) -> None:
        self.node, self.clock = Node(), Clock()
        self.transport = StringTransport()
        host = Host(self.node, self.clock, ("127.0.0.1", 1, ""))  # type: ignore[arg-type]
        host.logins.is_ready = True
        factory: Any = listen(host, None)
        self.protocol = factory.buildProtocol(None)
        self.protocol.makeConnection(self.transport)
        self._reader: Reader[Reply] = Reader(Reply, 1 << 30)

    def send(self, *requests: Request) -> list[Reply]:
        return self.send_bytes(b"".join(map(encode, requests)))

    def send_bytes(self, data: bytes) -> list[Reply]:
        self.protocol.dataReceived(data)
        return self.replies()

    def replies(self) -> list[Reply]:
        """Return the replies since the last call."""
        data = self.transport.value()
        self.transport.clear()
        return self._reader.feed(data)


def test_hello_tells_where_the_servers_and_the_leader_are() -> None:
    welcome = Welcome(VERSION, ("s1:1", "s2:1"), "s1:1", 1000, joins=True, cluster_id="c.0.1", answers_stale=True)
    welcome.term, welcome.address, welcome.key_age_ms = 7, "s2:1", 86_400_000
    assert Client().send(Hello(VERSION)) == [welcome]


def test_requests_are_answered_in_the_order_of_their_results() -> None:
    client = Client()
    assert client.send(Open(1), Command(2, SESSION, 3, 1, b"add"), Query(3, b"get")) == []
    (opening, opened), (command, done), (query, answered) = client.node.asked
    assert (opening, command, query) == ("open", SessionCommand.of(SESSION, 3, 1, b"add"), b"get")
    answered.callback(b"5")
    done.callback(b"6")
    opened.callback(Session(lambda *_: Deferred(), SESSION))
    assert client.replies() == [Result(3, b"5"), Result(2, b"6"), Opened(1, SESSION, 50)]


@pytest.mark.parametrize("joins", [False, True])
def test_replies_travel_in_one_frame_if_the_client_knows_that(joins: bool) -> None:
    client = Client()
    client.send(Hello(VERSION, joins))
    client.send_bytes(encode_all([Query(1, b"get"), Query(2, b"get")], 6))
    client.node.asked[0][1].callback(b"5")
    client.node.asked[1][1].errback(Stopped("stopping"))
    frames = Splitter(1000).feed(client.transport.value())
    assert len(frames) == (1 if joins else 2)
    assert client.replies() == [Result(1, b"5"), Refused(2, Reason.NOT_LEADER, "stopping")]


@pytest.mark.parametrize(
    ("error", "reason", "leader"),
    [
        (NotLeader("s1", "s1:1"), Reason.NOT_LEADER, "s1:1"),
        (Stopped("stopping"), Reason.NOT_LEADER, ""),
        (Overloaded("max_pending_reads", 1), Reason.OVERLOADED, ""),
        (DiskFull("no space"), Reason.OVERLOADED, ""),
        (SessionExpired(SESSION), Reason.SESSION_EXPIRED, ""),
        (OutcomeUnknown(3, "lost"), Reason.OUTCOME_UNKNOWN, ""),
        (AnswerNotKept("large"), Reason.RESULT_LOST, ""),
        (CommandTooLarge(2, "max_command_bytes", 1), Reason.REFUSED, ""),
    ],
)
def test_the_client_learns_what_it_may_do_about_an_error(error: Exception, reason: Reason, leader: str) -> None:
    client = Client()
    client.send(Query(1, b"get"))
    client.node.asked[0][1].errback(error)
    assert client.replies() == [Refused(1, reason, str(error), leader)]


def test_a_result_that_is_not_bytes_is_lost() -> None:
    client = Client()
    client.send(Query(1, b"get"))
    client.node.asked[0][1].callback(5)
    [reply] = client.replies()
    assert isinstance(reply, Refused)
    assert reply.reason is Reason.RESULT_LOST


@pytest.mark.parametrize(
    "data",
    [
        b"GET / HTTP/1.1\r\nHost: x\r\n\r\n",
        frame(b"\xc1"),
        frame(b"\x92\x09\x01"),
        frame(b"\x93\x00\x01" + b"\x91" * 2000 + b"\x00"),
        encode(Command(1, "no session", 1, 1, b"x")),
        encode(Command(1, SESSION, 1, 2, b"x")),
        encode(Query(1, b"x" * 4000)),
    ],
)
def test_bad_bytes_close_the_connection_with_one_line_in_the_log(data: bytes) -> None:
    client = Client()
    with capturedLogs() as events:
        assert client.send_bytes(data) == []
    assert client.transport.disconnecting
    [event] = events
    assert "closing the connection of " in str(formatEvent(event))


def test_a_stranger_that_says_nothing_is_disconnected() -> None:
    client = Client()
    client.clock.advance(HELLO_S)
    assert client.transport.disconnecting
    polite = Client()
    polite.send(Hello(VERSION))
    polite.clock.advance(HELLO_S)
    assert not polite.transport.disconnecting


def test_a_client_hears_from_the_server_while_its_long_request_arrives() -> None:
    client, request = Client(), encode(Query(1, bytes(40)))
    [welcome] = client.send(Hello(VERSION))
    for first in range(0, 32, 8):
        replies = []
        for byte in request[first : first + 8]:
            client.clock.advance(SILENCE_S / 16)
            replies += client.send_bytes(bytes([byte]))
        assert replies in ([welcome], [welcome] * 2)
    assert client.send_bytes(request[32:]) == []
    # The pause between two requests doesn't count.
    client.clock.advance(SILENCE_S)
    assert client.send_bytes(request[:9]) + client.send_bytes(request[9:]) == []
    assert len(client.node.asked) == 2


def test_a_client_with_too_many_pending_requests_has_to_wait() -> None:
    client = Client()
    for number in range(MAX_PENDING):
        client.send(Query(number, b"get"))
    assert client.transport.producerState == "producing"
    client.send(Query(MAX_PENDING, b"get"))
    assert client.transport.producerState == "paused"
    client.node.asked[5][1].callback(b"")
    assert client.transport.producerState == "producing"


def test_a_client_that_does_not_read_has_to_wait_and_is_disconnected_at_a_limit(monkeypatch: Any) -> None:
    monkeypatch.setattr(port, "MAX_UNREAD_BYTES", 8000)
    client = Client()
    for request in (Hello(VERSION), *[Query(number, b"get") for number in range(9)]):
        client.send(request)
    client.protocol.pauseProducing()
    assert client.transport.producerState == "paused"
    result = bytes(1000)
    for _, deferred in client.node.asked[:7]:
        deferred.callback(result)
    client.clock.advance(1000)
    assert not client.transport.disconnecting
    client.node.asked[7][1].callback(result)
    client.clock.advance(UNREAD_S)
    assert client.transport.disconnecting


def test_a_client_that_reads_again_in_time_stays_connected(monkeypatch: Any) -> None:
    monkeypatch.setattr(port, "MAX_UNREAD_BYTES", 8000)
    client = Client()
    client.send(Hello(VERSION), *[Query(number, b"get") for number in range(8)])
    client.protocol.pauseProducing()
    for _, deferred in client.node.asked:
        deferred.callback(bytes(1000))
    client.clock.advance(UNREAD_S - 1)
    client.protocol.resumeProducing()
    client.clock.advance(1000)
    assert not client.transport.disconnecting
    assert client.transport.producerState == "producing"


def connect_to(node: Any) -> Client:
    """Return a client of a simulated server."""
    client = Client()
    host = Host(node, node._server.clock, ("127.0.0.1", 1, ""))
    host.logins.is_ready = True
    client.protocol = listen(host, None).buildProtocol(None)
    client.transport = StringTransport()
    client.protocol.makeConnection(client.transport)
    client.send(Hello(VERSION, withdraws=True))
    return client


@pytest.mark.gate
@pytest.mark.parametrize("way", ["together", "single", "stale"])
def test_queries_wait_while_their_client_has_much_to_read_and_delay_no_other(monkeypatch: Any, way: str) -> None:
    asked: list[bytes] = []
    monkeypatch.setattr(port, "POSTPONE_BYTES", 1)
    monkeypatch.setattr(RecordingMachine, "query", lambda self, request: asked.append(request) or request)
    cluster = Cluster()
    cluster.start()
    leader = cluster.elect()
    cluster.run(1)
    slow, other = connect_to(leader), connect_to(leader)
    queries = [StaleQuery(number, b"slow", 9000) if way == "stale" else Query(number, b"slow") for number in range(5)]
    for group in [queries] if way == "together" else zip(queries):
        slow.send(*group)
    slow.protocol.pauseProducing()
    slow.send(Hello(VERSION, withdraws=True))
    other.send(Query(1, b"other"))
    cluster.run(10)
    assert (asked, slow.replies(), other.replies()) == ([b"other"], [], [Result(1, b"other")])
    assert [type(reply) for reply in slow.send(Forget(4))] == [Refused]
    slow.protocol.resumeProducing()
    cluster.run(1)
    assert slow.replies() == [Result(number, b"slow") for number in range(4)]
    assert (slow.protocol.pending, slow.protocol.pending_bytes, leader.admission.counts) == (0, 0, [0, 0])


@pytest.mark.parametrize("count", [1, 2])
def test_late_results_of_queries_are_dropped_at_a_limit_and_computed_again(monkeypatch: Any, count: int) -> None:
    monkeypatch.setattr(port, "DISCARD_BYTES", 1)
    client = Client()
    client.send(*[Query(number, b"get") for number in range(count)])
    client.send(Command(9, SESSION, 1, 1, b"set"))
    client.protocol.pauseProducing()
    client.send(Hello(VERSION))
    for _, deferred in client.node.asked:
        deferred.callback(b"first")
    assert client.replies() == [Result(9, b"first")]
    client.node.asked.clear()
    client.protocol.resumeProducing()
    for _, deferred in client.node.asked:
        deferred.callback(b"second")
    assert client.replies() == [Result(number, b"second") for number in range(count)]


def test_answers_after_the_connection_is_lost_are_dropped() -> None:
    client = Client()
    client.send(Query(1, b"get"))
    client.protocol.connectionLost()
    client.node.asked[0][1].callback(b"5")
    assert client.replies() == []


def test_a_watch_is_answered_when_the_client_does_not_know_the_answer() -> None:
    client = Client()
    client.send(Watch(1, b"get", digest(b"5")), Watch(2, b"get", digest(b"6")))
    for _, deferred in client.node.asked[:]:
        deferred.callback(b"5")
    assert client.replies() == [Unchanged(1), Result(2, b"5")]
    is_news: Any = client.node.asked[2][0]
    assert [is_news(b"5"), is_news(b"6")] == [False, True]
    client.node.asked[2][1].callback(b"6")
    assert client.replies() == [Result(1, b"6")]


def test_a_client_can_forget_a_watch() -> None:
    client = Client()
    client.send(Watch(1, b"get", b""), Forget(7))
    [refused] = client.send(Forget(1))
    assert isinstance(refused, Refused)
    client.node.asked[0][1].callback(b"5")
    assert client.replies() == []


def test_a_lost_connection_ends_its_watches() -> None:
    client = Client()
    client.send(Watch(1, b"get", b""))
    client.protocol.connectionLost()
    assert not client.protocol._watches


def test_watches_that_end_together_are_answered_in_one_write(monkeypatch: Any) -> None:
    client, writes = Client(), []
    client.send(*[Watch(number, b"get", b"") for number in range(3)])
    watches = [*client.protocol._watches.values()]
    monkeypatch.setattr(client.protocol, "send", writes.append)
    client.send(Forget(0), Forget(2))
    [written] = writes
    assert [(type(each), each.id) for each in Reader(Reply, 1000).feed(written)] == [(Refused, 0), (Refused, 2)]
    assert [each.called for each in watches] == [True, False, True]


def test_a_lost_connection_ends_many_watches_over_several_turns(monkeypatch: Any) -> None:
    monkeypatch.setattr(slices, "SLICE_S", 0)
    client = Client()
    client.send(*[Watch(number, b"get", b"") for number in range(3)])
    client.protocol.connectionLost()
    assert len(client.protocol._watches) == 2
    client.protocol.host.reactor.advance(0)
    assert not client.protocol._watches


@pytest.mark.gate
def test_too_many_or_too_long_watches_are_refused(monkeypatch: Any) -> None:
    monkeypatch.setattr(port, "MAX_WATCH_BYTES", 10)
    client = Client()
    [refused] = client.send(Watch(1, b"x" * 11, b""))
    assert isinstance(refused, Refused)
    assert client.send(*[Watch(number, b"get", b"") for number in range(MAX_WATCHES)]) == []
    [refused] = client.send(Watch(MAX_WATCHES, b"get", b""))
    assert isinstance(refused, Refused)
    assert refused.reason is Reason.REFUSED


@pytest.mark.parametrize(("host", "named"), [("127.0.0.1", "127.0.0.1"), ("0.0.0.0", "10.0.0.2")])
def test_the_service_listens_and_tells_the_other_servers_where(host: str, named: str) -> None:
    node, reactor, [number] = Node(), MemoryReactorClock(), free_ports(1)
    bound, adopt = [], reactor.adoptStreamPort

    def note(descriptor, family, factory):
        with socket.fromfd(descriptor, family, socket.SOCK_STREAM) as listening:
            bound.append((listening.getsockname(), factory))
        return adopt(descriptor, family, factory)

    reactor.adoptStreamPort = note
    service = Host(node, reactor, (host, number, ""))  # type: ignore[arg-type]
    listen(service, None)
    service.startService()
    [(where, factory)] = bound
    assert (where, node.client_address) == ((host, number), f"{named}:{number}")
    transport = StringTransport()
    protocol: Any = factory.buildProtocol(None)
    protocol.makeConnection(transport)
    service.stopService()
    assert transport.disconnecting
