"""Checks that a server can be added while a majority is healthy, despite other faults."""

from __future__ import annotations

import random
from collections.abc import Callable

from txraft.core import snapshot
from txraft.core.change import MAX_IDLE_TIMEOUTS, Change
from txraft.core.raft import Raft
from txraft.testing.checks.invariants import require
from txraft.testing.world.cluster import Cluster

ADDED_WITHIN = snapshot.MAX_RESTORE_TIMEOUTS + 6 * MAX_IDLE_TIMEOUTS
"""In longest election timeouts. An earlier change may have to fail first, because its snapshot makes no progress."""

SLOW_SNAPSHOTS = 3
"""How many times a check waits for its deadline while a snapshot makes progress, because a disk is slow."""

ASK_AGAIN_S = 0.05


class Arrivals:
    """:param election_s: the longest election timeout."""

    def __init__(self, cluster: Cluster, rng: random.Random, election_s: float) -> None:
        self._cluster = cluster
        self._rng = rng
        self._election_s = election_s

    def let_one_in(self, majority: list[str], make_well: Callable[[str], None]) -> None:
        """
        Add a healthy server that is connected to this majority.

        This must succeed whatever the other servers do, and after any earlier change. Thesis §4.2.1, pitfalls M13.

        :raises InvariantBroken: the server wasn't added in time.
        """
        cluster, leader = self._cluster, self._leader()
        members = leader.membership.members if leader is not None else ()
        strangers = [server_id for server_id in cluster.ids if server_id not in (*members, *majority)]
        if not strangers or leader is None or leader.server_id not in majority:
            return
        newcomer = self._rng.choice(strangers)
        for other in majority:
            cluster.network.mend(newcomer, other)
            cluster.network.mend(other, newcomer)
        make_well(newcomer)
        self._ask_in(newcomer)
        limit_s = ADDED_WITHIN * self._election_s
        others = [server_id for server_id in cluster.ids if server_id != newcomer]
        for _ in range(SLOW_SNAPSHOTS):
            before = cluster.record.received_bytes(others)
            has_come = cluster.run_until(lambda: self._is_in(newcomer), limit_s)
            # A leader outside the majority may have no link to the new server.
            leader = self._leader()
            has_link = leader is not None and leader.server_id in majority
            if has_come or not has_link or not cluster.is_quorum([*majority, newcomer]):
                return
            if cluster.record.received_bytes(others) == before:
                break
        require(False, "a new server was not added in time", limit_s, newcomer, majority)

    def _leader(self) -> Raft | None:
        leader = self._cluster.leader()
        return leader.raft if leader is not None else None

    def _is_in(self, newcomer: str) -> bool:
        """
        Return whether the server is a voter of the newest leader's committed membership, with no change in progress.
        """
        leader = self._leader()
        if leader is None or leader.membership.is_changing or leader.commit_index < leader.memberships.current_index:
            return False
        return newcomer in leader.membership.voters

    def _ask_in(self, newcomer: str) -> None:
        """Ask the leader to add a server, and repeat this after each failure."""

        def again(_: object = None) -> None:
            self._cluster.clock.callLater(ASK_AGAIN_S, self._ask_in, newcomer)

        leader = self._cluster.leader()
        if leader is None or self._cluster.is_paused(leader.settings.server_id):
            again()
        elif not self._is_in(newcomer):
            leader.change_membership(Change(voters=(newcomer,))).addErrback(again)
