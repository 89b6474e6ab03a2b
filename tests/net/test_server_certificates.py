"""Which servers' certificates a client port accepts, whatever its protocol."""

from __future__ import annotations

import pytest
from twisted.internet.protocol import Factory
from twisted.internet.task import Clock
from twisted.internet.testing import AccumulatingProtocol, StringTransport

from tests.support.certificates import Made, write_tls_dir
from txraft.net.client_tls import Encryption, make_context
from txraft.net.credentials import read_credentials
from txraft.net.tls import Tls

ROOT = Made("root")


class Port:
    """A plugin's port in memory, with a client that has connected with a certificate for these URIs."""

    def __init__(self, path, uris, members=(), needs_login=False):
        self.members, self.needs_login = {*members}, needs_login
        write_tls_dir(path / "server", Made("us", ROOT, ["txraft://us:1"]), [], [ROOT])
        texts = [(path / "server" / name).read_text() for name in ("tls.crt", "tls.key", "ca.crt")]
        self.tls = Tls(read_credentials(*texts, "us:1"), Clock())
        self.served, self.wire = AccumulatingProtocol(), StringTransport()
        factory = Factory.forProtocol(lambda: self.served)
        factory.protocolConnectionMade = None
        listener = self.tls.client_listener(factory, lambda: self.needs_login, is_member=self.members.__contains__)
        server = listener.buildProtocol(self.wire.getPeer())
        server.makeConnection(self.wire)
        own = write_tls_dir(path / "client", Made("client", ROOT, uris, is_authority=False), [], [ROOT])
        client = Encryption(make_context(own))
        while not client.is_ready:
            received = self.wire.value()
            self.wire.clear()
            client.shake_hands(received, server.dataReceived)

    def is_open(self):
        return bool(self.served.made) and not self.wire.disconnecting


@pytest.mark.parametrize(
    ("uris", "is_accepted"),
    [
        ([], True),
        (["txraft://member:1"], True),
        (["txraft://removed:1"], False),
        (["txraft://removed:1", "txraft://member:1"], True),
        (["txraft://removed:1", "txraft-operator://olga"], True),
    ],
)
def test_only_the_certificate_of_a_server_that_is_not_a_member_is_refused(tmp_path, uris, is_accepted):
    port = Port(tmp_path, uris, ["member:1"])
    port.tls.close_non_members()
    assert (bool(port.served.made), port.is_open()) == (is_accepted, is_accepted)


def test_a_removal_closes_an_open_connection(tmp_path):
    port = Port(tmp_path, ["txraft://a:1"], ["a:1"])
    assert port.is_open()
    port.members.clear()
    port.tls.close_non_members()
    assert not port.is_open()


def test_a_removed_server_counts_as_a_client_without_a_certificate_while_a_password_is_required(tmp_path):
    port = Port(tmp_path, ["txraft://removed:1"], needs_login=True)
    port.tls.close_non_members()
    assert port.is_open()
    port.needs_login = False
    port.tls.close_anonymous()
    assert not port.is_open()
