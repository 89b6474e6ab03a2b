"""Checks a run with `auto_join`. The simulated operator adds a server only in the one case in docs/members.md."""

from __future__ import annotations

from collections.abc import Callable

from txraft.core.change import Change
from txraft.testing.checks.invariants import require
from txraft.testing.world.cluster import Cluster

JOIN_S = 30.0
"""After this many seconds without faults, every server has had enough time to ask to join."""

BACK_OFF_S = 60.0
"""The extra time allowed for a join, because membership changes that failed during the faults cause a back-off."""

ASKS_FOR_OPERATOR = "it may have been removed while it was away; run `raftctl add`"


class Joins:
    """
    Checks that each data directory becomes a voter unless an operator removes it, and that no removed one rejoins.

    :ivar added: the ids of the servers that an operator had to add.
    """

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self.added: tuple[str, ...] = ()
        self._index = 0
        self._named: set[tuple[str, int]] = set()
        self._gone: set[tuple[str, int]] = set()
        self._unwanted_disks: dict[str, object] = {}

    def excuse(self, server_id: str) -> None:
        """Record that an operator wants to remove this server, so that its current disk isn't expected to join."""
        self._unwanted_disks[server_id] = self._cluster.servers[server_id].disk

    def check(self) -> None:
        """Record the newest committed membership, and check that no removed data directory has rejoined."""
        for node in self._cluster.running():
            if (raft := node.raft) is not None and raft.commit_index > self._index:
                named = {*raft.memberships.at(raft.commit_index).incarnations}
                require(not named & self._gone, "a removed data directory has joined again", sorted(named & self._gone))
                self._gone |= self._named - named
                self._index, self._named = raft.commit_index, named

    def require_voters(self, require_change: Callable[[Change], None]) -> None:
        """
        Check that all servers become voters. Call this once all faults have ended, if a majority still has its disks.

        :param require_change: makes a membership change as an operator would, and fails the run if the change fails.
        """
        cluster = self._cluster
        cluster.run(JOIN_S)
        if cluster.run_until(lambda: not self._missing(), BACK_OFF_S):
            return
        missing = self._missing()
        self.added = tuple(filter(self._needs_operator, missing))
        others = {server_id: why for server_id, why in missing.items() if server_id not in self.added}
        require(not others or self._has_only_one_applicant(others), "no voter in time", others)
        require_change(Change(voters=self.added))
        require(cluster.run_until(lambda: not self._missing(), JOIN_S), "no voter in time", self._missing())

    def _needs_operator(self, server_id: str) -> bool:
        """
        Return whether a server legitimately can't join by itself, so that an operator must add it.

        That is the case if the leader has compacted the entry that shows how the server's earlier catch-up ended, and
        the server's status shows the leader's advice to run `raftctl add`.
        """
        node = self._cluster.node(server_id)
        leader = self._cluster.leader()
        if leader is None or leader.raft is None or node.raft is None:
            return False
        end_index = self._cluster._invariants.catch_up_end(node.raft)
        is_compacted = end_index is not None and end_index <= leader.raft.log.base_index
        advice = f"{leader.raft.server_id}: {ASKS_FOR_OPERATOR}"
        return is_compacted and any(advice in sentence for sentence in node.status().waiting_for)

    def _has_only_one_applicant(self, missing: dict[str, object]) -> bool:
        """Return whether there is one voter and one server waiting to join. A sole voter adds servers only in pairs."""
        return len(self._named) == len(missing) == 1

    def _missing(self) -> dict[str, object]:
        self.check()
        missing: dict[str, object] = {}
        for node in self._cluster.running():
            server_id = node.identity.server_id
            is_unwanted = self._unwanted_disks.get(server_id) is self._cluster.servers[server_id].disk
            if (server_id, node.identity.incarnation) not in self._named and not is_unwanted:
                missing[server_id] = node.status().waiting_for
        return {} if self._has_only_one_applicant(missing) else missing
