"""Sockets: errors in a few words, and writing at once."""

from __future__ import annotations

import errno
import os
import select
import socket
import struct
from types import SimpleNamespace

import pytest
from twisted.internet.error import (
    ConnectError,
    ConnectionDone,
    ConnectionLost,
    ConnectionRefusedError,
    DNSLookupError,
    NoRouteError,
    UnknownHostError,
)
from twisted.internet.error import TimeoutError as ConnectTimeout
from twisted.internet.protocol import Protocol
from twisted.internet.tcp import Server
from twisted.internet.testing import MemoryReactor, StringTransport
from twisted.python.failure import Failure
from twisted.trial.unittest import TestCase

from txraft.net.tcp import allow_long_reads, why_not_connected, write_now


@pytest.mark.parametrize(
    ("error", "words"),
    [
        (ConnectionRefusedError(errno.ECONNREFUSED, "Connection refused"), "Connection refused"),
        (NoRouteError(errno.EHOSTUNREACH, "No route to host"), "No route to host"),
        (ConnectError(string=Failure(ConnectionDone())), "Connection was closed cleanly"),
        (ConnectTimeout(errno.ETIMEDOUT, "Connection timed out"), "Connection timed out"),
        (UnknownHostError(socket.EAI_NONAME, "Name or service not known"), "Name or service not known"),
        (UnknownHostError(), "Hostname couldn't be looked up"),
        (ConnectError(-7, "of its own"), "An error occurred while connecting: -7: of its own"),
        (ConnectTimeout(), "no answer in time"),
        (ConnectTimeout(string="no answer within 5 s"), "no answer within 5 s"),
        (ConnectionRefusedError(), "Connection was refused by other side"),
        (DNSLookupError("no results for hostname lookup: x"), "DNS lookup failed: no results for hostname lookup: x"),
        (ValueError("'s2' has no port"), "'s2' has no port"),
        (ValueError(), "ValueError"),
    ],
)
def test_the_reason_of_a_failed_connection_is_short(error, words):
    assert why_not_connected(error) == words


@pytest.mark.process
class WriteNow(TestCase):
    """`write_now` sends the same bytes in the same order as `transport.write`, but at once."""

    def setUp(self) -> None:
        ours, self.theirs = socket.socketpair()
        self.addCleanup(self.theirs.close)
        self.addCleanup(ours.close)
        ours.setblocking(False)
        self.reactor = MemoryReactor()
        address = ("127.0.0.1", 1)
        self.transport = Server(ours, Protocol(), address, None, 1, self.reactor)

    def received(self) -> bytes:
        """What the other end has got, without the reactor having run."""
        self.theirs.setblocking(False)
        received = b""
        while True:
            try:
                received += self.theirs.recv(1 << 20)
            except BlockingIOError:
                return received

    def test_a_short_message_is_sent_at_once(self) -> None:
        write_now(self.transport, b"hello")
        self.assertEqual(self.received(), b"hello")
        self.assertEqual(self.reactor.getWriters(), [])

    def test_a_full_socket_gets_the_rest_later_in_order(self) -> None:
        data = os.urandom(4 << 20)
        write_now(self.transport, data)
        self.assertEqual(self.reactor.getWriters(), [self.transport])
        write_now(self.transport, b"the end")
        received = self.received()
        while self.reactor.getWriters():
            self.transport.doWrite()
            received += self.received()
        self.assertEqual(received, data + b"the end")

    def test_pending_data_goes_first(self) -> None:
        self.transport.write(b"first ")
        write_now(self.transport, b"second")
        self.assertEqual(self.received(), b"")
        self.transport.doWrite()
        self.assertEqual(self.received(), b"first second")

    def test_twisted_handles_a_lost_connection(self) -> None:
        self.theirs.close()
        write_now(self.transport, b"hello")
        self.assertEqual(self.reactor.getWriters(), [self.transport])

    def test_other_transports_get_a_normal_write(self) -> None:
        transport = StringTransport()
        write_now(transport, b"hello")
        self.assertEqual(transport.value(), b"hello")


@pytest.mark.process
class Reading(TestCase):
    """With `allow_long_reads`, a connection reads like Twisted's, but more at a time while much arrives."""

    def setUp(self) -> None:
        with socket.create_server(("127.0.0.1", 0)) as port:
            self.theirs = socket.create_connection(port.getsockname())
            ours, address = port.accept()
        self.addCleanup(self.theirs.close)
        self.addCleanup(ours.close)
        self.transport = Server(ours, Protocol(), address, None, 1, MemoryReactor())
        allow_long_reads(self.transport, lambda data: b"dear" not in data)

    def test_reads_grow_after_a_full_one_unless_the_data_is_dear(self) -> None:
        stream, reads = bytearray(), []

        def recv(size: int, flags: int = 0) -> bytes:
            data = bytes(stream[:size])
            del stream[: 0 if flags == socket.MSG_PEEK else size]
            return data

        self.transport.socket = SimpleNamespace(recv=recv)
        self.transport.protocol.dataReceived = lambda data: reads.append(len(data) >> 10)
        for data in (bytes(330 << 10), bytes(200 << 10) + b"dear"):
            stream += data
            while stream:
                self.assertIsNone(self.transport.doRead())
        self.assertEqual(reads, [64, 256, 10, 64, 64, 64, 8])

    def test_silence_and_the_end_are_reported_as_twisted_does(self) -> None:
        self.assertIsNone(self.transport.doRead())
        self.theirs.close()
        select.select([self.transport], [], [], 60)
        self.assertIsInstance(self.transport.doRead(), ConnectionDone)

    def test_so_is_a_reset(self) -> None:
        self.theirs.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        self.theirs.close()
        select.select([self.transport], [], [], 60)
        self.assertIsInstance(self.transport.doRead(), ConnectionLost)
