"""When silence counts as a failure: with distance, with bytes of a long message, and after a crash."""

from __future__ import annotations

import pytest

from tests.support.core_text import (
    SETTINGS,
    answer,
    append_entries,
    flush,
    make_leader,
    make_server,
    propose,
    sent,
    tick,
)
from txraft.core.messages import AppendEntriesResponse, PreVote, PreVoteResponse, Refusal, RefusalReason

TIMEOUT = SETTINGS.max_election_ticks


def following(server_id="2", voters="1,2,3", unapplied=0, silent=()):
    follower = make_server(server_id, term=2, voters=voters)
    message = append_entries(2, "1@1", "2:- 2:a", leader_commit=3)
    message.unapplied, message.silent_voters = unapplied, silent
    follower.step("1", message)
    flush(follower)
    return follower


def leading():
    leader = make_leader()
    answer(leader, "2", 2)
    propose(leader, [b"a"])
    flush(leader)
    return leader


def ticks_in_role(server, each_tick=lambda: None, most=1000):
    role = server.role.name
    for count in range(most):
        if server.role.name != role:
            return count
        each_tick()
        tick(server)
    return most


@pytest.mark.parametrize(
    ("distant", "round_trip_ms", "factor"), [("1", 5, 1), ("1", 100, 9), ("1", 300, 15), ("3", 300, 1)]
)
def test_only_the_distance_to_the_leader_stretches_a_followers_timeout(distant, round_trip_ms, factor):
    follower = following()
    follower.liveness.measured(distant, 1000 * round_trip_ms)
    assert ticks_in_role(follower) == factor * ticks_in_role(following())


def test_a_leader_waits_longer_for_a_distant_quorum():
    leader = leading()
    leader.liveness.measured("2", 100_000)
    assert 9 * TIMEOUT <= ticks_in_role(leader) <= 10 * TIMEOUT


def test_bytes_of_the_leader_postpone_a_campaign_by_one_timeout():
    follower = following()
    assert ticks_in_role(follower, lambda: follower.arriving("1")) == 1000
    assert {*sent(follower)} == {"1< AppendEntriesResponse term=2 match_index=3 is_receiving"}
    assert ticks_in_role(follower, lambda: follower.arriving("3")) <= TIMEOUT


@pytest.mark.parametrize("direction", ["to", "from"])
def test_a_long_message_to_or_from_a_follower_keeps_its_leader_but_confirms_nothing(direction):
    leader = leading()
    leader.request_read(7)
    flush(leader)
    receiving = AppendEntriesResponse(2, 0, 2, is_receiving=True)
    assert (
        ticks_in_role(leader, lambda: leader.step("2", receiving) if direction == "to" else leader.arriving("2"))
        == 1000
    )
    assert (leader.ready().reads, leader.commit_index, leader.leader().progress["2"].silence.ticks) == ([], 2, 1000)
    assert ticks_in_role(leader) <= 2 * TIMEOUT


def test_a_follower_whose_disk_hangs_does_not_blame_the_link():
    follower = following()
    follower.step("1", append_entries(2, "3@2", "2:b"))
    flush(follower, persist=False)
    ticks_in_role(follower, lambda: follower.arriving("1"), SETTINGS.stalled_disk_ticks)
    flush(follower, persist=False)
    ticks_in_role(follower, lambda: follower.arriving("1"), TIMEOUT)
    assert sent(follower, persist=False) == []


@pytest.mark.parametrize(("unapplied", "excused"), [(0, 0), (1, 200)])
def test_silence_is_excused_only_while_the_leader_has_yet_to_apply_the_slow_entry(unapplied, excused):
    follower = following(unapplied=unapplied)
    follower.was_busy(100)
    assert excused <= ticks_in_role(follower) <= excused + TIMEOUT


@pytest.mark.parametrize(("term", "is_excused"), [(3, False), (2, True)], ids=["new", "from before its election"])
def test_a_pre_vote_of_the_leader_ends_its_excuses(term, is_excused):
    follower = following(unapplied=1)
    follower.was_busy(100)
    follower.step("1", PreVote(term, 1, 3, 2))
    assert (ticks_in_role(follower, lambda: follower.arriving("1")) > TIMEOUT) == is_excused


def test_followers_of_a_crashed_leader_campaign_one_after_the_other():
    first, *others = followers = [following(each, "1,2,3,4,5", silent=("2",)) for each in "345"]
    for follower in followers:
        follower.port_closed("1")
    assert (first.role.name, [*map(ticks_in_role, others)]) == ("pre-candidate", [3, 6])


def test_the_closed_port_of_another_follower_changes_nothing():
    follower = following()
    follower.port_closed("3")
    assert (follower.hears_leader(), sent(follower)) == (True, [])


@pytest.mark.parametrize("message", [PreVote(3, 1, 3, 2), append_entries(2, "3@2")], ids=["candidate", "leader"])
def test_a_follower_lets_its_turn_pass_for_a_candidate_or_a_living_leader(message):
    follower = following("3")
    follower.port_closed("1")
    follower.step("2" if isinstance(message, PreVote) else "1", message)
    assert ticks_in_role(follower) >= SETTINGS.min_election_ticks


def test_voters_that_have_yet_to_notice_the_crash_are_asked_again_at_the_next_tick():
    server = following(voters="1,2,3,4,5")
    server.port_closed("1")
    flush(server)
    for voter in "345":
        server.step(voter, PreVoteResponse(2, server.pre_vote_round, False, Refusal(RefusalReason.LEADER, "1")))
    tick(server)
    assert [(receiver, type(message)) for receiver, message in flush(server)] == [(each, PreVote) for each in "345"]
    assert server.term == 2


@pytest.mark.parametrize(("round_trip_us", "rounds"), [(300, 1), (60_000, 2)])
def test_rounds_of_reads_overlap_at_a_distance_and_each_needs_its_own_answer(round_trip_us, rounds):
    leader = leading()
    for voter in "23":
        leader.liveness.measured(voter, round_trip_us)
    tick(leader, TIMEOUT)
    for read_id in (1, 2):
        leader.set_time(0, read_id)
        leader.request_read(read_id)
        flush(leader)
        answer(leader, "2", 3)
    assert leader.leader().reads.round == rounds
    answer(leader, "2", 3, round=1)
    assert leader.ready().reads == [(1, 2)]
    answer(leader, "2", 3, round=2)
    assert leader.ready().reads == [(2, 3)]


def test_a_backlog_of_slow_commands_does_not_add_up_to_a_longer_excuse():
    follower = following(unapplied=1)
    for _ in range(3):
        follower.was_busy(100)
    assert ticks_in_role(follower) <= TIMEOUT


def test_followers_whose_pre_votes_cross_after_a_crash_do_not_split_the_vote():
    servers = {each: following(each) for each in "23"}
    for server in servers.values():
        server.port_closed("1")
        tick(server, 3)
    for _ in range(4):
        for sender, messages in [(each, flush(server)) for each, server in servers.items()]:
            for receiver, message in messages:
                if receiver in servers:
                    servers[receiver].step(sender, message)
    assert [(server.role.name, server.term) for server in servers.values()] == [("leader", 3), ("follower", 3)]
