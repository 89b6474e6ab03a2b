"""Waits for the outcome of a request in a simulated cluster."""

from __future__ import annotations

from typing import Any

from txraft.core.change import Change
from txraft.node import RaftNode
from txraft.testing.world.cluster import Cluster


def outcome(deferred: Any) -> list[Any]:
    """Return a list that gets the result or the exception."""
    found: list[Any] = []
    deferred.addCallbacks(found.append, lambda failure: found.append(failure.value))
    return found


def decided(cluster: Cluster, node: RaftNode, change: Change, seconds: float = 30) -> Any:
    found = outcome(node.change_membership(change))
    assert cluster.run_until(lambda: bool(found), seconds), "nothing was decided"
    return found[0]
