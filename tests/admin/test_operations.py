"""Operations, and the table of errors, with whole servers on simulated time."""

from __future__ import annotations

import errno
import inspect
import json
from typing import Any
from unittest.mock import Mock

import pytest
from OpenSSL import SSL
from twisted.internet.defer import Deferred, fail, succeed
from twisted.python.failure import Failure
from twisted.web.client import ResponseNeverReceived

from txraft import errors
from txraft.admin import problems
from txraft.admin.client.asking import _translate_errors
from txraft.admin.operations.operations import MAX_PAYLOAD_BYTES, Operations
from txraft.admin.problems import KINDS, KINDS_BY_CODE, BadRequest, Kind, as_sentence, problem_of
from txraft.core.change import Change
from txraft.errors import ChangeFailed, ChangeRefused, ChangeUnderWay, NotLeader, SnapshotRefused, Stopped
from txraft.formats.sentences import OTHER_RECEIVER
from txraft.interfaces import REFUSED
from txraft.node import RaftNode
from txraft.node.members.membership import IF_MOVED
from txraft.node.reason import Reason
from txraft.testing.world.cluster import Cluster


def operations(cluster: Cluster, node: RaftNode, reachable: tuple[str, ...] = ()) -> Operations:
    def probe(server_id: str, address: str) -> Deferred[str]:
        return succeed("reachable" if address in reachable else "cannot connect: nobody there")

    return Operations(node, probe, read_server_id=read_name, seconds=cluster.clock.seconds, read_command=str.encode)


def read_name(text: str) -> str:
    if not text.isalnum():
        raise ValueError(f"{text!r} is no name")
    return text


def outcome(cluster: Cluster, deferred: Deferred[Any], seconds: float = 30) -> Any:
    """Return the answer, which must be JSON, or the exception, which must have a row in the table of errors."""
    found: list[Any] = []
    deferred.addCallbacks(found.append, lambda failure: found.append(failure.value))
    assert cluster.run_until(lambda: bool(found), seconds), "still pending"
    if isinstance(found[0], Exception):
        assert problem_of(found[0]).code != "internal_error", found
    else:
        json.dumps(found[0])
    return found[0]


def started(size: int = 3, passive: int = 0, seed: int = 1, absent: tuple[str, ...] = ()) -> tuple[Cluster, Operations]:
    cluster = Cluster(seed=seed, size=size, passive=passive)
    cluster.start(*(server_id for server_id in cluster.ids if server_id not in absent))
    leader = cluster.elect()
    return cluster, operations(cluster, leader, reachable=tuple(cluster.ids))


def voters(answer: dict[str, Any]) -> list[str]:
    return [member["server_id"] for member in answer["members"] if member["role"] == "voter"]


def test_servers_are_added_and_removed():
    cluster, leader = started(size=1, passive=2)
    assert voters(outcome(cluster, leader.change(add=["s2", "s3"]))) == ["s1", "s2", "s3"]
    assert voters(outcome(cluster, leader.change(remove=["s2"]))) == ["s1", "s3"]
    answer = outcome(cluster, leader.change(learners=["s2"]))
    assert {member["server_id"]: member["role"] for member in answer["members"]}["s2"] == "learner"


@pytest.mark.parametrize("auto_join", [True, False])
@pytest.mark.parametrize("change", [{"remove": ["s3"]}, {"replace": {"s3": "s4"}}])
def test_a_removal_says_how_to_keep_auto_join_from_undoing_it(auto_join, change):
    cluster = Cluster(seed=1, passive=1, auto_join=auto_join)
    cluster.start()
    outcome(cluster, cluster.elect().transfer_leadership("s1").addCallback(str))
    leader = operations(cluster, cluster.node("s1"), reachable=tuple(cluster.ids))
    answers = [outcome(cluster, leader.change(**change, dry_run=dry_run)) for dry_run in (True, False)]
    answers.append(outcome(cluster, Deferred.fromCoroutine(leader.confirm(remove=["s3"]))))
    assert ["list s3 in refused.txt" in " ".join(answer["warnings"]) for answer in answers] == [auto_join] * 3
    assert not any("auto_join" in note for answer in answers for note in answer["notes"])
    assert outcome(cluster, leader.change(add=["s4"]))["warnings"] == []


def test_the_warning_about_auto_join_names_only_servers_that_were_members():
    cluster = Cluster(seed=1, auto_join=True)
    cluster.start()
    outcome(cluster, cluster.elect().transfer_leadership("s1").addCallback(str))
    leader = operations(cluster, cluster.node("s1"))
    for dry_run in (True, False):
        assert outcome(cluster, leader.change(remove=["s9"], dry_run=dry_run))["warnings"] == []
    assert outcome(cluster, Deferred.fromCoroutine(leader.confirm(remove=["s9"])))["warnings"] == []
    [warning] = outcome(cluster, leader.change(remove=["s3", "s9"]))["warnings"]
    assert "list s3 in refused.txt" in warning


@pytest.mark.gate
@pytest.mark.parametrize(
    ("listed", "added", "is_noted"),
    [
        (("s1",), [], False),
        (("s1",), ["s2", "s3"], True),
        (("s1", "s8", "s9"), ["s2", "s3"], True),
        (("s1", "s2"), ["s2", "s3"], False),
        ((), ["s2", "s3"], False),
    ],
)
def test_a_bootstrap_list_without_another_member_gets_a_note_and_stays_healthy(listed, added, is_noted):
    cluster, leader = started(size=1, passive=2)
    if added:
        outcome(cluster, leader.change(add=added))
    cluster.crash("s1")
    cluster.servers["s1"].listed = listed
    cluster.start("s1")
    cluster.run(3)
    asked = operations(cluster, cluster.node("s1"))
    assert ["Set servers=s1,s2,s3 " in note for note in asked.notes()] == [True] * is_noted
    assert (asked.why(), asked.health.look().verdict.state, asked.health.ready()) == ([], "healthy", "")


def test_the_parts_of_a_change_that_change_nothing_are_named():
    cluster, leader = started(size=3, passive=1)
    outcome(cluster, leader.change(learners=["s4"]))
    cases: list[tuple[dict[str, Any], str]] = [
        ({"remove": ["s9"]}, "s9 is not a member of this cluster."),
        ({"add": ["s2"]}, "s2 is already a voter."),
        ({"learners": ["s4"]}, "s4 is already a learner."),
        ({"move": {"s2": "s2"}}, "s2 already has the address s2."),
    ]
    for change, note in cases:
        assert outcome(cluster, leader.change(**change, dry_run=True))["notes"][:1] == [note]
        assert outcome(cluster, leader.change(**change))["notes"] == [note]
    assert outcome(cluster, leader.change(remove=["s4", "s9"]))["notes"] == ["s9 is not a member of this cluster."]
    assert outcome(cluster, leader.change(add=["s4"]))["notes"] == []
    leader_id = leader.status()["leader_id"]
    assert outcome(cluster, leader.transfer(leader_id))["notes"] == [f"{leader_id} is already the leader."]


def test_a_replacement_gets_the_role_of_the_old_server():
    cluster, leader = started(size=3, passive=2)
    outcome(cluster, leader.change(learners=["s4"]))
    answer = outcome(cluster, leader.change(replace={"s4": "s5"}))
    roles = {member["server_id"]: member["role"] for member in answer["members"]}
    assert roles == {"s1": "voter", "s2": "voter", "s3": "voter", "s5": "learner"}
    again = outcome(cluster, leader.change(replace={"s4": "s5"}))
    assert again["members"] == answer["members"], "a repeated change is answered, and changes no role"


def test_a_server_that_is_not_a_member_cannot_be_replaced():
    cluster, leader = started(size=3, passive=1)
    refused = outcome(cluster, leader.change(replace={"s9": "s4"}))
    assert isinstance(refused, ChangeRefused)
    assert "s9 is not a member" in str(refused)


@pytest.mark.parametrize("arguments", [{"add": ["no/name"]}, {"remove": [""]}, {"replace": {"s1": "a b"}}])
def test_an_invalid_server_id_is_a_bad_request(arguments):
    cluster, leader = started()
    assert isinstance(outcome(cluster, leader.change(**arguments)), BadRequest)


def test_a_host_without_port_gets_the_port_of_this_server():
    node = Mock()
    node.settings.server_id = "10.0.0.1:29922"
    read = Operations(node).server_id
    assert [read("10.0.0.2"), read("B:7"), read("::1")] == ["10.0.0.2:29922", "b:7", "[::1]:29922"]


def test_a_second_change_is_refused_while_one_is_pending():
    cluster, leader = started(size=3, passive=2, absent=("s4",))
    first = leader.change(add=["s4"])
    cluster.run(0.05)
    refused = outcome(cluster, leader.change(add=["s5"]), 1)
    assert isinstance(refused, ChangeUnderWay)
    assert isinstance(outcome(cluster, first), ChangeFailed)


def test_progress_names_the_server_that_catches_up_and_its_index():
    cluster, leader = started(size=1, passive=1, absent=("s2",))
    assert leader.progress() == {"leader_id": "s1", "catching_up": [], "snapshots": [], "hand_over_to": None}
    asked = leader.change(add=["s2"])
    cluster.run(0.1)
    [server] = leader.progress()["catching_up"]
    assert (server["server_id"], server["round"], server["rounds"], server["match_index"]) == ("s2", 1, 10, 0)
    assert server["goal_index"] >= 2
    cluster.start("s2")
    outcome(cluster, asked)
    assert leader.progress()["catching_up"] == []


def test_transfer_makes_another_server_the_leader():
    cluster, leader = started()
    heir = next(server_id for server_id in cluster.ids if server_id != leader.status()["server_id"])
    assert outcome(cluster, leader.transfer(heir))["leader_id"] == heir
    assert isinstance(outcome(cluster, leader.transfer(heir)), NotLeader)


def test_the_server_survives_a_snapshot_that_cannot_be_saved():
    cluster, leader = started(size=1)
    taken = outcome(cluster, leader.snapshot())
    assert taken["last_index"] == leader.status()["applied_index"] and taken["bytes"] > 0
    outcome(cluster, leader.append("x"))
    cluster.servers["s1"].disk.fail("pwrite", error=errno.ENOSPC, under="/data/snapshots")
    refused = outcome(cluster, leader.snapshot())
    assert isinstance(refused, SnapshotRefused) and "could not be saved" in str(refused)
    assert problem_of(refused).sentence.endswith("Nothing was done.")
    assert outcome(cluster, leader.append("y")) == {"result": "2"}


def test_a_dry_run_counts_survived_failures_and_changes_nothing():
    cluster, leader = started(size=3, passive=2)
    index = leader.node.raft.log.last_index
    plan = outcome(cluster, leader.change(add=["s4"], dry_run=True))
    assert (plan["before"]["quorum"], plan["before"]["failures_survived"]) == (2, 1)
    assert (plan["after"]["quorum"], plan["after"]["failures_survived"]) == (3, 1)
    assert plan["servers"] == [{"server_id": "s4", "is_reachable": True, "detail": "reachable"}]
    assert plan["notes"] == ["4 voters survive no more failures than 3."]
    assert outcome(cluster, leader.change(add=["s4", "s5"], dry_run=True))["after"]["failures_survived"] == 2
    assert leader.node.raft.log.last_index == index


def test_a_dry_run_names_the_refusal_and_unreachable_servers():
    cluster, leader = started(size=2, passive=1)
    refused = outcome(cluster, leader.change(remove=["s1", "s2"], dry_run=True))
    assert (refused["refusal"], refused["after"]) == ("no voter would be left", refused["before"])
    strange = outcome(cluster, leader.change(add=["s8", "s9"], dry_run=True))
    assert [server["is_reachable"] for server in strange["servers"]] == [False, False]
    assert strange["notes"][-1] == "No quorum would be left: s8, s9 cannot be reached."
    assert not strange["is_quorum_left"]
    shrunk = outcome(cluster, leader.change(remove=["s2"], dry_run=True))
    assert shrunk["after"]["voters"] == ("s1",)


def test_a_dry_run_says_that_too_many_members_are_silent():
    """A suspended process, or one with a hanging disk, keeps its connections."""
    cluster, leader = started()
    assert cluster.run_until(lambda: all(each.has_answered for each in leader.node.leadership().progress.values()))
    others = [server_id for server_id in cluster.ids if server_id != leader.node.settings.server_id]
    before = outcome(cluster, leader.change(remove=[others[1]], dry_run=True))
    assert (before["is_quorum_left"], len(before["notes"])) == (True, 2)
    cluster.crash(others[0])
    cluster.run(0.4)
    after = outcome(cluster, leader.change(remove=[others[1]], dry_run=True))
    assert after["refusal"].startswith(f"{others[0]}: not answering, so the new voters would have no majority")


def test_a_dry_run_counts_a_voter_that_is_down_like_the_verdict():
    cluster, leader = started(size=3, passive=2)
    down = next(server_id for server_id in ("s1", "s2") if server_id != leader.node.settings.server_id)
    cluster.crash(down)
    cluster.run(1)
    assert leader.cluster_health()["verdict"]["failures_survived"] == 0
    for change, after in [
        ({"remove": [down]}, 0),
        ({"replace": {down: "s4"}}, 1),
        ({"add": ["s4", "s5"]}, 1),
        ({"add": ["s4", "s9"]}, 0),
        ({"add": ["s8", "s9"]}, 0),
    ]:
        plan = outcome(cluster, leader.change(**change, dry_run=True))
        assert (plan["before"]["failures_survived"], plan["after"]["failures_survived"]) == (0, after), change
        assert not any("would survive" in note for note in plan["notes"])
    planned = leader.node.change_membership(Change(removed=(down,)), dry_run=True)
    assert outcome(cluster, planned.addCallback(lambda plan: plan.before.failures_survived)) == 0


def test_a_dry_run_counts_a_running_voter_that_cannot_serve_as_failed():
    cluster, leader = started()
    leader.node.checks.append(lambda: [Reason("mine", "Something is odd.", is_out=True)])
    plan = outcome(cluster, leader.change(add=["s1"], dry_run=True))
    assert plan["before"]["failures_survived"] == plan["after"]["failures_survived"] == 0
    assert leader.cluster_health()["verdict"]["failures_survived"] == 0
    own_id = leader.node.settings.server_id
    other = next(server_id for server_id in ("s1", "s2") if server_id != own_id)
    warning = f"Warning: too few voters would be working, because {own_id} cannot serve."
    assert warning in outcome(cluster, leader.change(remove=[other], dry_run=True))["notes"]
    assert warning not in plan["notes"]


def test_only_the_leader_does_a_dry_run():
    cluster, leader = started()
    follower = next(node for node in cluster.running() if node is not leader.node)
    assert isinstance(outcome(cluster, operations(cluster, follower).change(add=["s9"], dry_run=True)), NotLeader)
    leader.node.stopService()
    cluster.run(10)
    assert isinstance(outcome(cluster, leader.change(add=["s9"], dry_run=True)), Stopped)


def test_warnings_about_this_server_are_shown_with_what_blocks_it():
    cluster, _ = started(size=1)
    warned = Operations(cluster.elect(), warnings=lambda: ["a certificate expires"])
    assert warned.why() == ["a certificate expires"]
    assert warned.status()["waiting_for"] == ["a certificate expires"]


def test_the_log_comes_in_pages_with_payloads_only_on_request():
    cluster, leader = started(size=1)
    for number in range(20):
        outcome(cluster, leader.node.propose(b"command %d \xff" % number))
    page = leader.log(count=5)
    assert [entry["index"] for entry in page["entries"]] == list(range(page["last_index"] - 4, page["last_index"] + 1))
    assert set(page["entries"][0]) == {"index", "term", "kind", "time_ms", "bytes"}
    shown = leader.log(first=page["last_index"], payloads=True)["entries"]
    assert [(entry["kind"], entry["payload"]) for entry in shown] == [("command", "command 19 \\xff")]
    assert leader.log(first=1, count=2)["entries"][0]["kind"] == "configuration"
    assert leader.log(first=page["last_index"] + 1)["entries"] == []


def test_a_long_payload_is_cut():
    cluster, leader = started(size=1)
    outcome(cluster, leader.append("x" * (MAX_PAYLOAD_BYTES + 1)))
    [entry] = leader.log(count=1, payloads=True)["entries"]
    assert (len(entry["payload"]), entry["bytes"]) == (MAX_PAYLOAD_BYTES, MAX_PAYLOAD_BYTES + 1)


@pytest.mark.parametrize(("first", "count"), [(None, 0), (None, 1001), (-1, 1)])
def test_an_invalid_log_page_is_a_bad_request(first, count):
    _, leader = started(size=1)
    with pytest.raises(BadRequest):
        leader.log(first, count)


def test_all_answers_are_json_on_every_server():
    cluster, leader = started(size=3, passive=1)
    for node in cluster.running():
        asked = operations(cluster, node)
        json.dumps([asked.status(), asked.members(), asked.why(), asked.log(), asked.progress()])
    assert [member["is_leader"] for member in leader.members()].count(True) == 1
    assert leader.status()["uptime_s"] == 0
    cluster.run(2)
    assert leader.status()["uptime_s"] == 2


def test_every_refusal_has_its_own_error_code():
    found = [value for value in vars(errors).values() if inspect.isclass(value) and issubclass(value, errors.Refusal)]
    only_of_typed_machines = {errors.NotAllowed, errors.Unavailable, errors.UpgradePending, errors.ValidationError}
    like_their_base = {errors.Refusal, errors.SessionShared, errors.KeyReused, errors.TooManyKeys}
    assert {error for error in found if error not in KINDS} == like_their_base | only_of_typed_machines
    assert len(KINDS_BY_CODE) == len(KINDS)


@pytest.mark.parametrize(
    ("error", "code", "status", "sentence"),
    [
        (
            NotLeader("b:1", "b:2", "b:3"),
            "not_leader",
            421,
            "Not the leader; the leader is b:1. Nothing was done. Ask the leader.",
        ),
        (
            NotLeader(None),
            "not_leader",
            421,
            "Not the leader; no leader is known. Nothing was done. Ask another server, or try again soon. If no server "
            "leads, `why` shows the reason.",
        ),
        (errors.OutcomeUnknown(7, "why"), "outcome_unknown", 504, None),
        (errors.DamagedLog("p", 1, "q", "r"), "failed", 500, None),
        (BadRequest("x: y"), "bad_request", 400, "x: y. Nothing was done."),
        (ZeroDivisionError("secret"), "internal_error", 500, None),
    ],
)
def test_each_error_has_a_code_an_http_status_and_a_sentence(error, code, status, sentence):
    problem = problem_of(error)
    assert (problem.code, problem.kind.http_status) == (code, status)
    assert sentence in (None, problem.sentence)
    told = problem.as_json()["error"]
    assert "secret" not in json.dumps(told)
    assert {"code", "message", "leader_id", "leader_admin_address"} <= set(told)


def test_not_leader_has_the_admin_address_of_the_leader():
    facts = problem_of(NotLeader("b:1", "b:2", "b:3")).facts
    assert facts == {"leader_id": "b:1", "leader_admin_address": "b:3"}
    assert problem_of(NotLeader(None)).facts == {"leader_id": None, "leader_admin_address": None}


def test_every_status_word_is_one_of_raftcore():
    """See the paths of raftcore in docs/admin.md."""
    words = {"NOT_LEADER", "EMPTY_SERVER", "IN_CFG", "NOT_IN_CFG", "INVALID_SERVER", "LIMIT", "TIMEOUT", "ERROR"}
    assert {kind.original for kind in KINDS.values()} <= words
    assert isinstance(KINDS[problems.NotFound], Kind)


def test_a_dry_run_of_a_move_probes_the_new_address():
    cluster, leader = started(size=3, passive=1)
    moved = next(server_id for server_id in cluster.ids if server_id != leader.node.settings.server_id)
    cluster.crash(moved)
    cluster.run(0.4)
    plan = outcome(cluster, leader.change(move={moved: "s4"}, dry_run=True))
    assert plan["servers"] == [{"server_id": moved, "is_reachable": True, "detail": "reachable"}]
    assert (plan["is_quorum_left"], plan["notes"]) == (True, [])
    plan = outcome(cluster, leader.change(move={moved: "nowhere"}, dry_run=True))
    assert plan["notes"] == [f"{moved} cannot be reached, and would count as failed."]


@pytest.mark.parametrize(("why", "advice"), [("runs another state machine", ""), (OTHER_RECEIVER, IF_MOVED)])
def test_a_server_that_refuses_the_handshake_is_not_added(why, advice):
    cluster = Cluster(seed=1, size=3, passive=1)
    cluster.start(*cluster.ids)
    refusal = f"{REFUSED}'s4 {why}'"
    leader = Operations(cluster.elect(), lambda server_id, address: succeed(refusal), read_server_id=read_name)
    error = outcome(cluster, leader.change(add=["s4"]), seconds=0.1)
    assert isinstance(error, ChangeRefused)
    assert str(error).endswith(refusal + advice)
    assert "s4" not in {member["server_id"] for member in leader.members()}


def test_a_moved_member_keeps_its_role():
    """M19."""
    cluster, leader = started(size=3, passive=1)
    outcome(cluster, leader.change(learners=["s4"]))
    plan = outcome(cluster, leader.change(move={"s4": "elsewhere"}, dry_run=True))
    assert plan["servers"] == [
        {"server_id": "s4", "is_reachable": False, "detail": "at elsewhere: cannot connect: nobody there"},
    ]
    assert (plan["refusal"], plan["before"]) == (None, plan["after"])
    assert outcome(cluster, leader.change(move={"s4": "s4"}, dry_run=True))["servers"] == [], (
        "the address is the old one"
    )
    before = leader.members()
    answer = outcome(cluster, leader.change(move={"s4": "elsewhere"}))
    moved = {member["server_id"]: (member["role"], member["address"]) for member in answer["members"]}
    assert moved["s4"] == ("learner", "elsewhere")
    assert [member["role"] for member in answer["members"]] == [member["role"] for member in before]
    refused = outcome(cluster, leader.change(move={"s9": "elsewhere"}))
    assert isinstance(refused, ChangeRefused)


@pytest.mark.parametrize(
    ("reachable", "address"), [(("elsewhere",), "elsewhere"), (("elsewhere", "s4"), "s4"), ((), "s4")]
)
def test_a_moved_server_that_is_added_again_gets_the_address_at_which_it_answers(reachable, address):
    cluster, leader = started(size=3, passive=1)
    for change in {"learners": ["s4"]}, {"move": {"s4": "elsewhere"}}, {"remove": ["s4"]}:
        outcome(cluster, leader.change(**change))
    answer = outcome(cluster, operations(cluster, leader.node, reachable).change(learners=["s4"]))
    assert {member["server_id"]: member["address"] for member in answer["members"]}["s4"] == address


@pytest.mark.parametrize(
    ("size", "earlier_move", "reachable", "address"),
    [(1, None, (), "here"), (1, None, ("own",), "own"), (1, "tunnel", (), "tunnel"), (3, None, (), "own")],
    ids=["moved", "forwarded", "chosen by the operator", "not the only member"],
)
def test_the_only_member_records_its_move_when_a_server_is_added(size, earlier_move, reachable, address):
    cluster, leader = started(size=size, passive=1)
    own, new = leader.node.settings.server_id, cluster.ids[-1]
    if earlier_move:
        outcome(cluster, leader.change(move={own: earlier_move}))
    moved = operations(cluster, leader.node, (new, *(own for _ in reachable)))
    moved.moved_to = "here"
    before = leader.members()
    plan = outcome(cluster, moved.change(learners=[new], dry_run=True))
    assert leader.members() == before
    answer = outcome(cluster, moved.change(learners=[new]))
    assert leader.node.raft.membership.address(own) == address.replace("own", own)
    warnings = [f"{own} has moved, so this change also records its address, here."] if address == "here" else []
    assert plan["warnings"] == answer["warnings"] == warnings


def test_a_failed_add_says_that_the_only_member_has_recorded_its_move():
    cluster, leader = started(size=1, passive=1, absent=("s2",))
    moved = operations(cluster, leader.node)
    moved.moved_to = "here"
    problem = problem_of(outcome(cluster, moved.change(add=["s2"])))
    assert leader.node.raft.membership.address("s1") == "here"
    assert problem.message.startswith("s1 has recorded its new address, here, but added no server: s2 could not catch")
    assert (problem.code, problem.kind.advice) == ("change_failed", "The members are unchanged.")
    assert str(outcome(cluster, moved.change(add=["s2"]))).startswith("s2 could not catch up")


def test_a_sentence_begins_with_a_capital_letter_unless_it_begins_with_a_name():
    """Names keep their spelling, since a file or server with a capital letter is another one."""
    cases = {
        "nothing has been applied yet": "Nothing has been applied yet",
        "monday: there already": "monday: there already",
        "backups/monday: there is no such directory.": "backups/monday: there is no such directory",
        "a:1 is no member of this cluster": "a:1 is no member of this cluster",
        "": "",
    }
    assert {text: as_sentence(text) for text in cases} == cases


def test_a_failed_tls_handshake_is_not_reported_as_a_wrong_port():
    def told(cause):
        with pytest.raises(problems.BadAnswer) as raised:
            _translate_errors("a:29998", fail(ResponseNeverReceived([Failure(cause)])), None).send(None)
        return str(raised.value)

    expired = SSL.Error([("SSL routines", "", "certificate expired")])
    assert told(expired).startswith("a:29998 can't be reached with TLS: the TLS handshake failed: certificate expired")
    assert told(ValueError("TLS")).startswith("a:29998 does not answer like an admin port")
