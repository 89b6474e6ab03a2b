"""A fault on a connection closes only that connection, and is logged in one line."""

from __future__ import annotations

from struct import pack
from typing import Any

import pytest
from twisted.internet.defer import Deferred, succeed
from twisted.internet.protocol import Factory, Protocol
from twisted.internet.task import Clock
from twisted.trial.unittest import SynchronousTestCase

from tests.support.memory_links import MAX_MESSAGE_BYTES, Caller, Network, Server, hello_frame, log_lines, pair, vote
from txraft._proto import raft_pb2
from txraft.core.membership import Contact
from txraft.errors import ProtocolError
from txraft.formats.codec import decode_hello, encode_message
from txraft.formats.framing import Splitter, frame
from txraft.net.accepting import MAX_PENDING_HANDSHAKES, MAX_UNFINISHED_MESSAGES
from txraft.net.connections import CONNECT_S, HANDSHAKE_S, STABLE_S, LinkLogger
from txraft.net.dialling import SILENCE_S, Outgoing, Peer
from txraft.net.handshake import MAX_HELLO_BYTES, MAX_STRANGERS, Registry
from txraft.net.peers import MIN_HANDSHAKE_S

GOOD_HELLO = hello_frame("s1", "s2")
VOTE = frame(encode_message(vote(5)))


class Faults(SynchronousTestCase):
    def setUp(self) -> None:
        self.network = Network()
        self.one, self.two = pair(self.network)

    def assert_closed(self, data: bytes, why: str) -> Caller:
        """Check that s2 closes a connection that sends `data`, logs the reason once, and keeps its link to s1."""
        caller = Caller(self.network, "s2")
        with log_lines() as lines:
            caller.say(data)
        self.assertTrue(caller.lost)
        self.assertEqual(len(lines), 1, lines)
        self.assertIn(why, lines[0])
        self.assertIn("10.0.0.1:5000", lines[0])
        self.two.received.clear()
        self.one.send("s2", vote(1))
        self.network.run()
        self.assertEqual(self.two.received, [("s1", [vote(1)])])
        return caller

    def test_an_invalid_first_frame_closes_the_connection(self) -> None:
        """N01, N07, N13"""
        for data, why in (
            (pack(">II", 0xFFFFFFFF, 0), "frame of 4294967295 bytes, but the limit here is 4096"),
            (pack(">II", MAX_HELLO_BYTES + 1, 0), "frame of 4097 bytes, but the limit here is 4096"),
            (pack(">II", 0, 0), "empty frame"),
            (pack(">II", 3, 7) + b"abc", "wrong checksum"),
            (b"GET / HTTP/1.1\r\n\r\n", "not a txraft server, or not its rpc_port: frame of 1195725856 bytes"),
            (frame(b"\xff" * 20), "invalid Hello"),
        ):
            self.assertEqual(self.assert_closed(data, why).heard, b"")

    def test_a_refused_hello_is_answered_with_the_reason(self) -> None:
        """N11, N13; original 31"""
        for hello, why in (
            (hello_frame("s1", "s2", protocol_version=2), "protocol version 2"),
            (hello_frame("s1", "s2", cluster_id="other"), "cluster 'other'"),
            (hello_frame("s1", "s3"), "wants to reach 's3'"),
            (hello_frame("s9", "s2", cluster_id=""), "'s9' is not a member"),
            (hello_frame("s1", "s2", cluster_id="c", incarnation=2), "'s1' has lost its data"),
            (VOTE, "speaks protocol version"),
        ):
            (answer,) = self.assert_closed(hello, why).frames()
            self.assertIn(why, decode_hello(answer).refusal)

    def test_messages_after_a_refused_hello_are_ignored(self) -> None:
        """N10, N11"""
        self.assert_closed(hello_frame("s1", "s9") + VOTE, "wants to reach 's9'")
        self.assertEqual(self.two.terms(), [1])

    def test_an_invalid_frame_after_the_handshake_closes_the_connection(self) -> None:
        """N01, N02, N13"""
        unknown_message = frame(raft_pb2.Envelope().SerializeToString() + b"\xfa\x01\x02\x08\x01")
        other_group = frame(raft_pb2.Envelope(group=1, pre_vote=raft_pb2.PreVote(term=1)).SerializeToString())
        for data, why in (
            (pack(">II", MAX_MESSAGE_BYTES + 1, 0), f"{MAX_MESSAGE_BYTES}. Use the same max_message_bytes on all"),
            (pack(">II", 0, 0), "empty frame"),
            (VOTE[:-1] + b"\x00", "wrong checksum"),
            (frame(b"\xff\xff"), "invalid Envelope"),
            (unknown_message, "unknown message"),
            (other_group, "group 1"),
        ):
            caller = Caller(self.network, "s2")
            caller.say(GOOD_HELLO)
            with log_lines() as lines:
                caller.say(data)
            self.assertTrue(caller.lost)
            self.assertEqual([why in line for line in lines], [True], lines)
            self.network.advance(2)
            self.assertEqual(self.one.transport.link_status("s2"), "connected")
        self.assertEqual(self.two.received, [])

    def test_valid_messages_next_to_an_invalid_one_are_dropped(self) -> None:
        caller = Caller(self.network, "s2")
        caller.say(GOOD_HELLO)
        caller.say(VOTE + frame(b"\xff\xff") + VOTE)
        self.assertEqual(self.two.received, [])

    def test_a_protocol_error_of_the_receiver_closes_the_connection(self) -> None:
        self.two.problem = ProtocolError("term of the past")
        with log_lines() as lines:
            self.one.send("s2", vote(1))
            self.network.run()
        self.assertEqual(
            sorted(line.partition(" (")[0] + line.partition(")")[2] for line in lines),
            ["link from s1: term of the past", "link to s2: Connection was closed cleanly."],
        )
        self.two.problem = None
        self.network.advance(2)
        self.assertEqual(self.one.transport.link_status("s2"), "connected")

    def test_a_connection_lost_during_the_handshake_does_no_harm(self) -> None:
        """N07"""
        for place in range(len(GOOD_HELLO)):
            caller = Caller(self.network, "s2")
            caller.say(GOOD_HELLO[:place])
            caller.transport.cut()  # type: ignore[union-attr]
        self.network.advance(HANDSHAKE_S + 1, step=1)
        self.one.send("s2", vote(1))
        self.network.run()
        self.assertEqual(self.two.terms(), [1])
        self.network.advance(SILENCE_S)
        self.assertEqual(self.network.clock.getDelayedCalls(), [])

    def test_a_repeated_fault_is_logged_once_until_the_link_is_healthy(self) -> None:
        with log_lines() as lines:
            for _ in range(100):
                Caller(self.network, "s2").say(hello_frame("s1", "s3"))
        self.assertEqual(len(lines), 1)
        Caller(self.network, "s2").say(GOOD_HELLO)
        with log_lines() as lines:
            Caller(self.network, "s2").say(hello_frame("s1", "s3"))
        self.assertEqual(len(lines), 1)

    @pytest.mark.gate
    def test_the_memory_of_logged_faults_is_bounded(self) -> None:
        for number in range(1500):
            Caller(self.network, "s2").say(hello_frame(f"x{number}", "s2"))
        self.assertLessEqual(len(self.two.transport._logger._logged), 1000)

    def test_a_wiped_server_is_refused_until_it_is_removed(self) -> None:
        """original 25"""
        self.two.transport.stop()
        self.network.run()
        wiped = Server(self.network, "s2", "s1", cluster_id="c", incarnation=2)
        self.network.advance(3)
        self.assertIn("'s2' has lost its data", self.one.transport.link_status("s2"))
        self.assertIn("'s2' has lost its data", wiped.transport.link_status("s1"))
        self.one.transport.set_peers([])
        self.one.transport.set_peers([Contact("s2")])
        self.network.advance(3)
        self.assertEqual(self.one.transport.link_status("s2"), "connected")


class Replacement(SynchronousTestCase):
    def setUp(self) -> None:
        self.network = Network()
        self.one, self.two = pair(self.network)

    def test_a_newer_connection_replaces_the_older_one(self) -> None:
        """N06"""
        older, newer = Caller(self.network, "s2"), Caller(self.network, "s2")
        older.say(GOOD_HELLO)
        older_end = older.transport.other  # type: ignore[union-attr]
        older_end.stalled = True
        newer.say(GOOD_HELLO)
        older.say(VOTE)
        newer.say(frame(encode_message(vote(6))))
        self.assertEqual(self.two.terms(), [6])
        older_end.stalled = False
        self.network.run()
        self.assertEqual((older.lost, newer.lost), (True, False))

    def test_closing_the_older_connection_keeps_the_newer_one(self) -> None:
        """N06"""
        older, newer, newest = (Caller(self.network, "s2") for _ in range(3))
        older.say(GOOD_HELLO)
        newer.say(GOOD_HELLO)
        self.assertTrue(older.lost)
        newest.say(GOOD_HELLO)
        self.assertTrue(newer.lost)
        newest.say(VOTE)
        self.assertEqual(self.two.terms(), [5])

    def test_another_server_at_a_peers_address_refuses(self) -> None:
        """N11: another server has got the peer's address."""
        self.two.transport.stop()
        self.network.run()
        three = Server(self.network, "s3", "s1")
        self.network.listening["s2"] = self.network.listening["s3"]
        self.network.advance(2)
        self.assertIn("'s1' wants to reach 's2', but 's3' has this address", self.one.transport.link_status("s2"))
        self.one.send("s2", vote(1))
        self.network.run()
        self.assertEqual(three.received, [])

    def test_an_answer_from_the_wrong_server_is_refused(self) -> None:
        """N11: the wrong server should have refused, but may not."""
        self.one.transport.set_peers([Contact("s2"), Contact("s3")])
        self.two.transport.stop()
        self.network.run()
        self.network.listening["s2"] = ImpostorFactory()
        self.network.advance(2)
        self.assertIn("'s3' answers at the address of 's2'", self.one.transport.link_status("s2"))

    def test_data_in_the_wrong_direction_closes_the_connection(self) -> None:
        self.network.link("s1", "s2").other.write(VOTE)
        self.network.run()
        self.assertEqual(self.one.received, [])
        self.assertIn("sent data on a connection that it may only read", self.one.transport.link_status("s2"))


class Impostor(Protocol):
    """Accepts every connection, with the server id s3."""

    def dataReceived(self, data: bytes) -> None:
        self.transport.write(hello_frame("s3", "s1"))  # type: ignore[union-attr]


class ImpostorFactory(Factory):
    protocol = Impostor


class Slowness(SynchronousTestCase):
    def setUp(self) -> None:
        self.network = Network()
        self.one, self.two = pair(self.network)

    def test_a_slow_handshake_times_out(self) -> None:
        """N03"""
        silent, trickling = Caller(self.network, "s2"), Caller(self.network, "s2")
        for second in range(int(HANDSHAKE_S)):
            self.assertFalse(silent.lost or trickling.lost)
            trickling.say(GOOD_HELLO[second : second + 1])
            self.network.advance(1, step=1)
        self.assertTrue(silent.lost and trickling.lost)

    def test_a_link_may_be_silent_after_the_handshake(self) -> None:
        end = self.network.link("s1", "s2")
        self.network.advance(10 * HANDSHAKE_S, step=1)
        self.assertFalse(end.gone)

    @pytest.mark.gate
    def test_a_server_can_connect_despite_a_thousand_idle_connections(self) -> None:
        """N03"""
        callers = [Caller(self.network, "s2", host=f"10.1.{number // 250}.{number % 250}") for number in range(1000)]
        self.network.run()
        self.assertEqual(sum(not caller.lost for caller in callers), MAX_PENDING_HANDSHAKES)
        self.network.link("s1", "s2").cut()
        self.network.advance(1)
        self.assertEqual(self.one.transport.link_status("s2"), "connected")
        self.network.advance(HANDSHAKE_S, step=1)
        self.assertTrue(all(caller.lost for caller in callers))

    def test_a_passive_server_limits_connections_from_strangers(self) -> None:
        """N03"""
        passive = Server(self.network, "s9", cluster_id="")
        callers = []
        for number in range(MAX_STRANGERS + 10):
            callers.append(Caller(self.network, "s9"))
            callers[-1].say(hello_frame(f"x{number}", "s9"))
        self.assertEqual([caller.lost for caller in callers], [True] * 10 + [False] * MAX_STRANGERS)
        passive.transport.stop()

    def test_a_connection_attempt_times_out_and_is_repeated(self) -> None:
        """N12: the resolver or the server never answers."""
        self.network.silent.add("s3")
        self.one.transport.set_peers([Contact("s2"), Contact("s3")])
        self.network.advance(CONNECT_S, step=1)
        self.assertIn("cannot connect", self.one.transport.link_status("s3"))
        self.assertIn("no answer within 5 s", self.one.transport.link_status("s3"))
        self.network.silent.remove("s3")
        Server(self.network, "s3", "s1")
        self.network.advance(1)
        self.assertEqual(self.one.transport.link_status("s3"), "connected")

    def test_a_server_that_never_sends_a_hello_times_out(self) -> None:
        """N04"""
        self.network.link("s1", "s2").cut()
        while not self.network.waiting:
            self.network.clock.advance(0.01)
        ends = len(self.network.ends)
        self.network.complete(*self.network.waiting.pop())
        for end in self.network.ends[ends:]:
            end.stalled = True
        self.network.clock.advance(MIN_HANDSHAKE_S)
        self.network.clock.advance(1)
        self.assertEqual(self.one.transport.link_status("s2"), "no handshake within 0.5 s")


class NamedEndpoint:
    """Behaves like Twisted's endpoint for host names: it resolves the name at once, but never connects."""

    def __init__(self) -> None:
        self.attempts = 0

    def connect(self, factory: object) -> Deferred[Any]:
        self.attempts += 1
        return succeed("resolved").addCallback(lambda _: Deferred())


class Retries(SynchronousTestCase):
    def setUp(self) -> None:
        self.network = Network()

    def attempts(self, seconds: float) -> int:
        before = len(self.network.attempts)
        self.network.advance(seconds)
        return len(self.network.attempts) - before

    def test_retries_slow_down_to_one_per_second(self) -> None:
        """N08"""
        Server(self.network, "s1", "s2 s3 s4 s5")
        self.network.run()
        self.assertGreaterEqual(self.attempts(1), 4 * 4)
        self.network.advance(9)
        self.assertLessEqual(self.attempts(60), 4 * 60)
        self.assertGreaterEqual(self.attempts(60), 4 * 55)

    def test_retries_have_jitter(self) -> None:
        """N08: jitter."""
        Server(self.network, "s1", "s2 s3")
        times: dict[str, list[float]] = {"s2": [], "s3": []}
        for _ in range(1000):
            self.network.advance(0.01)
            for receiver in self.network.attempts:
                times[receiver].append(self.network.clock.seconds())
            self.network.attempts.clear()
        self.assertNotEqual(times["s2"][5:], times["s3"][5:])

    def test_retries_slow_down_when_the_handshake_is_refused(self) -> None:
        """N08: TCP connects each time, but that doesn't count as a success."""
        one = Server(self.network, "s1", "s2")
        Server(self.network, "s2", "s3", cluster_id="other")
        with log_lines() as lines:
            self.network.advance(10)
            self.assertLessEqual(self.attempts(60), 2 * 60)
        self.assertIn("'s1' belongs to cluster 'c.0", one.transport.link_status("s2"))
        self.assertEqual(len([line for line in lines if "to s2" in line]), 1, lines)

    def test_retries_slow_down_when_links_are_short(self) -> None:
        """N08: two servers with the same id would replace each other's connections forever."""
        pair(self.network)
        for _ in range(20):
            self.network.link("s1", "s2").cut()
            self.network.advance(1.2)
        self.network.link("s1", "s2").cut()
        self.assertEqual(self.attempts(0.9), 0)

    def test_a_stable_link_is_dialled_again_soon(self) -> None:
        pair(self.network)
        for _ in range(20):
            self.network.link("s1", "s2").cut()
            self.network.advance(1.2)
        self.network.advance(STABLE_S, step=1)
        self.network.link("s1", "s2").cut()
        self.assertEqual(self.attempts(0.15), 1)

    def test_a_server_that_connects_is_dialled_back_at_once(self) -> None:
        one = Server(self.network, "s1", "s2")
        self.network.advance(30, step=0.1)
        Server(self.network, "s2", "s1")
        self.network.run()
        self.assertEqual(one.transport.link_status("s2"), "connected")

    def test_a_peer_that_connects_while_it_is_dialled_is_not_dialled_twice(self) -> None:
        """N06: crossed connects."""
        one = Server(self.network, "s1", "s2")
        crossing, self.network.waiting = self.network.waiting, []
        two = Server(self.network, "s2", "s1")
        self.network.run()
        self.network.waiting = crossing
        self.network.advance(STABLE_S)
        self.assertEqual(self.network.attempts, ["s2", "s1"])
        self.assertEqual((one.transport.link_status("s2"), two.transport.link_status("s1")), ("connected", "connected"))

    def test_an_invalid_address_is_shown_in_the_status(self) -> None:
        one = Server(self.network, "s1")

        def no_endpoint(server_id: str) -> None:
            raise ValueError(f"{server_id!r} has no port")

        one.transport._client_endpoint = no_endpoint  # type: ignore[assignment]
        one.transport.set_peers([Contact("s2")])
        self.assertEqual(one.transport.link_status("s2"), "cannot connect: 's2' has no port")

    def test_a_peer_that_is_being_dialled_is_not_dialled_again(self) -> None:
        """N06: otherwise, the two connections would replace each other forever."""
        endpoint = NamedEndpoint()
        peer = Peer(
            "b:1",
            "b:1",
            Clock(),
            lambda address: endpoint,
            Registry(),
            LinkLogger(),
            1 << 20,
            1 << 20,
            0.5,
            lambda: 0.0,
            Outgoing(),
        )
        peer.dial()
        peer.retry_now()
        self.assertEqual(endpoint.attempts, 1)
        peer.stop("the test is over")


def test_a_connection_buffers_at_most_a_hello_before_the_handshake() -> None:
    """N01"""
    splitter = Splitter(MAX_HELLO_BYTES)
    splitter.feed(pack(">II", MAX_HELLO_BYTES, 0) + bytes(MAX_HELLO_BYTES - 1))
    assert len(splitter._held) <= MAX_HELLO_BYTES + 8


def test_incomplete_messages_of_all_connections_share_a_limit() -> None:
    """N01: the connection that holds most is closed, and a server with a large message isn't."""
    network = Network()
    _, two = pair(network)
    begun = frame(bytes(MAX_MESSAGE_BYTES))[:-1]
    server = Caller(network, "s2")
    server.say(hello_frame("s9", "s2"))
    server.say(begun[:-5000])
    callers = [Caller(network, "s2") for _ in range(3 * MAX_UNFINISHED_MESSAGES)]
    for number, caller in enumerate(callers):
        caller.say(hello_frame(f"x{number}", "s2"))
        caller.say(begun)
        assert two.transport._acceptor is not None
        held = sum(link._splitter.held_bytes for link in two.transport._acceptor.open_links())
        assert held <= MAX_UNFINISHED_MESSAGES * MAX_MESSAGE_BYTES
    assert not server.lost
    assert sum(not caller.lost for caller in callers) == MAX_UNFINISHED_MESSAGES - 1
