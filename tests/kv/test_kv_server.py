"""Connections to the kv server: order of replies, batches, closing, and limits."""

from __future__ import annotations

import subprocess
import sys
from itertools import pairwise
from typing import Any

import pytest
from twisted.internet.defer import succeed
from twisted.internet.error import ConnectionDone
from twisted.internet.task import Clock
from twisted.internet.testing import StringTransport
from twisted.logger import capturedLogs, formatEvent
from twisted.python.failure import Failure
from twisted.trial.unittest import SynchronousTestCase

from tests.support.kv import MIXED, MIXED_REPLIES, Client, Server, resp
from txraft.errors import NotLeader, Stopped
from txraft.frontend import ConnectionLimits
from txraft.frontend.connection import UNREAD_S
from txraft.kv.server.batch import memory_of
from txraft.kv.server.pipeline import WRITE_BYTES
from txraft.kv.server.scheduling import Searches
from txraft.kv.store.commands import Limits
from txraft.kv.store.machine import Steps
from txraft.kv.store.resp import Raw


class OrderTests(SynchronousTestCase):
    def test_a_client_can_mix_redis_requests_and_lines(self) -> None:
        self.assertEqual(Server().connect().send(MIXED), MIXED_REPLIES)

    def test_requests_may_arrive_byte_by_byte(self) -> None:
        client = Server().connect()
        self.assertEqual(b"".join(client.send(MIXED[at : at + 1]) for at in range(len(MIXED))), MIXED_REPLIES)

    def test_writes_that_arrive_together_are_one_proposal(self) -> None:
        server = Server(is_immediate=False)
        client = server.connect()
        client.send(b"".join(resp("SET", number, "x") for number in range(256)))
        self.assertEqual([(kind, len(requests)) for kind, requests in server.node.asked], [("write", 256)])
        server.node.answer()
        self.assertEqual(client.received(), b"+OK\r\n" * 256)

    def test_reads_that_arrive_together_are_one_read(self) -> None:
        server = Server(is_immediate=False)
        client = server.connect()
        client.send(resp("GET", "a") * 100 + resp("DBSIZE") + resp("MGET", "a", "b"))
        self.assertEqual([(kind, len(requests)) for kind, requests in server.node.asked], [("read", 102)])

    def test_the_replies_of_a_batch_are_one_write(self) -> None:
        server = Server(is_immediate=False)
        client = server.connect()
        client.send(resp("SET", "a", "b") * 200 + resp("PING"))
        writes: list[bytes] = []
        client.transport.write = writes.append  # type: ignore[method-assign]
        server.node.answer()
        self.assertEqual(writes, [b"+OK\r\n" * 200 + b"+PONG\r\n"])

    def test_reads_and_writes_of_one_connection_never_overlap(self) -> None:
        server = Server(is_immediate=False)
        client = server.connect()
        client.send(resp("SET", "a", "1") + resp("GET", "a") + resp("SET", "a", "2"))
        client.send(resp("GET", "a"))
        asked = server.node.asked
        self.assertEqual([kind for kind, _ in asked], ["write"])
        server.node.answer(1)
        self.assertEqual(client.received(), b"+OK\r\n")
        self.assertEqual([kind for kind, _ in asked], ["write", "read"])
        server.node.answer(1)
        self.assertEqual([kind for kind, _ in asked], ["write", "read", "write"])
        server.node.answer()
        self.assertEqual(client.received(), b"$1\r\n1\r\n+OK\r\n$1\r\n2\r\n")

    def test_writes_do_not_wait_for_earlier_writes(self) -> None:
        server = Server(is_immediate=False)
        client = server.connect()
        client.send(resp("SET", "a", "1"))
        client.send(resp("PING"))
        client.send(resp("SET", "b", "1"))
        self.assertEqual([kind for kind, _ in server.node.asked], ["write", "write"])
        self.assertEqual(client.received(), b"")
        server.node.answer()
        self.assertEqual(client.received(), b"+OK\r\n+PONG\r\n+OK\r\n")

    def test_waiting_requests_become_one_batch(self) -> None:
        server = Server(is_immediate=False)
        client = server.connect()
        client.send(resp("GET", "a"))
        for number in range(5):
            client.send(resp("SET", "a", number))
        server.node.answer(1)
        self.assertEqual([(kind, len(requests)) for kind, requests in server.node.asked], [("read", 1), ("write", 5)])

    def test_connections_do_not_wait_for_each_other(self) -> None:
        server = Server(is_immediate=False)
        server.connect().send(resp("SET", "a", "1"))
        server.connect().send(resp("GET", "a"))
        self.assertEqual([kind for kind, _ in server.node.asked], ["write", "read"])

    def test_several_keys_are_one_command(self) -> None:
        server = Server()
        server.connect().send(resp("MSET", "a", "1", "b", "2") + resp("DEL", "a", "b"))
        self.assertEqual([len(requests) for _, requests in server.node.asked], [2])

    def test_a_long_pipeline_does_not_cause_deep_recursion(self) -> None:
        server = Server()
        server.node.refusal = NotLeader("b", "b:1")
        replies = server.connect().send((resp("SET", "a", "1") + resp("GET", "a")) * 2000)
        self.assertEqual(replies, b"-MOVED 0 b:1\r\n" * 4000)

    def test_only_the_command_that_is_too_large_fails(self) -> None:
        server = Server(max_command_bytes=100)
        client = server.connect()
        replies = client.send(resp("SET", "a", "1") + resp("SET", "b", "x" * 200) + resp("INCR", "a"))
        self.assertEqual(replies, b"+OK\r\n-ERR too large: 206 bytes, but max_command_bytes = 100\r\n:2\r\n")

    def test_late_results_for_a_closed_connection_are_ignored(self) -> None:
        """C12"""
        server = Server(is_immediate=False)
        client = server.connect()
        client.send(resp("SET", "a", "1") + resp("GET", "a"))
        client.protocol.connectionLost(Failure(ConnectionDone()))
        server.node.answer()
        self.assertEqual(client.received(), b"")
        self.assertEqual(server.context.sessions, {})
        self.assertEqual(server.machine.query(b"\x01a"), b"1")


class LoneRequestTests(SynchronousTestCase):
    """A lone request has no batch. Whatever happens while it is at the node, its reply keeps its place."""

    def setUp(self) -> None:
        self.server = Server(is_immediate=False)
        self.client = self.server.connect()
        self.assertEqual(self.client.ask("SET", "a", "1"), b"")

    def assert_replies(self, replies: bytes) -> None:
        self.server.node.answer()
        self.assertEqual(self.client.received(), replies)
        self.assertEqual((self.client.protocol.pending, self.client.protocol.pending_bytes), (0, 0))

    def test_nothing_happens(self) -> None:
        self.assert_replies(b"+OK\r\n")
        self.assertEqual(self.server.context.requests, 1)

    def test_a_read_waits_for_it(self) -> None:
        self.client.ask("GET", "a")
        self.assertEqual([kind for kind, _ in self.server.node.asked], ["write"])
        self.assert_replies(b"+OK\r\n$1\r\n1\r\n")

    def test_a_write_and_a_local_reply_follow_it(self) -> None:
        self.assertEqual(self.client.ask("INCR", "a") + self.client.ask("PING"), b"")
        self.assert_replies(b"+OK\r\n:2\r\n+PONG\r\n")

    def test_a_message_follows_it(self) -> None:
        self.client.protocol.push([Raw(b">message")])
        self.assertEqual(self.client.received(), b"")
        self.assert_replies(b"+OK\r\n>message")

    def test_its_reply_waits_while_the_client_is_behind(self) -> None:
        self.client.protocol.pauseProducing()
        self.assert_replies(b"")
        self.client.protocol.resumeProducing()
        self.assert_replies(b"+OK\r\n")

    def test_the_client_is_not_idle(self) -> None:
        self.client.protocol.idle()
        self.assert_replies(b"+OK\r\n")
        self.assertFalse(self.client.transport.disconnecting)


class EndTests(SynchronousTestCase):
    def test_quit_closes_the_connection_after_earlier_replies(self) -> None:
        server = Server(is_immediate=False)
        client = server.connect()
        client.send(resp("SET", "a", "1") + resp("QUIT") + resp("SET", "b", "1"))
        client.send(resp("PING"))
        self.assertFalse(client.transport.disconnecting)
        server.node.answer()
        self.assertEqual(client.received(), b"+OK\r\n+OK\r\n")
        self.assertTrue(client.transport.disconnecting)
        self.assertEqual(len(server.machine), 1)

    def test_a_broken_stream_closes_only_its_own_connection(self) -> None:
        server = Server()
        client, other = server.connect(), server.connect()
        self.assertEqual(
            client.send(resp("PING") + b"*1\r\n:1\r\n" + resp("PING")),
            b"+PONG\r\n-ERR Protocol error: expected an array of bulk strings\r\n",
        )
        self.assertTrue(client.transport.disconnecting)
        self.assertEqual(other.ask("PING"), b"+PONG\r\n")

    def test_a_line_without_an_end_closes_the_connection(self) -> None:
        client = Server(bounds=ConnectionLimits(1000, 100, 1 << 20)).connect()
        self.assertEqual(client.send(b"x" * 1001), b"-ERR Protocol error: request longer than 1000 bytes\r\n")
        self.assertTrue(client.transport.disconnecting)

    def test_a_client_that_closes_its_side_still_gets_its_replies(self) -> None:
        server = Server(is_immediate=False)
        client = server.connect()
        client.send(b"set a 1\r\n")
        client.protocol.readConnectionLost()
        self.assertFalse(client.transport.disconnecting)
        server.node.answer()
        self.assertEqual(client.received(), b"OK null\r\n")
        self.assertTrue(client.transport.disconnecting)

    def test_a_client_beyond_max_connections_gets_an_error(self) -> None:
        server = Server(max_connections=2)
        first, second, third = server.connect(), server.connect(), server.connect()
        self.assertEqual(third.received(), b"-ERR max number of clients reached\r\n")
        self.assertTrue(third.transport.disconnecting)
        self.assertEqual(third.ask("PING"), b"")
        self.assertEqual(second.ask("PING"), b"+PONG\r\n")
        first.protocol.connectionLost(Failure(ConnectionDone()))
        self.assertEqual(server.connect().ask("PING"), b"+PONG\r\n")

    def test_stopping_answers_pending_requests_then_closes(self) -> None:
        server = Server(is_immediate=False)
        busy, idle = server.connect(), server.connect()
        busy.ask("SET", "a", "1")
        stopped = server.factory.finish()
        self.assertTrue(idle.transport.disconnecting)
        self.assertFalse(busy.transport.disconnecting)
        busy.ask("SET", "b", "1")
        server.node.fail_waiting(Stopped())
        self.assertEqual(busy.received(), b"-CLUSTERDOWN this server is stopping\r\n")
        self.assertTrue(busy.transport.disconnecting)
        self.assertNoResult(stopped)
        for client in (busy, idle):
            client.protocol.connectionLost(Failure(ConnectionDone()))
        self.successResultOf(stopped)

    def test_a_client_that_leaves_its_last_reply_unread_is_disconnected_after_the_stop_timeout(self) -> None:
        """Its reply fits into the buffers, so nothing else says that it doesn't read."""
        server = Server(is_immediate=True)
        service, clock = server.host, server.clock
        client = server.connect()
        client.ask("SET", "a", "1")
        stopped = service.stopService()
        self.assertTrue(client.transport.disconnecting)
        clock.advance(4.9)
        self.assertFalse(client.transport.disconnected)
        clock.advance(0.2)
        self.assertTrue(client.transport.disconnected)
        client.protocol.connectionLost(Failure(ConnectionDone()))
        self.successResultOf(stopped)

    def test_stopping_does_not_wait_for_a_client_that_does_not_read(self) -> None:
        server = Server(is_immediate=False)
        client = server.connect()
        client.ask("SET", "a", "1")
        client.protocol.pauseProducing()
        server.factory.finish()
        self.assertTrue(client.transport.disconnected or client.transport.disconnecting)


class BoundTests(SynchronousTestCase):
    def is_reading(self, transport: StringTransport) -> bool:
        return transport.producerState == "producing"

    def test_the_server_reads_only_up_to_kv_max_pipeline_requests_ahead(self) -> None:
        server = Server(is_immediate=False, bounds=ConnectionLimits(1 << 16, 10, 1 << 20))
        client = server.connect()
        client.send(resp("SET", "a", "1") * 9)
        self.assertTrue(self.is_reading(client.transport))
        client.send(resp("GET", "a"))
        self.assertFalse(self.is_reading(client.transport))
        server.node.answer(1)
        self.assertTrue(self.is_reading(client.transport))

    def test_the_server_stops_reading_while_large_requests_are_pending(self) -> None:
        server = Server(is_immediate=False, bounds=ConnectionLimits(1 << 16, 1000, 5000))
        client = server.connect()
        client.send(resp("SET", "a", "x" * 4000))
        self.assertTrue(self.is_reading(client.transport))
        client.send(resp("SET", "a", "x" * 4000))
        self.assertFalse(self.is_reading(client.transport))
        server.node.answer()
        self.assertTrue(self.is_reading(client.transport))

    @pytest.mark.gate
    def test_a_client_may_send_all_requests_before_it_reads_the_first_reply(self) -> None:
        client = Server(bounds=ConnectionLimits(1 << 16, 10, 1 << 16)).connect()
        client.protocol.pauseProducing()
        for number in range(5000):
            self.assertEqual(client.ask("INCR", "a") + client.ask("ECHO", number), b"")
            self.assertTrue(self.is_reading(client.transport))
        client.protocol.resumeProducing()
        replies = b"".join(b":%d\r\n$%d\r\n%d\r\n" % (at + 1, len(str(at)), at) for at in range(5000))
        self.assertEqual(client.received(), replies)

    def client_at_limit(self, server: Server) -> Client:
        """Return a client that leaves 10,000 bytes of replies unread."""
        client = server.connect()
        client.protocol.pauseProducing()
        client.ask("ECHO", "x" * 5000)
        self.assertTrue(self.is_reading(client.transport))
        client.ask("ECHO", "x" * 5000)
        self.assertFalse(self.is_reading(client.transport))
        return client

    def test_the_size_of_a_large_unread_reply_is_estimated(self) -> None:
        """To look at all members took longer than the time between two heartbeats."""
        members = [b"x" * (number % 7) for number in range(100_000)]
        for result in (members, dict.fromkeys(range(100_000), b"xxx"), [(b"xxx", 1.5)] * 100_000):
            exact = 32 + sum(map(memory_of, result.values() if isinstance(result, dict) else result))
            exact += 32 * 100_000 if isinstance(result, dict) else 0
            self.assertLess(abs(memory_of(result) / exact - 1), 0.02)

    def test_a_client_that_reads_nothing_at_kv_max_unread_bytes_is_disconnected(self) -> None:
        server = Server(bounds=ConnectionLimits(1 << 16, 100, 1 << 16, unread_bytes=10_000))
        client = self.client_at_limit(server)
        server.clock.advance(UNREAD_S - 0.1)
        self.assertFalse(client.transport.disconnected)
        with capturedLogs() as events:
            server.clock.advance(0.2)
        self.assertTrue(client.transport.disconnected)
        self.assertIn("kv_max_unread_bytes=10000", "".join(map(formatEvent, events)))

    def test_a_client_that_reads_in_time_stays_connected(self) -> None:
        server = Server(bounds=ConnectionLimits(1 << 16, 100, 1 << 16, unread_bytes=10_000))
        client = self.client_at_limit(server)
        server.clock.advance(UNREAD_S - 0.1)
        client.protocol.resumeProducing()
        self.assertTrue(self.is_reading(client.transport))
        server.clock.advance(1000)
        self.assertFalse(client.transport.disconnected)

    def test_an_idle_client_is_disconnected_after_kv_idle_timeout(self) -> None:
        server = Server(is_immediate=False, bounds=ConnectionLimits(1 << 16, 100, 1 << 16, idle_s=60))
        idle, active, waiting = server.connect(), server.connect(), server.connect()
        waiting.ask("SET", "a", "1")
        server.clock.advance(40)
        active.ask("PING")
        server.clock.advance(40)
        self.assertTrue(idle.transport.disconnecting)
        self.assertFalse(active.transport.disconnecting)
        # It isn't idle, but the server is slow.
        self.assertFalse(waiting.transport.disconnecting)
        server.node.answer()
        server.clock.advance(60)
        self.assertTrue(waiting.transport.disconnecting)

    def test_replies_are_formatted_only_as_fast_as_the_client_reads(self) -> None:
        """Small requests can have gigabytes of replies."""
        value = "x" * 100_000
        server = Server(limits=Limits(100, 1 << 20), bounds=ConnectionLimits(1 << 20, 1000, 1 << 20))
        client = server.connect()
        client.ask("SET", "a", value)
        written: list[int] = []

        def write(data: bytes) -> None:
            written.append(len(data))
            client.protocol.pauseProducing()

        client.transport.write = write  # type: ignore[method-assign]
        client.send(resp("GET", "a") * 500)
        self.assertEqual(len(written), 1)
        self.assertLess(written[0], 2 * WRITE_BYTES)
        while len(written) < 1000 and sum(written) < 500 * 100_000:
            client.protocol.resumeProducing()
        self.assertEqual(sum(written), 500 * len(b"$100000\r\n%b\r\n" % value.encode()))

    @pytest.mark.gate
    def test_a_long_array_is_sent_in_parts(self) -> None:
        """Four MGETs of 50 MB at once took longer than an election timeout."""
        server = Server(limits=Limits(100, 1 << 20))
        client = server.connect()
        client.ask("SET", "a", "x" * 50_000)
        written: list[bytes] = []

        def write(data: bytes) -> None:
            written.append(data)
            if len(data) > 65536:
                client.protocol.pauseProducing()

        client.transport.write = write  # type: ignore[method-assign]
        client.send(resp("MGET", *["a"] * 1000) + resp("PING"))
        self.assertEqual(len(written), 1)
        while not written[-1].endswith(b"+PONG\r\n"):
            client.protocol.resumeProducing()
        self.assertLess(max(map(len, written)), 2 * WRITE_BYTES)
        self.assertEqual(b"".join(written), b"*1000\r\n" + b"$50000\r\n%b\r\n" % (b"x" * 50_000) * 1000 + b"+PONG\r\n")

    @pytest.mark.gate
    def test_costly_replies_are_made_only_as_fast_as_the_client_reads(self) -> None:
        """A thousand INFOs at once would delay heartbeats."""
        server = Server()
        client = server.connect()
        asked: list[None] = []
        status = server.node.status
        server.node.status = lambda: (asked.append(None), status())[1]  # type: ignore[method-assign]
        client.transport.write = lambda _: client.protocol.pauseProducing()  # type: ignore[method-assign]
        client.send(b"INFO\r\nCLIENT LIST\r\n" * 10_000)
        self.assertLess(len(asked), 1000)

    def test_a_client_that_closes_its_side_gets_a_long_reply_to_the_end(self) -> None:
        client = Server().connect()
        client.protocol.pauseProducing()
        client.ask("ECHO", "x")
        client.protocol.readConnectionLost()
        self.assertFalse(client.transport.disconnecting)
        client.protocol.resumeProducing()
        self.assertEqual(client.received(), b"$1\r\nx\r\n")
        self.assertTrue(client.transport.disconnecting)

    def test_too_many_arguments_are_refused(self) -> None:
        server = Server(bounds=ConnectionLimits(1 << 21, 1000, 1 << 21))
        client = server.connect()
        self.assertEqual(client.ask("EXISTS", *["a"] * 20_000), b":0\r\n")
        self.assertEqual(
            client.ask("DEL", *["a"] * 20_001),
            b"-ERR DEL with 20001 arguments is too long; use several requests of at most 20000\r\n",
        )

    def test_a_search_lets_the_reactor_do_other_work_after_each_slice(self) -> None:
        clock, work = Clock(), []
        call_later = clock.callLater

        def schedule(*arguments: Any) -> Any:
            work.append("|")
            return call_later(*arguments)

        def steps() -> Steps:
            for _ in range(8):
                work.append("x")
                # Each step takes 4 ms.
                clock.rightNow += 0.004
                yield
            return "found"

        clock.callLater = schedule  # type: ignore[method-assign]
        found = Searches(clock).run(lambda _: succeed([steps()]), [])
        clock.advance(0)
        self.assertEqual(self.successResultOf(found), ["found"])
        self.assertEqual("".join(work), "|xxx|xxx|xx")

    @pytest.mark.full
    def test_no_client_keeps_the_reactor_while_others_have_requests(self) -> None:
        """20,000 INFOs at once delayed everybody else by half a second, and four MGETs of 20,000 keys by 150 ms."""
        server = Server(bounds=ConnectionLimits(1 << 20, 10**6, 1 << 20))
        status = server.node.status

        def slow_status() -> Any:
            server.clock.rightNow += 0.0001
            return status()

        server.node.status = slow_status  # type: ignore[method-assign]
        turns = [0.0]
        call_later = server.clock.callLater

        def schedule(delay: float, *arguments: Any) -> Any:
            turns.append(server.clock.seconds())
            return call_later(delay, *arguments)

        server.clock.callLater = schedule  # type: ignore[method-assign]
        clients = [server.connect() for _ in range(4)]
        for client in clients:
            client.protocol.dataReceived(b"INFO server\r\nSET a 1\r\n" * 3000 + b"PING\r\n")
        server.clock.advance(0)
        for client in clients:
            replies = client.received()
            self.assertEqual((replies.count(b"redis_version"), replies.count(b"+OK")), (3000, 3000))
            self.assertTrue(replies.endswith(b"+PONG\r\n"))
            self.assertTrue(self.is_reading(client.transport))
        # Each turn schedules the next one.
        self.assertGreater(server.clock.seconds(), 1)
        self.assertLess(max(later - earlier for earlier, later in pairwise(turns)), 0.03)

    def test_replies_to_requests_that_came_together_are_sent_together(self) -> None:
        """Also if they take more than one turn. In pieces, 256 GETs cost a fifth more."""
        server = Server()
        client = server.connect()
        writes: list[bytes] = []
        client.transport.write = writes.append  # type: ignore[method-assign]
        clock = server.clock

        def slow_seconds() -> float:
            clock.rightNow += 0.006
            return clock.rightNow

        clock.seconds = slow_seconds  # type: ignore[method-assign]
        client.protocol.dataReceived(resp("GET", "x") * 256)
        self.assertEqual(writes, [])
        clock.advance(0)
        self.assertEqual(writes, [b"$-1\r\n" * 256])

    def test_other_clients_are_served_during_a_search(self) -> None:
        server = Server()
        client, other = server.connect(), server.connect()
        for start in range(0, 50_000, 5000):
            client.ask("MSET", *(part for number in range(start, start + 5000) for part in (number, "x")))
        client.received()
        for request in (("KEYS", "4999*"), ("SCAN", "0", "COUNT", "1000000000")):
            self.assertEqual(client.send(resp(*request) + resp("PING")), b"")
            self.assertEqual(other.ask("SET", "49999", "y"), b"+OK\r\n")
            server.clock.advance(0)
            self.assertTrue(client.received().endswith(b"+PONG\r\n"))

    def test_other_clients_are_served_while_a_large_collection_is_read(self) -> None:
        server = Server()
        client, other = server.connect(), server.connect()
        for start in range(0, 5000, 1000):
            members = [str(number) for number in range(start, start + 1000)]
            client.ask("SADD", "s", *members)
            client.ask("HSET", "h", *(part for member in members for part in (member, member)))
            client.ask("ZADD", "z", *(part for member in members for part in (member, member)))
        client.ask("SADD", "small", "x")
        client.ask("COPY", "s", "t")
        for request, change in (
            (("SSCAN", "s", "0"), ("SREM", "s", "4999")),
            (("SUNION", "s", "small"), ("SREM", "s", "4998")),
            (("SINTER", "t", "s"), ("SREM", "s", "4997")),
            (("SDIFF", "t", "small"), ("SREM", "t", "4996")),
            (("HSCAN", "h", "0"), ("HDEL", "h", "4999")),
            (("ZSCAN", "z", "0"), ("ZREM", "z", "4999")),
            (("ZRANGE", "z", "0", "-1", "WITHSCORES"), ("ZREM", "z", "4998")),
            (("ZRANGE", "z", "0", "-1"), ("ZREM", "z", "4997")),
        ):
            last = b"$4\r\n%b\r\n" % change[-1].encode()
            self.assertEqual(client.send(resp(*request) + resp("PING")), b"", request)
            self.assertEqual(other.ask(*change), b":1\r\n")
            server.clock.advance(0)
            replies = client.received()
            self.assertTrue(last in replies, request)
            self.assertTrue(replies.endswith(b"+PONG\r\n"))
            # A transaction has all its results at once.
            client.send(resp("MULTI") + resp(*request))
            replies = client.ask("EXEC")
            while more := (server.clock.advance(0), client.received())[1]:
                replies += more
            self.assertTrue(replies.startswith(b"*1\r\n*"), replies[:20])
            self.assertFalse(last in replies, request)

    @pytest.mark.gate
    def test_listing_plugins_does_not_import_the_server(self) -> None:
        program = "import sys, twisted.plugins.txraft_machines; print(*sorted(sys.modules))"
        loaded = subprocess.run(
            [sys.executable, "-c", program], capture_output=True, check=True, text=True
        ).stdout.split()
        for module in (
            "hiredis",
            "txraft.kv.server.protocol",
            "twisted.internet.reactor",
        ):
            self.assertNotIn(module, loaded)
