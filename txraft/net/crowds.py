"""
Limits how long the connections of one port keep the reactor in one turn.

A reactor handles all sockets that are ready before it looks at its timers. If a thousand clients connect, call or leave
at once, heartbeats and the other servers would wait for all of them. So a port's sockets are in a selector of their
own, which the reactor sees as one socket. They get one slice of each turn, and the next turn goes on with the others.

This lies below TLS and the protocols, so it holds for every port, and for every reactor.
"""

from __future__ import annotations

import selectors
from collections import deque
from typing import Any

from twisted.internet import tcp
from twisted.logger import Logger
from twisted.python.failure import Failure

from txraft.net.tcp import disconnect
from txraft.util.slices import SLICE_S

DIRECT = 4
"""So many sockets stay in the reactor itself. That saves a single client one system call for each request."""

MAX_ACCEPTS = 16
"""How many connections a port accepts in one turn. Twisted's own number grows without a limit."""

READS_PER_ACCEPT = 4
"""A busy port accepts one connection for so many reads. More would only wait, until their TLS handshakes time out."""

_log = Logger()


def limit_turns(port: Any) -> None:
    """Apply the limit to a listening port that has no connections yet. A second call changes nothing."""
    if not isinstance(port, tcp.Port) or "doRead" in vars(port) or not isinstance(port.transport, type):
        return
    readers, writers = _Crowd(port.reactor, is_reading=True), _Crowd(port.reactor, is_reading=False)
    accept = port.doRead

    def accept_some() -> None:
        port.numberAccepts = min(MAX_ACCEPTS, readers.handled // READS_PER_ACCEPT) if readers.ready else MAX_ACCEPTS
        if port.numberAccepts:
            readers.handled = 0
            accept()
        else:
            # The waiting transports may have paused. Then the selector is silent, and nothing else would go on.
            readers.doRead()

    methods = {
        "startReading": lambda transport: readers.add(transport),
        "stopReading": lambda transport: readers.remove(transport),
        "startWriting": lambda transport: writers.add(transport),
        "stopWriting": lambda transport: writers.remove(transport),
        "txraft_ready": readers.ready,
    }
    vars(port).update(doRead=accept_some, transport=type(port.transport.__name__, (port.transport,), methods))


class _Crowd:
    """
    The transports of one port that want to read, or those that want to write. For the reactor, this is one reader.

    :ivar ready: the transports that the last slice has left. None gets a second event before all have had one.
    :ivar handled: counts the events.
    """

    # It is open only while there are `_descriptors`, since connections may outlive their port.
    _selector: Any

    def __init__(self, reactor: Any, is_reading: bool) -> None:
        self._reactor, self._is_reading = reactor, is_reading
        self._direct: set[Any] = set()
        self._descriptors: dict[Any, int] = {}
        self.ready: deque[Any] = deque()
        self.handled = 0

    def add(self, transport: Any) -> None:
        if transport in self._descriptors:
            return
        if len(self._direct) < DIRECT or transport in self._direct or not (self._descriptors or self._open()):
            self._direct.add(transport)
            (self._reactor.addReader if self._is_reading else self._reactor.addWriter)(transport)
        else:
            event = selectors.EVENT_READ if self._is_reading else selectors.EVENT_WRITE
            self._descriptors[transport] = self._selector.register(transport.fileno(), event, transport).fd

    def _open(self) -> bool:
        """Open the selector. Return False if no descriptor is free, or if the system's selector has none."""
        try:
            self._selector = selectors.DefaultSelector()
            self.fileno = self._selector.fileno
        except (OSError, AttributeError):
            return False
        self._reactor.addReader(self)
        return True

    def remove(self, transport: Any) -> None:
        if transport not in self._descriptors:
            self._direct.discard(transport)
            (self._reactor.removeReader if self._is_reading else self._reactor.removeWriter)(transport)
            return
        self._selector.unregister(self._descriptors.pop(transport))
        if not self._descriptors:
            self._reactor.removeReader(self)
            self._selector.close()
            self.fileno = lambda: -1
            self.ready.clear()

    def doRead(self) -> None:
        """Handle events for one slice. The selector stays readable while some are left."""
        ready, seconds = self.ready, self._reactor.seconds
        if not ready:
            ready += [key.data for key, _ in self._selector.select(0)]
        deadline, count = seconds() + SLICE_S, len(ready)
        while ready:
            if (transport := ready.popleft()) in self._descriptors:
                try:
                    self._handle(transport)
                except Exception:
                    # Otherwise the reactor would close this reader, with all its connections.
                    _log.failure("unexpected error while closing a connection")
                if seconds() >= deadline:
                    break
        self.handled += count - len(ready)

    def _handle(self, transport: Any) -> None:
        """Do what a reactor does with an event."""
        try:
            why = transport.doRead() if self._is_reading else transport.doWrite()
        except KeyboardInterrupt:
            raise
        except BaseException as error:
            _log.failure("closing a connection after an unexpected error")
            why = error
        if why:
            self.remove(transport)
            disconnect(self._reactor, transport, why, self._is_reading)

    def connectionLost(self, reason: Failure) -> None:
        """The reactor stops, and closes all connections."""
        for transport in [*self._descriptors]:
            with _log.failuresHandled("unexpected error while closing a connection"):
                transport.connectionLost(reason)

    def logPrefix(self) -> str:
        return "clients"
