"""A plugin's command with a key runs once, and each repetition gets its first result."""

import dataclasses
from decimal import Decimal

import pytest
from google.protobuf.struct_pb2 import ListValue, Value
from zope.interface import implementer

from tests.support.machine_kinds import HASHED, PLUGIN
from tests.support.nodes import Outcome, started
from tests.support.simulated_deployments import World, show_code
from tests.support.tills import plain_hashed_worded, plain_worded
from txraft.errors import AnswerNotKept, KeyReused, NotLeader, OutcomeUnknown, Overloaded
from txraft.frontend import Host
from txraft.interfaces import IStateMachine
from txraft.sessions.users import ChangeKind, UserChange


@dataclasses.dataclass
class Receipt:
    prices: list[Decimal]


RESULTS = {
    b"count": lambda count: count,
    b"question": lambda count: b"?%d" % count,
    b"record": lambda count: Receipt([Decimal(count)]),
    b"protobuf": lambda count: ListValue(values=[Value(number_value=count)]),
    b"range": range,
    b"function": lambda count: len,
    b"large": lambda count: bytes(70_000),
}


@implementer(IStateMachine)
class Counter:
    """Counts its commands. A command chooses how the count is returned."""

    count = 0

    def apply(self, first_index, commands, time_ms):
        self.count += len(commands)
        return [RESULTS[each](count) for count, each in enumerate(commands, self.count - len(commands) + 1)]

    def query(self, request):
        return self.count

    def snapshot(self):
        return [b"%d" % self.count]

    def restore(self, chunks):
        self.count = int(chunks[0])


@pytest.fixture(autouse=True)
def children_never_die(monkeypatch):
    monkeypatch.setattr("txraft.testing.world.server.DEATHS", 0)


def finish(cluster, deferred):
    outcome = Outcome(deferred)
    assert cluster.run_until(lambda: bool(outcome.fired), 30)
    return outcome.value


def counts(cluster):
    cluster.run(0.5)
    return {cluster.servers[node.raft.server_id].machine.count for node in cluster.running()}


@pytest.mark.parametrize("timeout", [None, 2])
def test_each_server_repeats_the_first_result_also_after_a_restart_from_snapshots(timeout):
    cluster, _ = started(3, Counter)
    commands = b"count", b"question", b"record", b"protobuf", b"range"
    expected = [RESULTS[each](count) for count, each in enumerate(commands, 1)]

    def results_at(node):
        host = Host(node, cluster.clock)
        return [finish(cluster, host.propose(each, key=each.decode(), timeout=timeout)) for each in commands]

    assert [*map(results_at, cluster.running())] == [expected] * 3
    for node in cluster.running():
        finish(cluster, node.take_snapshot())
    for name in cluster.ids:
        cluster.crash(name)
    cluster.start()
    assert (results_at(cluster.node("s1")), counts(cluster)) == (expected, {len(commands)})


def test_a_caller_that_changes_its_result_does_not_change_the_stored_one():
    cluster, node = started(1, Counter)
    for _ in range(3):
        receipt = finish(cluster, node.propose(b"record", key=b"one"))
        assert receipt.prices.pop() == 1


def test_the_same_key_with_a_different_command_does_nothing():
    cluster, node = started(1, Counter)
    assert finish(cluster, node.propose(b"count", key="é")) == 1
    assert type(finish(cluster, node.propose(b"record", key="é".encode()))) is KeyReused
    assert counts(cluster) == {1}


@pytest.mark.parametrize("command", [b"function", b"large"])
def test_a_result_that_cannot_be_stored_reaches_only_the_first_caller(command):
    cluster, node = started(1, Counter)
    assert finish(cluster, node.propose(command, key="one")) == RESULTS[command](1)
    error = finish(cluster, node.propose(command, key="one"))
    assert (type(error), str(error).startswith("the command was executed")) == (AnswerNotKept, True)
    assert counts(cluster) == {1}


def test_a_result_whose_class_is_gone_does_not_stop_the_server(monkeypatch):
    cluster, node = started(1, Counter)
    finish(cluster, node.propose(b"record", key="one"))
    monkeypatch.delitem(globals(), "Receipt")
    assert type(finish(cluster, node.propose(b"record", key="one"))) is AnswerNotKept
    assert finish(cluster, node.propose(b"count", key="two")) == 2


def test_a_key_needs_no_login_in_a_cluster_with_users():
    cluster, node = started(1, Counter)
    finish(cluster, node.propose_session_entries([UserChange(ChangeKind.ADD, "ann", password="x").encode()], 0, False))
    assert finish(cluster, node.propose(b"count", key="one")) == 1


def test_a_key_expires_after_its_age_and_the_limit_counts_as_overload():
    cluster, node = started(1, Counter, idempotency_age=5000, max_idempotency_keys=1)
    assert finish(cluster, node.propose(b"count", key="one")) == 1
    cluster.run(4)
    assert isinstance(finish(cluster, node.propose(b"count", key="two")), Overloaded)
    assert finish(cluster, node.propose(b"count", key="one")) == 1
    cluster.run(2)
    assert finish(cluster, node.propose(b"count", key="one")) == 2


@pytest.mark.parametrize("timeout", [None, 2])
def test_a_follower_refuses_a_key_that_must_not_be_forwarded(timeout):
    cluster, leader = started(3, Counter)
    assert finish(cluster, leader.propose(b"count", forward=False, key="one", timeout=timeout)) == 1
    follower = next(node for node in cluster.running() if node is not leader)
    assert type(finish(cluster, follower.propose(b"count", forward=False, key="two", timeout=timeout))) is NotLeader


def test_a_repetition_after_an_unknown_outcome_runs_once_across_a_failover():
    cluster, leader = started(3, Counter)
    first = Outcome(leader.propose(b"count", key="one", timeout=1))
    followers = [node for node in cluster.running() if node is not leader]
    assert cluster.run_until(lambda: all(node.raft.log.has_commands() for node in followers))
    leader.fail_with(RuntimeError("a test says so"))
    assert type(first.value) is OutcomeUnknown
    cluster.crash(leader.raft.server_id)
    assert [finish(cluster, node.propose(b"count", key="one", timeout=5)) for node in followers] == [1, 1]
    assert counts(cluster) == {1}


@pytest.mark.gate
@pytest.mark.parametrize("end", [World.stop, World.kill])
@pytest.mark.parametrize(("kind", "code"), [(HASHED, plain_hashed_worded), (PLUGIN, plain_worded)])
def test_a_release_with_the_same_state_but_different_results_repeats_the_first_result(monkeypatch, kind, code, end):
    show_code(monkeypatch)
    world = World(kind=kind).with_other_hosts()
    world.deploy("s1", code), world.deploy("s2", code)
    assert finish(world.cluster, world.node("s1").propose(b"[1, 5]", key="one")) == 5
    end(world, "s3")
    world.start("s3", code)
    world.wait(lambda: world.all_serve(code))
    assert [finish(world.cluster, world.node(name).propose(b"[1, 5]", key="one")) for name in world.ids] == [5] * 3


@pytest.mark.parametrize(("key", "error"), [("", ValueError), (17, TypeError)])
@pytest.mark.parametrize("timeout", [None, 2])
def test_a_wrong_key_is_refused_immediately(key, error, timeout):
    with pytest.raises(error, match="key"):
        started(1, Counter)[1].propose(b"count", key=key, timeout=timeout)
