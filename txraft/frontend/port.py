"""One port for the clients of a state machine."""

from __future__ import annotations

from typing import Any

from twisted.internet.defer import Deferred, gatherResults, maybeDeferred
from twisted.internet.interfaces import IListeningPort

from txraft import reason_codes
from txraft.frontend.connection import VANISHED_S, ConnectionFactory
from txraft.net.listening import ReservedPort
from txraft.net.open_files import Peers
from txraft.net.tcp import listen_now
from txraft.node.reason import Reason
from txraft.util.clock import RepeatedCall


class Port(ReservedPort):
    """
    One port of a `Host`.

    :ivar address: where other servers send clients.
    :ivar key: the key in raft.conf that has the port; empty if it is one of the plugin's.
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
        """Tell of clients that are refused at the port's limit. See `RaftNode.checks`."""
        factory, limit = self.factory, self.factory.limits.connections
        if not factory.txraft_refusals.go_on(factory.accepted >= limit):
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
