"""`auto_join` in simulated clusters. Slow heartbeats make its long waits cheap."""

import attrs
import msgspec
import pytest

from txraft.core.change import Change
from txraft.core.membership import Membership
from txraft.node.members import join_rules as rules
from txraft.node.members.join_rules import Answer, Applicant, Request
from txraft.node.members.joining import MAX_APPLICANTS
from txraft.testing.world.cluster import Cluster
from txraft.testing.world.disk import FakeDisk

pytestmark = pytest.mark.gate

SLOW = {"heartbeat_rate": 400, "min_election_timeout": 600, "max_election_timeout": 1000}
THREE, FOUR = ("s1", "s2", "s3"), ("s1", "s2", "s3", "s4")


def begun(size=3, auto_join=True):
    cluster = Cluster(size=size, passive=2, auto_join=auto_join, **SLOW)
    cluster.start(*cluster.founders)
    done(cluster, cluster.elect().transfer_leadership("s1"))
    done(cluster, cluster.elect().propose(b"kept"))
    cluster.run(1)
    return cluster


def done(cluster, deferred):
    results = []
    deferred.addCallback(results.append)
    assert cluster.run_until(lambda: results), deferred


def start(cluster, name, **settings):
    if cluster.servers[name].node is not None:
        cluster.crash(name)
    usual, cluster.settings = cluster.settings, cluster.settings | settings
    cluster.start(name)
    cluster.settings = usual


def wipe(cluster, *names):
    for name in names:
        cluster.crash(name)
        cluster.wipe(name)
    cluster.start(*names)


def has_voters(cluster, voters):
    if (leader := cluster.leader()) is None:
        return False
    committed = leader.raft.memberships.at(leader.raft.commit_index)
    return (
        committed.voters == voters
        and not (committed.is_changing or leader.raft.membership.is_changing)
        and not cluster.wiped_members()
    )


def becomes(cluster, voters, seconds=30):
    return cluster.run_until(lambda: has_voters(cluster, voters), seconds)


def stays(cluster, seconds=25):
    raft = cluster.elect().raft
    before = raft.membership
    return not cluster.run_until(lambda: raft.membership != before, seconds)


def says(cluster, name, code="cannot_join"):
    return " ".join(reason.sentence for reason in cluster.node(name).reasons() if reason.code == code)


def change(cluster, **what):
    done(cluster, cluster.elect().change_membership(Change(**what)))


def forget_the_past(cluster):
    for _ in range(2):
        done(cluster, cluster.elect().propose(b"more"))
        cluster.run(1)
        for name in THREE:
            done(cluster, cluster.node(name).take_snapshot())
    for name in THREE:
        start(cluster, name)
    cluster.elect()
    cluster.run(2)


def catching_up():
    """Return a cluster in which s4 has its first entries, and whose leader has yet to hear that."""
    cluster = begun()
    cluster.start("s4")
    assert cluster.run_until(lambda: cluster.node("s4").raft.log.last_index)
    cluster.network.cut("s4", "s1")
    cluster.run(0.5)
    assert cluster.node("s1").raft.membership.next_voters
    return cluster


def answer(cluster, sender, payload):
    return msgspec.json.decode(cluster.servers["s1"].transport.exchanges.answer(sender, payload), type=Answer)


def request(cluster, incarnation=7):
    return msgspec.json.encode(
        Request(incarnation, "txraft", "", rules.cluster_digest(cluster.node("s1").identity.cluster_id))
    )


# -- new servers


def test_a_new_server_becomes_a_voter_after_ten_seconds():
    cluster = begun()
    cluster.start("s4")
    assert stays(cluster, 10)
    assert "asks to join" in says(cluster, "s4", "not_a_member")
    assert becomes(cluster, FOUR, 5)
    cluster.run(1)
    assert not [reason for node in cluster.running() for reason in node.reasons()]


def test_a_follower_without_the_key_names_a_leader_that_is_not_listed():
    cluster = begun()
    start(cluster, "s2", auto_join=False)
    start(cluster, "s4", servers=("s2",))
    assert becomes(cluster, FOUR)


def test_a_server_without_the_key_does_not_ask_although_it_has_a_mark():
    cluster = begun()
    cluster.start("s4")
    cluster.run(2)
    start(cluster, "s4", auto_join=False)
    assert stays(cluster)


def test_a_leader_without_the_key_refuses():
    cluster = begun(auto_join=False)
    start(cluster, "s4", auto_join=True)
    assert stays(cluster)
    assert "the leader has auto_join=no" in says(cluster, "s4")


def test_another_cluster_name_is_refused_without_the_clusters_id():
    cluster = begun()
    start(cluster, "s4", cluster_name="staging")
    assert stays(cluster)
    assert "cluster_name isn't 'staging'" in says(cluster, "s4")
    assert cluster.node("s1").identity.cluster_id[:16] not in repr(cluster.node("s4")._joining._answers)


def test_another_state_machine_is_refused_but_not_another_version():
    node = begun().node("s1")
    assert "state_machine" in rules.why_refused(node.raft, node.settings, "bank", "s4", Request(7, "txraft", "kv"))
    assert not rules.why_refused(node.raft, node.settings, "bank", "s4", Request(7, "txraft", "bank/2"))


def test_a_server_that_reaches_nobody_never_bootstraps():
    cluster = Cluster(passive=1, auto_join=True, **SLOW)
    cluster.start("s1", "s4")
    cluster.run(60)
    assert not any(node.raft.log.last_index for node in cluster.running())
    assert "s2: cannot connect" in says(cluster, "s4")
    assert says(cluster, "s1", "missing_founders") and not says(cluster, "s1")


def test_a_server_that_two_clusters_answer_joins_neither():
    cluster = begun()
    cluster.put_in("s5", FakeDisk(cluster.rng), cluster_id="another")
    start(cluster, "s4", servers=("s1", "s5"))
    assert stays(cluster)
    assert "s1 and s5 belong to different clusters" in says(cluster, "s4")
    cluster.crash("s5")
    assert becomes(cluster, FOUR)


def test_a_catch_up_goes_on_only_in_its_own_cluster():
    assert rules.choose_cluster("old", {"s1": Answer("restored", ("s1", "s1"))})[0] == ""


def test_a_server_must_answer_at_its_id():
    cluster = begun()
    cluster.network.addresses["s4"] = "elsewhere"
    cluster.start("s4")
    assert stays(cluster)
    assert "can't reach it at s4" in says(cluster, "s4")


def test_a_server_that_loses_its_disk_again_and_again_is_not_added():
    cluster = begun()
    cluster.start("s4")
    for _ in range(4):
        assert stays(cluster, 7)
        wipe(cluster, "s4")


def test_the_ten_seconds_begin_again_after_an_absence():
    cluster = begun()
    cluster.start("s4")
    cluster.run(5.52)
    cluster.pause("s4")
    cluster.run(10)
    cluster.resume("s4")
    assert stays(cluster, 10) and becomes(cluster, FOUR)


def test_a_single_voter_adds_two_at_once():
    cluster = begun(size=1)
    cluster.start("s2")
    assert stays(cluster)
    assert "adds servers in pairs" in says(cluster, "s2")
    cluster.crash("s2")
    cluster.start("s3")
    assert stays(cluster)
    cluster.start("s2")
    assert becomes(cluster, THREE)


def test_a_crash_during_the_catch_up_resumes_under_another_leader():
    cluster = catching_up()
    cluster.crash("s4")
    cluster.network.heal()
    assert becomes(cluster, THREE)
    start(cluster, "s1")
    cluster.start("s4")
    assert becomes(cluster, FOUR)


def test_a_catch_up_that_the_log_has_forgotten_asks_for_an_operator():
    """The leader can't tell this server from one that has become a voter and was removed."""
    cluster = catching_up()
    cluster.crash("s4")
    cluster.network.heal()
    assert becomes(cluster, THREE)
    forget_the_past(cluster)
    cluster.start("s4")
    assert stays(cluster)
    assert "it may have been removed while it was away; run `raftctl add`" in says(cluster, "s4")
    change(cluster, voters=("s4",))
    assert becomes(cluster, FOUR)
    cluster.run(2)
    assert not says(cluster, "s4")


def test_a_failed_catch_up_is_repeated_after_a_back_off():
    cluster = begun()
    cluster.start("s4")
    cluster.run(1)
    cluster.servers["s4"].disk_seconds = lambda: 1000
    for wait_s in 10, 5, 10:
        assert stays(cluster, wait_s - 1)
        assert not stays(cluster, 4)
        assert becomes(cluster, THREE)
    assert stays(cluster, 15)
    assert "could not catch up" in says(cluster, "s4")


@pytest.mark.parametrize("payload", [b"", b"\xff", b"[" * 4000, b'{"type":"Request"}', b'{"type":"Probe"}'], ids=len)
def test_a_member_says_nothing_to_what_is_no_request(payload):
    assert answer(begun(size=1), "s2", payload) == Answer()


def test_a_leader_keeps_a_limited_number_of_applicants_for_a_limited_time():
    cluster = begun(size=1)
    for number in range(1, MAX_APPLICANTS + 1):
        assert not answer(cluster, "s2", request(cluster, number)).obstacle
    assert "are waiting" in answer(cluster, "s3", request(cluster)).obstacle
    cluster.run(61)
    assert not answer(cluster, "s3", request(cluster)).obstacle


# -- servers that must stay out


def test_a_cancelled_server_stays_out():
    cluster = catching_up()
    done(cluster, cluster.node("s1").cancel_catch_up())
    cluster.network.heal()
    assert stays(cluster)
    for name in FOUR:
        start(cluster, name)
    assert stays(cluster)
    change(cluster, voters=("s4",))


def test_a_wiped_server_that_an_operator_removes_stays_out():
    cluster = begun()
    wipe(cluster, "s3")
    cluster.run(3)
    change(cluster, removed=("s3",))
    assert stays(cluster)
    for name in THREE:
        start(cluster, name)
    assert stays(cluster)


@pytest.mark.parametrize("keys", [(True, True), (True, False), (False, False)], ids=["on", "marked", "off"])
def test_a_removed_server_stays_out(keys):
    cluster = begun()
    for is_on in keys:
        start(cluster, "s4", auto_join=is_on)
        cluster.run(0.1)
    change(cluster, voters=("s4",))
    cluster.run(1)
    change(cluster, removed=("s4",))
    cluster.run(1)
    done(cluster, cluster.node("s4").take_snapshot())
    cluster.crash("s4")
    forget_the_past(cluster)
    cluster.start("s4")
    assert stays(cluster)
    assert "has removed this server" in says(cluster, "s4", "not_a_member")


@pytest.mark.parametrize("is_compacted", [False, True])
def test_a_removed_server_stays_out_although_it_never_learned_that_it_was_a_voter(is_compacted):
    cluster = begun()
    cluster.start("s4")
    assert cluster.run_until(lambda: cluster.node("s1").raft.membership.outgoing)
    cluster.crash("s4")
    assert becomes(cluster, FOUR)
    cluster.run(1)
    change(cluster, removed=("s4",))
    if is_compacted:
        forget_the_past(cluster)
    cluster.run(10)
    cluster.start("s4")
    assert stays(cluster)


def test_a_leader_knows_where_its_memberships_begin_after_a_restart():
    raft = begun(size=1).node("s1").raft
    raft.log.compact(3)
    assert rules.may_be_removed(raft, "s2", Request(7, "txraft", "", added_index=2))
    assert not rules.may_be_removed(raft, "s2", Request(7, "txraft", "", added_index=3))


def test_nothing_is_removed_for_silence_or_at_a_stop():
    cluster = begun()
    done(cluster, cluster.node("s3").leave().addCallback(lambda _: cluster.node("s3").stopService()))
    assert stays(cluster, 60) and has_voters(cluster, THREE)


# -- wiped servers


@pytest.mark.parametrize("name", ["s1", "s3"])
def test_a_wiped_voter_is_replaced(name):
    cluster = begun()
    wipe(cluster, name)
    assert becomes(cluster, THREE, 20)
    assert name in says(cluster, cluster.leader().raft.server_id, "recently_replaced")


def test_a_replacement_is_reported_for_ten_minutes_also_after_all_have_restarted():
    cluster = begun()
    wipe(cluster, "s3")
    assert becomes(cluster, THREE)
    cluster.run(2)
    for name in THREE:
        start(cluster, name)
    cluster.servers["s3"].wall_shift_ms = 590_000
    assert "s3 has lost its data directory" in says(cluster, "s3", "recently_replaced")
    cluster.run(10)
    assert not says(cluster, "s3", "recently_replaced")


def test_a_wiped_server_that_lists_only_itself_asks_the_members_that_dial_it():
    cluster = begun(size=1)
    cluster.start("s2", "s3")
    assert becomes(cluster, THREE)
    wipe(cluster, "s1")
    start(cluster, "s1", cluster_name="staging")
    assert cluster.run_until(lambda: "staging" in says(cluster, "s1"))
    start(cluster, "s1")
    assert becomes(cluster, THREE)


def test_two_wiped_servers_of_three_stay_down():
    cluster = begun()
    wipe(cluster, "s2", "s3")
    cluster.run(40)
    assert cluster.leader() is None and cluster.wiped_members() == ["s2", "s3"]
    assert "no leader" in says(cluster, "s2")


def test_two_wiped_servers_of_five_are_replaced_one_after_the_other():
    cluster = begun(size=5)
    wipe(cluster, "s2", "s3")
    assert becomes(cluster, cluster.founders)
    assert min(len(each.voters) for each in cluster.node("s1").raft.memberships.since(1)) == 4


@pytest.mark.parametrize(
    ("what", "why"),
    [
        ({"learners": ("s3",)}, "learner"),
        ({"addresses": {"s3": "s3/2"}}, "moved"),
    ],
    ids=["learner", "moved"],
)
def test_learners_and_moved_servers_stay_manual(what, why):
    cluster = begun()
    change(cluster, **what)
    wipe(cluster, "s3")
    assert stays(cluster)
    assert why in says(cluster, "s3")


def test_a_moved_leader_adds_servers():
    cluster = begun()
    done(cluster, cluster.elect().transfer_leadership("s2"))
    cluster.network.addresses["s1"] = "elsewhere"
    change(cluster, addresses={"s1": "elsewhere"})
    done(cluster, cluster.elect().transfer_leadership("s1"))
    cluster.start("s4")
    assert becomes(cluster, FOUR)


MEMBERS = Membership("c", THREE, incarnations=(("s1", 1), ("s2", 2), ("s3", 3)))
WIPED = Applicant("s3", Request(7, "txraft", "", "c", replaces=3), met_since=0, met_at=10)


def test_a_directory_that_still_answers_is_not_replaced():
    assert rules.next_change(MEMBERS, [WIPED], {"s3": 10}, now=10) == Change(removed=("s3",))
    assert rules.next_change(MEMBERS, [WIPED], {"s3": 9}, now=10) is None
    assert "still answers" in rules.why_waiting(MEMBERS, WIPED, {"s3": 0})


def test_a_late_request_does_not_remove_the_successor():
    later = Membership("c", THREE, incarnations=(("s3", 8),))
    assert rules.next_change(later, [WIPED], {"s3": 60}, now=10) is None


def test_additions_come_first_and_one_at_a_time():
    applicants = [WIPED, attrs.evolve(WIPED, server_id="s4"), attrs.evolve(WIPED, server_id="s5")]
    assert rules.next_change(MEMBERS, applicants, {"s3": 60}, now=10) == Change(voters=("s4",))


def test_an_applicant_waits_for_a_change_in_progress():
    changing = Membership("c", THREE, next_voters=FOUR)
    assert rules.next_change(changing, [attrs.evolve(WIPED, server_id="s5")], {}, now=10) is None


def test_a_wiped_server_is_replaced_without_a_back_off_once_a_full_voter_has_space():
    cluster = begun()
    cluster.servers["s2"].disk.fill()
    done(cluster, cluster.elect().propose(bytes(100_000)))
    wipe(cluster, "s3")
    cluster.run(120)
    assert cluster.node("s1").raft.role.full_voters == ("s2",)
    cluster.servers["s2"].disk.fill(False)
    assert cluster.run_until(lambda: has_voters(cluster, THREE), 10)
