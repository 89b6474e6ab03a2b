"""TLS: which files a server refuses at its start, and what encrypted connections keep from plain ones."""

from __future__ import annotations

import os
import pathlib
import shutil
import socket
import tempfile
from collections.abc import Callable

import pytest
from cryptography import x509
from twisted.internet import reactor
from twisted.internet.defer import Deferred, DeferredList
from twisted.internet.endpoints import TCP4ClientEndpoint, TCP4ServerEndpoint
from twisted.internet.protocol import Factory, ProcessProtocol, Protocol
from twisted.internet.tcp import Client as TCPClient
from twisted.internet.utils import getProcessOutputAndValue
from twisted.trial.unittest import TestCase

from tests.support.certificates import redate
from tests.support.systems import tcp_timeouts
from txraft.admin.cli.certs import write_certificates
from txraft.admin.cli.connection import http_maker
from txraft.config.reading import load_config
from txraft.errors import ConfigError
from txraft.net.accepting import AcceptedLink
from txraft.net.connections import Link, impostor_refusal
from txraft.net.tcp import tune
from txraft.net.tls import Tls, client_credentials
from txraft.server.assembly import make_tls, read_tls_dir

US, OTHER = "127.0.0.1:29922", "10.0.0.2:29922"


def tls_of(home: pathlib.Path, *settings: str):
    """Return what a server makes of these lines in its raft.conf."""
    (home / "raft.conf").write_text("\n".join([f"servers={US}", f"tls_dir=certs/{US}", *settings, ""]))
    return make_tls(load_config(str(home / "raft.conf")), reactor)


def problem(home: pathlib.Path, *settings: str) -> str:
    with pytest.raises(ConfigError) as caught:
        tls_of(home, *settings)
    return caught.value.problem


@pytest.fixture
def own(tmp_path) -> pathlib.Path:
    """The directory with this server's certificate."""
    write_certificates(str(tmp_path / "certs"), [US, OTHER])
    return tmp_path / "certs" / US


def test_the_files_of_raftctl_certs_are_accepted(tmp_path, own):
    assert tls_of(tmp_path) is not None


@pytest.mark.parametrize("name", ["server.pem", "server.key", "ca.pem"])
def test_a_missing_file_is_named(tmp_path, own, name):
    (own / name).unlink()
    assert problem(tmp_path) == f"tls_dir: {own / name} cannot be read: No such file or directory"


@pytest.mark.parametrize("name", ["server.pem", "server.key", "ca.pem"])
def test_a_file_with_something_else_is_named(tmp_path, own, name):
    (own / name).write_text("something else\n")
    assert f"tls_dir: {own}: {name} has no " in problem(tmp_path)


def test_a_key_that_others_can_read_is_refused(tmp_path, own):
    os.chmod(own / "server.key", 0o644)
    assert "server.key must not be read or written by others" in problem(tmp_path)


def test_files_of_another_server_are_refused(tmp_path, own):
    shutil.copytree(own.parent / OTHER, own, dirs_exist_ok=True)
    assert f"server.pem is the certificate of {OTHER}, but this server is {US}" in problem(tmp_path)


def test_files_that_do_not_fit_together_are_refused(tmp_path, own):
    shutil.copy(own.parent / OTHER / "server.key", own)
    assert "server.key doesn't belong to server.pem" in problem(tmp_path)
    write_certificates(str(tmp_path / "certs"), [US])
    write_certificates(str(tmp_path / "others"), [US])
    shutil.copy(tmp_path / "others" / "ca.pem", own)
    assert "server.pem isn't signed by the authority in ca.pem" in problem(tmp_path)


def test_the_key_of_another_certificate_is_refused_by_clients_and_raftctl(tmp_path, own):
    shutil.copy(tmp_path / "certs" / OTHER / "server.key", own / "server.key")
    with pytest.raises(ValueError, match="doesn't belong to server"):
        client_credentials(str(own))


def test_a_server_that_refuses_itself_does_not_start(tmp_path, own):
    (own / "refused.txt").write_text(f"{US}\n")
    assert f"refused.txt lists {US}, which is this server" in problem(tmp_path)


def test_an_expired_certificate_is_refused(tmp_path, own):
    redate(own / "server.pem", -2, -1)
    assert f"renew it with `raftctl certs {US}`" in problem(tmp_path)


def test_a_new_certificate_for_one_day_is_not_named_before_two_thirds_of_that_day(tmp_path, own):
    write_certificates(str(tmp_path / "certs"), [US], days=1)
    assert tls_of(tmp_path).warnings() == []
    found = x509.load_pem_x509_certificate((own / "server.pem").read_bytes())
    days = (found.not_valid_after_utc - found.not_valid_before_utc).total_seconds() / 86_400
    redate(own / "server.pem", 1 / 3 - days, 1 / 3)
    assert tls_of(tmp_path).warnings() == []


@pytest.mark.parametrize(("days", "count"), [((-800, 31), 0), ((-800, 29), 1), ((-14, 6), 0), ((-16, 4), 1)])
def test_a_certificate_that_expires_soon_is_named(tmp_path, own, days, count):
    redate(own / "server.pem", *days)
    found = tls_of(tmp_path).warnings()
    assert len(found) == count
    assert all(f"`raftctl certs {US}`" in warning for warning in found)


class Peer(Protocol):
    """Tunes its connection, says hello, and remembers what it has heard."""

    def __init__(self) -> None:
        self.heard: Deferred[bytes] = Deferred()
        self.lost: Deferred[None] = Deferred()

    def connectionMade(self) -> None:
        tune(self.transport, silence_s=7)
        self.transport.write(b"\0hello")

    def dataReceived(self, data: bytes) -> None:
        self.heard.callback(data)

    def connectionLost(self, reason: object = None) -> None:
        self.lost.callback(None)


class Talker(ProcessProtocol):
    """For each pair in its script, waits until the program has printed the first, and types the second."""

    def __init__(self, script: list[tuple[bytes, bytes]]) -> None:
        self.script = script
        self.output = b""
        self.ended: Deferred[None] = Deferred()

    def childDataReceived(self, childFD: int, data: bytes) -> None:
        self.output += data
        if self.script and self.script[0][0] in self.output:
            self.transport.write(self.script.pop(0)[1])

    def processEnded(self, reason: object) -> None:
        self.ended.callback(None)


@pytest.mark.process
class ConnectionTests(TestCase):
    """Two ends on loopback, both with the certificate of one server."""

    def setUp(self) -> None:
        directory = tempfile.TemporaryDirectory()
        self.addCleanup(directory.cleanup)
        self.home = pathlib.Path(directory.name)
        write_certificates(str(self.home / "certs"), [US])

    async def endpoint_of(self, factory: Factory) -> Callable[[str], TCP4ClientEndpoint]:
        """Listen. Return a function whose endpoints connect there, whatever the address."""
        port = await TCP4ServerEndpoint(reactor, 0, interface="127.0.0.1").listen(factory)
        self.addCleanup(port.stopListening)
        return lambda address: TCP4ClientEndpoint(reactor, "127.0.0.1", port.getHost().port)

    async def connect(self, server_settings: str = "", client_settings: str = "", is_client_plain: bool = False):
        """Return both ends, which have heard each other."""
        server, client = Peer(), Peer()
        listener = tls_of(self.home, server_settings).listener(Factory.forProtocol(lambda: server))
        plain = await self.endpoint_of(listener)
        dial = plain if is_client_plain else tls_of(self.home, client_settings).dialler(plain)
        await dial(US).connect(Factory.forProtocol(lambda: client))
        self.assertEqual([await client.heard, await server.heard], [b"\0hello"] * 2)
        self.addCleanup(lambda: client.transport.loseConnection() or server.lost)
        return server, client

    async def test_short_data_leaves_at_once_but_never_overtakes_long_data(self) -> None:
        server, client = await self.connect()
        pieces = [os.urandom(size) for size in (1, 1 << 14, 0, (1 << 14) + 1, 5, 1 << 20, 5)]
        received = []
        server.dataReceived = received.append
        client.transport.write(pieces[0])
        self.assertNotIn(client.transport.transport, reactor.getWriters())
        for piece in pieces[1:]:
            client.transport.write(piece)
        client.transport.loseConnection()
        client.transport.write(b"too late")
        await DeferredList([client.lost, server.lost])
        client.transport.write(b"much too late")
        self.assertEqual(b"".join(received), b"".join(pieces))

    async def test_a_link_hears_of_a_record_that_is_still_incomplete(self) -> None:
        server, client = await self.connect()
        heard = []
        setattr(server, AcceptedLink.on_bytes.__name__, lambda: heard.append(True))
        server.transport.dataReceived(b"\x17\x03\x03\x40\x00" + bytes(4000))
        client.transport.abortConnection()
        await DeferredList([client.lost, server.lost])
        self.assertEqual(heard, [True])

    @pytest.mark.skipif(shutil.which("openssl") is None, reason="openssl is not installed")
    async def test_a_client_that_asks_for_small_records_gets_all_data(self) -> None:
        """Small devices do so (RFC 6066, section 4). OpenSSL then takes only one such record in each call."""
        server, own = Peer(), self.home / "certs" / US
        endpoint = await self.endpoint_of(tls_of(self.home).listener(Factory.forProtocol(lambda: server)))
        options = f"s_client -quiet -maxfraglen 512 -connect 127.0.0.1:{endpoint(US)._port}".split()
        options += ["-cert", str(own / "server.pem"), "-key", str(own / "server.key")]
        client = getProcessOutputAndValue(shutil.which("openssl"), options, stdinBytes=b"hello")
        await server.heard
        server.transport.write(data := os.urandom(2000))
        server.transport.loseConnection()
        received, _, _ = await client
        await server.lost
        self.assertEqual(received, b"\0hello" + data)

    @pytest.mark.full
    @pytest.mark.skipif(shutil.which("openssl") is None, reason="openssl is not installed")
    async def test_data_goes_on_after_the_key_updates_of_openssl(self) -> None:
        """A line with K makes `s_client` update its keys, and ask the server to do the same."""
        server, own = Peer(), self.home / "certs" / US
        server.dataReceived = lambda data: server.transport.write(data.upper())
        endpoint = await self.endpoint_of(tls_of(self.home).listener(Factory.forProtocol(lambda: server)))
        options = f"openssl s_client -brief -msg -connect 127.0.0.1:{endpoint(US)._port}".split()
        options += ["-cert", str(own / "server.pem"), "-key", str(own / "server.key")]
        client = Talker([(b"hello", b"one\n"), (b"ONE", b"K\n"), (b"KEYUPDATE", b"two\n"), (b"TWO", b"Q\n")])
        reactor.spawnProcess(client, shutil.which("openssl"), options)
        await DeferredList([client.ended, server.lost])
        self.assertEqual(client.script, [])
        self.assertRegex(client.output, rb"(?s)>>>[^\n]*KeyUpdate.*<<<[^\n]*KeyUpdate")

    async def test_a_dead_peer_is_noticed_with_tls_too(self) -> None:
        for end in await self.connect():
            handle = end.transport.transport.getHandle()
            self.assertEqual(tcp_timeouts(handle), [3, 1, 3, 7])
            self.assertTrue(handle.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE))

    async def test_raftctl_keeps_the_connection_of_a_long_request_alive(self) -> None:
        """Otherwise, a firewall may forget it while a server takes a snapshot, and raftctl would wait for ever."""
        for tls_dir in (None, str(self.home / "certs" / US)):
            server = Peer()
            factory = Factory.forProtocol(lambda server=server: server)
            endpoint = await self.endpoint_of(factory if tls_dir is None else tls_of(self.home).listener(factory))
            before = {*reactor.getReaders()}
            answer = http_maker(tls_dir)(reactor).request("GET", f"http://127.0.0.1:{endpoint(US)._port}/")
            asked = Deferred.fromCoroutine(answer) if tls_dir else answer
            await server.heard
            [socket_of_client] = [
                each.getHandle() for each in {*reactor.getReaders()} - before if isinstance(each, TCPClient)
            ]
            self.assertTrue(socket_of_client.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE))
            server.transport.loseConnection()
            await self.assertFailure(asked, Exception)
            await server.lost

    async def test_a_running_raftctl_uses_the_files_of_a_new_authority(self) -> None:
        http = http_maker(str(self.home / "certs" / US))(reactor)
        shutil.rmtree(self.home / "certs")
        write_certificates(str(self.home / "certs"), [US])
        server = Peer()
        endpoint = await self.endpoint_of(tls_of(self.home).listener(Factory.forProtocol(lambda: server)))
        server.heard.addCallback(lambda _: server.transport.write(b"HTTP/1.1 204 No Content\r\n\r\n"))
        response = await http.request("GET", f"http://127.0.0.1:{endpoint(US)._port}/")
        self.assertEqual(response.code, 204)
        await server.lost

    async def test_with_accept_no_tls_both_kinds_are_accepted(self) -> None:
        server, _ = await self.connect("accept_no_tls=yes")
        self.assertTrue(hasattr(server.transport, "getPeerCertificate"))
        server, _ = await self.connect("accept_no_tls=yes", is_client_plain=True)
        self.assertFalse(hasattr(server.transport, "getPeerCertificate"))

    async def test_a_refused_certificate_loses_its_connections_and_gets_no_new_ones(self) -> None:
        write_certificates(str(self.home / "certs"), [], ["alice"])
        server, client = Peer(), Peer()
        tls = tls_of(self.home)
        plain = await self.endpoint_of(tls.listener(Factory.forProtocol(lambda: server)))
        alice = Tls(client_credentials(str(self.home / "certs" / "alice")), reactor)
        await alice.dialler(plain)(US).connect(Factory.forProtocol(lambda: client))
        await client.heard
        await server.heard
        (self.home / "certs" / US / "refused.txt").write_text("bob\nalice\n")
        tls.use(read_tls_dir(load_config(str(self.home / "raft.conf"))))
        await client.lost
        server, client = Peer(), Peer()
        await alice.dialler(plain)(US).connect(Factory.forProtocol(lambda: client))
        await client.lost
        self.assertFalse(server.heard.called)
        self.assertEqual(len(tls.connections), 0)

    async def test_a_certificate_can_be_refused_during_the_handshake(self) -> None:
        """Otherwise, its owner could stay connected by always having one handshake under way."""
        write_certificates(str(self.home / "certs"), [], ["alice"])
        tls = tls_of(self.home)

        class Refusing(Peer):
            def connectionMade(peer) -> None:
                super().connectionMade()
                (self.home / "certs" / US / "refused.txt").write_text("alice\n")
                tls.use(read_tls_dir(load_config(str(self.home / "raft.conf"))))

        server, client = Refusing(), Peer()
        plain = await self.endpoint_of(tls.listener(Factory.forProtocol(lambda: server)))
        alice = Tls(client_credentials(str(self.home / "certs" / "alice")), reactor)
        await alice.dialler(plain)(US).connect(Factory.forProtocol(lambda: client))
        self.addCleanup(lambda: client.transport.loseConnection() or server.lost)
        await DeferredList([client.lost, server.heard], fireOnOneCallback=True)
        self.assertFalse(server.heard.called)

    async def test_a_server_without_tls_is_named_as_the_reason(self) -> None:
        class Plain(Protocol):
            def dataReceived(self, data: bytes) -> None:
                self.transport.loseConnection()

        dial = tls_of(self.home).dialler(await self.endpoint_of(Factory.forProtocol(Plain)))
        reasons: list[str] = []

        class Dialled(Link):
            def opened(self) -> None:
                # Without data, nothing would begin the handshake.
                self.transport.write(b"hello")

            def ended(self, reason: str) -> None:
                reasons.append(reason)

        link = Dialled(reactor)
        await dial(US).connect(Factory.forProtocol(lambda: link))
        await link.closed
        self.assertIn("Perhaps the peer doesn't encrypt: set tls_dir in its raft.conf", reasons[0])
        self.assertIn("has exited, or has stopped waiting because this process was paused or busy", reasons[0])

    async def test_a_server_that_is_only_slow_is_dialled_with_tls_again(self) -> None:
        received: list[bytes] = []

        class Slow(Protocol):
            def dataReceived(self, data: bytes) -> None:
                received.append(data[:1])
                client.transport.abortConnection()

        endpoint = await self.endpoint_of(Factory.forProtocol(Slow))
        dial = tls_of(self.home, "accept_no_tls=yes").dialler(endpoint)
        for _ in range(2):
            client = Peer()
            await dial(US).connect(Factory.forProtocol(lambda: client))  # noqa: B023
            await client.lost
        self.assertEqual(received, [b"\x16"] * 2)

    async def test_with_accept_no_tls_a_server_without_tls_is_dialled_again_without(self) -> None:
        received: list[bytes] = []

        class Plain(Protocol):
            def dataReceived(self, data: bytes) -> None:
                received.append(data[:1])
                self.transport.loseConnection()

        endpoint = await self.endpoint_of(Factory.forProtocol(Plain))
        for settings, expected in (("", [b"\x16"] * 3), ("accept_no_tls=yes", [b"\x16", b"\0", b"\x16"])):
            received.clear()
            dial = tls_of(self.home, settings).dialler(endpoint)
            for _ in expected:
                client = Peer()
                await dial(US).connect(Factory.forProtocol(lambda: client))  # noqa: B023
                await client.lost
            self.assertEqual(received, expected)


def test_a_certificate_without_a_server_id_may_claim_none(own, monkeypatch):
    """N10. The cluster's authority also signs certificates for clients and operators."""
    certificate = x509.load_pem_x509_certificate((own / "ca.pem").read_bytes())
    monkeypatch.setattr("txraft.net.connections.certificate_of", lambda transport: certificate)
    refusal = impostor_refusal(object(), OTHER)
    assert refusal == f"the peer says that it is '{OTHER}', but its certificate is for 'a client'"
