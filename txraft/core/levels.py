"""
Feature levels: which entries, fields and formats a release of txraft understands.

A cluster is upgraded server by server. So whatever a release adds to the log, to snapshots or to messages begins only
when all members have its level. Each server states its level in the handshake. `txraft.node.upgrades` has the
rule.
"""

from __future__ import annotations

from enum import IntEnum


class Level(IntEnum):
    """The releases that changed what servers exchange. The numbers are those of `Hello.level` in `raft.proto`."""

    V0_1 = 1
    V0_2 = 2
    V0_3 = 3
    V0_4 = 4
    V0_5 = 5
    V0_6 = 6
    V0_7 = 7
    V0_8 = 8
    V0_11 = 9

    @property
    def release(self) -> str:
        """The first release with this level, such as "0.3"."""
        return self.name[1:].replace("_", ".")


CURRENT = max(Level)
"""The level of this release."""


def stated_level(number: int, knows_users: bool) -> Level:
    """Return a peer's feature level from its handshake, at most our own. Releases before 0.3 state no number."""
    if number:
        return Level(min(number, CURRENT))
    return Level.V0_2 if knows_users else Level.V0_1
