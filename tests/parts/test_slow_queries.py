"""Slow queries in a simulated cluster, whose children end when a test says so. `tests/process` has real ones."""

import contextlib

import pytest
from twisted.internet.defer import Deferred
from twisted.python.failure import Failure

from tests.support.simulated_clients import Network
from txraft import Machine, command, query
from txraft.client import stale
from txraft.client.embedded.own_reads import OwnReads
from txraft.errors import ChildFailed, DatabaseError, Quarantined, Stopped
from txraft.frontend import Host
from txraft.node.requests import slow_queries, tunnels
from txraft.node.requests.reads import Reads
from txraft.node.requests.watches import MIN_SLOW_REST_S
from txraft.parts import Database
from txraft.parts.database import query_timer
from txraft.testing import InMemory
from txraft.testing.world.cluster import Cluster
from txraft.typed.calls.methods import decode_outcome, encode_call
from txraft.typed.state_machine import TypedStateMachine
from txraft.util.presence import Presence, with_presence

LONG = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 2000) SELECT max(i) FROM n"


class Reports(Machine):
    db: Database = Database("CREATE TABLE t (v)")

    @command
    def add(self) -> None:
        self.db.execute("INSERT INTO t VALUES (1)")

    @query
    def quick(self) -> int:
        return len(self.db.execute("SELECT v FROM t"))

    @query
    def slow(self, name: int = 0) -> int:
        self.db.execute(LONG)
        return self.quick()

    @query
    def catching(self) -> int:
        with contextlib.suppress(BaseException):
            return self.slow()
        return -1


@pytest.fixture(autouse=True)
def _no_time(monkeypatch):
    """Each statement with a few thousand steps is slow."""
    monkeypatch.setattr(query_timer, "QUERY_S", -1)


class Children:
    """Computes at the fork, like a child with its copy of the state."""

    def __init__(self):
        self.running, self.forks = {}, 0

    def run(self, job):
        done = Deferred(self.running.pop)
        self.running[done], self.forks = job(lambda: None), self.forks + 1
        return done

    def end(self, error=None):
        for done in [*self.running]:
            result = self.running.pop(done)
            done.callback(result) if error is None else done.errback(error)


class World:
    """Three servers with one row. The test asks the leader."""

    def __init__(self):
        self.cluster = Cluster(0, machine=lambda: TypedStateMachine(Reports))
        self.network = Network(self.cluster, 0)
        self.cluster.start()
        self.node, self.children = self.cluster.elect(), Children()
        self.node.slow_queries._forker = self.children
        self.id = self.node.settings.server_id
        self.host = Host(self.node, self.cluster.servers[self.id].clock)
        self.cluster.run(1)
        self.add()

    def run(self, seconds=0.2):
        self.cluster.run(seconds)

    def add(self):
        done = self.node.propose(encode_call(Reports.add, (), {}))
        assert self.cluster.run_until(lambda: done.called)

    def outcomes(self, deferred, method=Reports.slow):
        """Return a list that gets the result or the exception."""
        found = []
        deferred.addCallback(lambda outcome: decode_outcome(method, outcome))
        deferred.addBoth(lambda each: found.append(each.value if isinstance(each, Failure) else each))
        self.run()
        return found

    def ask(self, method, *args):
        return self.outcomes(self.node.read(encode_call(method, args, {})), method)

    def watch(self):
        """Return a list that gets each value. Like a client, this asks again at once."""
        values = []

        def ask(seen):
            if seen is not None:
                values.append(decode_outcome(Reports.slow, seen))
            self.host.watch(encode_call(Reports.slow, (), {}), lambda outcome: outcome != seen).addCallback(ask)

        ask(None)
        return values


@pytest.fixture
def world():
    return World()


@pytest.mark.parametrize("method", [Reports.slow, Reports.catching])
def test_a_slow_query_gets_the_state_of_its_fork_while_writes_go_on(world, method):
    answer = world.ask(method)
    world.add()
    assert (answer, world.ask(Reports.quick)) == ([], [2])
    world.children.end()
    count = world.cluster.servers[world.id].machine.counts[method.__name__]
    assert (answer, count.errors) == ([1], 0)


def test_equal_queries_share_a_child_unless_a_write_came_between(world):
    answers = [world.ask(Reports.slow), world.ask(Reports.slow)]
    world.add()
    answers.append(world.ask(Reports.slow))
    world.children.end()
    assert (answers, world.children.forks) == ([[1], [1], [2]], 2)


def test_further_queries_wait_for_a_child_and_too_many_are_refused(world, monkeypatch):
    monkeypatch.setattr(slow_queries, "MAX_WAITING", 1)
    *answers, [refused] = (world.ask(Reports.slow, name) for name in range(4))
    assert "1 others already wait for one of 2 child processes" in str(refused)
    assert (type(refused), len(world.children.running)) == (DatabaseError, 2)
    world.add()
    for _ in range(2):
        world.children.end()
        world.run()
    assert answers == [[1], [1], [2]]


@pytest.mark.gate
def test_the_time_limit_ends_the_child_and_counts_the_wait(world):
    answers = [world.ask(Reports.slow, name) for name in range(3)]
    world.run(25)
    first, _, last = (str(error) for [error] in answers)
    assert first.startswith("the query was interrupted after 25 s (query_timeout); raise query_timeout")
    assert "of which it waited for 25 s while other slow queries occupied all 2 child processes" in last
    assert ("WITH RECURSIVE" in first, world.children.running) == (True, {})
    assert world.cluster.servers[world.id].machine.counts["slow"].errors == 3


@pytest.mark.parametrize(
    ("raised", "kind", "why"),
    [("MemoryError", DatabaseError, "1024 MiB"), ("", DatabaseError, "signal 9"), ("DatabaseFailed", Stopped, "")],
)
def test_the_caller_learns_why_a_child_has_failed(world, raised, kind, why):
    answer = world.ask(Reports.slow)
    world.children.end(ChildFailed("signal 9", raised))
    assert [(type(each), why in str(each)) for each in answer] == [(kind, True)]


def test_a_server_that_stops_serving_hands_out_no_result(world):
    answers = [world.ask(Reports.slow, name) for name in range(3)]
    answers.append(world.outcomes(world.host.watch(encode_call(Reports.slow, (), {}), bool)))
    # A quarantine and a standby begin like this.
    world.node.end_reads(refusal := Quarantined(None))
    assert world.children.running == {}
    world.run()
    assert (answers, world.children.forks) == ([[refusal]] * 4, 2)


def test_a_host_that_cannot_fork_keeps_the_short_limit(world):
    world.node.slow_queries._forker = None
    assert "since its server does nothing else meanwhile" in str(world.ask(Reports.slow))
    assert world.ask(Reports.catching) == [-1]


def test_read_many_gets_all_answers_from_the_state_of_one_child(world):
    for name in range(2):
        world.ask(Reports.slow, name)
    answers = []
    world.node.read_many([encode_call(each, (), {}) for each in (Reports.quick, Reports.slow)]).addCallback(
        answers.extend
    )
    world.run()
    world.add()
    for _ in range(2):
        world.children.end()
        world.run()
    assert [decode_outcome(Reports.slow, each) for each in answers] == [2, 2]


@pytest.mark.parametrize("is_embedded", [False, True])
def test_a_clients_slow_queries_delay_none_of_its_others(world, is_embedded):
    client, outcomes = world.network.client(20, Reports, ("", ""), f"{world.id}:1"), {}
    client.own_reads = OwnReads(world.node, ("", "")) if is_embedded else None
    methods = [Reports.quick, Reports.slow, Reports.quick, Reports.catching, stale(Reports.slow), Reports.quick]
    for number, method in enumerate(methods):
        client.call(method, (), {}, lambda outcome, number=number: outcomes.update({number: outcome}))
    world.run(1)
    assert sorted(outcomes) == [0, 2, 5]
    world.children.end()
    world.run()
    assert [decode_outcome(Reports.slow, outcomes[number]) for number in range(6)] == [1] * 6


@pytest.mark.gate
@pytest.mark.parametrize(
    "methods", [[Reports.slow], [stale(Reports.slow)], [Reports.quick, Reports.slow, Reports.catching]]
)
@pytest.mark.parametrize("way", ["disconnects", "times out"])
def test_the_children_of_a_client_end_when_it_leaves(world, methods, way):
    client = world.network.client(2 if way == "times out" else 20, Reports, ("", ""), f"{world.id}:1")
    for method in methods:
        client.call(method, (), {}, lambda outcome: None)
    world.run(1)
    assert world.children.running
    if way == "disconnects":
        world.network.unreachable.update(world.cluster.servers)
        world.network.reset(lambda wire: True)
    world.run(1.5)
    assert not world.children.running
    assert not any(each.pending for each in world.network.factories[world.id].connections)


def test_a_shared_child_stays_for_its_last_caller_and_the_next_query_gets_the_other(world):
    leaving = [world.node.read(encode_call(Reports.slow, (name,), {})) for name in (0, 1)]
    answers = [world.ask(Reports.slow, 1), world.ask(Reports.slow, 2)]
    for each in leaving:
        each.addErrback(lambda _: None).cancel()
    world.run()
    world.children.end()
    assert (answers, world.children.forks) == ([[1], [1]], 3)


@pytest.mark.parametrize("is_first_run", [True, False])
def test_the_child_of_a_watch_ends_with_it(world, is_first_run):
    watch = world.host.watch(encode_call(Reports.slow, (), {}), lambda outcome: False).addErrback(lambda _: None)
    world.run()
    if not is_first_run:
        world.children.end()
        world.add()
        world.run(2)
    assert world.children.running
    watch.cancel()
    world.run()
    assert not world.children.running


def test_a_client_that_closes_its_side_at_once_keeps_its_child_until_another_needs_it(world):
    reads = [world.node.read(encode_call(Reports.slow, (name,), {})) for name in (0, 1)]
    first, second = map(world.outcomes, [with_presence(each, lambda: Presence.HALF_CLOSED) for each in reads])
    assert (first, second) == ([], [])
    third = world.ask(Reports.slow, 2)
    world.children.end()
    assert ("closed the connection" in str(first[0]), second, third) == (True, [1], [1])


@pytest.mark.parametrize(("after_s", "has_left"), [(2 * tunnels.TICK_S, False), (1.5, True)])
def test_a_client_has_left_if_it_closes_its_side_later_than_a_standby_would_report(world, after_s, has_left):
    read = world.node.read(encode_call(Reports.slow, (), {})).addErrback(lambda _: None)
    world.run(after_s)
    with_presence(read, lambda: Presence.HALF_CLOSED)
    world.run()
    assert bool(world.children.running) is not has_left


def test_a_test_in_memory_gets_the_answer_too():
    with InMemory(Reports).connect() as reports:
        reports.add()
        assert (reports.slow(), reports.catching()) == (1, 1)


# -- watches


@pytest.mark.gate
def test_watches_of_a_slow_query_share_few_children_and_get_the_last_value(world):
    watches, began = [world.watch()], world.cluster.clock.seconds()
    for step in range(60):
        world.add()
        if step in (3, 20):
            watches.append(world.watch())
        world.run(0.05)
        world.children.end()
    rests = (world.cluster.clock.seconds() - began) / MIN_SLOW_REST_S
    assert world.children.forks <= len(watches) + rests + 1 < 15
    for _ in range(30):
        world.run(0.1)
        world.children.end()
    assert [(each[-1], each == sorted({*each})) for each in watches] == [(61, True)] * 3
    forks = world.children.forks
    world.run(10)
    assert (world.children.forks, len(world.node.watches)) == (forks, 3)


def test_a_watch_does_not_miss_a_write_that_came_while_its_first_child_ran(world):
    world.ask(Reports.slow)
    [seen] = [each[1:] for each in world.children.running.values()]
    answer = world.outcomes(world.host.watch(encode_call(Reports.slow, (), {}), lambda outcome: outcome not in seen))
    world.add()
    for _ in range(40):
        world.children.end()
        world.run(0.1)
    assert answer == [2]


def test_a_watch_gets_no_answer_from_a_state_before_its_own(world):
    values = world.watch()
    world.run()
    world.children.end()
    world.add()
    world.run(1.5)
    world.add()
    # This client has seen 3 elsewhere, while the child for the first watch still runs.
    late = world.outcomes(world.node.watches.wait(encode_call(Reports.slow, (), {}), bool))
    world.children.end()
    assert (values, late) == ([1, 2], [])


# -- many queries that are nearly slow


def take_17_ms(world):
    """Let each query move the leader's clock, as a busy thread would. Return the gaps between its messages."""
    server, gaps, clock = world.cluster.servers[world.id], [], world.node._clock
    spent, seconds, query, send = [0.0, 0.0], clock.seconds, server.machine._read, world.node._transport.send

    def slowly(request, is_command):
        spent[0] += 0 if is_command else 0.017
        return query(request, is_command)

    def sending(receiver, message):
        gaps.append(spent[0] - spent[1])
        spent[1] = spent[0]
        send(receiver, message)

    clock.seconds, server.machine._read, world.node._transport.send = lambda: seconds() + spent[0], slowly, sending
    return gaps


@pytest.mark.parametrize("way", ["read_many", "client", "stale"])
def test_heartbeats_go_out_between_queries_that_come_at_once(world, way):
    client, outcomes = world.network.client(20, Reports, ("", ""), f"{world.id}:1"), []
    gaps = take_17_ms(world)
    if way == "read_many":
        world.node.read_many([encode_call(Reports.quick, (), {})] * 100).addCallback(outcomes.extend)
    for _ in range(100 * (way != "read_many")):
        client.call(stale(Reports.quick, max_age=60) if way == "stale" else Reports.quick, (), {}, outcomes.append)
    assert world.cluster.run_until(lambda: len(outcomes) == 100)
    world.run()
    assert sum(gaps) > 1.6 and max(gaps) < 0.06


@pytest.mark.gate
def test_read_many_sees_one_state_although_it_takes_many_turns(world):
    take_17_ms(world)
    outcomes, reads = [], world.node._reads
    world.node.read_many([encode_call(Reports.quick, (), {})] * 200).addCallback(outcomes.extend)
    assert world.cluster.run_until(lambda: reads.holds_state)
    raft, written = world.node.raft, world.node.propose(encode_call(Reports.add, (), {}))
    assert world.cluster.run_until(lambda: raft.commit_index > raft.applied_index or written.called)
    assert world.cluster.run_until(lambda: outcomes and written.called)
    assert {decode_outcome(Reports.quick, each) for each in outcomes} == {1}


def test_a_begun_read_starts_again_on_another_state():
    """A snapshot replaces the state without asking."""
    reads, answers = Reads(), []
    reads.add([b"a", b"b"], True, Deferred().addCallback(answers.extend))
    reads.confirm(reads.take_new(), 1)
    for index in (1, 9, 9):
        reads.answer(index, lambda request, index=index: index, lambda: True, 0.0)
    assert (answers, reads.count) == ([9, 9], 0)


def test_a_program_that_asks_its_own_server_in_one_turn_leaves_the_rest_to_the_port(world, monkeypatch):
    take_17_ms(world)
    monkeypatch.setattr("txraft.client.embedded.own_reads.monotonic", world.node._clock.seconds)
    own, request = OwnReads(world.node, ("", "")), encode_call(Reports.quick, (), {})
    assert 0 < sum(own.outcome(request, 60_000) is not None for _ in range(100)) < 4
