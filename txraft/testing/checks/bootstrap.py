"""
Checks every bootstrap in a simulated run against the servers' real disks and settings. See `docs/identity.md`.

If all servers in a server list are empty, they may bootstrap a second cluster. Raft can't prevent that, and the run
ends.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from txraft.core.candidate import named_servers
from txraft.core.errors import InvariantBroken
from txraft.core.membership import Membership
from txraft.errors import OutdatedData
from txraft.node.links import CLAIM_TIMEOUTS
from txraft.testing.checks.invariants import require

if TYPE_CHECKING:
    from txraft.testing.world.cluster import Cluster


class SecondCluster(InvariantBroken):
    """Empty servers have bootstrapped a second cluster, as their server list allows. `membership` is its entry 1."""

    def __init__(self, membership: Membership) -> None:
        super().__init__(f"a second cluster was bootstrapped: {membership}")
        self.membership = membership


def check_bootstrap(cluster: Cluster, server_id: str, first: Membership) -> None:
    """
    Check the initial membership `first`, which a bootstrapping server is about to write as entry 1.

    :raises InvariantBroken: it doesn't name all listed servers, or one of them has data or a different server list.
    """
    listed = sorted(cluster.node(server_id).settings.bootstrap)
    require(listed == [*first.voters], "a cluster was bootstrapped without a listed server", listed, first)
    for other_id in listed:
        node = cluster.servers[other_id].node
        require(node is not None, "a cluster was bootstrapped with a server that is down", other_id, first)
        assert node is not None and node.raft is not None
        is_named = first.incarnation(other_id) == node.raft.incarnation
        require(is_named, "entry 1 names another data directory", other_id, first)
        if node.identity.cluster_id != first.cluster_id:
            is_empty = node.raft.log.last_index == 0 and not node.identity.cluster_id
            require(is_empty, "a cluster was bootstrapped although a listed server has data", other_id, first)
            is_same = sorted(node.settings.bootstrap) == listed
            require(is_same, "a cluster was bootstrapped by servers with different lists", other_id, first)


def require_noticed(cluster: Cluster, second: Membership) -> bool:
    """
    Check that a server that bootstrapped a second cluster alone stops when the original cluster connects to it.

    The connection is made from a server whose membership still names the lone server's old data directory. That server
    must be entitled to speak for its cluster: it is the leader, or a member that hasn't heard from a leader for a long
    time and doesn't know of any server with a longer log. Return whether there is such a server.

    :raises InvariantBroken: the lone server keeps running.
    """
    if len(second.voters) > 1:
        return False
    [lone_id] = second.voters
    cluster.network.heal()
    for server_id, server in sorted(cluster.servers.items()):
        raft = server.node.live_raft() if server.node is not None else None
        if raft is None or server.transport is None or not server.transport.keeps_link_to(lone_id):
            continue
        is_lost = raft.leaderless_ticks > CLAIM_TIMEOUTS * raft.settings.max_election_ticks and not named_servers(raft)
        is_member = raft.membership.incarnation(server_id) == raft.incarnation
        speaks = raft.leader_id == server_id or (is_lost and is_member)
        if speaks and raft.membership.incarnation(lone_id) not in (0, second.incarnation(lone_id)):
            cluster.network.reached(server.transport, lone_id)
            failure = cluster.node(lone_id).failure
            require(isinstance(failure, OutdatedData), "a second cluster of one goes on", lone_id, server_id)
            return True
    return False
