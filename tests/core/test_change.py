"""Membership changes as pure functions: which memberships lead from an old one to a new one."""

from __future__ import annotations

import itertools

import pytest

from tests.support.core_text import change, membership, show_membership
from txraft.core.change import ChangeRefused, abandoned, first_membership, joint, newcomers, settled
from txraft.core.membership import Membership


def way(old: str, asked: str) -> list[str]:
    """The memberships that a change goes through if all new servers catch up."""
    one = first_membership(membership(old), change(asked))
    steps = [show_membership(one) if one else "as it is"]
    while one is not None and one.is_changing:
        one = joint(one) if one.next_voters else settled(one)
        steps.append(show_membership(one))
    return steps


@pytest.mark.parametrize(
    ("old", "asked", "expected"),
    [
        # A new voter catches up first.
        ("1", "+2", ["1->1,2", "1,2<1", "1,2"]),
        ("1", "+2 +3", ["1->1,2,3", "1,2,3<1", "1,2,3"]),
        # Removals need no catching up.
        ("1,2,3", "-3", ["1,2<1,2,3", "1,2"]),
        ("1,2,3,4,5", "-4 -5", ["1,2,3<1,2,3,4,5", "1,2,3"]),
        # Replacing is one change.
        ("1,2,3", "-3 +4", ["1,2,3->1,2,4", "1,2,4<1,2,3", "1,2,4"]),
        ("1,2,3", "-1 -2 -3 +4 +5 +6", ["1,2,3->4,5,6", "4,5,6<1,2,3", "4,5,6"]),
        # A change of learners changes no quorum, so it isn't joint.
        ("1,2,3", "~4", ["1,2,3/4"]),
        ("1,2,3/4", "-4", ["1,2,3"]),
        # A learner is promoted; it stays a learner while it catches up.
        ("1,2,3/4", "+4", ["1,2,3/4->1,2,3,4", "1,2,3,4<1,2,3", "1,2,3,4"]),
        # A demoted voter still votes in the joint configuration.
        ("1,2,3", "~3", ["1,2<1,2,3/3", "1,2/3"]),
        # Promotion and demotion in one joint change.
        ("1,2,3/4", "+4 ~3", ["1,2,3/4->1,2,4/3", "1,2,4<1,2,3/3", "1,2,4/3"]),
        # Nothing changes.
        ("1,2,3", "+3", ["as it is"]),
        ("1,2,3", "-4", ["as it is"]),
        ("1,2,3/4", "~4 +1 -5", ["as it is"]),
    ],
)
def test_every_change_of_voters_is_joint(old, asked, expected):
    """M03, M13, M14, M19."""
    assert way(old, asked) == expected


@pytest.mark.parametrize(
    ("old", "asked", "why"),
    [
        ("1", "-1", "no voter would be left"),
        ("1,2,3", "-1 -2 -3", "no voter would be left"),
        ("1,2,3", "~1 ~2 ~3", "no voter would be left"),
        ("1/2", "-1", "no voter would be left"),
        ("1,2,3", "+4 -4", "4: named more than once"),
        ("1,2,3", "+4 +4 ~5 -5", "4, 5: named more than once"),
        ("1,2,3", "", "no server is named"),
        ("1,2,3", "+", "no server is named"),
        ("1,2<1,2,3", "+4", "another membership change is in progress"),
        ("1,2<1,2,3", "+3", "another membership change is in progress"),
    ],
)
def test_an_impossible_change_is_refused_with_the_reason(old, asked, why):
    """M02, M08."""
    with pytest.raises(ChangeRefused, match=why):
        first_membership(membership(old), change(asked))


def test_repeating_the_change_in_progress_does_nothing():
    """M20: a client that repeats its request waits for the same change."""
    catching_up = first_membership(membership("1,2,3"), change("+4 -3"))
    assert first_membership(catching_up, change("+4 -3")) is None
    assert first_membership(catching_up, change("+4")) is None
    assert first_membership(joint(catching_up), change("-3")) is None
    with pytest.raises(ChangeRefused, match="another membership change"):
        first_membership(catching_up, change("+5"))
    with pytest.raises(ChangeRefused, match="another membership change"):
        first_membership(catching_up, change("-4"))


@pytest.mark.parametrize("old", ["1,2,3", "1,2,3/4"])
def test_an_abandoned_change_restores_the_old_membership(old):
    """M13."""
    one = first_membership(membership(old), change("+4 +5 -3"))
    assert newcomers(one) == ("4", "5")
    assert abandoned(one) == membership(old)


def test_a_server_that_catches_up_gets_the_log_and_has_no_vote():
    one = first_membership(membership("1,2,3"), change("+4 ~5"))
    assert one.members == ("1", "2", "3", "4", "5")
    assert one.halves == (("1", "2", "3"),)
    assert not one.is_voter("4")


def test_quorums_of_successive_memberships_always_share_a_server():
    """M03: all changes of three servers in any role."""
    servers = ["1", "2", "3", "4"]
    checked = 0
    for signs in itertools.product("+~- ", repeat=len(servers)):
        asked = " ".join(sign + server for sign, server in zip(signs, servers, strict=True) if sign != " ")
        for old in ("1", "1,2", "1,2,3", "1,2,3/4", "1,3/2"):
            try:
                one = first_membership(membership(old), change(asked))
            except ChangeRefused:
                continue
            before = membership(old)
            while one is not None:
                assert_quorums_meet(before, one)
                checked += 1
                if not one.is_changing:
                    break
                before, one = one, joint(one) if one.next_voters else settled(one)
    assert checked > 300


def assert_quorums_meet(one: Membership, other: Membership) -> None:
    for quorum in quorums(one):
        for other_quorum in quorums(other):
            assert quorum & other_quorum, (one, other, quorum, other_quorum)


def quorums(one: Membership) -> list[set[str]]:
    """All quorums of a membership."""
    voters = sorted({*one.voters, *one.outgoing})
    subsets = itertools.chain.from_iterable(
        itertools.combinations(voters, count) for count in range(1, len(voters) + 1)
    )
    return [
        set(subset) for subset in subsets if all(len(set(subset) & set(half)) > len(half) // 2 for half in one.halves)
    ]
