"""
Keeps fencing tokens and ids from repeating after a restore or a recovery.

Such a cluster has lost the end of its history, so it doesn't know the highest token that was issued. Its first leader
appends one entry that raises the counters to a floor: the entry's Unix time in microseconds. No cluster issues a
million tokens per second, so each floor is above all earlier tokens, including those issued after an earlier floor.
`txraft.node.token_floor` decides when to append the entry.

A part with such counters has a method `_raise_counters(floor)`, which leaves higher counters unchanged. The method must
work with every version of the part, because a backup may contain any version.
"""

from __future__ import annotations

from collections.abc import Iterable

import msgspec

from txraft.typed.calls.prefixes import FLOOR
from txraft.typed.model.machine import Machine, extends_builtin_part

MAX_FLOOR = 2**53 - 2**50
"""The maximum floor, since JavaScript and Lua are exact only up to 2**53. The clock reaches it after the year 2219."""


class Floor(msgspec.Struct, frozen=True, array_like=True):
    """The replicated lower bound for new tokens and ids after a restore, and the id of the cluster that logged it."""

    cluster_id: str = ""
    value: int = 0

    def after(self, entry: bytes, time_ms: int) -> Floor:
        """Return the lower bound after applying a `FLOOR` entry. Only the first such entry of each cluster counts."""
        cluster_id = entry[len(FLOOR) :].decode()
        if cluster_id == self.cluster_id:
            return self
        return Floor(cluster_id, max(self.value, min(1000 * time_ms, MAX_FLOOR)))

    def raise_counters(self, parts: Iterable[Machine]) -> None:
        """
        Raise the parts' counters of tokens and ids to this bound, so that none is issued twice after a restore.

        Call this again when parts are added, because they may already have issued tokens in the entries that the
        restore lost.
        """
        for part in parts:
            if self.value and has_counters(type(part)):
                part._raise_counters(self.value)  # type: ignore[attr-defined]


def has_counters(part: type[Machine]) -> bool:
    """Return whether a class is one of txraft's parts that issue tokens or ids."""
    return extends_builtin_part(part) and hasattr(part, "_raise_counters")
