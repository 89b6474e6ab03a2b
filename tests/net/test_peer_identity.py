"""Links to servers that have moved, and to servers with a copied, wiped or foreign disk."""

from __future__ import annotations

import random
from typing import Any

from twisted.internet.address import IPv4Address
from twisted.internet.error import ConnectionRefusedError
from twisted.internet.interfaces import IHostnameResolver, IReactorPluggableNameResolver
from twisted.internet.testing import MemoryReactorClock
from twisted.python.failure import Failure
from twisted.trial.unittest import SynchronousTestCase
from zope.interface import implementer

from tests.support.memory_links import (
    EPOCH,
    Caller,
    ClientEndpoint,
    ListenEndpoint,
    Network,
    Server,
    hello_frame,
    log_lines,
    pair,
    vote,
)
from txraft.core.membership import Contact
from txraft.core.messages import AppendEntriesResponse, PreVoteResponse, RequestVoteResponse
from txraft.formats.codec import decode_hello, encode_message
from txraft.formats.framing import frame
from txraft.interfaces import Identity
from txraft.net.peers import PeerTransport
from txraft.server.assembly import client_endpoint


class Moved(SynchronousTestCase):
    def setUp(self) -> None:
        self.network = Network()
        self.one, self.two = pair(self.network)
        self.own = Contact("s1", "", 1)

    def test_a_peer_is_dialled_at_the_address_in_the_log(self) -> None:
        """M19"""
        self.network.listening["elsewhere"] = self.network.listening.pop("s2")
        self.one.transport.set_peers([self.own, Contact("s2", "elsewhere")])
        self.network.run()
        self.assertEqual(self.network.attempts[-1], "elsewhere")
        self.assertEqual(self.one.transport.link_status("s2"), "connected")
        self.one.send("s2", vote(3))
        self.network.run()
        self.assertEqual(self.two.terms(), [3])

    def test_only_a_new_address_closes_the_link(self) -> None:
        end = self.network.link("s1", "s2")
        attempts = len(self.network.attempts)
        self.one.transport.set_peers([self.own, Contact("s2", "", 1)])
        self.network.run()
        self.assertEqual((end.gone, len(self.network.attempts)), (False, attempts))
        self.one.transport.set_peers([self.own, Contact("s2", "elsewhere", 1)])
        self.network.run()
        self.assertTrue(end.gone)
        self.assertIn("refused", self.one.transport.link_status("s2"))


class StatedAddresses(SynchronousTestCase):
    """s1 has moved to "elsewhere", and s4 joins its cluster or has missed the move."""

    def setUp(self) -> None:
        self.network = Network()

    def joining(self, cluster_id: str = "") -> Server:
        return Server(self.network, "s4", "s1", cluster_id=cluster_id, incarnation=4)

    def state(self, address: str, **changes: Any) -> None:
        Caller(self.network, "s4").say(hello_frame("s1", "s4", address=address, **changes))

    def dialled(self) -> set[str]:
        """Return the addresses that s4 keeps dialling."""
        self.network.attempts.clear()
        self.network.advance(2, step=0.5)
        return {*self.network.attempts}

    def test_a_joining_server_prefers_the_stated_address_until_its_log_names_its_data_directory(self) -> None:
        four = self.joining()
        self.state("elsewhere")
        self.assertEqual(self.dialled(), {"elsewhere"})
        for own, address in (
            ([], "elsewhere"),
            ([Contact("s4", "", 99)], "elsewhere"),
            ([Contact("s4")], "elsewhere"),
            ([Contact("s4", "", 4)], "logged"),
        ):
            four.transport.set_peers([Contact("s1", "logged"), *own])
            self.assertEqual(self.dialled(), {address}, own)
        self.state("third")
        self.assertEqual(self.dialled(), {"logged"})

    def test_a_leader_states_its_address_although_an_old_membership_names_its_earlier_data_directory(self) -> None:
        self.joining(EPOCH).transport.set_peers([Contact("s1", "", 1)])
        self.state("elsewhere", incarnation=2)
        self.assertEqual(self.dialled(), {"elsewhere"})

    def test_a_member_ignores_stated_addresses_from_its_start(self) -> None:
        four = PeerTransport(
            self.network.clock,
            ListenEndpoint(self.network, "s4"),
            lambda address: ClientEndpoint(self.network, "s4", address),
            1000,
            1000,
            random.Random(1),
        )
        four.set_peers([Contact("s1"), Contact("s4", "", 4)])
        four.start(Identity(EPOCH, "s4", 4), lambda sender, messages: None, lambda: None, lambda *_: None)
        self.state("elsewhere")
        self.assertEqual(self.dialled(), {"s1"})

    def member(self) -> Server:
        four = self.joining(EPOCH)
        four.transport.set_peers([Contact("s1", "", 1), Contact("s4", "", 4)])
        return four

    def test_a_member_dials_a_stated_address_only_while_that_server_leads(self) -> None:
        four = self.member()
        self.state("elsewhere")
        for leader_id, address in (None, "s1"), ("s1", "elsewhere"), ("s2", "s1"), ("s1", "elsewhere"), (None, "s1"):
            four.transport.set_leader(leader_id)
            self.assertEqual(self.dialled(), {address}, leader_id)

    def test_a_copy_or_a_stranger_that_connects_does_not_redirect_the_link_to_the_leader(self) -> None:
        four = self.member()
        self.state("elsewhere", start=1)
        four.transport.set_leader("s1")
        for changes in {}, {"incarnation": 2}, {"cluster_id": "other.0.0000000f"}, {"cluster_id": "", "incarnation": 2}:
            Caller(self.network, "s4", "10.0.0.9").say(hello_frame("s1", "s4", address="third", start=2, **changes))
            four.transport.set_leader("s1")
            self.assertEqual(self.dialled(), {"elsewhere"}, changes)

    def test_a_copy_that_answers_at_the_old_address_does_not_keep_the_link_to_the_leader(self) -> None:
        four = self.member()
        Caller(self.network, "s4", "10.0.0.9").say(hello_frame("s1", "s4", address="elsewhere", start=1))
        Server(self.network, "s1", "s1 s4")
        self.network.advance(2)
        self.assertEqual(four.transport.link_status("s1"), "connected")
        four.transport.set_leader("s1")
        self.assertIn("elsewhere", self.dialled())

    def test_a_missing_or_malformed_address_leaves_the_one_in_the_log(self) -> None:
        self.joining()
        for address in ("", "two\nlines", "x" * 301):
            self.state(address)
            self.assertEqual(self.dialled(), {"s1"})

    def test_a_server_of_a_different_cluster_or_of_none_redirects_nothing(self) -> None:
        self.joining(EPOCH)
        for cluster_id in ("other.0.0000000f", "c", ""):
            self.state("elsewhere", cluster_id=cluster_id)
            self.assertEqual(self.dialled(), {"s1"})

    def test_an_empty_server_drops_the_addresses_of_other_clusters_when_it_joins_one(self) -> None:
        four = self.joining()
        self.state("elsewhere", cluster_id="other.0.0000000f")
        four.transport.join(EPOCH)
        self.assertEqual(self.dialled(), {"s1"})

    def test_a_server_that_moves_repeats_its_handshakes(self) -> None:
        one, four = Server(self.network, "s1", "s1 s4"), self.joining()
        self.network.run()
        self.network.listening["elsewhere"] = self.network.listening.pop("s1")
        one.transport.set_peers([Contact("s1", "elsewhere"), Contact("s4")])
        self.network.run()
        self.assertEqual((self.network.attempts[-1], four.transport.link_status("s1")), ("elsewhere", "connected"))
        one.transport.set_peers([Contact("s1", "elsewhere", 1), Contact("s4")])
        self.assertEqual(self.dialled(), set())


@implementer(IHostnameResolver)
class Resolver:
    """Resolves every name to `address`."""

    def __init__(self) -> None:
        self.address = "10.0.0.1"
        self.asked: list[str] = []

    def resolveHostName(self, receiver: Any, hostName: str, portNumber: int = 0, *_: Any, **__: Any) -> Any:
        self.asked.append(hostName)
        receiver.resolutionBegan(self)
        receiver.addressResolved(IPv4Address("TCP", self.address, portNumber))
        receiver.resolutionComplete()
        return receiver

    def cancel(self) -> None:
        """Nothing is under way."""


@implementer(IReactorPluggableNameResolver)
class ResolvingReactor(MemoryReactorClock):
    def __init__(self) -> None:
        super().__init__()
        self.nameResolver = Resolver()

    def installNameResolver(self, resolver: Any) -> None:
        raise NotImplementedError


class Names(SynchronousTestCase):
    def test_a_name_is_looked_up_again_for_each_connection(self) -> None:
        """If a server's id is a host name, it may get another IP address."""
        reactor = ResolvingReactor()
        transport = PeerTransport(
            reactor, ListenEndpoint(Network(), "a"), client_endpoint(reactor, 29922), 1000, 1000, random.Random(1)
        )
        transport.set_peers([Contact("b.example:1234"), Contact("c.example")])
        transport.start(Identity(EPOCH, "a", 1), lambda sender, messages: None, lambda: None, lambda *_: None)
        reactor.advance(0)
        self.assertEqual([client[:2] for client in reactor.tcpClients], [("10.0.0.1", 1234), ("10.0.0.1", 29922)])
        reactor.nameResolver.address = "10.0.0.2"
        reactor.tcpClients[0][2].clientConnectionFailed(reactor.connectors[0], Failure(ConnectionRefusedError()))
        reactor.pump([0.1] * 10)
        self.assertEqual(reactor.tcpClients[-1][:2], ("10.0.0.2", 1234))
        self.assertEqual(reactor.nameResolver.asked, ["b.example", "c.example", "b.example"])


class Copied(SynchronousTestCase):
    """Two servers run at the same time with copies of the same disk."""

    def setUp(self) -> None:
        self.network = Network()
        self.two = Server(self.network, "s2", "s1")
        self.original = Caller(self.network, "s2", host="10.0.0.1")
        self.original.say(hello_frame("s1", "s2"))

    def refusal(self, caller: Caller) -> str:
        return decode_hello(caller.frames()[0]).refusal

    def test_a_copy_is_refused_while_the_original_is_connected(self) -> None:
        copy = Caller(self.network, "s2", host="10.0.0.2")
        with log_lines() as lines:
            copy.say(hello_frame("s1", "s2"))
        self.assertIn("two servers run as 's1' with the same data, at 10.0.0.1 and 10.0.0.2", self.refusal(copy))
        self.assertIn("stop one of them", lines[0])
        self.assertEqual((copy.lost, self.original.lost), (True, False))
        self.original.say(frame(encode_message(vote(4))))
        self.assertEqual(self.two.terms(), [4])

    def test_a_moved_server_is_accepted_once_its_old_connection_is_closed(self) -> None:
        self.original.transport.loseConnection()  # type: ignore[union-attr]
        self.network.run()
        moved = Caller(self.network, "s2", host="10.0.0.2")
        moved.say(hello_frame("s1", "s2"))
        self.assertEqual((self.refusal(moved), moved.lost), ("", False))

    def test_a_server_can_connect_again_from_the_same_host(self) -> None:
        again = Caller(self.network, "s2", host="10.0.0.1")
        again.say(hello_frame("s1", "s2"))
        self.assertEqual((again.lost, self.original.lost), (False, True))

    def test_a_server_can_connect_again_from_another_of_its_addresses(self) -> None:
        """After a broken network, it may use IPv6 instead of IPv4. The old connection can stay open for 10 s."""
        callers = [Caller(self.network, "s2", host=host) for host in ("10.0.0.1", "fd00::1")]
        for caller in callers:
            caller.say(hello_frame("s1", "s2", start=5))
        self.assertEqual([(self.refusal(caller), caller.lost) for caller in callers], [("", True), ("", False)])

    def test_a_process_that_comes_back_after_a_newer_one_on_its_host_is_refused(self) -> None:
        """A process that was restarted has ended. So this is another one, with a copy of its data."""
        callers = [Caller(self.network, "s2", host="10.0.0.1") for _ in range(4)]
        for caller, start in zip(callers[:3], (1, 2, 1), strict=True):
            caller.say(hello_frame("s1", "s2", start=start))
        self.assertIn("two servers run as 's1' with the same data", self.refusal(callers[2]))
        self.assertFalse(callers[1].lost)
        callers[1].transport.loseConnection()  # type: ignore[union-attr]
        self.network.run()
        callers[3].say(hello_frame("s1", "s2", start=1))
        self.assertFalse(callers[3].lost)


ANSWERS = (AppendEntriesResponse(7, 0, 5), RequestVoteResponse(7, granted=True), PreVoteResponse(7, 1, granted=True))


class Another(SynchronousTestCase):
    def setUp(self) -> None:
        self.network = Network()
        self.two = Server(self.network, "s2", "s1")

    def test_servers_that_took_each_other_for_empty_repeat_the_handshake_when_one_joins(self) -> None:
        """Otherwise one could take the other's entries for those of its own cluster."""
        network = Network()
        one = Server(network, "s1", "s2", cluster_id="")
        two = Server(network, "s2", "s1", cluster_id="", incarnation=2)
        network.advance(1)
        one.transport.join(EPOCH)
        network.advance(1)
        self.assertEqual(two.transport.identities()["s1"].cluster_id, EPOCH)
        two.transport.join("other.0.0000000f")
        network.advance(1)
        one.send("s2", vote(3))
        network.run()
        self.assertEqual(two.terms(), [])

    def test_answers_from_a_wrong_data_directory_are_dropped_but_requests_are_not(self) -> None:
        """M11, M12: the server may have been removed and added again, which s2 doesn't know yet."""
        self.two.transport.set_peers([Contact("s1", "", 1)])
        caller = Caller(self.network, "s2")
        caller.say(hello_frame("s1", "s2", incarnation=2))
        for message in (*ANSWERS, vote(8)):
            caller.say(frame(encode_message(message)))
        self.assertEqual(self.two.received[-1], ("s1", [vote(8)]))
        self.assertEqual(self.two.terms(), [8])
        self.two.transport.set_peers([Contact("s1", "", 2)])
        for message in ANSWERS:
            caller.say(frame(encode_message(message)))
        self.assertEqual(self.two.terms(), [8, 7, 7, 7], "now it is the member")

    def test_a_link_closes_when_the_log_names_another_data_directory(self) -> None:
        caller = Caller(self.network, "s2")
        caller.say(hello_frame("s1", "s2", cluster_id="c"))
        self.assertFalse(caller.lost)
        with log_lines() as lines:
            self.two.transport.set_peers([Contact("s1", "", 77)])
            self.network.run()
        self.assertTrue(caller.lost)
        self.assertIn("'s1' has lost its data", lines[0])

    def test_a_wiped_passive_server_learns_why_it_is_refused(self) -> None:
        """It has no peers, so it learns the reason only by dialling back to a server that has refused it."""
        one = Server(self.network, "s1")
        one.transport.set_peers([Contact("s3", "", 1)])
        wiped = Server(self.network, "s3", cluster_id="", incarnation=9)
        self.network.advance(3)
        self.assertIn("'s1' says: \"'s3' has lost its data", wiped.transport.refusal)
        self.assertEqual(wiped.transport._peers, {}, "nothing is left of a server that keeps no link")
        one.transport.set_peers([Contact("s3")])
        self.network.advance(2)
        self.assertEqual((wiped.transport.refusal, wiped.transport.link_status("s1")), ("", "connected"))

    def test_a_removed_server_can_be_added_again_with_a_new_disk(self) -> None:
        """Its old process keeps running for a while as a stranger. Then its disk is wiped."""
        one = Server(self.network, "s1")
        removed = Server(self.network, "s3", "s1", incarnation=7)
        self.network.run()
        self.assertEqual(one.transport.identities()["s3"].incarnation, 7, "a stranger is remembered, too")
        removed.transport.stop()
        self.network.run()
        wiped = Server(self.network, "s3", cluster_id="", incarnation=9)
        one.transport.set_peers([Contact("s3")])
        self.network.advance(2)
        self.assertEqual(one.transport.link_status("s3"), "connected")
        self.assertEqual(one.transport.identities()["s3"].incarnation, 9)
        one.send("s3", vote(5))
        self.network.run()
        self.assertEqual(wiped.terms(), [5])

    def test_the_refusal_of_a_wiped_server_ends_as_soon_as_it_is_added_again_but_not_before(self) -> None:
        one = Server(self.network, "s1")
        Server(self.network, "s3", cluster_id="", incarnation=9)
        one.transport.set_peers([Contact("s3", "", 1)])
        self.network.advance(3)
        one.transport.set_peers([Contact("s3", "", 1, is_leaving=True)])
        self.assertIn("'s3' has lost its data", one.transport.link_status("s3"))
        one.transport.set_peers([Contact("s3")])
        self.assertEqual(one.transport.link_status("s3"), "connecting")
        self.network.run()
        self.assertEqual(one.transport.link_status("s3"), "connected")

    def test_a_connected_stranger_that_becomes_a_peer_stays_known(self) -> None:
        one = Server(self.network, "s1")
        Server(self.network, "s3", "s1", incarnation=7)
        self.network.run()
        one.transport.set_peers([Contact("s3")])
        self.assertEqual(one.transport.identities()["s3"].incarnation, 7)
        self.assertEqual(one.transport.link_status("s3"), "connected")
