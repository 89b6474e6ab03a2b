"""
The short ways of encrypted data: that of servers (`records`), and that of clients without Twisted (`client_tls`).

OpenSSL makes the handshakes. After that, `Sender` writes the other side's records itself, as RFC 8446 describes them.
So it can send what Python's libraries never do: padding, empty records and key updates.
"""

from __future__ import annotations

import gc
import random
import ssl
import sys

import pytest
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from cryptography.hazmat.primitives.hashes import SHA384
from cryptography.hazmat.primitives.kdf.hkdf import HKDFExpand
from twisted.internet.protocol import Factory, connectionDone
from twisted.internet.task import Clock
from twisted.internet.testing import AccumulatingProtocol, StringTransport

from tests.support.counting_calls import counted, is_in
from txraft.admin.cli.certs import write_certificates
from txraft.net.client_tls import Encryption, make_context
from txraft.net.tls import Tls, client_credentials

SERVER = "127.0.0.1:29922"
ALERT, HANDSHAKE, DATA = 21, 22, 23
CLOSE_NOTIFY = b"\x01\0"


class Sender:
    """Encrypts records with TLS_AES_256_GCM_SHA384."""

    def __init__(self, secret):
        self.secret, self.number = secret, 0

    def derived(self, label, size):
        label = b"tls13 " + label
        return HKDFExpand(SHA384(), size, size.to_bytes(2) + bytes([len(label)]) + label + b"\0").derive(self.secret)

    def record(self, content, kind=DATA, padding=0):
        inner = content + bytes([kind]) + bytes(padding)
        header = b"\x17\x03\x03" + (len(inner) + 16).to_bytes(2)
        nonce = (int.from_bytes(self.derived(b"iv", 12)) ^ self.number).to_bytes(12)
        self.number += 1
        return header + AESGCM(self.derived(b"key", 32)).encrypt(nonce, inner, header)

    def key_update(self, cut=5):
        """Return the records of a key update. With a smaller `cut`, there are two."""
        message = b"\x18\0\0\x01\x01"  # It asks the other side for an update, too.
        records = [self.record(part, HANDSHAKE) for part in (message[:cut], message[cut:]) if part]
        self.secret, self.number = self.derived(b"traffic upd", 48), 0
        return records

    def mixture(self):
        """Return records of each kind, and the data in each."""
        pairs = [(self.record(b"one"), b"one"), (self.record(b""), b""), (self.record(b"two", padding=7), b"two")]
        pairs += [(record, b"") for record in self.key_update()]
        pairs += [(self.record(b"3"), b"3")]
        pairs += [(record, b"") for record in (*self.key_update(cut=2), *self.key_update(cut=4))]
        return [*pairs, (self.record(b"four"), b"four")]


@pytest.fixture(scope="module")
def directory(tmp_path_factory):
    certs = tmp_path_factory.mktemp("records") / "certs"
    write_certificates(str(certs), [SERVER])
    return str(certs / SERVER)


class Pair:
    """A server's connection and a client's, after their handshake. `from_client` and `from_server` have their keys."""

    def __init__(self, directory, tls=None):
        self.tls = tls or Tls(client_credentials(directory), Clock())
        if tls is None:
            secrets = self.tls.secrets = {}
            self.tls._context.set_keylog_callback(lambda _, line: secrets.update([line.split()[::2]]))
        self.protocol, self.transport = AccumulatingProtocol(), StringTransport()
        factory = Factory.forProtocol(lambda: self.protocol)
        factory.protocolConnectionMade = None
        self.server = self.tls.listener(factory).buildProtocol(None)
        self.server.makeConnection(self.transport)
        self.client = Encryption(make_context(directory))
        self.client.shake_hands(b"", self.server.dataReceived)
        self.client.shake_hands(self.sent(), self.server.dataReceived)
        assert self.client.is_ready
        self.from_client = Sender(bytes.fromhex(self.tls.secrets[b"CLIENT_TRAFFIC_SECRET_0"].decode()))
        self.from_server = Sender(bytes.fromhex(self.tls.secrets[b"SERVER_TRAFFIC_SECRET_0"].decode()))
        # Some versions of OpenSSL send tickets.
        tickets = self.sent()
        assert self.client.decrypt(tickets) == b""
        while tickets:
            tickets = tickets[5 + int.from_bytes(tickets[3:5]) :]
            self.from_server.number += 1

    def sent(self):
        """Return what the server has sent since the last call."""
        data = self.transport.value()
        self.transport.clear()
        return data

    def server_reads(self, received):
        self.protocol.data = b""
        self.server.dataReceived(received)
        return self.protocol.data

    def towards(self, side):
        """Return what sends to one side, and a function that gives it bytes and returns their data."""
        return (self.from_client, self.server_reads) if side == "server" else (self.from_server, self.client.decrypt)


@pytest.fixture
def pair(directory):
    return Pair(directory)


def assert_nothing_waits(read, pairs, cuts):
    """After each read, the data of all complete records must have come. Otherwise, a request would hang."""
    stream, heard, begin = b"".join(record for record, _ in pairs), b"", 0
    for end in [*cuts, len(stream)]:
        heard += read(stream[begin:end])
        begin = end
        expected, length = b"", 0
        for record, data in pairs:
            length += len(record)
            expected += data if length <= end else b""
        assert heard == expected, cuts


@pytest.mark.parametrize("side", ["server", "client"])
def test_records_may_be_split_and_joined_at_each_byte(pair, side):
    sender, read = pair.towards(side)
    pairs = sender.mixture()
    length = sum(len(record) for record, _ in pairs)
    assert_nothing_waits(read, pairs, range(1, length))
    assert_nothing_waits(read, sender.mixture(), [])
    rng = random.Random(1)
    for cut in range(1, length):
        assert_nothing_waits(read, sender.mixture(), [cut])
        assert_nothing_waits(read, sender.mixture(), sorted({cut, *rng.sample(range(1, length), 2)}))


@pytest.mark.parametrize("size", [1, (1 << 14) - 1, 1 << 14, (1 << 14) + 1, 300_000])
def test_data_of_any_size_travels_both_ways(pair, size):
    data = random.Random(size).randbytes(size)
    assert pair.server_reads(pair.client.encrypt(data)) == data
    pair.server.write(data)
    assert pair.client.decrypt(pair.sent()) == data


def test_the_answers_to_key_updates_do_not_pile_up_in_a_server_that_only_reads(pair):
    for _ in range(100):
        assert pair.server_reads(b"".join(pair.from_client.key_update()) + pair.from_client.record(b"a")) == b"a"
    assert pair.client.decrypt(pair.sent()) == b""
    pair.server.write(b"b")
    sent = pair.sent()
    assert pair.client.decrypt(sent) == b"b"
    assert len(sent) < 100


def test_what_a_server_writes_in_the_middle_of_a_key_update_keeps_its_order(pair):
    """OpenSSL can't write then, so Twisted keeps the data until the next read."""
    first, second = pair.from_client.key_update(cut=4)
    pair.server_reads(first)
    pair.server.write(b"one ")
    pair.server.write(b"two ")
    assert pair.sent() == b""
    pair.protocol.dataReceived = pair.server.write
    pair.server.dataReceived(second + pair.from_client.record(b"three"))
    assert pair.client.decrypt(pair.sent()) == b"one two three"


def test_a_plugin_may_write_whatever_pyopenssl_takes(pair):
    for data in (b"one ", bytearray(b"two "), memoryview(b"three "), "four"):
        pair.server.write(data)
    assert pair.client.decrypt(pair.sent()) == b"one two three four"
    assert calls_of_an_echo(pair) == 0


def test_a_write_that_interrupts_a_read_does_not_change_its_data(directory, pair):
    """From Python 3.12 on, a finalizer may run after any call. Another thread may do so, too."""
    other = Pair(directory, pair.tls)
    assert pair.server_reads(pair.client.encrypt(b"this leaves a free buffer"))
    request = pair.client.encrypt(b"hello")

    def interrupt(frame, event, function):
        if event == "c_return" and function.__name__ == "SSL_read":
            other.server.write(b"other data")

    before = sys.getprofile()
    sys.setprofile(interrupt)
    try:
        assert pair.server_reads(request) == b"hello"
    finally:
        sys.setprofile(before)
    assert other.client.decrypt(other.sent()) == b"other data"


def test_a_request_that_comes_together_with_the_end_is_answered(pair):
    pair.protocol.dataReceived = lambda data: pair.server.write(data.upper())
    pair.server.dataReceived(pair.from_client.record(b"last") + pair.from_client.record(CLOSE_NOTIFY, ALERT))
    assert pair.transport.disconnecting
    assert pair.client.decrypt(pair.sent()) == b"LAST"
    assert pair.client.has_ended
    pair.server.connectionLost(connectionDone)
    assert pair.protocol.closedReason is connectionDone


def test_a_forged_record_ends_its_own_connection_and_no_other(directory, pair):
    other = Pair(directory, pair.tls)
    heard = []

    def read_on_the_other_connection(data):
        heard.append(data)
        other.server.dataReceived(other.client.encrypt(b"fine")[:-1])

    pair.protocol.dataReceived = read_on_the_other_connection
    good, forged, later = map(pair.from_client.record, (b"good", b"forged", b"later"))
    pair.server.dataReceived(good + forged[:-1] + bytes([forged[-1] ^ 1]) + later)
    pair.server.dataReceived(pair.from_client.record(b"even later"))
    assert heard == [b"good"]
    assert pair.transport.disconnecting
    assert not other.transport.disconnecting
    with pytest.raises(ssl.SSLError, match="bad record mac"):
        pair.client.decrypt(pair.sent())
    pair.server.connectionLost(connectionDone)
    assert "bad record mac" in str(pair.protocol.closedReason.value)


def test_an_aborted_connection_passes_nothing_on(pair):
    pair.server.abortConnection()
    assert pair.server_reads(pair.from_client.record(b"too late")) == b""


def calls_of_an_echo(pair):
    pair.protocol.dataReceived = pair.server.write
    request = pair.client.encrypt(b"hello")
    with counted(lambda frame: "libraries" if is_in(frame, "OpenSSL", "twisted.protocols") else None) as calls:
        pair.server.dataReceived(request)
    assert pair.client.decrypt(pair.sent()) == b"hello"
    return calls["libraries"]


def test_an_ordinary_message_needs_no_call_of_twisted_or_pyopenssl(pair):
    """If this fails after an upgrade, pyOpenSSL has changed the names that `records` uses."""
    assert calls_of_an_echo(pair) == 0


@pytest.mark.parametrize("names", ["_FUNCTIONS", "_ATTRIBUTES"])
def test_without_a_private_name_of_pyopenssl_data_takes_the_long_way(directory, monkeypatch, names):
    monkeypatch.setattr(f"txraft.net.records.{names}", ["removed"])
    assert calls_of_an_echo(Pair(directory)) > 0


def test_a_further_connection_makes_no_new_declaration_of_interfaces(directory, pair):
    gc.collect()
    with counted(lambda frame: "zope" if is_in(frame, "zope.interface.ro") else None) as calls:
        Pair(directory, pair.tls)
    assert calls["zope"] == 0
