"""A server that was removed while it was away asks for the leader, and learns of its removal."""

from __future__ import annotations

import pytest

from tests.support.changes import decided
from tests.support.core_text import (
    SETTINGS,
    answer,
    append_entries,
    change,
    flush,
    make_leader,
    make_server,
    sent,
    show_membership,
    tick,
)
from txraft.core.change import Change, ChangeRefused, TooEarly
from txraft.core.log import LogSlice
from txraft.core.membership import Membership
from txraft.core.messages import (
    AppendEntries,
    AppendEntriesResponse,
    PreVote,
    PreVoteResponse,
    Refusal,
    RefusalReason,
    RequestVote,
    RequestVoteResponse,
)
from txraft.core.raft import NON_MEMBER_TIMEOUTS
from txraft.node import RaftNode
from txraft.node.links import contacts
from txraft.testing.checks.invariants import SentMessages
from txraft.testing.world.cluster import Cluster

QUESTION = "PreVote term=2 last_log_index=1 last_log_term=1"


def silence(server):
    """Let the longest election timeout pass without messages. Return what the server sends."""
    tick(server, SETTINGS.max_election_ticks)
    return sent(server)


def test_a_learner_without_a_leader_sends_pre_votes_and_never_campaigns():
    """M09."""
    learner = make_server("4", voters="1,2/4")
    assert silence(learner) == [f"1< {QUESTION}", f"2< {QUESTION}"]
    for voter in "12":
        learner.step(voter, PreVoteResponse(2, 0, granted=True))
    assert (learner.role.name, learner.term, sent(learner)) == ("follower", 1, [])


@pytest.mark.parametrize("voters", ["", "1,2"])
def test_a_server_that_is_not_a_member_by_its_own_log_sends_no_pre_votes(voters):
    """M09: it is new, or knows that it was removed."""
    assert silence(make_server("4", voters=voters)) == []


def test_a_learner_forgets_a_silent_leader():
    learner = make_server("4", voters="1,2/4")
    learner.step("1", append_entries(2, prev="1@1"))
    assert learner.leader_id == "1"
    silence(learner)
    assert learner.leader_id is None


def test_a_learner_asks_the_leader_that_others_have_named():
    """M09: that leader may have joined after this server was removed."""
    learner = make_server("4", voters="1,2/4")
    silence(learner)
    learner.step("1", PreVoteResponse(1, 0, granted=False, refusal=Refusal(RefusalReason.LEADER, "7")))
    assert silence(learner)[2:] == [f"7< {QUESTION}"]
    learner.step("1", PreVoteResponse(2, 0, granted=True))
    assert silence(learner)[2:] == []


def test_a_server_need_not_ask_a_named_one_again_that_nobody_names_any_more():
    """The simulation's check of repeated requests relies on this."""
    server = make_server("1", voters="1,2,3")
    messages, asked = SentMessages(server), []

    def run(ticks):
        for _ in range(ticks):
            tick(server, 1)
            for receiver, message in flush(server):
                messages.check(receiver, message)
                asked.append(receiver)

    run(SETTINGS.max_election_ticks)
    for named in "43":
        refusal = Refusal(RefusalReason.LEADER, named)
        server.step("2", PreVoteResponse(server.term, server.pre_vote_round, granted=False, refusal=refusal))
        run(SETTINGS.vote_retry_ticks)
    assert "4" in asked
    run(2 * SETTINGS.max_election_ticks)


def test_a_removed_server_asks_a_leader_that_it_knows_as_a_learner():
    """M09: the learner was promoted after this server was removed."""
    removed = make_server("1", voters="1,2/4")
    silence(removed)
    removed.step("2", PreVoteResponse(1, 1, granted=False, refusal=Refusal(RefusalReason.LEADER, "4")))
    assert [line[:10] for line in silence(removed)] == ["2< PreVote", "4< PreVote"]


def test_a_server_that_knows_only_removed_servers_is_told_whom_to_ask():
    """M09: all members were replaced while it was away."""
    removed, away = make_server("2", voters="4,5", log="1:x"), make_server("3")
    silence(away)
    removed.step("3", PreVote(2, away.pre_vote_round, 1, 1))
    [(_, answer_)] = flush(removed)
    away.step("2", answer_)
    assert {line[0] for line in silence(away)} == {"1", "2", "4"}


def test_a_new_learner_gets_no_data_directory_id_from_before_it_was_added():
    """M11: it may have got an empty disk since the leader last met it. The old id would keep it out for good."""
    leader = make_leader(voters="1,2")
    answer(leader, "2", 2)
    leader.incarnation = 11
    leader.incarnations = {"1": 11, "2": 22, "4": 44}
    leader.leader().reconfiguration.begin(change("~4"))
    assert leader.membership.learners == ("4",)
    assert leader.membership.incarnation("4") == 0
    leader.introduce({"2": 22, "4": 45})
    assert leader.membership.incarnation("4") == 45


def test_a_leader_replicates_for_a_while_to_a_removed_server_that_asks():
    """M09."""
    leader = make_leader(voters="1")
    leader.step("4", PreVote(2, 0, 1, 1))
    assert [line for line in sent(leader) if line.startswith("4< AppendEntries")]
    tick(leader, 4 * SETTINGS.max_election_ticks)
    assert "4" not in leader.leader().progress


@pytest.mark.parametrize(
    "message",
    [
        AppendEntries(9, 0, 0, 0, 0, LogSlice(1)),
        AppendEntriesResponse(9, 0, 0),
        PreVoteResponse(9, 0, granted=False),
        RequestVote(9, 9, 9, told_by_leader=True),
        RequestVoteResponse(9, granted=False),
    ],
    ids=lambda message: type(message).__name__,
)
def test_a_removed_server_deposes_no_leader_whatever_it_says(message):
    """M09: it may run other software, or have a higher term from before its removal."""
    leader = make_leader(voters="1,2")
    follower = make_server("2", voters="1,2")
    follower.step("1", append_entries(2, prev="1@1"))
    for server in (leader, follower):
        # The leader replicates to a removed server that asks. Even then, its answers change no term.
        server.step("3", PreVote(9, 0, 1, 1))
        server.step("3", message)
        assert (server.term, server.leader_id) == (2, "1")
    tick(follower, SETTINGS.max_election_ticks)
    follower.step("3", message)
    assert follower.term == 2, "the leader may only have been slow"


def test_a_removed_server_cannot_take_over_the_term_of_a_slow_leader():
    follower = make_server("2", voters="1,2")
    follower.step("1", append_entries(2, prev="1@1"))
    tick(follower, SETTINGS.max_election_ticks)
    follower.step("3", append_entries(2, prev="1@1"))
    assert follower.leader_id is None
    follower.step("1", append_entries(2, prev="1@1"))
    assert follower.leader_id == "1"


def test_a_leader_that_is_no_member_yet_is_believed_if_a_member_names_it():
    """Or if there is no sign of another leader. This server may have missed that others were replaced."""
    for is_named in (True, False):
        server = make_server("2", voters="1,2")
        tick(server, SETTINGS.max_election_ticks)
        if is_named:
            server.step("1", PreVoteResponse(1, 1, granted=False, refusal=Refusal(RefusalReason.LEADER, "3")))
        else:
            tick(server, 2 * SETTINGS.max_election_ticks)
        if is_named:
            server.step("4", append_entries(9, prev="1@1"))
            assert server.term == 1
        server.step("3", append_entries(9, prev="1@1"))
        assert (server.term, server.leader_id) == (9, "3")


def test_a_removed_server_follows_a_leader_that_it_does_not_know():
    """M09: it may be added again. Its own leader is silent, so it must not wait for that one for good."""
    server = make_server("3", voters="1,2", term=1)
    server.step("1", append_entries(1, prev="1@1"))
    tick(server, (NON_MEMBER_TIMEOUTS + 2) * SETTINGS.max_election_ticks)
    server.step("9", append_entries(5, prev="1@1"))
    assert (server.term, server.leader_id) == (5, "9")


def test_a_removed_leader_begins_no_change_before_it_steps_down():
    """
    M07: a leader accepted a change that added it again, just when its removal was committed. So it went on without a
    vote, and became a voter with a log that wasn't yet on its disk.
    """
    leader = make_leader(voters="1,2")
    answer(leader, "2", 2)
    leader.leader().reconfiguration.begin(change("-1"))
    for index in (3, 4):
        flush(leader)
        answer(leader, "2", index)
    assert (leader.commit_index, show_membership(leader.membership)) == (4, "2")
    with pytest.raises(TooEarly, match="the leader was removed"):
        leader.leader().reconfiguration.begin(change("+1"))
    assert sent(leader)[-1:] == ["2< TimeoutNow term=2"]
    assert leader.role.name == "follower"


@pytest.mark.parametrize(
    ("voters", "silent", "asked", "is_refused"),
    [
        ("1,2,3", "3", "-2", True),
        ("1,2,3", "3", "-1", True),
        ("1,2,3", "3", "-3", False),
        ("1,2,3", "3", "-3 +4", False),
        ("1,2,3,4,5", "4,5", "-2", True),
        ("1,2,3,4,5", "5", "-2", False),
        ("1,2,3", "", "-2", False),
    ],
)
def test_a_leader_refuses_a_change_that_leaves_no_majority(voters, silent, asked, is_refused):
    """M22: an operator removes a healthy server while another one is down."""
    leader = make_leader(voters=voters)
    answering = sorted({*voters.split(",")} - {"1", *silent.split(",")})
    for _ in range(SETTINGS.max_election_ticks):
        tick(leader, 1)
        for server_id in answering:
            answer(leader, server_id, leader.log.last_index)
    begin = leader.leader().reconfiguration.begin
    if is_refused:
        with pytest.raises(ChangeRefused, match=f"{', '.join(silent.split(','))}: not answering"):
            begin(change(asked))
        assert not leader.membership.is_changing
    else:
        begin(change(asked))
        assert leader.membership.is_changing


def test_a_change_is_abandoned_if_a_voter_stops_while_a_new_one_catches_up():
    """M22: one of three stopped while the others were being replaced by one. From then on, there was no leader."""
    leader = make_leader(voters="1,2,3")
    for server_id in ("2", "3"):
        answer(leader, server_id, leader.log.last_index)
    leader.leader().reconfiguration.begin(change("-1 -2 +4"))
    for _ in range(SETTINGS.max_election_ticks + 1):
        tick(leader, 1)
        answer(leader, "2", leader.log.last_index)
        answer(leader, "4", 1)
    for _ in range(2):
        answer(leader, "4", leader.log.last_index)
        flush(leader)
    assert show_membership(leader.membership) == "1,2,3"
    assert (leader.leader().reconfiguration.failure or "").startswith("3: not answering")


def test_a_new_leader_begins_a_change_when_it_knows_which_voters_are_up():
    """M22: the last leader may be down. Then a majority needs the server that is to be removed."""
    leader = make_leader(voters="1,2,3")
    answer(leader, "2", leader.log.last_index)
    begin = leader.leader().reconfiguration.begin
    with pytest.raises(TooEarly, match="3: no answer yet"):
        begin(change("-2"))
    answer(leader, "3", leader.log.last_index)
    begin(change("-2"))
    assert show_membership(leader.membership) == "1,3<1,2,3"


def test_removed_servers_can_be_added_again_although_they_do_not_answer():
    """M22: a leader alone had told two servers of their removal, and then refused them, since they hadn't answered."""
    leader = make_leader(voters="1")
    for server_id in ("2", "3"):
        leader.step(server_id, PreVote(leader.term, 1, 1, 1))
        assert server_id in leader.leader().progress
    for _ in range(SETTINGS.max_election_ticks):
        tick(leader, 1)
    leader.leader().reconfiguration.begin(change("+2 +3"))
    assert leader.membership.wanted_voters == ("1", "2", "3")


def with_learner(seed: int = 1) -> tuple[Cluster, RaftNode]:
    """A cluster of four servers, of which s4 is a learner."""
    cluster = Cluster(seed=seed, passive=2)
    cluster.start()
    leader = cluster.elect()
    decided(cluster, leader, Change(learners=("s4",)))
    cluster.run(1)
    return cluster, leader


def role(cluster: Cluster, server_id: str) -> str:
    return cluster.node(server_id).status().role


def test_an_answer_from_before_a_server_was_removed_does_not_count_after_it_was_added_again():
    """M10: the answer was still on its way, and the disk was empty by then."""
    leader = make_leader(voters="1,2")
    answer(leader, "2", 2)
    leader.step("3", PreVote(leader.term, 1, 1, 1))
    old_answer = AppendEntriesResponse(leader.term, 0, 2)
    leader.step("3", old_answer)
    assert leader.leader().progress["3"].match_index == 2
    leader.leader().reconfiguration.begin(change("+3"))
    leader.step("3", old_answer)
    assert leader.leader().progress["3"].match_index == 0
    assert "round=1" in " ".join(line for line in sent(leader) if line.startswith("3<"))
    answer(leader, "3", 2, round=1)
    assert leader.leader().progress["3"].match_index == 2
    assert not leader.leader().reconfiguration.uninformed, "it is a member again"


def test_a_leader_forgets_a_removed_server_that_has_got_an_empty_disk():
    """
    M10: what the old disk had was taken to be on the new one. So the leader refused the server after its next restart,
    and said that it had lost acknowledged data.
    """
    leader = make_leader(voters="1,2")
    leader.incarnation = 11
    leader.introduce({"2": 22})
    for index in (2, 3, 4):
        answer(leader, "2", index)
        flush(leader)
        if index == 3:
            leader.leader().reconfiguration.begin(change("-2"))
    flush(leader)
    assert show_membership(leader.membership) == "1"
    for known in ({"2": 22}, {}):
        leader.introduce(known)
        assert "2" in leader.leader().progress
    leader.introduce({"2": 23})
    assert "2" not in leader.leader().progress


def test_a_removed_server_with_a_new_disk_is_told_that_it_was_not_added_again():
    """
    M09, M10: it had received entries that were lost with the leader. The next one still took only answers from the old
    disk for this server's.
    """
    leader = make_leader(voters="1")
    leader.leader().append_configuration(Membership("c", voters=("1", "2"), incarnations=(("1", 11), ("2", 22))))
    leader.leader().append_configuration(Membership("c", voters=("1",), incarnations=(("1", 11),)))
    tick(leader, 5 * SETTINGS.max_election_ticks)
    leader.introduce({"2": 23})
    leader.step("2", PreVote(leader.term, 1, 9, 1))
    assert [(contact.server_id, contact.incarnation) for contact in contacts(leader)[1:]] == [("2", 23)]


@pytest.mark.gate
def test_a_learner_removed_while_it_was_down_learns_of_it_after_a_restart():
    """M09."""
    cluster, leader = with_learner()
    cluster.crash("s4", keep="all")
    decided(cluster, leader, Change(removed=("s4",)))
    cluster.run(5)
    cluster.start("s4")
    assert cluster.run_until(lambda: role(cluster, "s4") == "removed", 5)
    cluster.run(5)
    assert cluster.leader() is leader
    assert "s4" not in leader.raft.leader().progress, "the leader still replicates to the removed server"


@pytest.mark.gate
def test_a_learner_removed_while_it_was_partitioned_learns_of_it_afterwards():
    """M09: also if the leader joined the cluster later."""
    cluster, leader = with_learner()
    for other in ("s1", "s2", "s3", "s5"):
        cluster.network.partition([other], ["s4"])
    decided(cluster, leader, Change(voters=("s5",), removed=("s4",)))
    leader.transfer_leadership("s5")
    assert cluster.run_until(lambda: cluster.leader() is cluster.node("s5"))
    cluster.run(5)
    assert "No leader is known" in " ".join(cluster.node("s4").status().waiting_for)
    cluster.network.heal()
    assert cluster.run_until(lambda: role(cluster, "s4") == "removed", 5)


@pytest.mark.gate
def test_a_server_learns_of_its_removal_although_all_that_it_knows_were_removed():
    """M09."""
    cluster = Cluster(seed=1, passive=1)
    cluster.start()
    leader = cluster.elect()
    cluster.run(1)
    away = next(other for other in ("s1", "s2") if cluster.node(other) is not leader)
    cluster.crash(away, keep="all")
    decided(cluster, leader, Change(voters=("s4",), removed=("s1", "s2", "s3")))
    cluster.run(5)
    cluster.start(away)
    assert cluster.run_until(lambda: role(cluster, away) == "removed", 5)


@pytest.mark.gate
def test_a_server_that_died_while_it_was_added_learns_that_the_others_have_given_up():
    """M09: it had the cluster's snapshot on disk, but not the cluster's id."""
    cluster = Cluster(seed=1, passive=1)
    cluster.start("s1", "s2", "s3")
    leader = cluster.elect()
    cluster.run(1)
    leader.change_membership(Change(voters=("s4",))).addErrback(lambda _: None)
    cluster.run(0.5)
    leader.take_snapshot()
    cluster.run(0.5)
    cluster.start("s4")
    new = cluster.servers["s4"]
    new.snapshot_seconds = lambda: 0.1
    assert cluster.run_until(lambda: any(name.endswith(".snapshot") for name in new.disk.file_names()))
    assert cluster.node("s4").raft.log.last_index == 0
    cluster.crash("s4", keep="all")
    assert cluster.run_until(lambda: not leader.raft.membership.is_changing)
    cluster.run(5)
    cluster.start("s4")
    assert cluster.run_until(lambda: role(cluster, "s4") == "removed", 5)


def test_a_removed_and_wiped_server_gets_nothing_until_it_is_added_again():
    """M10."""
    cluster, leader = with_learner()
    decided(cluster, leader, Change(removed=("s4",)))
    cluster.run(5)
    cluster.crash("s4")
    cluster.wipe("s4")
    cluster.start("s4")
    cluster.run(5)
    assert (role(cluster, "s4"), cluster.node("s4").raft.log.last_index) == ("passive", 0)
    assert "s4" in decided(cluster, leader, Change(voters=("s4",))).voters


def test_a_new_voter_waits_until_its_data_directory_is_known():
    """M21: without that in the log, it would have no vote, and the cluster might need it."""
    leader = make_leader(voters="1")
    leader.incarnation = 7
    leader.introduce({})
    flush(leader)
    leader.leader().reconfiguration.begin(change("+2"))
    flush(leader)
    answer(leader, "2", leader.log.last_index)
    flush(leader)
    assert leader.membership.voters == ("1",)
    leader.introduce({"2": 9})
    flush(leader)
    assert (leader.membership.voters, leader.membership.incarnation("2")) == (("1", "2"), 9)
