"""A link whose peer confirms nothing is replaced. One on which data still arrives, however slowly, is not."""

from __future__ import annotations

import pytest

from tests.support.memory_links import Network, Server, pair, vote
from txraft.net.dialling import SILENCE_S


def send_for(network: Network, server: Server, seconds: float) -> None:
    """Send a message to s2 every 50 ms."""
    for _ in range(round(seconds / 0.05)):
        server.send("s2", vote(1))
        network.advance(0.05)


def test_a_link_that_carries_nothing_any_more_is_replaced() -> None:
    """As after lost packets, or if a proxy keeps a connection open whose far end is gone."""
    network = Network()
    one, two = pair(network)
    network.link("s1", "s2").stalled = True
    send_for(network, one, SILENCE_S + 0.5)
    two.received.clear()
    one.send("s2", vote(2))
    network.run()
    assert two.terms() == [2]


@pytest.mark.parametrize("silence_s", [3.0, 3.3, 3.6, 3.9, 7.0, 60.0, 60.4, 60.8])
def test_links_work_soon_after_a_proxy_was_cut_off(silence_s: float) -> None:
    """The proxy accepts each new connection, and loses what the servers say."""
    network = Network()
    one, two = pair(network)
    network.loses_data = True
    send_for(network, one, silence_s)
    network.loses_data = False
    two.received.clear()
    send_for(network, one, 0.7)
    assert two.received


def test_a_working_link_is_kept() -> None:
    network = Network()
    one, _ = pair(network)
    link = network.link("s1", "s2")
    for _ in range(20):
        send_for(network, one, 0.3)
        network.advance(3 * SILENCE_S)  # Nothing is sent, so nothing is missing.
    assert not link.gone


def test_a_link_that_carries_one_long_message_slowly_is_kept() -> None:
    network = Network()
    one, _ = pair(network)
    link = network.link("s1", "s2")
    one.send("s2", vote(1))
    message, link.buffer = link.buffer, b""
    for byte in message:
        link.write(bytes([byte]))
        network.advance(0.5 * SILENCE_S)
    assert not link.gone


@pytest.mark.parametrize("pauses_s", [5.0, 0.3])
def test_a_pause_of_this_process_does_not_close_its_links(pauses_s: float) -> None:
    """The answer has arrived during the pause, and is read after the timers have run."""
    network = Network()
    one, _ = pair(network)
    link = network.link("s1", "s2")
    for _ in range(10):
        one.send("s2", vote(1))
        network.clock.advance(pauses_s)
        network.advance(0.2)
    assert not link.gone


def test_a_peer_takes_requests_while_its_link_is_up() -> None:
    network = Network()
    one, _ = pair(network)
    assert one.transport.takes_requests("s2") is True
    network.link("s1", "s2").cut()
    assert one.transport.takes_requests("s2") is None


def test_only_a_refused_connection_to_a_server_without_a_link_counts_as_a_closed_port() -> None:
    network = Network()
    one, _ = pair(network)
    network.link("s1", "s2").cut()
    network.link("s2", "s1").cut()
    network.advance(6)
    del network.listening["s2"]
    network.link("s1", "s2").cut()
    network.run()
    network.advance(0.01)
    assert one.closed_ports == []
    network.link("s2", "s1").cut()
    network.run()
    assert one.closed_ports == ["s2"]


def test_only_an_unfinished_message_is_reported_as_arriving() -> None:
    network = Network()
    one, two = pair(network)
    send_for(network, one, 0.1)
    assert two.arriving == []
    network.link("s1", "s2").write(b"\0\0")
    network.run()
    assert two.arriving == ["s1"]


def test_a_link_waits_longer_for_a_confirmation_while_a_long_message_of_the_peer_arrives() -> None:
    network = Network()
    one, _ = pair(network)
    link, back = network.link("s1", "s2"), network.link("s2", "s1")
    link.stalled = True
    back.write((500).to_bytes(4) + bytes(4))
    for tenths in range(100):
        assert tenths > 70 or not link.gone
        back.write(b"x")
        send_for(network, one, 0.1)
    assert link.gone
