"""Probes find out whether a server could become a peer."""

from __future__ import annotations

from tests.support.memory_links import Network, Server, log_lines, vote
from txraft.core.membership import Contact
from txraft.net.connections import CONNECT_S, HANDSHAKE_S


def probed(network: Network, asker: Server, server_id: str, seconds: float = 0, address: str = "") -> str:
    found: list[str] = []
    asker.transport.probe(server_id, address or server_id).addCallback(found.append)
    network.run()
    if seconds:
        assert not found
        network.advance(seconds)
        network.run()
    assert len(found) == 1
    return found[0]


def test_a_probe_does_not_make_a_server_a_peer():
    network = Network()
    asker, passive = Server(network, "s1", "s1"), Server(network, "s2", cluster_id="")
    assert probed(network, asker, "s2") == "reachable"
    assert (asker.transport.link_status("s2"), passive.received) == ("not a peer", [])
    network.advance(2)
    assert network.ends == [], "nothing is left of it"


def test_a_probe_of_a_peer_uses_the_status_of_its_link():
    network = Network()
    asker, _ = Server(network, "s1", "s1 s2"), Server(network, "s2", "s1 s2")
    network.run()
    attempts = len(network.attempts)
    assert probed(network, asker, "s2") == "reachable"
    assert len(network.attempts) == attempts
    Server(network, "s4", "s4 s5")
    lonely = Server(network, "s3", "s3 s9")
    network.run()
    assert probed(network, lonely, "s9").startswith("cannot connect")


def test_a_probe_asks_again_if_the_peer_has_refused_the_last_attempt():
    network = Network()
    asker, old = Server(network, "s1", "s1 s2"), Server(network, "s2", cluster_id="other")
    network.run()
    assert "belongs to cluster" in probed(network, asker, "s2")
    old.transport.stop()
    Server(network, "s2", cluster_id="", incarnation=2)
    assert probed(network, asker, "s2") == "reachable"


def test_a_wiped_server_is_reachable_while_the_leader_still_expects_its_removed_data_directory():
    network = Network()
    asker, _ = Server(network, "s1", "s1"), Server(network, "s2", cluster_id="", incarnation=2)
    asker.transport.set_peers([Contact("s2", "", 1, is_leaving=True)])
    network.run()
    assert "has lost its data" in asker.transport.link_status("s2")
    assert probed(network, asker, "s2") == "reachable"


def test_a_server_that_is_down_is_not_reachable():
    network = Network()
    assert probed(network, Server(network, "s1", "s1"), "s2").startswith("cannot connect: ")


def test_a_probe_times_out_without_a_connection():
    """N12: a name isn't resolved, or a connection isn't accepted."""
    network = Network()
    asker = Server(network, "s1", "s1")
    network.silent.add("s2")
    assert "no answer within" in probed(network, asker, "s2", CONNECT_S + 1)


def test_a_probe_times_out_without_a_handshake():
    network = Network()
    asker = Server(network, "s1", "s1")
    Server(network, "s2", cluster_id="")
    found: list[str] = []
    asker.transport.probe("s2", "s2").addCallback(found.append)
    waiting, network.waiting = network.waiting, []
    for attempt in waiting:
        network.complete(*attempt)
    network.link("s1", "s2").other.stalled = True
    network.advance(HANDSHAKE_S + 2)
    assert found == [f"no handshake within {HANDSHAKE_S:g} s"]


def test_a_probe_finds_a_wrong_cluster_and_a_wrong_server():
    network = Network()
    asker = Server(network, "s1", "s1")
    Server(network, "s2", cluster_id="other")
    assert "belongs to cluster" in probed(network, asker, "s2")
    other = Server(network, "s3", cluster_id="")
    network.listening["s4"] = network.listening["s3"]
    assert "another server has this address" in probed(network, asker, "s4")
    assert other.received == []


def test_a_probe_logs_nothing():
    network = Network()
    asker = Server(network, "s1", "s1")
    with log_lines() as lines:
        probed(network, asker, "s2")
    assert lines == []


def test_a_peer_can_be_probed_at_its_new_address():
    network = Network()
    asker, mover = Server(network, "s1", "s1 s2"), Server(network, "s2", "s1 s2")
    network.run()
    assert probed(network, asker, "s2", address="elsewhere").startswith("cannot connect")
    network.listening["elsewhere"] = network.listening["s2"]
    assert probed(network, asker, "s2", address="elsewhere") == "reachable"
    network.advance(2)
    mover.send("s1", vote(3))
    network.run()
    assert asker.terms() == [3], "the links are there, or there again"
