"""The kv machine's port for clients: a factory that keeps the connections, and the service that listens."""

from __future__ import annotations

from itertools import count
from typing import Any

from twisted.application import strports
from twisted.application.service import MultiService
from twisted.internet.defer import Deferred, gatherResults, maybeDeferred
from twisted.internet.interfaces import IAddress, IReactorTime
from twisted.internet.protocol import Factory
from twisted.internet.task import LoopingCall

from txraft.kv.server.connection import Context, Session
from txraft.kv.server.notifications import Notifier
from txraft.kv.server.protocol import VANISHED_S, Bounds, KeyValueProtocol, Searches, Turn
from txraft.net.tcp import has_vanished


class KeyValueFactory(Factory):
    """Creates and keeps the connections. Beyond `max_connections`, a client gets an error and is disconnected."""

    noisy = False

    def __init__(self, context: Context, bounds: Bounds, max_connections: int, clock: IReactorTime) -> None:
        self._context = context
        self._bounds = bounds
        self._clock = clock
        self._searches = Searches(clock)
        self._turn = Turn(clock)
        context.max_connections = max_connections
        self._ids = count(1)
        self._protocols: dict[int, KeyValueProtocol] = {}
        self._closed: Deferred[None] | None = None
        context.notifier = Notifier(
            context.machine, self._turn, self._protocols, lambda: context.node.replicas.is_quarantined
        )
        if context.logins is not None:
            context.logins.on_change = self._note_users

    def buildProtocol(self, addr: IAddress | None) -> KeyValueProtocol:
        address = f"{getattr(addr, 'host', '')}:{getattr(addr, 'port', '')}"
        session = Session(next(self._ids), address, self._context)
        if self._context.logins is not None:
            session.become(self._context.logins.present())
        protocol = KeyValueProtocol(
            session, self._bounds, self._clock, self._searches, self._turn, self._made, self._lost
        )
        protocol.factory = self
        return protocol

    def _note_users(self) -> None:
        for protocol in list(self._protocols.values()):
            protocol.note_users()

    def _made(self, protocol: KeyValueProtocol, session: Session) -> bool:
        self._context.connections += 1
        is_accepted = len(self._context.sessions) < self._context.max_connections and self._closed is None
        self._protocols[session.id] = protocol
        if is_accepted:
            self._context.sessions[session.id] = session
        return is_accepted

    def _lost(self, protocol: KeyValueProtocol, session: Session) -> None:
        self._context.sessions.pop(session.id, None)
        del self._protocols[session.id]
        if self._closed is not None and not self._protocols:
            self._closed.callback(None)

    def finish(self) -> Deferred[None]:
        """
        Close each connection after its last reply. The Deferred fires when all are closed.

        It waits for the node's answers, and for clients to read their last replies. `abort` ends that.
        """
        gone: Deferred[None] = Deferred()
        self._closed = gone
        for protocol in list(self._protocols.values()):
            protocol.finish()
        if not self._protocols and not gone.called:
            gone.callback(None)
        return gone

    def abort(self) -> None:
        """Close all connections now, and drop replies that clients haven't read."""
        for protocol in list(self._protocols.values()):
            protocol.transport.abortConnection()

    def drop_vanished(self) -> None:
        """Close the connections of clients whose machine has vanished. Call this every few seconds."""
        for protocol in list(self._protocols.values()):
            if has_vanished(protocol.transport, VANISHED_S):
                protocol.transport.abortConnection()


class KeyValueService(MultiService):
    """
    Listens on `endpoint`, a Twisted endpoint string. Other servers redirect clients to `client_address`.

    :ivar listens_on: see `IStateMachinePlugin.service`.
    """

    listens_on: tuple[str, int]

    def __init__(
        self, node: Any, factory: KeyValueFactory, endpoint: str, client_address: str, clock: IReactorTime
    ) -> None:
        super().__init__()
        self._node = node
        self._clock = clock
        self._factory = factory
        self._client_address = client_address
        strports.service(endpoint, factory).setServiceParent(self)
        self._look_for_vanished = LoopingCall(factory.drop_vanished)
        self._look_for_vanished.clock = clock

    def startService(self) -> None:
        """
        Listen on the port, unless `privilegedStartService` already does.

        :raises twisted.internet.error.CannotListenError: the port is in use, or this user may not use it.
        """
        super().startService()
        self._node.advertise(client_address=self._client_address)
        if self._node.logins is not None:
            self._node.logins.start()
        self._look_for_vanished.start(VANISHED_S / 4)

    def stopService(self) -> Deferred[Any]:
        """
        Stop listening, answer pending requests, then close all connections.

        A client that doesn't read its replies is disconnected after `stop_timeout`.
        """
        closed = maybeDeferred(super().stopService)
        if self._node.logins is not None:
            self._node.logins.stop()
        if self._look_for_vanished.running:
            self._look_for_vanished.stop()
        finished = self._factory.finish()
        if not finished.called:
            deadline = self._clock.callLater(self._node.settings.stop_timeout / 1000, self._factory.abort)

            def cancel(_: None) -> None:
                if deadline.active():
                    deadline.cancel()

            finished.addCallback(cancel)
        return gatherResults([closed, finished])
