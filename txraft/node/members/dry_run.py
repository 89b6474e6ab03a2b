"""Computes what a membership change would do, without making it."""

from __future__ import annotations

from collections.abc import Iterable

import attrs

from txraft.core.change import Change, ChangeRefused
from txraft.core.leader import Leader
from txraft.core.membership import Membership
from txraft.core.quorum import majority_size


@attrs.frozen
class Constitution:
    """
    A cluster's voters and learners, with the resulting quorum and fault tolerance.

    :ivar quorum: how many voters are needed to commit an entry.
    :ivar failures_survived: how many more voters may fail without stopping the cluster, besides those that are down.
        It is also 0 if no quorum is left.
    """

    voters: tuple[str, ...]
    learners: tuple[str, ...]
    quorum: int
    failures_survived: int


@attrs.frozen
class ChangePlan:
    """
    The result of a membership change's dry run.

    :ivar before: the current voters, learners and quorum.
    :ivar after: the same after the change. Equal to `before` if nothing would change, or if the change is refused.
    :ivar unproven: the addresses of new and moved servers, by server id. It is unknown whether these addresses are
        reachable.
    :ivar refusal: why the change would be refused now; empty if it wouldn't.
    :ivar already_so: a sentence for each part of the change that would have no effect.
    """

    before: Constitution
    after: Constitution
    unproven: dict[str, str]
    refusal: str
    already_so: list[str]


def plan_change(leader: Leader, change: Change) -> ChangePlan:
    """Dry run: return what `leader` would do with `change` now. Nothing is changed."""
    membership = leader.raft.membership
    why = ""
    before = constitution(membership.voters, membership.learners, leader.silent_voters)
    try:
        step = leader.reconfiguration.first_step(change)
    except ChangeRefused as error:
        step = None
        why = str(error)
    after = before if step is None else constitution(step.wanted_voters, step.wanted_learners, leader.silent_voters)
    wanted = {server_id: server_id for server_id in (*change.voters, *change.learners)} | dict(change.addresses)
    unproven = {
        server_id: address
        for server_id, address in sorted(wanted.items())
        if server_id not in membership.members
        or change.addresses.get(server_id) not in (None, membership.address(server_id))
    }
    return ChangePlan(before, after, unproven, why, already_so(membership, change))


def already_so(membership: Membership, change: Change) -> list[str]:
    """Return a sentence for each part of `change` that would change nothing."""
    voters = {*membership.wanted_voters}
    learners = {*membership.wanted_learners}
    return [
        *(f"{server_id} is already a voter." for server_id in change.voters if server_id in voters),
        *(f"{server_id} is already a learner." for server_id in change.learners if server_id in learners),
        *(
            f"{server_id} is not a member of this cluster."
            for server_id in change.removed
            if server_id not in voters | learners
        ),
        *(
            f"{server_id} already has the address {address}."
            for server_id, address in change.addresses.items()
            if server_id in membership.members and membership.address(server_id) == address
        ),
    ]


def constitution(voters: tuple[str, ...], learners: tuple[str, ...], failed: Iterable[str]) -> Constitution:
    """Return the `Constitution` for these members, if the servers in `failed` don't work."""
    quorum = majority_size(len(voters))
    return Constitution(voters, learners, quorum, max(len({*voters} - {*failed}) - quorum, 0))
