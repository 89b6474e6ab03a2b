"""The pure rules of a deployment, fact by fact."""

import itertools

import attrs
import pytest
from msgspec.structs import replace

from tests.support.tills import plain
from txraft.core.membership import Membership
from txraft.deploy.replay.checksums import Mismatch
from txraft.deploy.replicas.confirmation import Result
from txraft.deploy.rules import own_code, peer_codes, recovery, switch
from txraft.deploy.rules.facts import Facts, Replay, Unconfirmed, Verdict
from txraft.deploy.rules.peer_status import SNAPSHOT, DeploymentStatus
from txraft.deploy.rules.recovery import OverrideReason
from txraft.deploy.rules.switch import MAY, Stage, Step
from txraft.sessions.active_code import Activate, CodeId
from txraft.user_code.fingerprint import code_of

THREE = Membership("c", ("s1", "s2", "s3"))
OLD = Activate("old", {}, 1, {"": 1}, {"rates": "1"})
UNCONFIRMED = {"unconfirmed": Unconfirmed.SOURCE, "unconfirmed_index": 10}


def peer(fingerprint="new", confirmed=False, served_index=20, rates="1", **more):
    serves = confirmed and (fingerprint, rates) == ("old", "1")
    return DeploymentStatus(
        CodeId(fingerprint, {"rates": rates}), serves, confirmed, False, served_index, "", False, **more
    )


def leader(fingerprint="new", rates="1", **facts):
    """Return the facts of s1, which leads. The keywords `s2` and `s3` are the standings of the servers that are up."""
    others = {name: facts.pop(name) for name in ("s2", "s3") if name in facts}
    usual = {"membership": THREE, "served_index": 20, "last_index": 20, "is_current": True, "active": OLD}
    has_inactive_code = (fingerprint, rates) != ("old", "1")
    own = {"code": CodeId(fingerprint, {"rates": rates}), "has_inactive_code": has_inactive_code}
    return Facts(server_id="s1", leader_id="s1", others=others, **own, **usual | facts)


def test_only_a_confirmed_server_with_the_active_code_and_its_versions_serves_or_counts_time():
    for fingerprint, unconfirmed, awaits, accepts in itertools.product(
        ["old", "new"], Unconfirmed, *[[False, True]] * 2
    ):
        facts = leader(
            fingerprint,
            unconfirmed=unconfirmed,
            unconfirmed_index=10 * bool(unconfirmed),
            awaits_versions=awaits,
            may_accept=accepts,
        )
        may = MAY[switch.stage_of(facts)]
        assert may.serve == may.append == may.count_time == (fingerprint == "old" and not unconfirmed and not awaits)


HELD = "must_not_append holds_time"
REFUSING = f"{HELD} refuses_clients is_busy"
LIMITS = {
    # stage: as a follower, as a new leader, as a current leader, as one that can answer queries in a hand-over
    Stage.SERVING: (HELD, f"{HELD} is_busy", "", ""),
    Stage.AWAITING_EVIDENCE: (HELD, *[f"{HELD} is_busy"] * 3),
    Stage.HANDING_OVER: (
        REFUSING,
        REFUSING,
        "holds_time refuses_clients is_busy",
        "holds_time refuses_commands is_busy",
    ),
    Stage.SWITCHING: [REFUSING] * 4,
    Stage.STANDBY: [REFUSING] * 4,
    Stage.UNCONFIRMED: [f"{REFUSING} must_not_lead"] * 4,
    Stage.MAY_OVERRIDE: [REFUSING] * 4,
}


@pytest.mark.parametrize("stage", Stage)
def test_the_limits_of_each_stage_and_role(stage):
    for is_leader, is_current, answers_queries in itertools.product([False, True], repeat=3):
        column = is_leader * (1 + is_current * (1 + answers_queries))
        limits = switch.limits_of(stage, is_leader, is_current, answers_queries)
        assert {name for name, is_set in limits._asdict().items() if is_set} == {*LIMITS[stage][column].split()}


@pytest.mark.parametrize(
    ("facts", "step"),
    [
        (leader(s2=peer()), Step.ACTIVATE),
        (leader(s2=peer(), s3=peer("old", confirmed=True)), Step.NOTHING),
        (leader(s2=peer(), s3=peer("old", confirmed=True, lacks_room=True)), Step.ACTIVATE),
        (leader(s2=peer(), unheard=("s3",)), Step.NOTHING),
        (leader(s2=peer(), is_current=False), Step.NOTHING),
        (leader(s2=peer(), is_quarantined=True), Step.NOTHING),
        (leader(s2=peer("third")), Step.SHARE_STATE),
        (leader(s2=peer(has_failed=True)), Step.SHARE_STATE),
        (leader(s2=peer(), has_failed=True), Step.SHARE_STATE),
        (leader(s2=peer("old"), s3=peer("old")), Step.SHARE_STATE),
        (leader(s2=peer(), membership=Membership("c", ("s1", "s3"), learners=("s2",))), Step.SHARE_STATE),
        (leader(s2=peer(), membership=Membership("c", ("s1", "s2"), outgoing=("s1", "s3"))), Step.SHARE_STATE),
        (leader(s2=peer(), **UNCONFIRMED), Step.NOTHING),
        (leader("old", awaits_versions=True), Step.ADD_VERSIONS),
        (leader("old", "2", s2=peer("old", rates="3")), Step.SHARE_STATE),
        (leader("old", "2", s2=peer("old", rates="3"), has_waited=True), Step.ACTIVATE),
        (leader("old", "2", s2=peer("old", rates="3"), s3=peer("old", rates="4")), Step.ACTIVATE),
        (leader("old", "2", s2=peer("old", rates="3"), s3=peer("old")), Step.SHARE_STATE),
    ],
)
def test_code_becomes_active_only_with_a_majority_and_when_no_voter_serves(facts, step):
    assert switch.next_step(facts) is step


@pytest.mark.parametrize(("replay", "is_due"), [(Replay.POSSIBLE, True), (Replay.LACKS_LIBRARIES, False)])
def test_only_a_child_with_the_active_libraries_replaces_a_server_with_a_full_disk(replay, is_due):
    full = peer("old", confirmed=True, lacks_room=True)
    assert recovery.is_replay_due(leader(s2=peer(), s3=full, replay=replay, **UNCONFIRMED)) is is_due


def after_a_clean_stop(served_index=9, **facts):
    others = {"s2": peer(served_index=9), "s3": peer(served_index=9)}
    return leader(served_index=served_index, **UNCONFIRMED | others | facts)


@pytest.mark.parametrize(
    ("facts", "excuse"),
    [
        (after_a_clean_stop(), OverrideReason.UNSERVED),
        (after_a_clean_stop(served_index=10), None),
        (
            leader("old", unconfirmed=Unconfirmed.SKIPPED, unconfirmed_index=10, accepted_entry=20, may_accept=True),
            None,
        ),
        (after_a_clean_stop(s3=peer(served_index=10)), None),
        (after_a_clean_stop(membership_index=10), None),
        (after_a_clean_stop(s3=peer(confirmed=True, served_index=9)), None),
        (leader(served_index=9, s2=peer(served_index=9), **UNCONFIRMED), None),
        (leader(s2=peer(), may_accept=True, **UNCONFIRMED), OverrideReason.ACCEPTED),
        (leader(s2=peer("third"), may_accept=True, **UNCONFIRMED), None),
        (leader(s2=peer(may_replay=True), may_accept=True, **UNCONFIRMED), None),
        (leader(s2=peer(), may_accept=True, replay=Replay.POSSIBLE, **UNCONFIRMED), None),
        (
            leader("old", s2=peer("old"), unconfirmed=Unconfirmed.DIGEST, unconfirmed_index=10),
            OverrideReason.SAME_SOURCE,
        ),
        (leader("old", "2", s2=peer("old"), unconfirmed=Unconfirmed.LIBRARIES, unconfirmed_index=10), None),
    ],
)
def test_an_unconfirmed_state_is_kept_only_with_an_excuse(facts, excuse):
    assert recovery.override_reason(facts) is excuse
    assert switch.stage_of(facts) is (Stage.MAY_OVERRIDE if excuse else Stage.UNCONFIRMED)


@pytest.mark.parametrize(
    ("codes", "has_copy", "survived"),
    [
        ("old old new", False, 1),
        ("old new new", True, 1),
        ("old new new", False, 0),
        ("old new third", True, 0),
        ("old old new new new", False, 1),
        ("old old new new new", True, 2),
        ("old new new new third", True, 1),
    ],
)
def test_the_failures_that_a_deployment_survives(codes, has_copy, survived):
    up = {f"s{at}": peer(code, code == "old", has_copy=has_copy) for at, code in enumerate(codes.split())}
    assert peer_codes.failures_survived(Membership("c", tuple(up)), OLD, up, len(up) // 2) == survived


@pytest.mark.parametrize(("index", "is_verified"), [(10, True), (11, False), (15, False), (16, True)])
def test_a_peer_vouches_for_no_entry_that_it_has_replayed_without_evidence(index, is_verified):
    facts = leader("old", s2=peer("old", confirmed=True, unverified=(10, 15)))
    assert recovery.is_verified_by_peer(facts, index, 0) is is_verified


PEERS = {
    "running": peer("old", confirmed=True, unverified=(0, 9)),
    "restarted": peer("old", confirmed=True, unverified=(10, 10)),
    "suspect": peer("old", confirmed=True, unverified=(10, 10), is_suspect=True),
    "unverified": peer("old", confirmed=True, unverified=(4, 12)),
    "unconfirmed": peer("old", unverified=(0, 9)),
    "overridden": peer("old", confirmed=True, unverified=(12, 12), overridden_index=5),
    "overridden-earlier": peer("old", confirmed=True, unverified=(4, 4), overridden_index=4),
    "down": None,
}


def after_a_wrong_replay(peers, learners=(), outgoing=(), **facts):
    """Return the facts of s1, whose replay of the entries 5 to 10 was wrong. `peers` describes s2, s3 and so on."""
    others = {f"s{number}": PEERS[each] for number, each in enumerate(peers.split(), 2)}
    voters = tuple(name for name in ("s1", *others) if name not in (*learners, *outgoing[1:]))
    own = {"unconfirmed": Unconfirmed.DIGEST, "unconfirmed_index": 10, "verdict": Verdict.WRONG}
    own |= {"wrong_replay": Mismatch(False, 5, 10, ("total",)), "suspect_index": 10, "needs_witnesses": True}
    found = leader("old", membership=Membership("c", voters, learners=learners, outgoing=outgoing), **own | facts)
    return replace(found, others={name: each for name, each in others.items() if each})


@pytest.mark.parametrize(
    ("facts", "outcome"),
    [
        (after_a_wrong_replay("running running"), "copies"),
        (after_a_wrong_replay("running restarted"), "lacks witnesses"),
        (after_a_wrong_replay("running unconfirmed"), "lacks witnesses"),
        (after_a_wrong_replay("running down"), "lacks witnesses"),
        (after_a_wrong_replay("restarted restarted"), "lacks witnesses"),
        (after_a_wrong_replay("running restarted", had_empty_log=True), "copies"),
        (after_a_wrong_replay("running suspect", had_empty_log=True), "lacks witnesses"),
        (after_a_wrong_replay("unverified unconfirmed"), "peers may be wrong"),
        (after_a_wrong_replay("running"), "copies"),
        (after_a_wrong_replay("running running down"), "copies"),
        (after_a_wrong_replay("running running running unconfirmed"), "copies"),
        (after_a_wrong_replay("running running restarted down"), "lacks witnesses"),
        (after_a_wrong_replay("running down running", learners=("s4",)), "lacks witnesses"),
        (after_a_wrong_replay("running running down", learners=("s1",)), "copies"),
        (after_a_wrong_replay("running restarted down", learners=("s1",)), "lacks witnesses"),
        (after_a_wrong_replay("running down running running", outgoing=("s1", "s4", "s5")), "copies"),
        (after_a_wrong_replay("overridden down"), "copies"),
        (after_a_wrong_replay("overridden-earlier down"), "lacks witnesses"),
        (after_a_wrong_replay("running down", accepted_entry=4), "copies"),
        (after_a_wrong_replay("running down", accepted_entry=3), "lacks witnesses"),
        (after_a_wrong_replay("running down", accepted_entry=21), "lacks witnesses"),
        (after_a_wrong_replay("unverified down", accepted_entry=5), "peers may be wrong"),
        (after_a_wrong_replay("running down", needs_witnesses=False), "copies"),
        (after_a_wrong_replay("running down", verdict=Verdict.RANDOM), "copies"),
    ],
)
def test_a_wrong_process_copies_a_state_only_if_it_cannot_outvote_its_witnesses(facts, outcome):
    assert recovery.refuses_peer_state(facts) is (outcome != "copies")
    assert recovery.peers_may_be_wrong(facts) is (outcome == "peers may be wrong")
    assert switch.request_of(facts, Result.DIFFERS, False, False) == (SNAPSHOT if outcome == "copies" else "")


@pytest.mark.parametrize(("snapshot_index", "sent"), [(19, {}), (20, {"s2": 20, "s3": 20})])
def test_a_copying_leader_sends_nothing_before_its_final_snapshot(snapshot_index, sent):
    asking = replace(peer(wanted_index=12), wants=SNAPSHOT)
    facts = leader("old", s2=asking, s3=peer(wanted_index=15), is_leaving=True, is_handing_over=True, is_copying=True)
    assert switch.follower_repairs(facts, changed_index=20, snapshot_index=snapshot_index) == (sent, False)


@pytest.mark.parametrize(("level", "recorded"), [(None, "unsalted"), (7, "salted")], ids=["0.6", "0.7"])
def test_unchanged_files_match_the_hashes_that_an_earlier_release_has_recorded(level, recorded):
    code = attrs.evolve(code_of(plain.Till), dependencies={"rates": "salted"}, changes_for_0_6={"rates": "unsalted"})
    active = Activate(code.fingerprint, {}, 1, {}, dependencies={"rates": recorded}, stated_level=level)
    assert own_code.difference_from(active, own_code.id_of(code, active)) is Unconfirmed.NONE
