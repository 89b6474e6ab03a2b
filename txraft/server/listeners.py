"""
Applies the server's rules to each port that a state machine opens: encryption, the account check, and the limits.

A plugin opens its ports with Twisted's own functions. So they are found afterwards, among the reactor's readers, or as
soon as they start reading. In either case, they haven't accepted a connection yet.
"""

from __future__ import annotations

import os
import stat
import sys
from collections.abc import Callable, Collection
from typing import Any, cast
from weakref import WeakSet

from twisted.internet import tcp
from twisted.internet.abstract import FileDescriptor
from twisted.internet.base import BasePort
from twisted.internet.error import CannotListenError
from twisted.internet.interfaces import IListeningPort, IProtocolFactory
from twisted.logger import Logger

from txraft.errors import TxraftError
from txraft.net.accounts import recognize_windows
from txraft.net.crowds import limit_turns
from txraft.net.listening import BACKLOG, unchanged
from txraft.net.open_files import LimitedFactory, Peers

_DEFAULT_MODE = 0o666
"""The permissions that Twisted gives to a Unix socket, unless the plugin chooses others."""

_log = Logger()


class Listeners:
    """
    The ports of one server's state machine.

    :param secure: wraps the factory of each port, so that its connections use TLS, or their accounts are checked.
    :param check: called with the address of each port. Raises `TxraftError` if it must not be open.
    :param admits_all: whether the operator has opened the server to everybody, with `accept_no_tls=yes`.
    """

    def __init__(
        self,
        reactor: Any,
        secure: Callable[[IProtocolFactory], IProtocolFactory] = unchanged,
        check: Callable[[str, int], None] = lambda host, port: None,
        admits_all: bool = False,
    ) -> None:
        self._reactor = reactor
        self._secure = secure
        self._check = check
        self._admits_all = admits_all
        self._admitted = WeakSet[Any]()
        self._reported: set[object] = set()

    def admitted(self) -> set[Any]:
        """Return the ports that have passed `admit`, and are still open."""
        return {port for port in self._admitted if getattr(port, "connected", True)}

    def others(self) -> set[Any]:
        """Return the reactor's ports that haven't passed `admit`, apart from those that don't need to."""
        return {reader for reader in self._reactor.getReaders() if self._is_new(reader)}

    def _is_new(self, port: Any) -> bool:
        if not IListeningPort.providedBy(port) or port in self._admitted:
            return False
        if isinstance(factory := getattr(port, "factory", None), LimitedFactory):
            return factory.peers is Peers.CLIENTS
        return factory is not None or not _is_udp_client(port)

    def admit(self, ports: Collection[Any]) -> None:
        """Apply the rules to newly opened ports. :raises TxraftError: one must not be open, so all were closed."""
        try:
            for address in [port.getHost() for port in ports]:
                # A Unix socket has neither host nor port.
                if hasattr(address, "host"):
                    self._check(address.host, address.port)
        except TxraftError:
            for port in ports:
                port.stopListening()
            raise
        self._admitted.update(ports)
        for port in ports:
            if hasattr(port, "factory"):
                self._protect_stream(port)
            elif not (self._admits_all or _has_own_mode(port)):
                self._protect_datagrams(port.getHost())

    def _protect_stream(self, port: Any) -> None:
        # Raise the backlog from Twisted's default of 50. A second `listen` changes nothing else.
        if isinstance(port, tcp.Port):
            cast(Any, port).socket.listen(BACKLOG)
            recognize_windows(port.socket)
        limit_turns(port)
        # A `Host`'s port already has the limits. Unwrap its factory, because TLS must see the original.
        factory = port.factory.wrappedFactory if isinstance(port.factory, LimitedFactory) else port.factory
        port.factory = _Protected(factory, factory if _has_own_mode(port) else self._secure(factory))

    def _protect_datagrams(self, address: Any) -> None:
        """Linux doesn't name the sender of a datagram, so only a file's permissions can keep other accounts out."""
        name = getattr(address, "name", None)
        if name and os.path.exists(name):
            os.chmod(name, 0o600)
        elif (port := repr(name) if name else address.port) not in self._reported:
            self._reported.add(port)
            _log.warn(
                "the state machine's {kind} {port} has neither encryption nor an account check, so whoever can reach "
                "it can use it; see SECURITY.md",
                kind="datagram socket" if name else "UDP port",
                port=port,
            )

    def watch(self) -> None:
        """
        Admit every port of this process, now and whenever one opens. Call this only if the server owns the process.

        From then on, a port that must not be open fails with `CannotListenError`.

        :raises TxraftError: such a port is open already.
        """
        self.admit(self.others())

        def start_reading(port: Any) -> None:
            try:
                if self._is_new(port):
                    self.admit([port])
            except TxraftError as error:
                # An endpoint passes the exception to a Deferred, where the plugin may never see it.
                _log.error("refused to open a port: {problem}", problem=str(error))
                raise CannotListenError(port.getHost().host, port.getHost().port, error) from None
            FileDescriptor.startReading(port)

        # Only listening ports have this base class, so connections pay nothing.
        cast(Any, BasePort).startReading = start_reading


class _Protected(LimitedFactory):
    """Replaces a port's factory. The plugin can still use the original's attributes, as in `port.factory.node`."""

    def __init__(self, original: IProtocolFactory, secured: IProtocolFactory) -> None:
        super().__init__(secured, Peers.CLIENTS)
        self.numPorts = 0
        self._original = original

    def __getattr__(self, name: str) -> Any:
        return getattr(object.__getattribute__(self, "_original"), name)

    def __setattr__(self, name: str, value: object) -> None:
        if name in vars(self) or "_original" not in vars(self):
            super().__setattr__(name, value)
        else:
            setattr(self._original, name, value)


def _is_udp_client(port: Any) -> bool:
    """Return whether a UDP port has a random number, which the system or Twisted's DNS resolver has chosen."""
    resolver = getattr(sys.modules.get("twisted.names.client"), "Resolver", ())
    controller = getattr(getattr(port, "protocol", None), "controller", None)
    return getattr(port, "port", None) == 0 or isinstance(controller, resolver)


def _has_own_mode(port: Any) -> bool:
    """Return whether this is a Unix socket whose permissions the plugin or the service manager has chosen."""
    name = getattr(port.getHost(), "name", None)
    # An abstract socket has no file, and so no permissions.
    return name is not None and os.path.exists(name) and stat.S_IMODE(os.stat(name).st_mode) != _DEFAULT_MODE
