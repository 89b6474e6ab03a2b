"""
Limits how much of each reactor turn the connections of one port can use.

A reactor handles all ready sockets before it runs its timers. If a thousand clients connect, call or disconnect
simultaneously, heartbeats and the other servers would have to wait for all of them. So each port's sockets are put into
a separate selector, which the reactor sees as a single socket. They get one time slice per turn, and the remaining
sockets are handled in the next turn.

This works below TLS and the protocols, so it applies to every port and every reactor.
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
"""How many sockets are registered directly with the reactor. This saves a lone client one system call per request."""

MAX_ACCEPTS = 16
"""The maximum number of connections that a port accepts per reactor turn. Twisted's own limit grows without bound."""

READS_PER_ACCEPT = 4
"""
A busy port accepts one new connection per this many reads. Any more would queue until their TLS handshakes time out.
"""

_log = Logger()


def limit_turns(port: Any) -> None:
    """
    Limit the time that a listening port's connections can use in each reactor turn.

    Call this before the port accepts its first connection. A second call has no effect.
    """
    if not isinstance(port, tcp.Port) or "doRead" in vars(port) or not isinstance(port.transport, type):
        return
    readers, writers = _TransportGroup(port.reactor, is_reading=True), _TransportGroup(port.reactor, is_reading=False)
    accept = port.doRead

    def accept_some() -> None:
        port.numberAccepts = min(MAX_ACCEPTS, readers.handled // READS_PER_ACCEPT) if readers.ready else MAX_ACCEPTS
        if port.numberAccepts:
            readers.handled = 0
            accept()
        else:
            # The queued transports may have paused reading. The selector then never fires, so drain the queue from
            # here.
            readers.doRead()

    methods = {
        "startReading": lambda transport: readers.add(transport),
        "stopReading": lambda transport: readers.remove(transport),
        "startWriting": lambda transport: writers.add(transport),
        "stopWriting": lambda transport: writers.remove(transport),
        "txraft_ready": readers.ready,
    }
    vars(port).update(doRead=accept_some, transport=type(port.transport.__name__, (port.transport,), methods))


class _TransportGroup:
    """
    Multiplexes the reading (or the writing) transports of one port, and appears to the reactor as a single reader.

    :ivar ready: the ready transports that the last time slice didn't reach. No transport gets a second event before all
        of these have been handled.
    :ivar handled: the number of events handled since the port last accepted connections.
    """

    # Open only while `_descriptors` isn't empty. It can't be closed with the port, since connections may outlive their
    # port.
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
        """
        Open the selector. Return False if we are out of file descriptors, or if this system's selector has no `fileno`.
        """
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
        """Handle ready transports for one time slice. The selector stays readable as long as events remain."""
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
        """Dispatch a read or write event to a transport, and disconnect it on failure, as a reactor would."""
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
        """Called when the reactor shuts down: close all connections."""
        for transport in [*self._descriptors]:
            with _log.failuresHandled("unexpected error while closing a connection"):
                transport.connectionLost(reason)

    def logPrefix(self) -> str:
        return "clients"
