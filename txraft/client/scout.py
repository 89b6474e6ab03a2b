"""A second connection that probes another server while the client's calls stay at the current one."""

from __future__ import annotations

from collections.abc import Callable

import attrs

from txraft.errors import ProtocolError
from txraft.net.addresses import parse_address
from txraft.typed.calls.wire import MAX_JOINED_BYTES, Query, Reader, Reply, Result, Welcome, encode

PROBE = encode(Query(0, b""))
"""
A query that calls no method. Like any other query, it gets a `Result` only from a server that is up to date.

`Welcome` doesn't prove that, because a restarted server already answers `Hello` while it is restoring its snapshot.
"""


@attrs.define(eq=False)
class Scout:
    """
    The state of a second connection, which probes another server while the client's calls stay at the current one.

    The driver connects to `host_and_port`, sends `hello`, and reports events to this object, possibly from another
    thread.

    :ivar dead_at: when to give up on the server, unless the connection has been established.
    :ivar wanted: if not empty, the scout fails (`is_lost`) unless it reaches this server and the server answers
        `PROBE`.
    :ivar welcome: the server's answer; None until it has arrived, along with the result of the probe, if any.
    :ivar must_ask: whether the driver should send `hello` again. The driver then resets this flag.
    :ivar is_made: set by the driver once connected. The driver sets `is_lost` if the connection is lost or fails.
    """

    address: str
    hello: bytes
    dead_at: float
    wanted: str = ""
    welcome: Welcome | None = None
    is_made: bool = False
    is_lost: bool = False
    must_ask: bool = False
    _unproven: Welcome | None = None
    _reader: Reader[Reply] = attrs.field(factory=lambda: Reader(Reply, MAX_JOINED_BYTES))

    @property
    def host_and_port(self) -> tuple[str, int]:
        return parse_address(self.address, None)

    def ask_again(self, dead_at: float) -> None:
        """Discard the server's answer, and request a new one on the same connection."""
        self.welcome, self.dead_at, self.must_ask = None, dead_at, True

    def received(self, data: bytes, write: Callable[[bytes], object]) -> bool:
        """
        Process bytes from the server, and `write` the probe if one is needed. Return whether the answer is complete.
        """
        try:
            replies = self._reader.feed(data)
        except ProtocolError:
            self.is_lost = True
            return False
        welcome = None
        for reply in replies:
            if self.wanted:
                welcome = self._probe(reply, write)
            elif isinstance(reply, Welcome):
                welcome = reply
        if welcome is not None:
            self.welcome = welcome
        return welcome is not None

    def _probe(self, reply: Reply, write: Callable[[bytes], object]) -> Welcome | None:
        """
        Send `PROBE` once the wanted server's `Welcome` arrives, and return that `Welcome` once the probe has a result.
        """
        if isinstance(reply, Result):
            return self._unproven
        if isinstance(reply, Welcome) and self._unproven is None and self._is_promising(reply):
            self._unproven = reply
            write(PROBE)
        else:
            self.is_lost = True
        return None

    def _is_promising(self, welcome: Welcome) -> bool:
        return self.wanted in (self.address, welcome.address) and not welcome.is_cut_off

    def has_reached(self, server: tuple[str, int] | None) -> bool:
        """Return whether this connection can be reused as the one that `Ready.connect` asks for."""
        return self.welcome is not None and not self.is_lost and server == self.host_and_port
