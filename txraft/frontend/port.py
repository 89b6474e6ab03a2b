"""One port for the clients of a state machine."""

from __future__ import annotations

from typing import Any

from twisted.internet.defer import Deferred, gatherResults, maybeDeferred
from twisted.internet.interfaces import IListeningPort
from twisted.protocols.policies import WrappingFactory

from txraft import reason_codes
from txraft.frontend.connection import VANISHED_S, ConnectionFactory
from txraft.net.listening import ReservedPort
from txraft.net.open_files import Peers
from txraft.net.tcp import listen_now
from txraft.node.reason import Reason
from txraft.util.clock import RepeatedCall


def set_tls(factory: Any, mode: str) -> None:
    """
    Choose how a server with `tls_dir` encrypts a plugin's port. Call this before the port opens.

    :param factory: the port's factory, such as a `Site`, or the result of `Host.listen`. The choice holds for each port
        with this factory.
    :param mode: "mutual", the default: clients need a certificate. "server": only the server presents a certificate, so
        anybody can connect. "off": txraft doesn't encrypt, as for a port behind a proxy. Without `tls_dir`, these
        last two modes open the port to all accounts of this host.
    """
    if not hasattr(factory, "buildProtocol") or isinstance(factory, type):
        raise TypeError(f"set_tls needs the port's factory, such as a Site, and not {factory!r}")
    if mode not in ("mutual", "server", "off"):
        raise ValueError(f"{mode!r} isn't a TLS mode for a plugin's port; use mutual, server or off")
    factory._txraft_tls = mode


def tls_of(factory: Any) -> str:
    """Return the mode that `set_tls` has given to this factory, or to one that it wraps."""
    inherited = tls_of(factory.wrappedFactory) if isinstance(factory, WrappingFactory) else "mutual"
    return getattr(factory, "_txraft_tls", inherited)


class Port(ReservedPort):
    """
    One listening port of a `Host`.

    :ivar address: the address to which other servers redirect clients.
    :ivar key: the raft.conf key that sets the port number; empty if the plugin supplied the number.
    :ivar listening: the reactor's port, while it is open.
    """

    def __init__(self, factory: ConnectionFactory, interface: str, port: int, address: str, key: str) -> None:
        super().__init__(factory.host.reactor, interface, port, peers=Peers.CLIENTS)
        self.factory = factory
        self.listens_on = interface, port
        self.address = address
        self.key = key
        self.listening: IListeningPort | None = None
        self._look_for_vanished = RepeatedCall(factory.host.reactor, factory.drop_vanished)
        factory.host.add_check(self._reasons)

    def _reasons(self) -> list[Reason]:
        """Return a health reason if clients are being refused at the port's connection limit. See `RaftNode.checks`."""
        factory, limit = self.factory, self.factory.limits.connections
        if not factory.txraft_refusals.has_refused_recently(factory.accepted >= limit):
            return []
        more = f", or raise {factory.txraft_limit_key}" if factory.txraft_limit_key else ""
        sentence = (
            f"New clients of port {self.listens_on[1]} are refused, because it has reached its limit of {limit} "
            f"connections. Look for a program that leaves them open. Or spread the clients over the servers{more}."
        )
        return [Reason(reason_codes.CONNECTION_LIMIT, sentence)]

    def privilegedStartService(self) -> None:
        """Listen on the port."""
        super().privilegedStartService()
        self.listening = listen_now(self, self.factory)

    def startService(self) -> None:
        """Listen on the port, unless `privilegedStartService` already does."""
        if self.listening is None:
            self.privilegedStartService()
        self.running = 1
        self._look_for_vanished.start(VANISHED_S / 4)

    def stopService(self) -> Deferred[Any]:
        """Stop listening, and close all connections. See `ConnectionFactory.finish`."""
        super().stopService()
        if self._look_for_vanished.running:
            self._look_for_vanished.stop()
        listening, self.listening = self.listening, None
        closed = [] if listening is None else [maybeDeferred(listening.stopListening)]
        return gatherResults([*closed, self.factory.finish()])
