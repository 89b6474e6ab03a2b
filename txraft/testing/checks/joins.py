"""Checks a run with `auto_join`, in which no operator adds a server."""

from __future__ import annotations

from txraft.testing.checks.invariants import require
from txraft.testing.world.cluster import Cluster

JOIN_S = 30.0
"""After this time without faults, each server has asked for long enough."""

BACK_OFF_S = 60.0
"""Changes that have failed during the faults may delay a server by this much more."""


class Joins:
    """Each data directory must become a voter, unless an operator removes it. No removed one may come back."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._index = 0
        self._named: set[tuple[str, int]] = set()
        self._gone: set[tuple[str, int]] = set()
        self._unwanted_disks: dict[str, object] = {}

    def excuse(self, server_id: str) -> None:
        """Record that an operator asks to remove this server, with its present disk."""
        self._unwanted_disks[server_id] = self._cluster.servers[server_id].disk

    def check(self) -> None:
        """Look at the newest committed membership."""
        for node in self._cluster.running():
            if (raft := node.raft) is not None and raft.commit_index > self._index:
                named = {*raft.memberships.at(raft.commit_index).incarnations}
                require(not named & self._gone, "a removed data directory has joined again", sorted(named & self._gone))
                self._gone |= self._named - named
                self._index, self._named = raft.commit_index, named

    def require_voters(self) -> None:
        """Call this when all faults have ended, and a majority has its disks."""
        self._cluster.run(JOIN_S)
        require(self._cluster.run_until(lambda: not self._missing(), BACK_OFF_S), "no voter in time", self._missing())

    def _missing(self) -> dict[str, object]:
        self.check()
        missing: dict[str, object] = {}
        for node in self._cluster.running():
            server_id = node.identity.server_id
            is_unwanted = self._unwanted_disks.get(server_id) is self._cluster.servers[server_id].disk
            if (server_id, node.identity.incarnation) not in self._named and not is_unwanted:
                missing[server_id] = node.status().waiting_for
        # A single voter waits for a second applicant.
        return {} if len(self._named) == len(missing) == 1 else missing
