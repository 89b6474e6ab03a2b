"""The admin port follows RFC 9112, and works behind a proxy that adds a prefix to its paths."""

import re
from urllib.parse import urljoin

import pytest
from twisted.internet.address import IPv4Address
from twisted.internet.interfaces import IHalfCloseableProtocol
from twisted.internet.testing import MemoryReactor, StringTransport

from tests.support.http import started
from txraft.admin.http.service import HttpService

APPEND = b"POST /append_log_entry HTTP/1.1\r\nContent-Length: 9\r\n\r\ncontent=x"


@pytest.mark.parametrize(
    ("target", "host", "code"),
    [
        ("http://node.example:29998/v1/status", "other.example", 200),
        ("http://other.example/v1/status", "node.example", 403),
        ("/../v1/status", "node.example", 200),
    ],
)
def test_the_host_of_a_whole_url_replaces_the_header(target, host, code):
    _, admin = started(size=1)
    assert admin.begin("GET", target, host=host).answer.code == code


def test_close_may_be_one_of_several_options():
    _, admin = started(size=1)
    exchange = admin.begin("GET", "/v1/status", connection="close, TE")
    assert (exchange.answer.headers["Connection"], exchange.transport.disconnecting) == ("close", True)


@pytest.mark.parametrize(
    ("rest", "count"),
    [
        (b"Transfer-Encoding: identity\r\n\r\n", 1),
        (b"Transfer-Encoding: Identity\r\nContent-Length: 2\r\n\r\n{}", 1),
        (b"Transfer-Encoding: chunked\r\nTransfer-Encoding: identity\r\n\r\n0\r\n\r\n", 1),
        (b"Transfer-Encoding: Chunked\r\n\r\n0\r\n\r\n", 2),
    ],
)
def test_a_request_with_the_coding_identity_is_the_last_of_its_connection(rest, count):
    _, admin = started(size=1)
    head = b"GET /livez HTTP/1.1\r\nHost: localhost\r\n"
    transport = admin.send(head + rest + head + b"\r\n").transport
    assert (transport.value().count(b"HTTP/1.1 200"), transport.disconnecting) == (count, count == 1)


@pytest.mark.parametrize("count", [0, 1, 2])
def test_a_client_that_has_closed_its_side_gets_its_responses(count):
    cluster, admin = started(size=1)
    factory = HttpService(cluster.clock, admin.resource, MemoryReactor())._make_connections()
    connection, transport = factory.buildProtocol(IPv4Address("TCP", "127.0.0.1", 40000)), StringTransport()
    connection.makeConnection(transport)
    connection.dataReceived(APPEND * count)
    IHalfCloseableProtocol(connection).readConnectionLost()
    assert cluster.run_until(lambda: transport.disconnecting, 5)
    assert transport.value().count(b"HTTP/1.1 200") == count


def test_the_document_and_the_pages_keep_the_prefix_of_a_proxy():
    _, admin = started(size=1)
    [server] = admin.ask("GET", "/v1/openapi.json").json["servers"]
    assert urljoin("https://ops.example/raft/v1/openapi.json", server["url"]) == "https://ops.example/raft/"
    for path in "/", "/application", "/stat":
        links = re.findall(r'(?:href|src|action)="([^"]*)"', admin.ask("GET", path).text)
        assert {urljoin(f"/raft{path}", each)[:6] for each in links} == {"/raft/"}
