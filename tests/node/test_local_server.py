"""The consequences in `LocalServer`'s table. The tests of each cause show what they mean for clients."""

import itertools

import pytest

from tests.support.nodes import started
from txraft.errors import Quarantined

FLAGS = ("restrictions", "refuses_clients", "must_not_lead", "must_not_append", "is_replaying", "is_recovering")


def each_combination(server):
    for values in itertools.product((False, True), repeat=len(FLAGS)):
        vars(server).update(zip(FLAGS, values, strict=True))
        yield


def test_requests_are_refused_exactly_when_the_server_may_not_answer(monkeypatch):
    """`running_raft` has a copy of the formula, to save a call."""
    _, leader = started(size=3)
    server = leader._server
    monkeypatch.setattr(server, "refusal", lambda raft: Quarantined(None))
    for _ in each_combination(server):
        assert server.running_raft(0) is leader.raft
        if server.may_answer:
            assert server.running_raft(0, needs_state=True) is leader.raft
        else:
            with pytest.raises(Quarantined):
                server.running_raft(0, needs_state=True)


def test_no_other_way_shows_a_state_that_may_not_answer():
    _, leader = started(size=3)
    server = leader._server
    for _ in each_combination(server):
        assert server.may_answer or not (server.may_answer_stale or server.may_read_machine or server.may_take_requests)


def test_commands_are_held_from_the_plan_of_a_transfer_until_its_end():
    cluster, leader = started(size=3)
    cluster.run(1)
    server = leader._server
    assert not server.are_commands_held
    leader.succession.step_aside("it pauses")
    assert server.are_commands_held and leader.raft.role.may_append
    assert cluster.run_until(lambda: not leader.raft.role.may_append, 1)
    assert server.are_commands_held and server.planned_transfer is None
    assert cluster.run_until(lambda: cluster.leader() not in (None, leader), 1)
    assert not any(node._server.are_commands_held for node in cluster.running())


def test_a_follower_holds_no_commands_although_it_must_not_append():
    cluster, leader = started(size=3)
    for node in cluster.running():
        node._server.must_not_append = True
        assert node._server.are_commands_held is (node is leader)
