"""Identities: data directory ids and cluster epochs in the log, and what a server may do with them."""

from __future__ import annotations

import dataclasses
import random

import pytest

from tests.support.core_text import SETTINGS, make_log, membership, tick
from txraft.core import cluster_id as ids
from txraft.core.change import Change, ChangeRefused, abandoned, first_membership, identified, joint, settled
from txraft.core.errors import InvariantBroken
from txraft.core.log import EntryKind
from txraft.core.membership import Membership
from txraft.core.messages import (
    HardState,
    PreVote,
    PreVoteResponse,
    Refusal,
    RefusalReason,
    RequestVote,
    RequestVoteResponse,
    TimeoutNow,
)
from txraft.core.raft import Raft
from txraft.testing.checks.invariants import check_sent

KNOWN = {"1": 11, "2": 22, "3": 33, "4": 44}


# -- cluster ids


@pytest.mark.parametrize(
    ("one", "other", "expected"),
    [
        ("", "", True),
        ("", "blue", True),
        ("blue", "blue", True),
        ("blue", "red", False),
        ("blue", "blue.0.0000000a", True),
        ("red", "blue.0.0000000a", False),
        ("blue.0.0000000a", "blue.0.0000000a", True),
        ("blue.0.0000000a", "blue.0.0000000b", False),
        ("blue.0.0000000a", "blue.1.0000000a", False),
        ("a.b", "a.b.0.0000000a", True),
        ("a.0", "a.0.0.0000000a", True),
        # An invalid epoch is part of the name.
        ("blue.0.xyz", "blue", False),
    ],
)
def test_cluster_ids_with_one_name_match_unless_their_epochs_differ(one, other, expected):
    """M16."""
    assert ids.may_be_one(one, other) is ids.may_be_one(other, one) is expected


def test_each_recovery_increases_the_number_in_the_epoch():
    first = ids.first_epoch("blue", 2**70 + 5)
    second = ids.next_epoch(first, 7)
    assert (first, second, ids.next_epoch(second, 8)) == ("blue.0.00000005", "blue.1.00000007", "blue.2.00000008")
    assert [ids.recoveries(one) for one in ("blue", first, second)] == [0, 0, 1]
    assert {ids.name_of(one) for one in ("blue", first, second)} == {"blue"}
    assert ids.next_epoch("blue", 7) == second


# -- addresses and data directory ids


def pins(one: Membership) -> str:
    return " ".join(f"{server_id}={number}" for server_id, number in one.incarnations)


def test_addresses_and_data_directory_ids_survive_encoding():
    one = Membership("c", ("1", "2"), incarnations=(("1", 2**64 - 1), ("2", 5)), addresses=(("2", "host:1"),))
    assert Membership.decode(one.encode()) == one
    assert (one.incarnation("1"), one.incarnation("3"), one.address("2"), one.address("1")) == (
        2**64 - 1,
        0,
        "host:1",
        "1",
    )


@pytest.mark.parametrize(
    ("fact", "wrong"),
    [
        (b'"2":5', b'"2":0'),
        (b'"2":5', b'"2":-5'),
        (b'"2":5', b'"2":true'),
        (b'"2":5', b'"2":"5"'),
        (b'"2":5', b'"2":5.0'),
        (b'"2":5', b'"2":[5]'),
        (b'"host:1"', b'""'),
        (b'"host:1"', b"1"),
        (b'"incarnations":{"2":5},', b""),
    ],
)
def test_invalid_addresses_and_data_directory_ids_are_refused(fact, wrong):
    one = Membership("c", ("1", "2"), incarnations=(("2", 5),), addresses=(("2", "host:1"),))
    assert fact in one.encode()
    with pytest.raises(ValueError, match="not a membership"):
        Membership.decode(one.encode().replace(fact, wrong))


@pytest.mark.parametrize(
    ("old", "pinned", "expected"),
    [
        ("1,2", {}, "1=11 2=22"),
        ("1,2/3", {}, "1=11 2=22 3=33"),
        ("1<2", {}, "1=11 2=22"),
        # A recorded id stays, also if another directory answers now.
        ("1,2", {"2": 99}, "1=11 2=99"),
        # The id of a removed server is dropped. If it is added again, it is a new server.
        ("1", {"2": 99}, "1=11"),
        ("1,9", {}, "1=11"),
    ],
)
def test_known_data_directory_ids_of_members_are_recorded(old, pinned, expected):
    """M10, M11."""
    one = dataclasses.replace(membership(old), incarnations=tuple(pinned.items()))
    assert pins(identified(one, KNOWN)) == expected


def test_a_data_directory_id_is_recorded_with_the_vote_and_dropped_with_the_removal():
    catching_up = identified(first_membership(identified(membership("1,2"), KNOWN), Change(("4",), (), ("2",))), KNOWN)
    assert pins(catching_up) == "1=11 2=22"
    assert pins(identified(abandoned(catching_up), KNOWN)) == "1=11 2=22"
    both = identified(joint(catching_up), KNOWN)
    assert pins(both) == "1=11 2=22 4=44"
    assert pins(identified(settled(both), KNOWN)) == "1=11 4=44"


# -- addresses


def moved(old: str, known: dict[str, str], change: Change) -> dict[str, str] | None:
    one = first_membership(dataclasses.replace(membership(old), addresses=tuple(sorted(known.items()))), change)
    if one is None:
        return None
    while one.is_changing:
        one = identified(joint(one) if one.next_voters else settled(one), {})
    return dict(one.addresses)


@pytest.mark.parametrize(
    ("old", "known", "change", "expected"),
    [
        ("1,2", {}, Change(addresses={"2": "host:2"}), {"2": "host:2"}),
        ("1,2", {"2": "host:2"}, Change(addresses={"2": "host:3"}), {"2": "host:3"}),
        ("1,2", {"2": "host:2"}, Change(addresses={"2": "host:2"}), None),
        ("1,2", {"2": "host:2"}, Change(addresses={"2": "2"}), {}),
        ("1,2", {"2": "host:2"}, Change(voters=("3",)), {"2": "host:2"}),
        ("1,2", {"2": "host:2"}, Change(removed=("2",)), {}),
        ("1,2", {}, Change(voters=("3",), addresses={"3": "host:3"}), {"3": "host:3"}),
        ("1,2", {}, Change(learners=("3",), addresses={"3": "host:3"}), {"3": "host:3"}),
    ],
)
def test_changing_an_address_changes_nothing_else(old, known, change, expected):
    """M19."""
    assert moved(old, known, change) == expected


def test_a_moved_learner_stays_a_learner():
    """M19."""
    one = first_membership(membership("1,2/3"), Change(addresses={"3": "host:3"}))
    assert one.roles == membership("1,2/3").roles


@pytest.mark.parametrize(
    ("change", "why"),
    [
        (Change(addresses={"9": "host:9"}), "9: not a member"),
        (Change(removed=("2",), addresses={"2": "host:2"}), "2: not a member"),
        (Change(addresses={"2": ""}), "2: its new address is empty"),
        (Change(addresses={"2": "1"}), "2: 1 is already another member's address"),
        (Change(addresses={"2": "h:1", "1": "h:1"}), "is already another member's address"),
        (
            Change(voters=("3",), addresses={"2": "host:2"}),
            "2: one request can't change both an address and the members",
        ),
    ],
)
def test_an_ambiguous_address_is_refused_with_the_reason(change, why):
    with pytest.raises(ChangeRefused, match=why):
        first_membership(membership("1,2"), change)


def test_a_new_server_cannot_have_a_members_address():
    """M19: a new server's default address is its id, and a member may have moved there."""
    moved = dataclasses.replace(membership("1,2"), addresses=(("2", "3"),))
    with pytest.raises(ChangeRefused, match="3: 3 is already another member's address"):
        first_membership(moved, Change(voters=("3",)))
    assert first_membership(moved, Change(voters=("3",), addresses={"3": "host:3"})) is not None
    assert first_membership(moved, Change(voters=("2",))) is None


# -- voting and campaigning


def server_with(pinned: int, own: int) -> Raft:
    raft = Raft("1", SETTINGS, random.Random(1), HardState(1, None), make_log(""))
    one = dataclasses.replace(membership("1,2,3"), incarnations=(("1", pinned),) if pinned else ())
    raft.append(EntryKind.CONFIGURATION, [one.encode()], term=1, time_ms=0)
    raft.incarnation = own
    return raft


@pytest.mark.parametrize(
    ("pinned", "own", "asked", "may_campaign", "may_vote"),
    [
        (0, 0, 0, True, True),  # a core on its own, without identities
        (7, 7, 7, True, True),
        (7, 7, 0, True, True),  # a candidate of an earlier release names no directory
        (7, 7, 8, True, False),
        # Old memberships without ids may mean another server with this id. Only the candidate can tell.
        (0, 7, 0, False, False),
        (0, 7, 7, False, True),
        (8, 7, 0, False, False),
        (8, 7, 8, False, False),
    ],
)
def test_a_server_with_another_data_directory_neither_campaigns_nor_votes(pinned, own, asked, may_campaign, may_vote):
    """M11, M14."""
    raft = server_with(pinned, own)
    tick(raft, 2 * SETTINGS.max_election_ticks)
    assert (raft.role.name != "follower") is may_campaign
    raft = server_with(pinned, own)
    raft.step("2", PreVote(9, 1, 99, 9, asked))
    raft.step("2", RequestVote(9, 99, 9, voter_incarnation=asked))
    answers = []
    for _ in range(3):
        ready = raft.ready()
        answers += [message for _, message in ready.messages if isinstance(message, PreVoteResponse)]
        answers += [message for _, message in ready.messages if isinstance(message, RequestVoteResponse)]
        if ready.persist:
            raft.persisted()
    assert [answer.granted for answer in answers] == [may_vote, may_vote]
    told = None if may_vote else Refusal(RefusalReason.NO_VOTE)
    assert [answer.refusal for answer in answers] == [told, told]


def test_a_server_with_another_data_directory_ignores_timeout_now():
    raft = server_with(pinned=8, own=7)
    raft.become_follower(1, "2")
    raft.step("2", TimeoutNow(1))
    assert raft.role.name == "follower"


@pytest.mark.parametrize(("asked", "granted"), [(7, True), (8, False), (0, False)])
def test_an_empty_server_votes_only_if_it_is_asked_by_its_data_directory(asked, granted):
    """M21."""
    raft = Raft("1", SETTINGS, random.Random(1), HardState(), make_log(""), incarnation=7)
    raft.step("2", RequestVote(2, 1, 1, voter_incarnation=asked))
    assert raft.voted_for == ("2" if granted else None)


@pytest.mark.parametrize("has_lost_log", [False, True])
def test_a_vote_is_repeated_after_a_restart_unless_the_whole_log_may_be_lost(has_lost_log):
    """E19, M21: the candidate has missed the first answer. The vote stays on disk in both cases."""
    raft = Raft("1", SETTINGS, random.Random(1), HardState(2, "2"), make_log(""), incarnation=7)
    raft.may_have_lost_log = has_lost_log
    raft.step("2", RequestVote(2, 1, 1, voter_incarnation=7))
    [(_, answer)] = raft.ready().messages
    assert (answer.granted, raft.voted_for) == (not has_lost_log, "2")
    check_sent(raft, "2", answer)
    if not has_lost_log:
        with pytest.raises(InvariantBroken, match="a granted vote is refused later"):
            check_sent(raft, "2", RequestVoteResponse(2, False, Refusal(RefusalReason.NO_VOTE)))
