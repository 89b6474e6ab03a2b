"""The invariants find memberships that must not follow each other in a log."""

from __future__ import annotations

import dataclasses

import pytest

from tests.support.core_text import append_entries, make_log, make_server, membership
from txraft.core.errors import InvariantBroken
from txraft.core.log import EntryKind
from txraft.core.membership import Membership
from txraft.testing.checks.invariants import (
    ClusterInvariants,
    leader_violation,
    membership_violation,
    no_configurations,
)


@pytest.mark.parametrize(
    ("before", "after", "rule"),
    [
        # Joint, then the new voters alone.
        ("1,2,3<1,4,5", "1,2,3", None),
        ("1,2,3<1,4,5", "1,2,3<1,4,5", "changes nothing"),
        ("1,2,3<1,2,4", "1,2,3/4", "during another one"),
        ("1,2<1,2,3", "1,2->1,2,4", "during another one"),
        ("1,2<1,2,3", "1,2,4<1,2", "during another one"),
        # The new voters have caught up, or the change was abandoned.
        ("1,2,3->1,2,4", "1,2,4<1,2,3", None),
        ("1,2,3->1,2,4", "1,2,3", None),
        ("1,2,3->1,2,4", "1,2,3->1,2,5", "during another one"),
        ("1,2,3->1,2,4", "1,2,5<1,2,3", "during another one"),
        ("1,2,3", "1,2,3/4", None),
        ("1,2,3", "1,4,5", "without a common server"),
    ],
)
def test_a_change_during_another_one_breaks_a_rule(before, after, rule):
    """M02, M03, M20."""
    assert (rule or "") in (membership_violation(membership(before), membership(after)) or "")
    assert (rule is None) is (membership_violation(membership(before), membership(after)) is None)


@pytest.mark.parametrize(
    ("log", "commit_index", "rule"),
    [
        # In term 2 nothing is committed yet.
        ("1:{1,2,3} 1:a 2:- 2:{1,2<1,2,3}", 2, "before the leader has committed an entry"),
        ("1:{1,2,3} 1:a 2:- 2:{1,2<1,2,3}", 3, None),
        # Adding a learner takes one entry, and the next change must wait for it.
        ("1:{1,2,3} 2:- 2:{1,2,3/4} 2:{1,2<1,2,3/4}", 2, "before the last one is committed"),
        ("1:{1,2,3} 2:- 2:{1,2,3/4} 2:{1,2<1,2,3/4}", 3, None),
    ],
)
def test_a_change_before_the_last_one_is_committed_breaks_a_rule(log, commit_index, rule):
    """M01, M02."""
    entries, found = make_log(log), no_configurations()
    for index in range(1, entries.last_index + 1):
        if entries.kind(index) is EntryKind.CONFIGURATION:
            found.append((index, Membership.decode(entries.command(index))))
    broken = leader_violation(entries, commit_index, 2, found)
    assert (rule or "") in (broken or "")
    assert (rule is None) is (broken is None)


def test_data_directory_ids_may_be_recorded_at_any_time():
    before = membership("1,2,3")
    after = dataclasses.replace(before, incarnations=(("1", 7),))
    assert membership_violation(before, after) is None
    assert leader_violation(make_log("1:{1,2,3} 2:-"), 0, 2, [(1, before), (2, after)]) is None


def test_the_invariants_find_a_server_that_uses_an_old_membership():
    """M04, M05."""
    follower = make_server(term=1, voters="1,2,3")
    follower.step("2", append_entries(1, "1@1", "1:{1,2}"))
    follower.memberships.truncate(1)
    with pytest.raises(InvariantBroken, match="uses another membership"):
        ClusterInvariants().check({"1": follower})
