"""
Raises this process's limit on open files at startup, and prevents connections from exhausting it.

Without a free descriptor, the server couldn't open its next log file, and would stop. The OS assigns the lowest free
descriptor to each new file or connection. So a port that refuses connections above some descriptor number leaves all
higher ones free. Each kind of port leaves a reserve for the more important uses.
"""

from __future__ import annotations

import os
import sys
from enum import IntEnum
from typing import Any

from twisted.internet.interfaces import IAddress, IProtocolFactory
from twisted.logger import Logger
from twisted.protocols.policies import WrappingFactory

from txraft.util.system import resource

MAX_OPEN_FILES = 10240 if sys.platform == "darwin" else 1 << 16
"""
The limit that we ask for. It isn't higher because a forked child may have to close every possible descriptor, and macOS
may refuse more than its `OPEN_MAX`.
"""

SELECT_FILES = 1024
"""Twisted's default reactor on macOS uses `select`, which can't watch higher descriptors."""

MAX_SHARE = 64
"""
The maximum number of file descriptors in one *share*, the unit in which ports keep descriptors in reserve (see
`Peers`).

Non-members can hold about this many connections to the RPC port.
"""

_log = Logger()


def raise_open_files_limit() -> None:
    """
    Let this process have `MAX_OPEN_FILES` open, or as many as the hard limit allows.

    By default, a process may have 1024, or 256 on macOS.
    """
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    wanted = MAX_OPEN_FILES if hard == resource.RLIM_INFINITY else min(hard, MAX_OPEN_FILES)
    if soft != resource.RLIM_INFINITY and soft < wanted:
        resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))


class Peers(IntEnum):
    """
    The kind of peer that connects to a port.

    The value is how many shares, of up to `MAX_SHARE` file descriptors each, the port must leave free for more
    important uses.
    """

    SERVERS = 1
    OPERATORS = 2
    CLIENTS = 3


class LimitedFactory(WrappingFactory):
    """
    Wraps a port's protocol factory, and rejects new connections while too few file descriptors are free.

    It doesn't wrap the protocols, so established connections have no overhead.
    """

    noisy = False

    def __init__(self, factory: IProtocolFactory, peers: Peers) -> None:
        super().__init__(factory)
        self.peers = peers
        self._has_warned = False

    def logPrefix(self) -> str:
        """Return the name of the wrapped factory, which Twisted logs when the port opens."""
        return str(getattr(self.wrappedFactory, "logPrefix", lambda: type(self.wrappedFactory).__name__)())

    def buildProtocol(self, addr: IAddress | None) -> Any:
        if _leaves_enough(self.peers):
            return self.wrappedFactory.buildProtocol(addr)
        if not self._has_warned:
            self._has_warned = True
            limit = open_files_limit()
            _log.warn(
                "refusing new {peers} while only {kept} of {limit} file descriptors are free. {advice}",
                advice=limit_advice(),
                peers=self.peers.name.lower(),
                kept=_kept(self.peers, limit),
                limit=limit,
            )
        return None


def open_files_limit() -> int:
    """Return how many files this process may have open, or `resource.RLIM_INFINITY`."""
    limit = resource.getrlimit(resource.RLIMIT_NOFILE)[0]
    return min(limit, SELECT_FILES) if _uses_select() else limit


def limit_advice() -> str:
    """Return advice on how to raise `open_files_limit`, as a sentence without its final full stop."""
    if _uses_select() and open_files_limit() == SELECT_FILES:
        return "Choose another reactor than select (`twistd --reactor=poll`)"
    return "Raise the limit (`ulimit -n`, or `LimitNOFILE=` in systemd)"


def _uses_select() -> bool:
    return type(sys.modules.get("twisted.internet.reactor")).__name__ == "SelectReactor"


def would_accept(peers: Peers) -> bool:
    """Return whether the ports for these peers would accept a new connection now."""
    try:
        # This file simulates the new connection, which already has a descriptor when the port decides.
        with open(os.devnull, "rb", buffering=0):
            return _leaves_enough(peers)
    except OSError:
        return False


def _leaves_enough(peers: Peers) -> bool:
    limit = open_files_limit()
    return limit == resource.RLIM_INFINITY or _lowest_free(limit) < limit - _kept(peers, limit)


def _kept(peers: Peers, limit: int) -> int:
    return peers * min(MAX_SHARE, limit // 8)


def _lowest_free(limit: int) -> int:
    """Return the descriptor that the next file will get, or `limit` if there is none."""
    try:
        descriptor = os.open(os.devnull, os.O_RDONLY)
    except OSError:
        return limit
    os.close(descriptor)
    return descriptor
