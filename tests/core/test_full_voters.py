"""Check-quorum with voters that have no space for entries: when the leader stays, and what it then does."""

from __future__ import annotations

import pytest

from tests.support.core_text import (
    SETTINGS,
    answer,
    append_entries,
    change,
    flush,
    make_leader,
    make_server,
    membership,
    propose,
    sent,
    tick,
)
from txraft.core.change import ChangeRefused
from txraft.core.messages import AppendEntriesResponse, PreVote

LONG = SETTINGS.stalled_disk_ticks + 2 * SETTINGS.max_election_ticks


def leading(members="1,2,3"):
    """Return a leader that has committed its first entry, but not the next one, which activates `members`."""
    leader = make_leader(voters=",".join(membership(members).outgoing or membership(members).voters))
    for peer in leader.leader().progress:
        answer(leader, peer, 2)
    leader.leader().append_configuration(membership(members))
    flush(leader)
    return leader


def full_voters(server):
    return ",".join(server.role.full_voters) if server.role.name == "leader" else "steps down"


def run(leader, ticks, match_index=2, **peers):
    """Let `peers` answer at each tick. "ok" stores all entries, "tight" too but lacks space, "hung" and "full" none."""
    for _ in range(ticks):
        for name, state in peers.items():
            if leader.role.name != "leader":
                return
            stored = leader.log.last_index if state in ("ok", "tight") else match_index
            round_ = leader.leader().progress[name[1:]].first_round
            leader.step(name[1:], AppendEntriesResponse(2, round_, stored, lacks_room=state in ("full", "tight")))
        tick(leader)


@pytest.mark.parametrize(
    ("members", "peers", "expected"),
    [
        ("1,2,3", "full full", "2,3"),
        ("1,2,3", "full -", "2"),
        ("1,2,3", "full hung", "2"),
        ("1,2,3", "full ok", ""),
        ("1,2,3", "tight tight", ""),
        ("1,2,3", "hung hung", "steps down"),
        ("1,2,3", "hung -", "steps down"),
        ("1,2,3", "gone gone", "steps down"),
        ("1,2,3/4", "- - full", "steps down"),
        ("1,2,3/4", "full - full", "2"),
        ("1,2,3/4,5", "full - ok ok", "2"),
        ("1,2,3,4,5", "ok full full full", "3,4,5"),
        ("1,2,3,4,5", "full full - -", "2,3"),
        ("1,2,3,4,5", "ok full gone -", "3"),
        ("1,2,3,4,5", "full - - -", "steps down"),
        ("1,2,3,4,5", "full gone gone -", "steps down"),
        # Servers 2, 4 and 5 may hear each other, and could commit.
        ("1,2,3,4,5", "ok full - -", "steps down"),
        ("1,4,5<1,2,3", "ok ok full full", "4,5"),
        ("1,4,5<1,2,3", "full full - -", "steps down"),
        ("1,4,5<1,2,3", "full - ok ok", "2"),
    ],
)
def test_a_leader_stays_with_full_voters_unless_the_others_could_commit(members, peers, expected):
    """The peers are 2, 3 and so on. "-" is silent, and so is "gone", whose last answer said that it was full."""
    leader = leading(members)
    states = {f"s{number}": state for number, state in enumerate(peers.split(), 2)}
    run(leader, 1, **{name: "full" for name, state in states.items() if state == "gone"})
    run(leader, LONG, **{name: state for name, state in states.items() if state not in ("-", "gone")})
    assert full_voters(leader) == expected


@pytest.mark.parametrize(
    ("members", "peers", "expected"),
    [
        ("1,2,3", "ok ok", ""),
        ("1,2,3", "ok full", "1,3"),
        ("1,2,3", "full -", "1,2"),
        ("1,2,3", "ok -", "steps down"),
        ("1/2", "ok", ""),
    ],
)
def test_a_leaders_own_full_disk_counts_like_a_peers(members, peers, expected):
    leader = leading(members)
    propose(leader, [b"a"])
    flush(leader, persist=False)
    leader.write_refused()
    states = {f"s{number}": state for number, state in enumerate(peers.split(), 2) if state != "-"}
    run(leader, SETTINGS.stalled_disk_ticks - 1, **states)
    assert not leader.leader().full_voters
    run(leader, LONG, **states)
    assert full_voters(leader) == expected


def test_a_full_leader_steps_down_although_a_silent_voter_once_lacked_space():
    """Server 3 was only at the log's limit, and can now elect server 2."""
    leader = leading()
    run(leader, 1, s3="tight")
    propose(leader, [b"a"])
    flush(leader, persist=False)
    leader.write_refused()
    run(leader, LONG, s2="ok")
    assert full_voters(leader) == "steps down"


def test_a_leader_steps_down_once_it_hears_no_quorum_even_with_the_full_voters():
    leader = leading("1,2,3,4,5")
    run(leader, LONG, s2="full", s3="full", s4="full", s5="full")
    assert full_voters(leader) == "2,3,4,5"
    run(leader, SETTINGS.full_disk_ticks + LONG, s2="full")
    assert full_voters(leader) == "steps down"


def test_a_short_lack_of_space_refuses_nothing():
    leader = leading()
    for _ in range(5):
        propose(leader, [b"a"])
        for _ in range(SETTINGS.stalled_disk_ticks - 1):
            run(leader, 1, leader.commit_index, s2="full", s3="full")
            assert leader.leader().has_space
        run(leader, 1, s2="tight", s3="tight")


def test_the_first_commit_ends_the_refusals():
    leader = leading()
    run(leader, LONG, s2="full")
    assert not leader.leader().has_space
    answer(leader, "2", leader.log.last_index)
    assert leader.leader().has_space


def test_a_returning_voter_ends_the_refusals_although_nothing_is_left_to_commit():
    leader = leading()
    run(leader, 1, s3="ok")
    run(leader, LONG, s2="full")
    assert (full_voters(leader), leader.commit_index) == ("2", leader.log.last_index)
    leader.leader().append_time()
    assert leader.commit_index == leader.log.last_index
    run(leader, SETTINGS.max_election_ticks, s2="full", s3="ok")
    assert full_voters(leader) == ""


@pytest.mark.parametrize(
    ("leader_commit", "is_disk_full", "expected"),
    [(1, False, False), (2, False, True), (9, False, True), (1, True, True)],
)
def test_a_follower_at_the_logs_limit_gives_up_on_a_leader_that_never_commits(leader_commit, is_disk_full, expected):
    follower = make_server("2", term=2)
    follower.step("1", append_entries(2, "1@1", "2:-"))
    flush(follower, persist=not is_disk_full)
    if is_disk_full:
        follower.write_refused()
    follower.set_space(for_commands=False, for_entries=False)
    for _ in range(SETTINGS.stalled_disk_ticks):
        tick(follower)
        # A follower that is far behind has no entry of the leader's term.
        follower.step("1", append_entries(2, "2@2" if leader_commit <= 2 else "1@1", leader_commit=leader_commit))
        answers = sent(follower)
    assert ["lacks_room" in each for each in answers] == [expected]


def test_a_read_still_needs_a_quorum():
    leader = leading()
    run(leader, LONG, s2="full")
    leader.request_read(7)
    assert leader.ready().reads == []
    leader.step("2", AppendEntriesResponse(2, leader.leader().reads.round, 2, lacks_room=True))
    assert leader.ready().reads == [(7, 2)]


def test_a_leader_tolerates_a_pause_of_a_full_voter_but_not_its_loss():
    leader = leading()
    run(leader, LONG, s2="full")
    tick(leader, SETTINGS.full_disk_ticks - 1)
    assert full_voters(leader) == "2"
    tick(leader, SETTINGS.max_election_ticks + 1)
    assert full_voters(leader) == "steps down"


@pytest.mark.parametrize("has_stepped_down", [False, True])
def test_a_full_follower_tolerates_a_pause_of_its_leader(has_stepped_down):
    follower = make_server("2", term=2)
    follower.step("1", append_entries(2, "1@1", "2:-"))
    flush(follower, persist=False)
    follower.write_refused()
    if has_stepped_down:
        follower.step("1", PreVote(3, 1, 2, 2))
    tick(follower, SETTINGS.full_disk_ticks - 1)
    assert follower.hears_leader() is not has_stepped_down
    tick(follower, SETTINGS.max_election_ticks)
    assert follower.role.name == "pre-candidate"


def test_a_leader_that_has_committed_nothing_drops_its_reads():
    leader = make_leader()
    leader.request_read(7)
    run(leader, LONG, 1, s2="full")
    ready = leader.ready()
    assert (leader.leader().full_voters, ready.reads, ready.dropped_reads) == (("2",), [], [7])


def test_a_leader_whose_own_disk_hangs_steps_down_although_its_peers_are_full():
    leader = leading()
    propose(leader, [b"a"])
    flush(leader, persist=False)
    run(leader, LONG, s2="full", s3="full")
    assert leader.role.name == "follower"


def test_a_follower_whose_disk_hangs_does_not_claim_to_be_full():
    follower = make_server("2", term=2)
    follower.set_space(for_commands=False, for_entries=True)
    follower.step("1", append_entries(2, "1@1", "2:-"))
    flush(follower, persist=False)
    claims = []
    for _ in range(SETTINGS.stalled_disk_ticks):
        tick(follower)
        follower.step("1", append_entries(2, "2@2"))
        claims += ["lacks_room" in line for line in sent(follower)]
    assert (claims[0], claims[-1]) == (True, False)


def test_the_members_stay_and_only_an_operator_transfers_leadership():
    leader = leading("1,2,3,4,5")
    run(leader, LONG, s2="ok", s3="full", s4="full", s5="full")
    role = leader.leader()
    assert role.successors() == []
    with pytest.raises(ChangeRefused, match="is full on 3, 4, 5; "):
        role.reconfiguration.begin(change("-5"))
    role.reconfiguration.transfer("2")
    assert "2< TimeoutNow term=2" in sent(leader)
