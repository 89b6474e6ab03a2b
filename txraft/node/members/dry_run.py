"""Says what a change of the membership would do, without doing it."""

from __future__ import annotations

import attrs

from txraft.core.change import Change, ChangeRefused
from txraft.core.leader import Leader
from txraft.core.membership import Membership
from txraft.core.quorum import majority_size


@attrs.frozen
class Constitution:
    """
    Who votes, and how many servers may fail.

    :ivar quorum: how many voters must work together to commit.
    :ivar failures_survived: how many voters may fail while the others go on.
    """

    voters: tuple[str, ...]
    learners: tuple[str, ...]
    quorum: int
    failures_survived: int


@attrs.frozen
class ChangePlan:
    """
    The result of a dry run.

    :ivar before: the voters, the learners and the quorum now.
    :ivar after: the same after the change. Equal to `before` if nothing would change, or if it is refused.
    :ivar unproven: addresses by server id, of servers that aren't members yet or would get a new address. It is unknown
        whether these addresses are reachable.
    :ivar refusal: why the change would be refused now; empty if it wouldn't.
    :ivar already_so: a sentence for each part of the change that would change nothing.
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
    before = constitution(membership.voters, membership.learners)
    try:
        step = leader.reconfiguration.first_step(change)
    except ChangeRefused as error:
        step = None
        why = str(error)
    after = before if step is None else constitution(step.wanted_voters, step.wanted_learners)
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


def constitution(voters: tuple[str, ...], learners: tuple[str, ...]) -> Constitution:
    """Return the quorum of a cluster with these members, a majority of the voters, and how many of them may fail."""
    quorum = majority_size(len(voters))
    return Constitution(voters, learners, quorum, len(voters) - quorum)
