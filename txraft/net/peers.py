"""
`PeerTransport` sends messages to the other servers of the cluster, and receives theirs.

Two servers have two connections between them, and each server sends on the one that it dialled. So the handshake
decides once who sends on a connection, and no message needs a sender.

- Sending: `PeerTransport.send`, then a `Peer` for each server, which keeps a `DialledLink`.
- Receiving: `Acceptor`, which has an `AcceptedLink` for each connection that another server dialled.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import attrs
from twisted.internet.defer import Deferred, DeferredList, maybeDeferred, succeed
from twisted.internet.error import TimeoutError as ConnectTimeout
from twisted.internet.interfaces import (
    IAddress,
    IDelayedCall,
    IListeningPort,
    IPushProducer,
    IStreamClientEndpoint,
    IStreamServerEndpoint,
)
from twisted.internet.protocol import Factory
from twisted.logger import LogLevel
from twisted.python.failure import Failure
from zope.interface import implementer

from txraft.core.levels import Level
from txraft.core.membership import Contact
from txraft.core.messages import ANSWERS, ClientMessage, Message
from txraft.errors import ProtocolError
from txraft.formats.codec import ConnectionRole, Hello, decode_message, encode_message
from txraft.formats.framing import frame
from txraft.net.connections import Link, LinkLogger, dial, retry_delays
from txraft.net.handshake import (
    MAX_HELLO_BYTES,
    MAX_SENTENCE,
    MAX_STRANGERS,
    Registry,
    quoted,
    refusal_of,
    wrong_server,
)
from txraft.net.snapshot_links import MAX_FRAME_BYTES, AcceptSnapshot, SnapshotReception, SnapshotTransfer
from txraft.net.tcp import describe_address, listen_now, why_not_connected, write_now
from txraft.seams import CONNECTING, REFUSED, Addresses, Identity, ISnapshotReader, ITransport, Snapshot, Timing

REACHABLE = "reachable"
"""What `PeerTransport.probe` returns for a server that this one could work with."""

MAX_PENDING_HANDSHAKES = 64
"""How many accepted connections may wait for a handshake at a time."""

MAX_UNFINISHED_MESSAGES = 4
"""All incomplete frames together may take as much memory as this many of the longest messages."""

MIN_HANDSHAKE_S = 0.5
"""
How long a server that dials waits for the handshake at least.

Then a new attempt is better: a proxy may have accepted the connection while the peer was away.
"""

CONFIRM_S = 0.1
"""A server confirms within this time that something has arrived on a connection for messages."""

SILENCE_S = 1.0
"""
A link is replaced if nothing was confirmed for this long.

After lost packets, TCP waits for up to as long as the network was down before it sends again. A proxy may even keep a
connection open whose far end is gone.
"""

SILENCE_CHECKS = 4
"""`SILENCE_S` has this many parts. A pause of this process counts as one, so that it reads what has arrived first."""

_CONFIRMATION = b"confirmed"

_NOT_A_MEMBER = "no longer a member of this cluster"

_HAS_JOINED = "connecting again, since this server now belongs to a cluster"

ReceiveMessages = Callable[[str, list[Message | ClientMessage]], None]


@implementer(ITransport)
class PeerTransport:
    """
    Sends and receives messages over Twisted's stream endpoints.

    :param listen_endpoint: where the other servers connect to this one.
    :param client_endpoint: returns the endpoint for an address. Called for each attempt, so a name is looked up again.
    :param max_message_bytes: larger messages are neither sent nor received.
    :param max_peer_queue_bytes: how many bytes may wait for one peer. Further messages to it are dropped.
    :param rng: spreads the retries of several servers.
    :param snapshot_bandwidth: bytes per second for each snapshot that is sent; 0 for no limit.
    :param handshake_s: a peer that has accepted a connection must answer within this time, or it is dialled again.
    """

    is_disowned = False

    def __init__(
        self,
        reactor: Any,
        listen_endpoint: IStreamServerEndpoint,
        client_endpoint: Callable[[str], IStreamClientEndpoint],
        max_message_bytes: int,
        max_peer_queue_bytes: int,
        rng: random.Random,
        snapshot_bandwidth: int = 0,
        handshake_s: float = MIN_HANDSHAKE_S,
    ) -> None:
        self._reactor = reactor
        self._listen_endpoint = listen_endpoint
        self._client_endpoint = client_endpoint
        self._max_message_bytes = max_message_bytes
        self._max_peer_queue_bytes = max_peer_queue_bytes
        self._rng = rng
        self.snapshot_bandwidth = snapshot_bandwidth
        self._handshake_s = handshake_s
        self._transfers: dict[SnapshotTransfer, None] = {}
        self._registry = Registry()
        self._logger = LinkLogger()
        self._acceptor: Acceptor | None = None
        self._port: IListeningPort | None = None
        self._peers: dict[str, Peer] = {}
        self._closing: list[Deferred[None]] = []

    def start(
        self, identity: Identity, receive: ReceiveMessages, met: Callable[[], None], accept: AcceptSnapshot
    ) -> None:
        """
        Listen, and connect to the peers. See `ITransport`.

        :raises CannotListenError: the port can't be opened. Nothing was started.
        """
        self._registry.us = identity
        self._registry.met = met
        self._logger.is_silent = False
        acceptor = Acceptor(
            self._reactor,
            self._registry,
            self._logger,
            self._max_message_bytes,
            receive,
            accept,
            when_connected=self._dial_back,
            when_disconnected=self._drop_stranger,
        )
        self._port = listen_now(self._listen_endpoint, acceptor)
        self._acceptor = acceptor
        self.set_peers(tuple(self._registry.contacts.values()))

    def set_history(
        self,
        start: tuple[int, int] | None,
        acknowledged: Callable[[str, int], tuple[int, int]],
        outdated: Callable[[str], None],
    ) -> None:
        """See `ITransport`."""
        self._registry.start = (self._rng.getrandbits(64) or 1, *start) if start is not None else (0, 0, 0)
        self._registry.acknowledged = acknowledged
        self._registry.outdated = outdated

    def set_peers(self, peers: Sequence[Contact]) -> None:
        """
        Keep a link to each of these servers. See `ITransport`.

        This server's own id is ignored. A peer with a new address is dialled there.
        """
        self._registry.set_peers(peers)
        if self._acceptor is None:
            return
        for server_id, peer in sorted(self._peers.items()):
            if server_id not in self._registry.contacts:
                self._stop_peer(server_id, _NOT_A_MEMBER)
            elif peer.address != self._registry.address(server_id):
                self._stop_peer(server_id, f"the address is now {self._registry.address(server_id)}")
        self._recheck_links()
        for server_id in self._registry.peers:
            if server_id not in self._peers:
                self._add_peer(server_id)

    def _recheck_links(self) -> None:
        """Close the links that the handshake would refuse now."""
        if self._acceptor is not None:
            self._acceptor.recheck_links()
        for _, peer in sorted(self._peers.items()):
            peer.recheck_link()

    def join(self, cluster_id: str) -> None:
        """See `ITransport`."""
        before, self._registry.us = self._registry.us, attrs.evolve(self._registry.us, cluster_id=cluster_id)
        if before.cluster_id or self._acceptor is None:
            return
        # Other servers take this one for empty, and it has accepted servers of any cluster.
        for link in self._acceptor.open_links():
            if link.hello is not None and link.hello.cluster_id != cluster_id:
                link.close(_HAS_JOINED)
        for _, peer in sorted(self._peers.items()):
            peer.redial_unless_in(cluster_id)

    def watch_claims(self, claimed: Callable[[str], None]) -> None:
        """See `ITransport`."""
        self._registry.claimed = claimed

    def set_timing(self, timing: Timing) -> None:
        """See `ITransport`."""
        self._registry.timing = timing

    def require_level(self, level: Level) -> None:
        """See `ITransport`."""
        self._registry.required_level = level

    def advertise(self, addresses: Addresses) -> None:
        """See `ITransport`."""
        self._registry.advertised = addresses

    def send(self, receiver_id: str, message: Message | ClientMessage) -> None:
        """See `ITransport`."""
        peer = self._peers.get(receiver_id)
        if peer is not None:
            peer.send(message)

    def send_snapshot(self, receiver_id: str, snapshot: Snapshot, reader: ISnapshotReader) -> SnapshotTransfer:
        """See `ITransport`."""
        transfer = SnapshotTransfer(
            self._reactor,
            self._registry,
            self._logger,
            lambda: self._client_endpoint(self._registry.address(receiver_id)),
            receiver_id,
            snapshot,
            reader,
            self.snapshot_bandwidth,
            self._rng.random,
        )
        self._transfers[transfer] = None
        transfer.closed.addCallback(lambda _: self._transfers.pop(transfer))
        return transfer

    def flush(self) -> None:
        """See `ITransport`."""
        for peer in self._peers.values():
            peer.flush()

    def addresses(self, server_id: str) -> Addresses:
        """See `ITransport`."""
        return self._registry.addresses(server_id)

    def takes_requests(self, server_id: str) -> bool | None:
        """See `ITransport`."""
        peer = self._peers.get(server_id)
        return None if peer is None else peer.takes_requests

    def timings(self) -> Mapping[str, Timing]:
        """See `ITransport`."""
        return self._registry.timings

    def identities(self) -> Mapping[str, Identity]:
        """See `ITransport`."""
        return self._registry.identities

    def link_status(self, server_id: str) -> str:
        """See `ITransport`."""
        peer = self._peers.get(server_id)
        return "not a peer" if peer is None else peer.status

    @property
    def refusal(self) -> str:
        """See `ITransport`."""
        return self._registry.refusal

    def probe(self, server_id: str, address: str) -> Deferred[str]:
        """
        Find out whether a server answers at an address and would accept this one. It doesn't become a peer.

        Returns a Deferred of "reachable" or of the reason why not. It never fails, and fires within some seconds.
        """
        peer = self._peers.get(server_id)
        if peer is not None and peer.address == address:
            # A second connection would replace the link.
            return succeed(REACHABLE if peer.status == "connected" else peer.status)
        return _probe(server_id, address, self._reactor, self._client_endpoint, self._registry)

    def dropped_messages(self, server_id: str) -> int:
        """Return how many messages to a peer were dropped because they were too large or its queue was full."""
        peer = self._peers.get(server_id)
        return 0 if peer is None else peer.dropped_messages

    def stop(self) -> Deferred[None]:
        """See `ITransport`."""
        self._logger.is_silent = True
        pending: list[Deferred[Any]] = []
        if self._port is not None:
            pending.append(maybeDeferred(self._port.stopListening))
        if self._acceptor is not None:
            for link in self._acceptor.open_links():
                link.close("this server is stopping")
                pending.append(link.closed)
        for transfer in list(self._transfers):
            pending.append(transfer.closed)
            transfer.cancel()
        self._acceptor, self._port = None, None
        for server_id in list(self._peers):
            self._stop_peer(server_id, "this server is stopping")
        return DeferredList(pending + self._closing, consumeErrors=True).addCallback(lambda _: None)

    def _add_peer(self, server_id: str) -> None:
        peer = self._peers[server_id] = Peer(
            server_id,
            self._registry.address(server_id),
            self._reactor,
            self._client_endpoint,
            self._registry,
            self._logger,
            self._max_message_bytes,
            self._max_peer_queue_bytes,
            self._handshake_s,
            self._rng.random,
        )
        peer.dial()

    def _stop_peer(self, server_id: str, reason: str) -> None:
        closed = self._peers.pop(server_id).stop(reason)
        self._closing.append(closed)
        closed.addCallback(lambda _: self._closing.remove(closed))

    def _dial_back(self, server_id: str) -> None:
        """
        Connect at once to a server that has connected to this one.

        It is up, so there is no need to wait for the next retry. A stranger gets a link, too, as it expects answers.
        """
        if server_id in self._peers:
            self._peers[server_id].when_answered = lambda: None
            self._peers[server_id].retry_now()
        else:
            self._add_peer(server_id)

    def _drop_stranger(self, server_id: str) -> None:
        """
        Close the link to a stranger that has disconnected.

        If this server is still connecting to the stranger, wait for the result: it may say why it refuses this server.
        """
        peer = self._peers.get(server_id)
        if peer is None or server_id in self._registry.peers:
            return
        strangers = [other for other in self._peers if other not in self._registry.peers]
        if peer.status == CONNECTING and len(strangers) <= MAX_STRANGERS:
            peer.when_answered = lambda: self._drop_stranger(server_id)
        else:
            self._stop_peer(server_id, "the peer has disconnected")


class Peer:
    """
    Keeps a link to one server, and dials again whenever the link is down.

    This isn't Twisted's `ClientService`. That one logs every retry, and resets its delays as soon as TCP connects, even
    if the handshake then fails each time.

    :ivar status: "connected", "connecting", or why there is no link.
    :ivar when_answered: called after each attempt, whether it succeeded or failed.
    :ivar dropped_messages: messages that were too large, or found the queue full. Those sent while the link is down
        don't count.
    """

    def __init__(
        self,
        server_id: str,
        address: str,
        reactor: Any,
        client_endpoint: Callable[[str], IStreamClientEndpoint],
        registry: Registry,
        logger: LinkLogger,
        max_message_bytes: int,
        max_queue_bytes: int,
        handshake_s: float,
        jitter: Callable[[], float],
    ) -> None:
        self.server_id = server_id
        self.address = address
        self.reactor = reactor
        self.registry = registry
        self.status = CONNECTING
        self.when_answered: Callable[[], None] = lambda: None
        self.dropped_messages = 0
        self.max_queue_bytes = max_queue_bytes
        self.handshake_s = handshake_s
        self._name = f"to {server_id}"
        self._client_endpoint = client_endpoint
        self._logger = logger
        self._max_message_bytes = max_message_bytes
        self._retry_delay_s = retry_delays(jitter)
        self._failures = 0
        self._stopped = False
        # From `dial` to `stop`, there is always one of these: an attempt, a link, or a retry.
        self._attempt: Deferred[Any] = succeed(None)
        self._link: DialledLink | None = None
        self._retry: IDelayedCall | None = None

    def dial(self) -> None:
        """Connect. Call this once; then the peer reconnects by itself."""
        self._retry = None
        self._attempt = dial(self.reactor, lambda: self._client_endpoint(self.address), lambda: DialledLink(self))
        self._attempt.addErrback(self._not_connected)

    def retry_now(self) -> None:
        """Dial now if a retry is pending."""
        if self._retry is not None:
            self._retry.cancel()
            self.dial()

    def send(self, message: Message | ClientMessage) -> None:
        """Queue a message for `flush`. Drop it if it is too large, the link is down or the queue is full."""
        link = self._link
        if link is None or not link.is_up:
            return
        payload = encode_message(message)
        if len(payload) > self._max_message_bytes:
            self.dropped_messages += 1
            limit = f"max_message_bytes = {self._max_message_bytes}"
            self._logger.log(self._name, f"dropped a message that is larger than {limit}: {type(message).__name__}")
        elif not link.enqueue(frame(payload)):
            self.dropped_messages += 1

    @property
    def takes_requests(self) -> bool | None:
        """Whether the server understands a `ClientMessage`; None while the link is down."""
        link = self._link
        return link.hello.takes_requests if link is not None and link.is_up and link.hello is not None else None

    def flush(self) -> None:
        """Write the queued messages."""
        if self._link is not None and self._link.is_up:
            self._link.flush()

    def recheck_link(self) -> None:
        """Close the link if the handshake would refuse it now."""
        link = self._link
        if link is not None and link.is_up and link.hello is not None:
            refusal = self.registry.refusal_of(link.hello)
            if refusal is not None:
                link.close(refusal)

    def redial_unless_in(self, cluster_id: str) -> None:
        """Repeat the handshake, unless the peer has answered with this cluster id."""
        link = self._link
        if link is not None and (link.hello is None or link.hello.cluster_id != cluster_id):
            self._failures = 0
            link.close(_HAS_JOINED)

    def stop(self, reason: str) -> Deferred[None]:
        """Close the link for good. Returns a Deferred that fires when it is closed."""
        self._stopped = True
        if self._retry is not None:
            self._retry.cancel()
            self._retry = None
        self._attempt.cancel()
        if self._link is None:
            return succeed(None)
        self._link.close(reason)
        return self._link.closed

    # Called by the link

    def opened(self, link: DialledLink) -> None:
        """TCP has connected; the handshake is pending."""
        self._link = link

    def refusal_of(self, hello: Hello) -> str | None:
        """Return why this connection can't be used, or None if the wanted server has accepted it."""
        if hello.refusal:
            self.registry.learn_refusal(hello)
            return f"{REFUSED}{quoted(hello.refusal, MAX_SENTENCE)}"
        return self.registry.refusal_of(hello) or wrong_server(hello, self.server_id)

    def came_up(self, hello: Hello) -> None:
        """The handshake has succeeded."""
        self.registry.learn(hello)
        self.registry.refusal = ""
        self.status = "connected"
        self._logger.log(self._name, self.status, level=LogLevel.info)
        self.when_answered()

    def ended(self, link: DialledLink, reason: str) -> None:
        """The connection is closed."""
        self._link = None
        if link.was_stable:
            self._failures = 0
            self._logger.forget(self._name)
        elif link.has_timed_out:
            # It has waited long enough.
            self._failures = 0
        self._down(reason)

    def _not_connected(self, failure: Failure) -> None:
        if not self._stopped:
            if failure.check(ConnectTimeout):
                # It has waited long enough.
                self._failures = 0
            self._down(f"cannot connect: {why_not_connected(failure.value)}")

    def _down(self, reason: str) -> None:
        self.status = reason
        self._logger.log(self._name, reason, level=_level_of(reason))
        if not self._stopped:
            self._retry = self.reactor.callLater(self._retry_delay_s(self._failures), self.dial)
            self._failures += 1
            self.when_answered()


@implementer(IPushProducer)
class DialledLink(Link):
    """
    A connection on which only this server sends after the handshake.

    Twisted buffers everything that is written. So this link counts the bytes since Twisted's buffer was last empty,
    which is at least what the buffer holds, and takes no message beyond `max_queue_bytes`. If nothing is pending, it
    takes a message of any size.
    """

    def __init__(self, peer: Peer) -> None:
        super().__init__(peer.reactor)
        self.handshake_s = peer.handshake_s
        self._peer = peer
        self._frames: list[bytes] = []
        self._pending_bytes = 0
        self._paused = False
        # Checks since something was sent that the peer hasn't confirmed; None if it has confirmed all.
        self._silent_checks: int | None = None
        self._check: IDelayedCall | None = None

    def opened(self) -> None:
        self._peer.opened(self)
        self.transport.write(self._peer.registry.hello_to(self._peer.server_id))

    def hello_received(self, hello: Hello) -> None:
        refusal = self._peer.refusal_of(hello)
        if refusal is not None:
            self.close(refusal)
            return
        self.accept(hello, MAX_HELLO_BYTES)
        self.transport.registerProducer(self, True)
        self._peer.came_up(hello)

    def frames_received(self, frames: list[bytes]) -> None:
        """The peer confirms that something has arrived."""
        if {*frames} != {_CONFIRMATION}:
            raise ProtocolError("the peer sent data on a connection that it may only read")
        self._silent_checks = None

    def _expect_confirmation(self) -> None:
        self._silent_checks = self._silent_checks or 0
        if self._check is None and self.hello is not None and self.hello.confirms:
            self._check = self.reactor.callLater(SILENCE_S / SILENCE_CHECKS, self._check_silence)

    def _check_silence(self) -> None:
        self._check = None
        if self._silent_checks is None or not self.is_up:
            return
        self._silent_checks += 1
        if self._silent_checks > SILENCE_CHECKS:
            self.cut(f"no answer for {SILENCE_S:g} s")
        else:
            self._expect_confirmation()

    def ended(self, reason: str) -> None:
        if self._check is not None:
            self._check.cancel()
        self._peer.ended(self, reason)

    def enqueue(self, framed: bytes) -> bool:
        """Keep a frame for `flush`. Returns False if the queue is full."""
        pending_bytes = self._pending_bytes + len(framed)
        if self._pending_bytes and pending_bytes > self._peer.max_queue_bytes:
            return False
        self._pending_bytes = pending_bytes
        self._frames.append(framed)
        return True

    def flush(self) -> None:
        """Write all queued frames at once."""
        if not self._frames:
            return
        frames, self._frames = self._frames, []
        write_now(self.transport, b"".join(frames))
        self._expect_confirmation()
        # If Twisted hasn't paused us, its buffer holds little (64 KiB), and Twisted won't tell when that is sent.
        if not self._paused:
            self._pending_bytes = 0

    def close(self, reason: str) -> None:
        if self.is_up:
            # A paused transport doesn't close as long as it has a producer.
            self.transport.unregisterProducer()
        super().close(reason)

    # Called by the transport

    def pauseProducing(self) -> None:
        self._paused = True

    def resumeProducing(self) -> None:
        self._paused = False
        self._pending_bytes = sum(map(len, self._frames))

    def stopProducing(self) -> None:
        """The connection is closing, and `connectionLost` follows."""


class Acceptor(Factory):
    """
    Accepts connections from other servers, and passes on their messages.

    Each server has at most one connection for messages and one for a snapshot. A newer one replaces the older one.

    :param receive: called with a server's id and its messages.
    :param accept: called with a server's id and the snapshot that it offers.
    :param when_connected: called with a server's id after its handshake.
    :param when_disconnected: called with a server's id when its connection for messages is closed.
    """

    noisy = False

    def __init__(
        self,
        reactor: Any,
        registry: Registry,
        logger: LinkLogger,
        max_message_bytes: int,
        receive: ReceiveMessages,
        accept: AcceptSnapshot,
        when_connected: Callable[[str], None],
        when_disconnected: Callable[[str], None],
    ) -> None:
        self.accept_snapshot = accept
        self._reactor = reactor
        self._registry = registry
        self._logger = logger
        self._max_message_bytes = max_message_bytes
        self._receive = receive
        self._when_connected = when_connected
        self._when_disconnected = when_disconnected
        self._open: dict[AcceptedLink, None] = {}
        self._pending: dict[AcceptedLink, None] = {}
        self._links: dict[str, AcceptedLink] = {}
        self._replaced: dict[str, int] = {}  # `Hello.start` of the process before the connected one, by server id.
        self._snapshot_links: dict[str, AcceptedLink] = {}
        self._unfinished: dict[AcceptedLink, int] = {}
        """Connections with a part of a frame, and how many bytes that has."""

    def buildProtocol(self, addr: IAddress | None) -> AcceptedLink:
        return AcceptedLink(self._reactor, self)

    def open_links(self) -> list[AcceptedLink]:
        """Return all connections that aren't closed yet, oldest first."""
        return list(self._open)

    def recheck_links(self) -> None:
        """Close the links of servers that aren't peers, and those that the handshake would refuse now."""
        for server_id, link in sorted(self._links.items()):
            assert link.hello is not None
            refusal = self._registry.refusal_of(link.hello)
            if server_id not in self._registry.contacts:
                link.close(_NOT_A_MEMBER)
            elif refusal is not None:
                link.close(refusal)
            elif server_id not in self._registry.incarnations:
                self._registry.learn(link.hello, is_claim=True)
        for server_id, link in sorted(self._snapshot_links.items()):
            if server_id not in self._registry.contacts:
                link.close(_NOT_A_MEMBER)

    def opened(self, link: AcceptedLink) -> None:
        """
        Add a connection whose handshake is pending.

        If there are too many, close the oldest. A real server completes its handshake in one round trip, so idle
        connections can't keep it out.
        """
        self._open[link] = self._pending[link] = None
        if len(self._pending) > MAX_PENDING_HANDSHAKES:
            oldest = next(iter(self._pending))
            del self._pending[oldest]
            oldest.close(f"more than {MAX_PENDING_HANDSHAKES} connections without a handshake")

    def answer(self, link: AcceptedLink, hello: Hello) -> None:
        """Answer a peer's hello: accept the connection, or refuse and close it."""
        del self._pending[link]
        refusal = self._registry.refusal_of(hello) or self._copy_refusal(link, hello)
        if refusal is None and hello.role not in {*ConnectionRole}:
            refusal = f"unknown connection role {hello.role}: install the same release of txraft on both servers"
        if refusal is not None:
            link.transport.write(self._registry.refuse(hello, refusal))
            us = self._registry.us
            link.close(f"{refusal}. This server is {quoted(us.server_id)} of cluster {quoted(us.cluster_id)}")
            self._registry.note_claim(hello)
            return
        link.transport.write(self._registry.hello_to(hello.server_id, hello.role))
        if hello.role == ConnectionRole.SNAPSHOT:
            self._accept_for_snapshot(link, hello)
        else:
            self._accept_for_messages(link, hello)

    def _copy_refusal(self, link: AcceptedLink, hello: Hello) -> str | None:
        """
        Return why a server is refused that seems to run twice, or None if it doesn't.

        Another process is connected, on another host, or newer than this one. One of them has a copy of the disk. A
        server that has really moved is accepted as soon as TCP keep-alive has closed its old connection.
        """
        other, start = self._links.get(hello.server_id), hello.start
        is_back = start != 0 and start == self._replaced.get(hello.server_id)
        is_same = other is not None and other.hello is not None and start == other.hello.start != 0
        if other is None or not other.is_up or is_same or (other.host == link.host and not is_back):
            return None
        peer = quoted(hello.server_id)
        return f"two servers run as {peer} with the same data, at {other.host} and {link.host}: stop one of them"

    def _accept_for_messages(self, link: AcceptedLink, hello: Hello) -> None:
        # The peer sends on its newest connection. Data that still arrives on an older one is outdated.
        if (older := self._links.get(hello.server_id)) is not None:
            older.close("replaced by a newer connection")
            if older.hello is not None and older.hello.start != hello.start:
                self._replaced[hello.server_id] = older.hello.start
        elif hello.server_id not in self._registry.peers:
            self._make_room_for_stranger()
        self._logger.forget(link.name)
        link.accept(hello, self._max_message_bytes)
        self._links[hello.server_id] = link
        self._registry.learn(hello, is_claim=True)
        self._logger.log(link.name, "connected", link.where, LogLevel.info)
        self._when_connected(hello.server_id)

    def _accept_for_snapshot(self, link: AcceptedLink, hello: Hello) -> None:
        if hello.server_id not in self._links:
            link.close("a snapshot from a server that has no connection for messages")
            return
        if hello.server_id in self._snapshot_links:
            self._snapshot_links[hello.server_id].close("replaced by a newer connection")
        link.accept(hello, MAX_FRAME_BYTES)
        self._snapshot_links[hello.server_id] = link

    def _make_room_for_stranger(self) -> None:
        """Close the oldest link to a stranger if there are too many: any server that names our cluster is accepted."""
        strangers = [server_id for server_id in self._links if server_id not in self._registry.peers]
        if len(strangers) >= MAX_STRANGERS:
            self._links[strangers[0]].close(f"more than {MAX_STRANGERS} connections from servers that aren't members")

    def receive(self, hello: Hello, frames: list[bytes]) -> None:
        """
        Pass on the messages of a server.

        If the server has another data directory than the known member of its id, drop its votes and acknowledgements:
        it doesn't have what the member promised. It may still lead, if servers that know more have elected it.
        """
        messages = [decode_message(payload, self._max_message_bytes) for payload in frames]
        if not self._registry.is_counted(hello.server_id, hello.incarnation):
            messages = [message for message in messages if not isinstance(message, ANSWERS)]
        self._receive(hello.server_id, messages)

    def holds(self, link: AcceptedLink, held_bytes: int) -> None:
        """
        Note how much of an incomplete frame a connection keeps in memory.

        If all of them keep too much, close the one that keeps most. That is hardly ever a server's: it sends each frame
        to its end at once.
        """
        if not held_bytes:
            self._unfinished.pop(link, None)
            return
        self._unfinished[link] = held_bytes
        if sum(self._unfinished.values()) > MAX_UNFINISHED_MESSAGES * self._max_message_bytes:
            largest = max(self._unfinished, key=self._unfinished.__getitem__)
            del self._unfinished[largest]
            largest.close("incomplete messages take too much memory, and this connection has the largest one")

    def ended(self, link: AcceptedLink, reason: str) -> None:
        """Forget a closed connection."""
        del self._open[link]
        self._unfinished.pop(link, None)
        self._pending.pop(link, None)
        if link.hello is not None and self._links.get(link.hello.server_id) is link:
            del self._links[link.hello.server_id]
            self._replaced.pop(link.hello.server_id, None)
            self._when_disconnected(link.hello.server_id)
        if link.hello is not None and self._snapshot_links.get(link.hello.server_id) is link:
            del self._snapshot_links[link.hello.server_id]
        if link.was_stable:
            self._logger.forget(link.name)
        if not link.is_complete:
            self._logger.log(link.name, reason, link.where, _level_of(reason))


class AcceptedLink(Link):
    """
    A connection on which another server sends.

    :ivar name: what the log calls the connection.
    :ivar host: the peer's IP address.
    :ivar where: the peer's address and port for the log, in parentheses.
    """

    def __init__(self, reactor: Any, acceptor: Acceptor) -> None:
        super().__init__(reactor)
        self._acceptor = acceptor
        self.name = ""
        self.host = ""
        self.where = ""
        self._reception: SnapshotReception | None = None
        self._confirmation: IDelayedCall | None = None

    def opened(self) -> None:
        host, address = describe_address(self.transport.getPeer())
        self.host, self.name, self.where = host, f"from {host}", f" ({address})"
        self._acceptor.opened(self)

    def hello_received(self, hello: Hello) -> None:
        self.where = f" ({describe_address(self.transport.getPeer())[1]}, server id {quoted(hello.server_id)})"
        self._acceptor.answer(self, hello)

    def accept(self, hello: Hello, max_frame_bytes: int) -> None:
        super().accept(hello, max_frame_bytes)
        self.name = f"from {hello.server_id}"
        if hello.role == ConnectionRole.SNAPSHOT:
            self.name = f"snapshot from {hello.server_id}"
            self._reception = SnapshotReception(
                hello.server_id, self._acceptor.accept_snapshot, self.transport.write, self.close
            )

    @property
    def is_complete(self) -> bool:
        """Whether this connection has delivered its snapshot, so that its end needs no log line."""
        return self._reception is not None and self._reception.is_complete

    def frames_received(self, frames: list[bytes]) -> None:
        assert self.hello is not None
        if self._reception is not None:
            self._reception.frames_received(frames)
        else:
            self._acceptor.receive(self.hello, frames)

    def dataReceived(self, data: bytes) -> None:
        super().dataReceived(data)
        self._acceptor.holds(self, self.held_bytes)
        # Any data counts, so that a long message on a slow network doesn't look like silence.
        is_for_messages = self.hello is not None and self.hello.confirms and self._reception is None
        if self._confirmation is None and self.is_up and is_for_messages:
            self._confirmation = self.reactor.callLater(CONFIRM_S, self._confirm)

    def _confirm(self) -> None:
        self._confirmation = None
        if self.is_up:
            self.transport.write(frame(_CONFIRMATION))

    def ended(self, reason: str) -> None:
        if self._confirmation is not None:
            self._confirmation.cancel()
        if self._reception is not None:
            self._reception.ended()
        self._acceptor.ended(self, reason)


def _level_of(reason: str) -> LogLevel:
    """Return how to log the end of a link."""
    level: LogLevel = LogLevel.info if reason == _HAS_JOINED else LogLevel.warn
    return level


def _probe(
    server_id: str,
    address: str,
    reactor: Any,
    client_endpoint: Callable[[str], IStreamClientEndpoint],
    registry: Registry,
) -> Deferred[str]:
    verdict: Deferred[str] = Deferred()
    attempt = dial(
        reactor, lambda: client_endpoint(address), lambda: ProbingLink(reactor, registry, server_id, verdict)
    )

    def not_connected(failure: Failure) -> None:
        verdict.callback(f"cannot connect: {why_not_connected(failure.value)}")

    attempt.addErrback(not_connected)
    return verdict


class ProbingLink(Link):
    """A connection that ends after the handshake. `verdict` fires with "reachable" or with the reason why not."""

    def __init__(self, reactor: Any, registry: Registry, server_id: str, verdict: Deferred[str]) -> None:
        super().__init__(reactor)
        self._registry = registry
        self._server_id = server_id
        self._verdict = verdict
        self._found: str | None = None

    def opened(self) -> None:
        self.transport.write(self._registry.hello_to(self._server_id))

    def hello_received(self, hello: Hello) -> None:
        if hello.refusal:
            self._found = f"{REFUSED}{quoted(hello.refusal, MAX_SENTENCE)}"
        else:
            # Judge the server as if it were a peer already.
            refusal = refusal_of(hello, self._registry.us, (self._server_id,), {})
            self._found = refusal or wrong_server(hello, self._server_id) or REACHABLE
        self.close("the probe is complete")

    def ended(self, reason: str) -> None:
        self._verdict.callback(self._found or reason)
