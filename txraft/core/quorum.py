"""
Majorities. In a joint configuration the old and the new voters must each have one.

Pure functions without state. Sources: Raft paper §5.2, §5.3 and §6; thesis §4.3.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping
from enum import Enum

from txraft.core.membership import Membership


class VoteResult(Enum):
    """Whether an election is decided."""

    PENDING = "pending"
    WON = "won"
    LOST = "lost"


def committed_index(membership: Membership, reached: Callable[[str], int]) -> int:
    """
    Return the highest log index, or ReadIndex round, that a quorum has reached; 0 without voters.

    `reached` returns a voter's number by its server id: its match index, or the last round that it has confirmed.
    """
    index = _majority_reached(membership.voters, reached) if membership.voters else 0
    return min(index, _majority_reached(membership.outgoing, reached)) if membership.outgoing else index


def _majority_reached(voters: tuple[str, ...], reached: Callable[[str], int]) -> int:
    return sorted(map(reached, voters), reverse=True)[len(voters) // 2]


def vote_result(membership: Membership, votes: Mapping[str, bool]) -> VoteResult:
    """
    Return whether `votes` (server id to granted) decide an election. Only voters count.

    WON: a quorum has granted. LOST: a quorum can't be reached any more, or there are no voters. PENDING: more answers
    are needed.
    """
    results = [_half_result(half, votes) for half in membership.halves]
    if VoteResult.LOST in results:
        return VoteResult.LOST
    return VoteResult.PENDING if VoteResult.PENDING in results else VoteResult.WON


def is_quorum(membership: Membership, server_ids: Iterable[str]) -> bool:
    """Return whether these servers are a quorum. Only voters count."""
    named = {*server_ids}
    return all(is_majority(half, named) for half in membership.halves)


def is_majority(voters: Collection[str], server_ids: Iterable[str]) -> bool:
    """Return whether these servers are a majority of one set of voters. For a whole membership, use `is_quorum`."""
    return len({*server_ids}.intersection(voters)) >= majority_size(len(voters))


def majority_size(voter_count: int) -> int:
    """Return how many of so many voters are a majority."""
    return voter_count // 2 + 1


def _half_result(voters: tuple[str, ...], votes: Mapping[str, bool]) -> VoteResult:
    needed = majority_size(len(voters))
    granted = sum(votes.get(voter, False) for voter in voters)
    refused = sum(not votes.get(voter, True) for voter in voters)
    if granted >= needed:
        return VoteResult.WON
    return VoteResult.LOST if len(voters) - refused < needed else VoteResult.PENDING
