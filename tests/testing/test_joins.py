"""With `auto_join`, a run may need an operator in one case only. Any other server that stays out fails it."""

from __future__ import annotations

import pathlib

import attrs
import pytest
from msgspec.structs import replace
from twisted.internet.defer import fail, succeed

from txraft.core.change import ChangeRefused
from txraft.core.errors import InvariantBroken
from txraft.node import RaftNode
from txraft.node.members import join_rules
from txraft.node.members.joining import Joining
from txraft.testing.checks import joins
from txraft.testing.faults.schedule import parse_schedule
from txraft.testing.shrinking import parse_script
from txraft.testing.simulation import Simulation
from txraft.testing.world.cluster import Cluster

pytestmark = pytest.mark.gate

SCRIPT = pathlib.Path(__file__).with_name("regressions") / "auto_join_661630118.txt"
OPTIONS, FORGOTTEN = parse_script(SCRIPT.read_text())
ADVISED = "no voter in time.*s4.*may have been removed"


@pytest.fixture(autouse=True)
def shorter_deadlines(monkeypatch):
    """No change fails in these runs, so a server that can join does so within 20 s."""
    monkeypatch.setattr(joins, "JOIN_S", 20.0)
    monkeypatch.setattr(joins, "BACK_OFF_S", 0.0)


def run(schedule=FORGOTTEN, **options):
    return Simulation(attrs.evolve(OPTIONS, **options), schedule).run()


def without(*kinds):
    return [action for action in FORGOTTEN if action.kind not in kinds]


def test_an_operator_adds_a_server_whose_catch_up_the_log_no_longer_shows():
    assert run().faults["added by an operator"] == 1


def test_without_compaction_that_server_joins_by_itself():
    faults = run(without("snapshot")).faults
    assert faults["all joined"] == 1
    assert "added by an operator" not in faults


def test_a_leader_that_asks_for_an_operator_although_its_log_shows_the_end_is_found(monkeypatch):
    monkeypatch.setattr(join_rules, "may_be_removed", lambda raft, server_id, request: request.added_index > 0)
    with pytest.raises(InvariantBroken, match=ADVISED):
        run(without("snapshot"))


def test_a_leader_that_asks_for_an_operator_for_a_server_that_never_caught_up_is_found(monkeypatch):
    monkeypatch.setattr(join_rules, "may_be_removed", lambda raft, server_id, request: True)
    with pytest.raises(InvariantBroken, match=ADVISED):
        run()


def test_a_leader_that_does_not_say_why_a_server_stays_out_is_found(monkeypatch):
    answer = Joining._answer_request
    monkeypatch.setattr(Joining, "_answer_request", lambda *arguments: replace(answer(*arguments), obstacle=""))
    with pytest.raises(InvariantBroken, match=r"no voter in time.*s4"):
        run()


@pytest.mark.parametrize(
    ("outcome", "failure"),
    [
        (lambda node: fail(ChangeRefused("planted")), "an operator could not add a server"),
        (lambda node: succeed(node.raft.membership), ADVISED),
    ],
    ids=["refused", "without effect"],
)
def test_an_add_that_fails_is_found(monkeypatch, outcome, failure):
    change_membership = RaftNode.change_membership

    def planted(node, change):
        is_operators_add = change.voters and change is not node._joining._own_change
        return outcome(node) if is_operators_add else change_membership(node, change)

    monkeypatch.setattr(RaftNode, "change_membership", planted)
    with pytest.raises(InvariantBroken, match=failure):
        run()


def test_another_server_that_stays_out_is_not_excused_with_it(monkeypatch):
    monkeypatch.setattr(join_rules, "why_refused", lambda *facts: "planted" if "s5" in facts else "")
    simulation = Simulation(attrs.evolve(OPTIONS, spares=2), FORGOTTEN)
    with pytest.raises(InvariantBroken, match=r"no voter in time: \(\{'s5'"):
        simulation.run()
    assert simulation._joins.added == ("s4",)
    assert not simulation.cluster.is_member("s4")


def test_a_single_voters_other_applicant_joins_by_itself_after_the_add():
    more = parse_schedule("0 crash s5 all\n24000 remove leader-0 s2")
    faults = run(sorted([*FORGOTTEN, *more], key=lambda action: action.at_ms), spares=2).faults
    assert faults["added by an operator"] == 1


def cancelled_while_away(monkeypatch):
    """Return a cluster whose log begins within a committed catch-up, and whose leader asks for an operator."""
    slow = {"heartbeat_rate": 400, "min_election_timeout": 600, "max_election_timeout": 1000}
    cluster = Cluster(passive=1, auto_join=True, **slow)
    cluster.start()
    leader = cluster.elect()
    assert cluster.run_until(lambda: cluster.node("s4").raft.membership.next_voters)
    began = leader.raft.memberships.current_index
    cluster.network.cut("s4", leader.raft.server_id)
    cluster.run(0.5)
    cluster.crash("s4")
    compact(cluster)
    leader.cancel_catch_up()
    cluster.run(0.5)
    # The leader forgets that it has dismissed the applicant.
    cluster.crash(leader.raft.server_id)
    cluster.start(leader.raft.server_id)
    raft = cluster.elect().raft
    assert began <= raft.log.base_index < raft.memberships.current_index
    monkeypatch.setattr(join_rules, "may_be_removed", lambda raft, server_id, request: True)
    cluster.network.heal()
    cluster.start("s4")
    return cluster


def compact(cluster):
    for _ in range(2):
        cluster.leader().propose(b"more")
        cluster.run(0.5)
        for server_id in cluster.founders:
            cluster.node(server_id).take_snapshot()
        cluster.run(0.5)


def test_the_end_of_a_catch_up_must_be_compacted_and_not_only_its_beginning(monkeypatch):
    cluster = cancelled_while_away(monkeypatch)
    check = joins.Joins(cluster)
    with pytest.raises(InvariantBroken, match=ADVISED):
        check.require_voters(cluster.leader().change_membership)
    compact(cluster)
    check.require_voters(cluster.leader().change_membership)
    assert check.added == ("s4",)


def test_the_catch_up_of_a_lost_disk_does_not_excuse_the_new_disk(monkeypatch):
    cluster = cancelled_while_away(monkeypatch)
    compact(cluster)
    cluster.crash("s4")
    cluster.wipe("s4")
    cluster.start("s4")
    with pytest.raises(InvariantBroken, match=ADVISED):
        joins.Joins(cluster).require_voters(cluster.leader().change_membership)
