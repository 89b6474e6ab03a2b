"""The state of a link, for programs. It agrees with the text, which is all that a program's own transport has."""

import pytest
from twisted.internet.error import ConnectionDone
from twisted.internet.protocol import Factory, Protocol

from tests.support.memory_links import Network, Server, hello_frame, log_lines, pair, vote
from txraft.core.levels import OLDEST_PEER
from txraft.node.link_texts import diagnose_link, read_link_status
from txraft.seams import LinkDiagnosis, LinkState


def first_change(network, server):
    """Return the next diagnosis of the link to s2. The dialler tries again at once, so it doesn't last."""
    before = server.transport.link_status("s2")
    for _ in range(1000):
        if (text := server.transport.link_status("s2")) != before:
            assert diagnose_link(server.transport, "s2") == read_link_status(text)
            return diagnose_link(server.transport, "s2")
        server.send("s2", vote(1))
        network.advance(0.01)
    raise AssertionError(f"still {before}")


def test_a_link_is_connecting_and_then_connected():
    network = Network()
    one, _ = Server(network, "s1", "s1 s2"), Server(network, "s2", "s1 s2")
    assert diagnose_link(one.transport, "s2").state is LinkState.CONNECTING
    assert first_change(network, one).state is LinkState.CONNECTED


def test_an_unreachable_peer_has_a_cause():
    network = Network()
    found = first_change(network, Server(network, "s1", "s1 s2"))
    assert found.state is LinkState.UNREACHABLE
    assert "refused" in found.cause


def test_a_peer_of_another_cluster_is_refused():
    network = Network()
    Server(network, "s2", "s1 s2", cluster_id="other")
    found = first_change(network, Server(network, "s1", "s1 s2"))
    assert found.state is LinkState.REFUSED and "cluster" in found.refusal


def test_a_peer_before_the_previous_release_needs_an_upgrade():
    network = Network()
    old = Server(network, "s2", "s1 s2").transport._registry
    old.hello_to = lambda receiver_id, role=0: hello_frame("s2", receiver_id, level=OLDEST_PEER - 1)
    with log_lines() as lines:
        one = Server(network, "s1", "s1 s2")
        network.run()
    assert diagnose_link(one.transport, "s2") == LinkDiagnosis(LinkState.REFUSED, needs_upgrade=True)
    assert any("upgrade txraft on 's2'" in line for line in lines)


def test_a_server_that_a_later_release_refuses_needs_an_upgrade():
    network = Network()
    Server(network, "s2", "s1 s2")
    one = Server(network, "s1", "s1 s2")
    one.transport._registry.hello_to = lambda receiver_id, role=0: hello_frame("s1", receiver_id, level=OLDEST_PEER - 1)
    network.run()
    found = diagnose_link(one.transport, "s2")
    assert found == LinkDiagnosis(LinkState.REFUSED, needs_upgrade=True, refusal=found.refusal)
    assert "upgrade txraft on 's1'" in found.refusal and found.refusal in one.transport.link_status("s2")


def test_a_peer_without_a_handshake_is_silent():
    network = Network()
    network.listening["s2"] = Factory.forProtocol(Protocol)
    assert first_change(network, Server(network, "s1", "s1 s2")) == LinkDiagnosis(LinkState.SILENT)


def test_a_peer_that_confirms_nothing_is_silent():
    network = Network()
    one, _ = pair(network)
    network.link("s1", "s2").stalled = True
    network.silent.add("s2")
    assert first_change(network, one) == LinkDiagnosis(LinkState.SILENT)


@pytest.mark.parametrize("why", [(), (ConnectionDone,)])
def test_a_connection_that_ends_is_closed(why):
    network = Network()
    one, _ = pair(network)
    network.link("s1", "s2").cut(*why)
    text = one.transport.link_status("s2")
    assert diagnose_link(one.transport, "s2") == read_link_status(text) == LinkDiagnosis(LinkState.CLOSED)
