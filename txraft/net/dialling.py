"""Keeps the connections on which this server sends to the others."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from twisted.internet.error import ConnectionRefusedError as ConnectionRefused
from twisted.internet.error import TimeoutError as ConnectTimeout
from twisted.internet.interfaces import IDelayedCall, IPushProducer, IStreamClientEndpoint
from twisted.python.failure import Failure
from zope.interface import implementer

from txraft.core.messages import ClientMessage, Message
from txraft.errors import ProtocolError
from txraft.formats.codec import Hello, encode_message
from txraft.formats.framing import HEADER_BYTES, frame
from txraft.net.connections import CONFIRMATION, CONNECTED, HAS_JOINED, Dialler, Link, LinkLogger
from txraft.net.handshake import MAX_HELLO_BYTES, Registry, not_added, refusal_in, wrong_server
from txraft.net.tcp import why_not_connected, write_now
from txraft.seams import CONNECTING, USUAL_ABSENCE_S, LinkDiagnosis, LinkState
from txraft.util.clock import until_multiple

SILENCE_S = 1.0
"""
A link is replaced if nothing was confirmed for this long.

After lost packets, TCP waits for up to as long as the network was down before it sends again. A proxy may even keep a
connection open whose far end is gone.
"""

SILENCE_CHECKS = 4
"""`SILENCE_S` has this many parts. A pause of this process counts as one, so that it reads what has arrived first."""

CROWDED_FACTOR = 8
"""A link waits this many times as long while the peer's long messages fill its line, which then drops confirmations."""

CONNECT_FACTOR = 2
"""For a distant peer, `SILENCE_S` and the handshake's timeout grow by this many times what TCP needed to connect."""

QUICK_RETRIES_S = (0.0, 0.005, 0.015)
"""
The first delays after a peer has closed a working link, to learn whether it has crashed.

The system closes the files of a killed process one by one, so the port may still accept the first attempt.
"""


class Outgoing:
    """
    What all peers of one server share between two flushes.

    :ivar links: those with frames to write.
    :ivar message: the last one that was encoded, as `framed`. A leader sends the same object to several peers.
    """

    def __init__(self) -> None:
        self.links: list[DialledLink] = []
        self.message: Message | ClientMessage | None = None
        self.framed = b""

    def flush(self) -> None:
        """Write the queued messages."""
        links, self.links, self.message, self.framed = self.links, [], None, b""
        for link in links:
            if link.is_up:
                link.flush()


class Peer(Dialler["DialledLink"]):
    """
    Keeps a link to one server, and dials again whenever the link is down.

    :ivar status: "connected", "connecting", or why there is no link.
    :ivar diagnosis: the same for programs.
    :ivar when_answered: called after each attempt, whether it succeeded or failed.
    :ivar is_refused: whether the host has refused the last attempt. `when_refused` is called each time.
    :ivar is_sending_much: whether a long message of the server has been arriving since the link last checked.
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
        outgoing: Outgoing,
    ) -> None:
        super().__init__(reactor, lambda: client_endpoint(address), lambda: DialledLink(self), jitter)
        self.server_id = server_id
        self.address = address
        self.registry = registry
        self.outgoing = outgoing
        self.status, self.diagnosis = CONNECTING, LinkDiagnosis(LinkState.CONNECTING)
        self.when_answered: Callable[[], None] = lambda: None
        self.when_refused: Callable[[], None] = lambda: None
        self.is_refused = self.is_sending_much = False
        self.dialled_at, self._may_hurry = 0.0, True
        self._quick_retries: list[float] = []
        self.dropped_messages = 0
        self.max_queue_bytes = max_queue_bytes
        self.handshake_s = handshake_s
        self._name = f"to {server_id}"
        self._logger = logger
        self._down_since: float | None = None
        self._max_message_bytes = max_message_bytes

    def dial(self) -> None:
        self.is_refused, self.dialled_at = False, self.reactor.seconds()
        super().dial()

    def send(self, message: Message | ClientMessage) -> None:
        """Queue a message for the next flush. Drop it if it is too large, the link is down or the queue is full."""
        link, outgoing = self._link, self.outgoing
        if link is None or not link.is_up:
            return
        if message is not outgoing.message:
            outgoing.message, outgoing.framed = message, frame(encode_message(message))
        if len(outgoing.framed) - HEADER_BYTES > self._max_message_bytes:
            self.dropped_messages += 1
            limit = f"max_message_bytes = {self._max_message_bytes}"
            self._logger.log(self._name, f"dropped a message that is larger than {limit}: {type(message).__name__}")
        elif not link.enqueue(outgoing.framed):
            self.dropped_messages += 1

    @property
    def takes_requests(self) -> bool | None:
        """Whether the server understands a `ClientMessage`; None while the link is down."""
        link = self._link
        return link.hello.takes_requests if link is not None and link.is_up and link.hello is not None else None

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
            link.close(HAS_JOINED)

    # Called by the link

    def refusal_of(self, hello: Hello) -> str | None:
        """Return why this connection can't be used, or None if the wanted server has accepted it."""
        if hello.refusal:
            self.registry.learn_refusal(hello)
        return refusal_in(hello) or self.registry.refusal_of(hello) or wrong_server(hello, self.server_id)

    def came_up(self, hello: Hello, connect_s: float) -> None:
        """The handshake has succeeded."""
        self._quick_retries.clear()
        self.registry.learn(hello)
        self.registry.refusal, self._down_since = "", None
        self.status, self.diagnosis = CONNECTED, LinkDiagnosis(LinkState.CONNECTED, connect_s=connect_s)
        self._logger.log(self._name, self.status)
        self.when_answered()

    def ended(self, link: DialledLink, reason: str) -> None:
        """The connection is closed."""
        self._link = None
        if link.was_stable:
            self._logger.forget(self._name)
        # After a timeout, it has waited long enough.
        if link.was_stable or link.has_timed_out:
            self._failures = 0
        # Not each time: a peer may close every link right after the handshake.
        if link.end_state is LinkState.CLOSED and link.hello is not None and (self._may_hurry or link.was_stable):
            self._may_hurry, self._quick_retries = False, [*QUICK_RETRIES_S]
        self.diagnosis = LinkDiagnosis(link.end_state)
        self._down(reason, link.is_premature)

    def _not_connected(self, failure: Failure) -> None:
        if failure.check(ConnectTimeout):
            self._failures = 0
        if not self._is_stopped:
            self.diagnosis = LinkDiagnosis(LinkState.UNREACHABLE, why_not_connected(failure.value))
        self.is_refused = failure.check(ConnectionRefused) is not None
        if self.is_refused:
            self._may_hurry, self._quick_retries = True, []
        super()._not_connected(failure)
        if self.is_refused:
            self.when_refused()

    def _dial_later(self) -> None:
        if self._quick_retries:
            self._retry = self.reactor.callLater(self._quick_retries.pop(0), self.dial)
        else:
            super()._dial_later()

    def _down(self, reason: str, is_premature: bool = False) -> None:
        self.status, now = reason, self.reactor.seconds()
        if self._down_since is None:
            self._down_since = now
        may_pass = is_premature or self.diagnosis.state in (LinkState.CLOSED, LinkState.UNREACHABLE)
        is_routine = self._is_stopped or (may_pass and now < self._down_since + USUAL_ABSENCE_S)
        self._logger.log(self._name, reason, is_routine=is_routine)
        if not self._is_stopped:
            self._dial_later()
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
        # Capped, since this process may have paused.
        self._connect_s = min(peer.reactor.seconds() - peer.dialled_at, SILENCE_S)
        # Rounded for the log.
        distance_s = round(CONNECT_FACTOR * self._connect_s, 1)
        self.handshake_s, self._silence_s = peer.handshake_s + distance_s, SILENCE_S + distance_s
        self._peer = peer
        self._frames: list[bytes] = []
        self._pending_bytes = 0
        self._paused = False
        # Checks since something was sent that the peer hasn't confirmed; None if it has confirmed all.
        self._silent_checks: float | None = None
        self._check: IDelayedCall | None = None

    def opened(self) -> None:
        self._peer.opened(self)
        self.transport.write(self._peer.registry.hello_to(self._peer.server_id))

    def hello_received(self, hello: Hello) -> None:
        refusal = self._peer.refusal_of(hello)
        if refusal is not None:
            self.is_premature = hello.refusal == not_added(self._peer.registry.us.server_id)
            self.close(refusal)
            return
        self.accept(hello, MAX_HELLO_BYTES)
        self.transport.registerProducer(self, True)
        self._peer.came_up(hello, self._connect_s)

    def frames_received(self, frames: list[bytes]) -> None:
        """The peer confirms that something has arrived."""
        if {*frames} != {CONFIRMATION}:
            raise ProtocolError("the peer sent data on a connection that it may only read")
        self._silent_checks = None

    def _check_later(self) -> None:
        if self.hello is not None and self.hello.confirms:
            wait_s = until_multiple(self.reactor, self._silence_s / SILENCE_CHECKS)
            self._check = self.reactor.callLater(wait_s, self._check_silence)

    def _check_silence(self) -> None:
        self._check, is_crowded, self._peer.is_sending_much = None, self._peer.is_sending_much, False
        if self._silent_checks is None or not self.is_up:
            return
        self._silent_checks += 1 / CROWDED_FACTOR if is_crowded else 1
        if self._silent_checks > SILENCE_CHECKS:
            self.end_state = LinkState.SILENT
            self.cut(f"no answer for {self._silence_s:g} s")
        else:
            self._check_later()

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
        if not self._frames:
            self._peer.outgoing.links.append(self)
        self._frames.append(framed)
        return True

    def flush(self) -> None:
        """Write all queued frames at once."""
        frames, self._frames = self._frames, []
        write_now(self.transport, b"".join(frames))
        self._silent_checks = self._silent_checks or 0
        if self._check is None:
            self._check_later()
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
