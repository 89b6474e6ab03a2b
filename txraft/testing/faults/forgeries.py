"""Messages and snapshot offers that no correct server sends. The receiver must reject them without changing state."""

from __future__ import annotations

import random
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace

from txraft.core.follower import Follower
from txraft.core.log import EntryKind, EntryRun, LogSlice
from txraft.core.messages import (
    AppendEntries,
    AppendEntriesResponse,
    Message,
    PreVoteResponse,
    RequestVote,
    RequestVoteResponse,
    TimeoutNow,
)
from txraft.core.raft import Raft
from txraft.core.snapshot import SnapshotMeta
from txraft.errors import ProtocolError
from txraft.seams import Snapshot
from txraft.testing.checks.invariants import require
from txraft.testing.world.cluster import Cluster

STRANGER = "stranger"


def forge(cluster: Cluster, server_id: str, rng: random.Random) -> bool:
    """
    Send a random forged message to a running server, as anyone who can reach its port could.

    Return False if the server isn't in a suitable state for that.

    :raises InvariantBroken: the server accepted the forgery, or changed state because of it.
    """
    server = cluster.servers[server_id]
    raft = server.node.raft if server.node is not None and server.node.failure is None else None
    transport = server.transport
    if raft is None or transport is None or cluster.is_paused(server_id):
        return False
    leader_id = raft.leader_id
    if leader_id is None:
        # A server without a leader would believe anybody who claims to be the leader.
        return False
    heartbeat, timeout = _append(raft, LogSlice(raft.log.last_index + 1, [])), TimeoutNow(raft.term)
    forgeries: list[tuple[object, Callable[[], object]]] = [
        (heartbeat, lambda: transport.receive(STRANGER, heartbeat)),
    ]
    if raft.hears_leader() and raft.memberships.at(raft.commit_index).members:
        later = rng.choice(_of_later_terms(raft, rng.choice((1, 2, 1 << 20))))
        # The unknown sender might be a former member.
        forgeries += [(later, lambda: transport.receive(STRANGER, later))] * 2
    if isinstance(raft.role, Follower):
        entries, offer = rng.choice(_entries(raft)), rng.choice(_offers(raft))
        forgeries += [
            (timeout, lambda: transport.receive(STRANGER, timeout)),
            (entries, lambda: transport.receive(leader_id, entries)),
            (offer, lambda: transport.accept(leader_id, offer)),
        ]
    _require_ignored(raft, *rng.choice(forgeries))
    return True


def _require_ignored(raft: Raft, forgery: object, deliver: Callable[[], object]) -> None:
    def facts() -> tuple[object, ...]:
        return raft.term, raft.role, raft.leader_id, raft.log.last_index, raft.commit_index, raft.membership

    before = facts()
    with suppress(ProtocolError):
        accepted = deliver()
        require(accepted is None, "a server accepted a forged offer", raft.server_id, forgery)
    require(facts() == before, "a server believed a forgery", raft.server_id, forgery, before, facts())


def _append(raft: Raft, entries: LogSlice) -> AppendEntries:
    return AppendEntries(raft.term, raft.log.last_index, raft.log.last_term, 0, 0, entries)


def _of_later_terms(raft: Raft, more: int) -> list[Message]:
    """Return messages of various kinds whose term is `more` above the server's, in order to depose the leader."""
    term, index, last_term = raft.term + more, raft.log.last_index, raft.log.last_term
    return [
        AppendEntries(term, index, last_term, 0, 0, LogSlice(index + 1)),
        AppendEntriesResponse(term, 0, 0),
        RequestVote(term, index, term, told_by_leader=True),
        RequestVoteResponse(term, granted=False),
        PreVoteResponse(term, 0, granted=False),
        TimeoutNow(term),
    ]


def _entries(raft: Raft) -> list[AppendEntries]:
    """
    Return invalid AppendEntries: one with an entry from a later term than the leader's, others with bad memberships.
    """
    first_index, time_ms = raft.log.last_index + 1, raft.log.last_time_ms
    memberships = (b"not a membership", raft.membership.encode() + b" ")
    runs = [
        EntryRun(first_index, raft.term + 1, EntryKind.COMMAND, time_ms, [b""]),
        *(EntryRun(first_index, raft.term, EntryKind.CONFIGURATION, time_ms, [data]) for data in memberships),
    ]
    return [_append(raft, LogSlice(first_index, [run])) for run in runs]


def _offers(raft: Raft) -> list[Snapshot]:
    """Return snapshot offers with impossible metadata."""
    index, term, membership = raft.log.last_index + 1, raft.term, raft.membership
    meta = SnapshotMeta(membership.cluster_id, index, term, 0, membership.encode(), index)
    impossible = (
        replace(meta, last_index=0),
        replace(meta, last_term=term + 1),
        replace(meta, membership_index=index + 1),
        replace(meta, membership=b"not a membership"),
    )
    return [Snapshot(meta, 1, b"") for meta in impossible]
