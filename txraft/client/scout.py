"""A second connection, which tries another server while the client's calls stay at the present one."""

from __future__ import annotations

import attrs

from txraft.errors import ProtocolError
from txraft.net.addresses import parse_address
from txraft.typed.calls.wire import MAX_JOINED_BYTES, Reader, Reply, Welcome


@attrs.define(eq=False)
class Scout:
    """
    The driver connects to `host_and_port`, sends `hello`, and reports here. It may do that in another thread.

    :ivar dead_at: when to give the server up, unless the connection is made.
    :ivar must_ask: whether the driver should send `hello` once more. It then resets this.
    :ivar is_made: the driver sets this, and `is_lost` if the connection is lost or couldn't be made.
    """

    address: str
    hello: bytes
    dead_at: float
    welcome: Welcome | None = None
    is_made: bool = False
    is_lost: bool = False
    must_ask: bool = False
    _reader: Reader[Reply] = attrs.field(factory=lambda: Reader(Reply, MAX_JOINED_BYTES))

    @property
    def host_and_port(self) -> tuple[str, int]:
        return parse_address(self.address, None)

    def ask_again(self, dead_at: float) -> None:
        """Drop the answer, and get a new one on the same connection."""
        self.welcome, self.dead_at, self.must_ask = None, dead_at, True

    def received(self, data: bytes) -> bool:
        """Take bytes from the server. Return whether they complete its answer."""
        try:
            welcomes = [reply for reply in self._reader.feed(data) if isinstance(reply, Welcome)]
        except ProtocolError:
            self.is_lost = True
            return False
        if welcomes:
            self.welcome = welcomes[-1]
        return bool(welcomes)

    def has_reached(self, server: tuple[str, int] | None) -> bool:
        """Return whether this connection can serve as the one that `Ready.connect` asks for."""
        return self.welcome is not None and not self.is_lost and server == self.host_and_port
