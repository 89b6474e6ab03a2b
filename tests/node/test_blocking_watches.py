"""A watch whose query blocks its server for longer than an election timeout, in a simulated cluster."""

from itertools import pairwise

import pytest
from twisted.internet.task import deferLater

from tests.support.memory_links import log_lines
from txraft import Machine, command, query
from txraft.frontend import Host
from txraft.node.requests import blocking_watches
from txraft.node.requests.blocking_watches import BANS_S
from txraft.node.requests.slow_queries import MAX_WAITING
from txraft.testing.workloads.recording import RecordingMachine
from txraft.testing.world.cluster import Cluster
from txraft.typed.calls.methods import encode_call
from txraft.typed.state_machine import TypedStateMachine

pytestmark = pytest.mark.gate


class Counter(Machine):
    count: int = 0

    @command
    def add(self) -> None:
        self.count += 1

    @query
    def report(self, token: str) -> int:
        return self.count


class World:
    """A writer, and a watcher that follows the leader. The watched query takes `query_s`."""

    def __init__(self, is_typed, can_fork=True, size=3):
        machine = (lambda: TypedStateMachine(Counter)) if is_typed else RecordingMachine
        self.cluster = Cluster(0, size, machine=machine)
        self.command = encode_call(Counter.add, (), {}) if is_typed else b"add"
        self.is_typed, self.has_cursor = is_typed, False
        self.request = self.request_for("hunter2")
        self.query_s, self.forks, self.answers, self.elections = 0.4, 0, [], []
        self.cluster.start()
        self.leader = self.cluster.elect()
        self.cluster.run(1)
        self.term, self.watch = self.leader.raft.term, None
        for server in self.cluster.servers.values():
            self._slow_down(server, can_fork)

    def request_for(self, token):
        return encode_call(Counter.report, (token,), {}) if self.is_typed else f"report {token}".encode()

    def _slow_down(self, server, can_fork):
        clock, node = server.clock, self.cluster.node(server.server_id)
        quick = node.watches._query

        def slow(request):
            clock.be_busy(self.query_s)
            return quick(request)

        class Forker:
            def run(_, job):
                # The child's two readings of the clock are `query_s` apart, and the parent isn't blocked.
                clock.seconds = iter([0, self.query_s]).__next__
                result, self.forks = job(lambda: None), self.forks + 1
                del clock.seconds
                return deferLater(clock, self.query_s, lambda: result)

        node.watches._query, node.slow_queries._forker = slow, Forker() if can_fork else None

    def run(self, seconds):
        for _ in range(round(seconds / 0.2)):
            if leader := self.cluster.leader():
                self.cluster.servers[leader.settings.server_id].clock.when_awake(lambda node=leader: self._call(node))
            self.cluster.run(0.2)

    def _call(self, leader):
        if leader.raft.term > self.term:
            self.term = leader.raft.term
            self.elections.append(self.cluster.clock.seconds())
        leader.propose(self.command).addErrback(lambda failure: None)
        if self.watch is not None and self.leader is not leader:
            self.watch.cancel()
        if self.watch is None:
            self.leader, seen = leader, self.answers[-1:]
            host = Host(leader, self.cluster.servers[leader.settings.server_id].clock)
            request = self.request_for(f"after {len(self.answers)}") if self.has_cursor else self.request
            self.watch = watch = host.watch(request, lambda answer: [answer] != seen)
            watch.addCallback(self.answers.append).addBoth(lambda _: setattr(self, "watch", None))


def test_a_typed_query_deposes_each_leader_once_and_then_runs_in_a_child():
    world = World(is_typed=True)
    with log_lines() as lines:
        world.run(5)
    assert 1 <= len(world.elections) <= 3
    blamed = [line for line in lines if "the watched query 'report' blocked this server for 0.40 s" in line]
    assert len(blamed) == len(world.elections)
    assert "hunter2" not in "".join(lines)
    elections, answers = len(world.elections), len(world.answers)
    world.run(2 * BANS_S[0])
    assert len(world.elections) == elections
    assert len(world.answers) >= answers + 8


def test_a_query_that_has_become_quick_returns_from_the_child_only_after_its_ban():
    world = World(is_typed=True)
    world.run(4)
    world.query_s, forks = 0, world.forks
    world.run(5)
    assert world.forks >= forks + 3
    world.run(BANS_S[0])
    forks, answers = world.forks, len(world.answers)
    world.run(2)
    assert (world.forks, len(world.answers)) == (forks, answers + 10)


@pytest.mark.parametrize("is_typed", [False, pytest.param(True, marks=pytest.mark.full)])
def test_a_query_that_cannot_run_in_a_child_is_held_for_a_growing_time(is_typed):
    world = World(is_typed, can_fork=not is_typed)
    with log_lines() as lines:
        world.run(BANS_S[0] + BANS_S[1] + 5)
    pauses = [after - before for before, after in pairwise(world.elections) if after - before > 3]
    assert (len(world.elections) <= 9, len(pauses), world.forks) == (True, 2, 0), world.elections
    assert pauses[1] > 3 * pauses[0]
    assert len(world.answers) >= 3
    assert any("report" in line and f"For {BANS_S[1]} s" in line for line in lines)
    assert "hunter2" not in "".join(lines)


@pytest.mark.full
@pytest.mark.parametrize(("is_typed", "most"), [(True, 3), (False, 9)])
def test_a_query_whose_argument_keeps_changing_causes_no_loop(is_typed, most):
    world = World(is_typed)
    world.has_cursor = True
    world.run(8 if is_typed else 20)
    assert 1 <= len(world.elections) <= most
    assert len(world.answers) >= 6


@pytest.mark.full
@pytest.mark.parametrize("query_s", [0, 0.4])
def test_many_other_watches_of_a_blamed_method_get_results_from_few_children(query_s):
    world = World(is_typed=True)
    world.run(3)
    world.watch.cancel()
    node, answers, term = world.leader, [], world.leader.raft.term
    world.cluster.run(3)
    server, world.query_s, world.forks = world.cluster.servers[node.settings.server_id], query_s, 0
    for number in range(MAX_WAITING + 10):
        Host(node, server.clock).watch(world.request_for(str(number)), bool).addBoth(answers.append)
    assert world.cluster.run_until(lambda: len(answers) == MAX_WAITING + 10, 60 if query_s else 1.5)
    assert ({answer[:1] for answer in answers}, node.raft.term) == ({b"="}, term)
    assert world.forks == MAX_WAITING + 10 if query_s else 0 < world.forks < 10


@pytest.mark.full
def test_a_query_that_has_long_been_quick_starts_again_with_the_shortest_ban(monkeypatch):
    monkeypatch.setattr(blocking_watches, "FORGET_S", 1)
    world = World(is_typed=False)
    world.run(3)
    world.query_s = 0
    world.run(BANS_S[0] + 3)
    world.query_s = 0.4
    with log_lines() as lines:
        world.run(2)
    assert f"For {BANS_S[0]} s" in next(line for line in lines if "watched" in line)


@pytest.mark.parametrize("is_typed", [False, True])
def test_a_failover_delays_no_quick_watch(is_typed):
    world = World(is_typed)
    world.query_s = 0.001
    world.run(1)
    old = world.leader.settings.server_id
    with log_lines() as lines:
        world.cluster.pause(old)
        world.cluster.run(0.5)
        world.cluster.resume(old)
        world.run(0.6)
        answers = len(world.answers)
        world.run(2)
    assert (len(world.elections), len(world.answers), world.forks) == (1, answers + 10, 0)
    assert not [line for line in lines if "watched" in line]


def test_a_single_server_runs_a_slow_watch_as_before():
    world = World(is_typed=True, size=1)
    world.run(10)
    assert (world.elections, world.forks) == ([], 0)
    assert len(world.answers) >= 4


def test_a_stall_during_a_watch_of_something_that_is_no_call_stops_no_server():
    world = World(is_typed=True)
    world.request = b"\xc1 no call"
    world.run(1)
    assert world.elections
    assert [node.why_not_serving() for node in world.cluster.running()] == [None] * 3
