"""Decides which peers this server stays connected to."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace

from txraft.core.candidate import named_servers
from txraft.core.leader import Leader
from txraft.core.membership import Contact
from txraft.core.raft import Raft
from txraft.seams import ITransport

CLAIM_TIMEOUTS = 3
"""
After this many election timeouts without a leader, non-leaders also claim the members listed in their log.

To *claim* a peer is to state in the handshake which data directory it should have. See `Contact.is_claimed`.
"""


class Links:
    """Tells the transport which peers the core needs, and tells the core which data directories these peers have."""

    def __init__(self, raft: Raft, transport: ITransport, listed: Sequence[str], met: Callable[[Raft], None]) -> None:
        self._raft = raft
        self._transport = transport
        self._listed = listed
        self._met = met
        self._peers: tuple[Contact, ...] | None = None

    def contacts(self) -> tuple[Contact, ...]:
        """Return the servers to stay connected to. Until the log names members, these include the bootstrap list."""
        claimed = self._raft.membership.members if _trusts_membership(self._raft) else ()
        found = tuple(replace(each, is_claimed=each.server_id in claimed) for each in contacts(self._raft))
        if self._raft.membership.members:
            return found
        return (*found, *(Contact(other) for other in self._listed if other not in {one.server_id for one in found}))

    def update(self) -> None:
        """Tell the transport which servers to stay connected to. Call this whenever `contacts_key` has changed."""
        # A program's own transport may not have this method, which isn't part of `ITransport`.
        if set_leader := getattr(self._transport, "set_leader", None):
            set_leader(self._raft.leader_id)
        if (peers := self.contacts()) != self._peers:
            self._peers = peers
            self._transport.set_peers(peers)
            self.introduce(self._raft)

    def introduce(self, raft: Raft) -> None:
        """Tell the core the id of each peer's data directory, as known from the handshakes."""
        peers = self._transport.identities()
        raft.introduce({server_id: peer.incarnation for server_id, peer in peers.items()})
        self._met(raft)


def _trusts_membership(raft: Raft) -> bool:
    """
    Return whether this server may assume that its membership is the newest one in the cluster.

    A server that has just started or is catching up may list members that were removed long ago. So normally only the
    leader trusts its membership. The other servers do so only after a while without a leader.
    """
    if raft.leaderless_ticks < CLAIM_TIMEOUTS * raft.settings.max_election_ticks:
        return raft.role.leader_id == raft.server_id
    return raft.membership.incarnation(raft.server_id) == raft.incarnation and not named_servers(raft)


def contacts_key(raft: Raft) -> tuple[object, ...]:
    """
    Return the inputs of `Links.contacts`. Each flush compares them, which is cheaper than recomputing the contacts.
    """
    index = raft.memberships.current_index
    role = raft.role
    progress_count = len(role.progress) if isinstance(role, Leader) else 0
    named = named_servers(raft) if role.leader_id is None else ()
    is_committed = raft.commit_index >= index
    is_leaderless = raft.leaderless_ticks >= CLAIM_TIMEOUTS * raft.settings.max_election_ticks
    # Otherwise, `_trusts_membership` depends only on who leads.
    knows = _trusts_membership(raft) if is_leaderless else None
    # Include the membership itself, because a restarted leader may replace the entry at `index` with a different one.
    return index, raft.memberships.current, is_committed, role.leader_id, role.name, progress_count, named, knows


def contacts(raft: Raft) -> tuple[Contact, ...]:
    """
    Return the servers that this server stays connected to, sorted by server id.

    These are the members, including this server if it is one, and also:

    - the previous members, until the current membership is committed;
    - the leader, which may have removed itself, or may have been added by an entry that hasn't arrived yet;
    - while this server is looking for the leader, the servers that its peers have pointed to;
    - on a leader, removed servers that haven't learned of their removal yet.
    """
    now = raft.membership
    before = raft.memberships.at(raft.memberships.current_index - 1)
    server_ids = {*now.members, raft.leader_id or raft.server_id, *named_servers(raft)}
    if raft.commit_index < raft.memberships.current_index:
        server_ids |= {*before.members}
    is_leading = isinstance(raft.role, Leader)
    removal_notices = {}
    if isinstance(raft.role, Leader):
        server_ids |= raft.role.progress.keys()
        removal_notices = raft.role.reconfiguration.removal_notices
    if raft.server_id not in now.members:
        server_ids.discard(raft.server_id)
    known = {server_id: now if server_id in now.members else before for server_id in server_ids}
    return tuple(
        Contact(
            server_id,
            known[server_id].address(server_id),
            # Use the data directory that the server had when it was removed. It may have a different one now, from a
            # failed attempt to add it again.
            removal_notices[server_id].incarnation
            if server_id in removal_notices
            else known[server_id].incarnation(server_id),
            is_leaving=is_leading and server_id not in now.members,
        )
        for server_id in sorted(known)
    )
