"""Messages between servers arrive in order, from the right sender, and within limits."""

from __future__ import annotations

import pytest
from twisted.internet.error import CannotListenError
from twisted.logger import capturedLogs
from twisted.trial.unittest import SynchronousTestCase
from zope.interface.verify import verifyObject

from tests.support.memory_links import (
    HIGH_WATER_BYTES,
    MAX_MESSAGE_BYTES,
    MAX_QUEUE_BYTES,
    Caller,
    Network,
    Server,
    hello_frame,
    log_lines,
    pair,
    vote,
)
from txraft.core.log import EntryKind, EntryRun, LogSlice
from txraft.core.membership import Contact
from txraft.core.messages import AppendEntries
from txraft.errors import ProtocolError
from txraft.formats.codec import encode_message
from txraft.formats.framing import frame
from txraft.interfaces import Addresses, ITransport
from txraft.net.connections import CLOSE_S, STABLE_S


def append(size: int, term: int = 1) -> AppendEntries:
    """Return a message with a little more than `size` bytes."""
    return AppendEntries(term, 0, 0, 0, 0, LogSlice(1, [EntryRun(1, term, EntryKind.COMMAND, 0, [bytes(size)])]))


class Messages(SynchronousTestCase):
    def setUp(self) -> None:
        self.network = Network()

    def test_the_transport_provides_its_interface(self) -> None:
        one, _ = pair(self.network)
        verifyObject(ITransport, one.transport)

    def test_a_flush_is_one_write_and_one_call_of_receive(self) -> None:
        """original 18"""
        one, two = pair(self.network)
        writes = self.network.link("s1", "s2").writes
        one.send("s2", vote(1), vote(2), vote(3))
        self.network.run()
        self.assertEqual(two.received, [("s1", [vote(1), vote(2), vote(3)])])
        self.assertEqual(self.network.link("s1", "s2").writes, writes + 1)
        self.assertEqual(one.received, [])

    def test_a_flush_without_messages_writes_nothing(self) -> None:
        one, _ = pair(self.network)
        end = self.network.link("s1", "s2")
        writes = end.writes
        one.transport.flush()
        self.assertEqual(end.writes, writes)

    def test_a_message_waits_for_the_flush(self) -> None:
        one, two = pair(self.network)
        one.transport.send("s2", vote(1))
        self.network.run()
        self.assertEqual(two.received, [])
        one.send("s2")
        self.network.run()
        self.assertEqual(two.terms(), [1])

    def test_the_handshake_determines_the_sender(self) -> None:
        """N10"""
        servers = [Server(self.network, name, "s1 s2 s3") for name in ("s1", "s2", "s3")]
        self.network.run()
        for term, server in enumerate(servers, start=1):
            for other in servers:
                server.send(other.server_id, vote(term))
        self.network.run()
        self.assertEqual(sorted(servers[0].received), [("s2", [vote(2)]), ("s3", [vote(3)])])

    def test_a_message_to_a_server_that_is_down_is_dropped_without_encoding_it(self) -> None:
        """N05, N15"""
        one = Server(self.network, "s1", "s2")
        self.network.run()
        message = append(10)
        one.send("s2", message)
        self.assertIs(message.entries.runs[0].encoded, None)
        two = Server(self.network, "s2", "s1")
        self.network.advance(2)
        one.send("s2", vote(7))
        one.send("s9", vote(8))
        self.network.run()
        self.assertEqual(two.terms(), [7])

    def test_a_message_before_the_handshake_is_dropped(self) -> None:
        one = Server(self.network, "s1", "s2")
        two = Server(self.network, "s2", "s1")
        for attempt in self.network.waiting:
            self.network.complete(*attempt)
        one.transport.send("s2", vote(1))
        self.network.run()
        one.send("s2", vote(2))
        self.network.run()
        self.assertEqual(two.terms(), [2])

    def test_messages_queued_before_a_reconnect_are_dropped(self) -> None:
        """N06"""
        one, two = pair(self.network)
        one.transport.send("s2", vote(1))
        self.network.link("s1", "s2").cut()
        self.network.advance(1)
        one.send("s2", vote(2))
        self.network.run()
        self.assertEqual(two.terms(), [2])

    def test_a_message_above_the_limit_is_dropped_and_logged_once(self) -> None:
        one, two = pair(self.network)
        with log_lines() as lines:
            one.send("s2", append(MAX_MESSAGE_BYTES), vote(2))
            one.send("s2", append(MAX_MESSAGE_BYTES))
            self.network.run()
        self.assertEqual(two.terms(), [2])
        self.assertEqual(one.transport.dropped_messages("s2"), 2)
        self.assertEqual(
            lines, ["link to s2: dropped a message that is larger than max_message_bytes = 100000: AppendEntries"]
        )

    def test_a_message_of_exactly_the_limit_arrives(self) -> None:
        one, two = pair(self.network)
        overhead = len(encode_message(append(MAX_MESSAGE_BYTES - 100))) - (MAX_MESSAGE_BYTES - 100)
        message = append(MAX_MESSAGE_BYTES - overhead)
        self.assertEqual(len(encode_message(message)), MAX_MESSAGE_BYTES)
        one.send("s2", message)
        self.network.run()
        self.assertEqual(two.terms(), [1])


class Bounds(SynchronousTestCase):
    def setUp(self) -> None:
        self.network = Network()
        self.one, self.two = pair(self.network)
        self.end = self.network.link("s1", "s2")

    def test_the_queue_for_a_peer_that_does_not_read_is_bounded(self) -> None:
        """N04, N05"""
        self.end.stalled = True
        for _ in range(1000):
            self.one.send("s2", append(9_000))
        self.assertLessEqual(len(self.end.buffer), MAX_QUEUE_BYTES + HIGH_WATER_BYTES)
        self.assertGreater(len(self.end.buffer), MAX_QUEUE_BYTES - 20_000)
        self.assertGreater(self.one.transport.dropped_messages("s2"), 900)

    def test_a_single_flush_respects_the_queue_limit(self) -> None:
        """N05"""
        self.end.stalled = True
        self.one.send("s2", *[append(9_000, term) for term in range(1, 100)])
        self.assertLessEqual(len(self.end.buffer), MAX_QUEUE_BYTES)

    def test_a_link_that_has_caught_up_takes_messages_again(self) -> None:
        self.end.stalled = True
        for term in range(1, 101):
            self.one.send("s2", append(9_000, term))
        self.end.stalled = False
        self.network.run()
        self.one.send("s2", vote(200))
        self.network.run()
        terms = self.two.terms()
        self.assertEqual(terms, [*range(1, len(terms)), 200])

    def test_traffic_that_keeps_up_is_never_dropped(self) -> None:
        for _ in range(100):
            self.one.send("s2", *[append(9_000) for _ in range(20)])
            self.network.run()
        self.assertEqual(len(self.two.terms()), 2000)
        self.assertEqual(self.one.transport.dropped_messages("s2"), 0)

    def test_sent_messages_do_not_fill_the_queue(self) -> None:
        self.send_one_by_one(2 * MAX_QUEUE_BYTES)
        self.assertEqual(self.one.transport.dropped_messages("s2"), 0)

    def test_the_queue_is_empty_after_a_pause(self) -> None:
        self.one.send("s2", *[append(9_000) for _ in range(20)])
        self.network.run()
        self.send_one_by_one(2 * MAX_QUEUE_BYTES)
        self.assertEqual(self.one.transport.dropped_messages("s2"), 0)

    def send_one_by_one(self, total_bytes: int) -> None:
        for _ in range(total_bytes // 1000):
            self.one.send("s2", append(1000))
            self.network.run()

    def test_an_empty_queue_takes_a_message_above_its_limit(self) -> None:
        """Otherwise, a limit that is smaller than a message would stop the cluster."""
        peer = self.one.transport._peers["s2"]
        peer.max_queue_bytes = 10
        self.one.send("s2", append(5_000), append(5_000))
        self.network.run()
        self.assertEqual(len(self.two.terms()), 1)


class Membership(SynchronousTestCase):
    def setUp(self) -> None:
        self.network = Network()

    def test_advertised_addresses_are_kept_after_the_link_is_lost(self) -> None:
        """original 28"""
        one, two = pair(self.network)
        self.assertEqual(one.transport.addresses("s2"), Addresses("s2:client", "s2:admin"))
        self.assertEqual(two.transport.addresses("s1"), Addresses("s1:client", "s1:admin"))
        two.transport.stop()
        self.network.run()
        self.assertEqual(one.transport.addresses("s2"), Addresses("s2:client", "s2:admin"))
        self.assertEqual(one.transport.addresses("s3"), Addresses())

    def test_a_removed_peer_loses_its_links(self) -> None:
        one, two = pair(self.network)
        one.transport.set_peers([])
        two.transport.set_peers([])
        self.network.advance(3)
        one.send("s2", vote(1))
        two.send("s1", vote(2))
        self.network.advance(3)
        self.assertEqual((one.received, two.received), ([], []))
        self.assertEqual(one.transport.link_status("s2"), "not a peer")
        self.assertEqual(two.transport.link_status("s1"), "not a peer")
        two.transport.set_peers([Contact("s1")])
        one.transport.set_peers([Contact("s2")])
        self.network.advance(2)
        self.assertEqual(two.transport.link_status("s1"), "connected")

    def test_a_new_peer_is_dialled(self) -> None:
        one = Server(self.network, "s1")
        Server(self.network, "s2")
        self.network.run()
        self.assertEqual(self.network.attempts, [])
        one.transport.set_peers([Contact("s2")])
        self.network.run()
        self.assertEqual(one.transport.link_status("s2"), "connected")

    def test_setting_the_same_peers_again_keeps_the_links(self) -> None:
        one, two = pair(self.network)
        one.transport.set_peers([Contact("s2"), Contact("s1")])
        one.send("s2", vote(1))
        self.network.run()
        self.assertEqual(two.terms(), [1])
        self.assertEqual(self.network.attempts, ["s2", "s1"])

    def test_a_passive_server_receives_from_a_server_of_a_cluster(self) -> None:
        one = Server(self.network, "s1", "s2")
        two = Server(self.network, "s2", cluster_id="")
        self.network.run()
        one.send("s2", vote(1))
        self.network.run()
        self.assertEqual(two.received, [("s1", [vote(1)])])
        self.assertEqual(two.transport.addresses("s1").client, "s1:client")
        self.assertEqual(one.transport.addresses("s2").client, "s2:client")

    def test_an_unknown_server_of_the_cluster_is_answered_while_it_is_connected(self) -> None:
        """M14"""
        one = Server(self.network, "s1", "s2")
        two = Server(self.network, "s2")
        self.network.run()
        one.send("s2", vote(1))
        self.network.run()
        two.send("s1", vote(2))
        self.network.run()
        self.assertEqual((one.terms(), two.terms()), ([2], [1]))
        one.transport.set_peers([])
        self.network.advance(5, step=0.1)
        self.assertEqual(two.transport.link_status("s1"), "not a peer")
        self.assertEqual(one.transport.link_status("s2"), "not a peer")


class StartAndStop(SynchronousTestCase):
    def setUp(self) -> None:
        self.network = Network()

    def assert_stopped(self, server: Server) -> None:
        done = server.transport.stop()
        self.network.run()
        self.assertIs(self.successResultOf(done), None)
        self.assertNotIn(server.server_id, self.network.listening)

    def test_a_port_in_use_fails_the_start(self) -> None:
        Server(self.network, "s1")
        with pytest.raises(CannotListenError, match="Address already in use"):
            Server(self.network, "s1")

    def test_stop_closes_all_connections_and_leaves_no_delayed_call(self) -> None:
        one, two = pair(self.network)
        self.assert_stopped(one)
        self.assert_stopped(two)
        self.assertTrue(all(end.gone for end in self.network.ends))
        self.assertEqual(self.network.clock.getDelayedCalls(), [])

    def test_stop_cancels_attempts_retries_and_handshakes(self) -> None:
        self.network.silent.add("s3")
        one = Server(self.network, "s1", "s2 s3")
        self.network.run()
        caller = Caller(self.network, "s1")
        # One call each for the pending attempt, the next retry and the pending handshake.
        self.assertEqual(len(self.network.clock.getDelayedCalls()), 3)
        self.assert_stopped(one)
        self.assertEqual(self.network.clock.getDelayedCalls(), [])
        self.assertTrue(caller.lost)

    def test_stop_does_not_wait_for_a_peer_that_does_not_read(self) -> None:
        """N04"""
        one, _ = pair(self.network)
        end = self.network.link("s1", "s2")
        end.stalled = True
        for _ in range(100):
            one.send("s2", append(9_000))
        done = one.transport.stop()
        self.network.run()
        self.assertNoResult(done)
        self.network.advance(CLOSE_S, step=CLOSE_S / 2)
        self.successResultOf(done)

    def test_stop_waits_for_accepted_connections(self) -> None:
        one = Server(self.network, "s1", cluster_id="")
        caller = Caller(self.network, "s1")
        done = one.transport.stop()
        self.assertNoResult(done)
        self.network.run()
        self.assertTrue(caller.lost)
        self.successResultOf(done)

    def test_stop_closes_a_paused_link(self) -> None:
        one, _ = pair(self.network)
        one.send("s2", *[append(9_000) for _ in range(20)])
        self.assert_stopped(one)

    def test_messages_flushed_before_stop_arrive(self) -> None:
        one, two = pair(self.network)
        one.send("s2", vote(1))
        one.transport.stop()
        self.network.run()
        self.assertEqual(two.terms(), [1])

    def test_a_second_stop_returns_at_once(self) -> None:
        one, _ = pair(self.network)
        self.assert_stopped(one)
        self.successResultOf(one.transport.stop())
        one.send("s2", vote(1))
        one.transport.set_peers([Contact("s2")])
        self.assertEqual(one.transport.link_status("s2"), "not a peer")


class LogLines(SynchronousTestCase):
    def setUp(self) -> None:
        self.network = Network()

    def test_a_link_logs_only_changes(self) -> None:
        one = Server(self.network, "s1", "s2")
        with log_lines() as lines:
            self.network.advance(50, step=0.1)
            two = Server(self.network, "s2", "s1")
            self.network.advance(STABLE_S + 2, step=0.1)
            two.transport.stop()
            self.network.advance(50, step=0.1)
        refused = "cannot connect: Connection was refused by other side"
        self.assertEqual([line for line in lines if "to s2" in line], self._story(refused))
        self.assertEqual(one.transport.link_status("s2"), refused)

    def test_only_a_peer_that_stays_unreachable_gives_a_warning(self) -> None:
        _, two = pair(self.network)
        with capturedLogs() as early:
            two.transport.stop()
            self.network.advance(50, step=0.5)
        with capturedLogs() as late:
            self.network.advance(100, step=0.5)
        self.assertEqual({event["log_level"].name for event in early}, {"info"})
        self.assertEqual([(event["log_level"].name, event["link"]) for event in late], [("warn", "to s2")])

    def test_a_refusal_gives_a_warning_unless_the_server_only_waits_to_be_added(self) -> None:
        for cluster_id, levels in {"": {"info"}, "another": {"warn"}}.items():
            network = Network()
            Server(network, "s1", "s1")
            with capturedLogs() as events:
                Server(network, "s2", "s1", cluster_id=cluster_id)
                network.advance(5, step=0.5)
            self.assertEqual({event["log_level"].name for event in events}, levels)

    def test_a_stopping_server_does_not_log_its_links(self) -> None:
        one, _ = pair(self.network)
        with log_lines() as lines:
            one.transport.stop()
            self.network.run()
        # s2 logs the lost link.
        self.assertEqual([line for line in lines if "stopping" in line], [])
        self.assertTrue([line for line in lines if "to s1" in line])

    @staticmethod
    def _story(refused: str) -> list[str]:
        lost = "Connection was closed cleanly."
        return [f"link to s2: {what}" for what in (refused, "connected", lost, refused)]

    def test_payloads_are_never_logged(self) -> None:
        """original 32"""
        one, two = pair(self.network)
        secret = EntryRun(1, 1, EntryKind.COMMAND, 0, [b"hunter2"])
        two.problem = ProtocolError("no")
        with log_lines() as lines:
            one.send("s2", AppendEntries(1, 0, 0, 0, 0, LogSlice(1, [secret])))
            Caller(self.network, "s2").say(hello_frame("s1", "s2") + frame(b"hunter2"))
            self.network.run()
        self.assertNotEqual(lines, [])
        self.assertNotIn("hunter2", "".join(lines))
