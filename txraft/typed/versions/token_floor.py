"""
Keeps fencing tokens and ids from repeating after a restore or a recovery.

Such a cluster has lost the end of its history, so it doesn't know the highest token that was issued. Its first leader
appends one entry that raises the counters to a floor: the entry's Unix time in microseconds. No cluster issues a
million tokens per second, so each floor is above all earlier tokens, including those issued after an earlier floor.
`txraft.node.token_floor` decides when to append the entry.

A part with such counters has a method `_raise_counters(floor)`, which leaves higher counters unchanged. The method must
work with every version of the part, because a backup may contain any version.

A feed's numbers must also not repeat if a migration drops the feed, and a new one gets its name. So each migration
records the last number of every feed.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import msgspec

from txraft.typed.calls.prefixes import FLOOR
from txraft.typed.model.machine import Machine, extends_builtin_part
from txraft.typed.model.parts import FEED_QUERY, full_name
from txraft.typed.versions.schemas import Schema

MAX_FLOOR = 2**53 - 2**50
"""The maximum floor, since JavaScript and Lua are exact only up to 2**53. The clock reaches it after the year 2219."""


class Floor(msgspec.Struct, frozen=True, array_like=True):
    """
    The replicated lower bound for new tokens and ids after a restore, and the id of the cluster that logged it.

    :ivar feeds: by path, each feed's last number at the latest migration that it has met, even if it was dropped.
    """

    cluster_id: str = ""
    value: int = 0
    feeds: dict[str, int] = {}

    def after(self, entry: bytes, time_ms: int) -> Floor:
        """Return the lower bound after applying a `FLOOR` entry. Only the first such entry of each cluster counts."""
        cluster_id = entry[len(FLOOR) :].decode()
        if cluster_id == self.cluster_id:
            return self
        return Floor(cluster_id, max(self.value, min(1000 * time_ms, MAX_FLOOR)), self.feeds)

    def with_feeds(self, schemas: Mapping[str, Schema], state: Mapping[str, Any]) -> Floor:
        """Return the lower bounds after a migration that replaces this state."""
        last = {
            path: state[full_name(path, "_last")] for path in sorted(schemas) if FEED_QUERY in schemas[path].methods
        }
        return Floor(self.cluster_id, self.value, self.feeds | last)

    def raise_counters(self, parts: Mapping[str, Any], only_feeds: bool = False) -> None:
        """
        Raise the counters of the parts, which are keyed by path, so that no token, id or number is issued twice.

        Call this again when parts are added, because they may already have issued tokens in the entries that the
        restore lost.
        """
        for path, part in parts.items():
            if is_feed := hasattr(part, FEED_QUERY):
                part._txraft_continue_after(self.feeds.get(path, 0))
            if self.value and _has_counters(type(part)) and (is_feed or not only_feeds):
                part._raise_counters(self.value)


def _has_counters(part: type[Machine]) -> bool:
    """Return whether a class is one of txraft's parts that issue tokens or ids."""
    return extends_builtin_part(part) and hasattr(part, "_raise_counters")
