"""
Finds the addresses that adding a server depends on, but that the current membership doesn't have.

A moved server keeps its old address as its id. The membership forgets the new address when that server is removed, and
never learns it if the operator doesn't run `raftctl move`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable

from twisted.internet.defer import Deferred

from txraft.core.raft import Raft
from txraft.net.probing import REACHABLE

Probe = Callable[[str, str], Deferred[str]]
"""Takes a server id and an address, and fires with "reachable" if that server answers there, or with the reason."""


async def former_addresses(raft: Raft, server_ids: Iterable[str], probe: Probe) -> dict[str, str]:
    """
    Return the addresses, by server id, of the former members that still answer where they had moved to.

    A server that answers at its id takes precedence. Only the memberships in the log are known, so compaction
    eventually drops a former address.
    """
    former = {server_id: address for each in raft.memberships.since(0) for server_id, address in each.addresses}
    absent = sorted(former.keys() & {*server_ids} - {*raft.membership.members})
    return {
        each: former[each]
        for each in absent
        if await probe(each, former[each]) == REACHABLE and await probe(each, each) != REACHABLE
    }


async def own_move(raft: Raft, moved_to: str, probe: Probe) -> dict[str, str]:
    """
    Return `{server id: moved_to}` if this server is the only member, and has moved without `raftctl move`; else {}.

    Such a cluster works until it grows, because new servers send their responses to the old address. A server that
    still answers at its id, as through a forwarded port, hasn't moved.
    """
    own_id, membership = raft.server_id, raft.membership
    if not moved_to or membership.members != (own_id,) or membership.address(own_id) != own_id:
        return {}
    return {} if await probe(own_id, own_id) == REACHABLE else {own_id: moved_to}
