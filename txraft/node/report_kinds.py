"""
The kinds of `Report`, the generic message that servers use for features outside of Raft, such as health and pings.

`proto/raft.proto` explains each kind: its encoding, what depends on it, and what happens if a report is lost.
"""

from __future__ import annotations

from enum import Enum

from txraft.core.levels import Level


class ReportKind(Enum):
    """
    The type of a `Report`'s payload. A new kind needs a prefix that no release has used.

    :ivar prefix: the payload's first byte. `HEALTH` has none: it covers all payloads without another kind's prefix.
    :ivar level: the first feature level that supports this kind. It isn't sent to servers with a lower level.
    """

    HEALTH = b"", Level.V0_3
    CONVERSION = b"\xc0", Level.V0_4
    DEPLOYMENT = b"\xc1", Level.V0_4
    CHECKSUMS = b"\xc2", Level.V0_6
    PING = b"\xc4", Level.V0_6
    PONG = b"\xc5", Level.V0_6
    HTTP_TUNNEL = b"\xd4", Level.V0_5
    TYPED_TUNNEL = b"\xd5", Level.V0_6
    PLUGIN_TUNNEL = b"\xd8", Level.V0_7
    OPERATOR_TUNNEL = b"\xd9", Level.V0_7

    def __init__(self, prefix: bytes, level: Level) -> None:
        self.prefix = prefix
        self.level = level
