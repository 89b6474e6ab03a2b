"""A standby serves the calls of a plugin that knows nothing of deployments."""

import itertools
import json

import attrs
import msgspec
import pytest
from twisted.internet.defer import Deferred
from zope.interface import implementer

from tests.support.machine_kinds import PLUGIN
from tests.support.nodes import Outcome
from tests.support.simulated_deployments import World
from tests.support.tills import first, plain_capped
from txraft.core.change import Change
from txraft.deploy.rules.facts import Unconfirmed
from txraft.deploy.switch import plugin_relay
from txraft.deploy.switch.result_codec import decode_result
from txraft.errors import (
    AnswerNotKept,
    CommandTooLarge,
    FatalError,
    KeyReused,
    NotLeader,
    OutcomeUnknown,
    Overloaded,
    Quarantined,
    SessionExpired,
    Stopped,
)
from txraft.frontend import Host
from txraft.interfaces import IStateMachine
from txraft.node import RaftNode
from txraft.node.requests.tunnels import Tunnel
from txraft.testing.checks.machine_truth import Witness
from txraft.testing.world.cluster import Cluster
from txraft.typed.model.stores import fingerprinted

OLD, NEW = "1" * 12, "2" * 12


@implementer(IStateMachine)
class Journal:
    """Keeps its commands. The old code counts 1 for each, and the new code 1,000."""

    def __init__(self, fingerprint):
        self.code = attrs.evolve(fingerprinted(first.Till), fingerprint=fingerprint, libraries={})
        self.total, self.lines = 0, {}

    def apply(self, first_index, commands, time_ms):
        return [self._add(command.decode()) for command in commands]

    def _add(self, line):
        assert line not in self.lines, "applied twice"
        self.total = self.lines[line] = self.total + (1 if self.code.fingerprint == OLD else 1000)
        return {"lazy": iter([self.total]), "all": self.lines}.get(line, self.total)

    def query(self, request):
        known = {b"": self.total, b"lazy": iter([self.total])}
        return (known if self.code.fingerprint == OLD else known | {b"new": "new"})[request]

    def snapshot(self):
        return [json.dumps([self.total, self.lines]).encode()]

    def restore(self, chunks):
        self.total, self.lines = json.loads(chunks[0])


@pytest.fixture(autouse=True)
def _show_machines(monkeypatch):
    monkeypatch.setattr(Witness, "code", property(lambda witness: witness._machine.code))
    monkeypatch.setattr(Witness, "query", lambda witness, request: witness._machine.query(request))
    start = RaftNode.startService

    def start_as_assembled(node):
        node.deployments.is_wanted = True
        start(node)

    monkeypatch.setattr(RaftNode, "startService", start_as_assembled)


class Rollout:
    """Three servers with the old code. `told` has the outcome of each command of `write`."""

    def __init__(self, seed=0, has_digests=True, **settings):
        self.codes, self.told, self._numbers = {}, {}, itertools.count()
        self.cluster = cluster = Cluster(
            seed, 3, machine_of=lambda name: Journal(self.codes.get(name, OLD)), **settings
        )
        # The simulation's usual checks know only one code.
        cluster.record.check_state = cluster.record.is_replayed = cluster.record.require_table = lambda *_: True
        cluster.record.compares = has_digests
        cluster.start(*cluster.founders)
        self.wait(lambda: self.all_run(OLD))
        self.leader = cluster.leader()
        self.c = self.leader.raft.server_id
        self.a, self.b = (name for name in cluster.founders if name != self.c)

    def all_run(self, fingerprint):
        codes = [node.sessions.comparisons.code for node in self.cluster.running()]
        return all(code and code.fingerprint == fingerprint for code in codes)

    def wait(self, condition):
        assert self.cluster.run_until(lambda: bool(condition()), 20)

    def outcome(self, deferred):
        found = []
        deferred.addCallbacks(found.append, lambda failure: found.append(failure.value))
        self.wait(lambda: found)
        return found[0]

    def stop(self, name):
        node = self.cluster.node(name)
        self.outcome(node.leave().addCallback(lambda _: node.stopService()))
        self.cluster.crash(name)

    def restart(self, name):
        self.stop(name)
        self.codes[name] = NEW
        self.cluster.start(name)
        return self.cluster.node(name)

    def standby(self, name=None):
        node = self.restart(name or self.a)
        comparison = node._state.verification.comparison
        self.wait(lambda: (comparison.has_passed or node.deployments.differs) and node.raft.leader_id)
        self.outcome(node.read(b""))
        return node

    def write(self, node, timeout=None):
        line = f"{node.raft.server_id} {next(self._numbers):06}"
        self.told[line] = None
        done = node.propose(line.encode(), timeout=timeout).addErrback(lambda failure: failure.value)
        return done.addCallback(lambda outcome: self.told.update({line: outcome}))

    def keep_writing(self, name, timeout=None):
        """Write without waiting for results, whenever this server runs, until `check`."""
        if self._numbers is not None:
            if (node := self.cluster.servers[name].node) is not None and node.running:
                self.write(node, timeout)
            self.cluster.clock.callLater(0.013, self.keep_writing, name, timeout)

    def check(self, *errors):
        """Results are the cluster's, each server's commands are in order, and refused ones have had no effect."""
        self._numbers = None
        self.wait(lambda: None not in self.told.values())
        leader = self.cluster.elect()
        self.outcome(leader.read(b""))
        lines = self.cluster.servers[leader.raft.server_id].machine.lines
        for line, outcome in self.told.items():
            assert isinstance(outcome, (int, *errors)), line
            if not isinstance(outcome, OutcomeUnknown):
                assert lines.get(line) == (outcome if isinstance(outcome, int) else None), line
        assert sorted(lines, key=lambda line: line.split()[0]) == sorted(lines)


def test_each_kind_of_call_gets_the_old_result():
    world = Rollout()
    node, get = world.standby(), world.outcome
    host = Host(node, world.cluster.clock)

    def submitted(method, *arguments):
        method(*arguments, waiter := Deferred())
        return get(waiter)

    assert [get(host.propose(b"a")), get(host.propose_many([b"b", b"c"]))] == [1, [2, 3]]
    assert submitted(host.submit, b"d") == 4
    session = get(host.open_session())
    assert [get(session.propose(b"e")), get(host.propose_in_session(session.id, 1, b"e", 1))] == [5, 5]
    assert [submitted(host.submit_with_key, "", b"key", b"", b"f") for _ in range(2)] == [6, 6]
    assert [get(host.read(b"")), get(host.read_many([b"", b""])), get(host.read_many([]))] == [6, [6, 6], []]
    assert [submitted(host.submit_read, b""), submitted(host.submit_stale_read, b"", 60_000)] == [6, 6]
    each = Deferred()
    host.read_each([b"", b"new"], lambda _, answers: each.callback(answers), None)
    assert repr(get(each)) == "[6, KeyError(b'new')]"
    assert (host.query(b""), host.may_read_machine, host.why_not_serving()) == (6000, False, None)
    assert type(get(host.propose_in_session("1-00000000", 1, b"g", 1))) is SessionExpired
    assert type(get(host.propose(bytes(2 << 20)))) is CommandTooLarge
    assert get(host.propose(b"h", forward=False)).leader_id == world.c


@pytest.mark.gate
@pytest.mark.parametrize("timeout", [None, 5])
def test_a_command_with_a_key_runs_once_on_a_standby_and_across_the_switch(timeout):
    world = Rollout()
    node, get = world.standby(), world.outcome
    assert get(node.propose(b"all", key="one", timeout=timeout)) == {"all": 1}
    assert get(node.propose(b"all", key="one", timeout=timeout)) == {"all": 1}
    assert type(get(node.propose(b"other", key="one", timeout=timeout))) is KeyReused
    world.standby(world.b)
    world.stop(world.c)
    assert get(node.propose(b"next", key="two", timeout=timeout)) == 1001
    assert get(node.propose(b"all", key="one", timeout=timeout)) == {"all": 1}


def test_a_server_is_not_read_before_it_has_what_its_forwarded_reads_have_seen():
    world = Rollout()
    node = world.cluster.node(world.a)
    world.wait(lambda: node.may_read_machine)
    node._diversion._needs_leader = lambda raft: True
    node.deployments.evaluate(node.raft)
    node._protection.holds_state = lambda: True
    world.outcome(world.leader.propose(b"a"))
    assert (world.outcome(node.read(b"")), node.query(b"")) == (1, 0)
    del node._diversion._needs_leader
    world.cluster.run(0.2)
    assert not node.may_read_machine
    del node._protection.holds_state
    world.wait(lambda: node.may_read_machine)
    assert node.query(b"") == 1


def test_a_call_fires_when_the_standby_has_applied_it_with_the_result_of_its_time():
    world = Rollout()
    node = world.standby()
    world.cluster.servers[world.a].disk_seconds = lambda: 0.05
    done = node.propose(b"all").addCallback(lambda lines: (lines, node.query(b"")))
    world.wait(lambda: world.leader.query(b""))
    world.leader.propose(b"later")
    assert world.outcome(done) == ({"all": 1}, 1000)


@pytest.fixture(params=["0.16", "0.15"])
def leaders_view(request, monkeypatch):
    """The release that the leader takes the standby for."""
    if request.param == "0.15":
        monkeypatch.setattr(plugin_relay._Responder, "is_peer_current", False)
        reply = plugin_relay._Responder.reply

        def reply_without_gaps(responder, sent):
            for data in sent.results or ():
                assert not isinstance(data, tuple) and not isinstance(decode_result(data), Exception)
            reply(responder, sent)

        monkeypatch.setattr(plugin_relay._Responder, "reply", reply_without_gaps)
    return request.param


@pytest.mark.parametrize(
    ("call", "error"),
    [
        (lambda node: node.propose(b"lazy"), OutcomeUnknown),
        (lambda node: node.propose(b"lazy", timeout=5), OutcomeUnknown),
        (lambda node: node.propose_many([b"lazy", b"other"]), OutcomeUnknown),
        (lambda node: node.propose(b"lazy", key="one"), AnswerNotKept),
        (lambda node: node.propose(b"lazy", key="one", timeout=5), AnswerNotKept),
    ],
)
def test_a_command_whose_result_cannot_be_sent_runs_once_and_says_so(call, error, leaders_view):
    world = Rollout()
    found = world.outcome(call(world.standby()))
    assert (type(found), "has run" in str(found), "list_iterator" in str(found)) == (error, True, True)
    assert world.leader.machine._machine.lines["lazy"] == 1


def test_a_read_gets_the_old_codes_error_or_a_refusal(leaders_view):
    world = Rollout()
    node, get = world.standby(), world.outcome
    assert get(node.read(b"new").addErrback(lambda failure: failure.type)) is KeyError
    refusals = [get(node.read(b"lazy")), get(node.read_many([b"", b"lazy"], timeout=5))]
    assert [type(each) for each in refusals] == [Quarantined] * 2
    mixed = get(node.read_many([b"", b"new"]))
    if leaders_view == "0.15":
        assert type(mixed) is Quarantined
        return
    assert (repr(mixed), refusals[0].leader_id) == ("[0, KeyError(b'new')]", world.c)
    each = Deferred()
    node.read_each([b"lazy", b""], lambda _, answers: each.callback(answers), None)
    assert [*map(type, get(each))] == [Quarantined, int]


def test_a_result_that_the_standby_cannot_decode_is_not_replaced(monkeypatch):
    world = Rollout()
    node = world.standby()
    monkeypatch.setattr(plugin_relay, "encode_result", lambda *_: msgspec.msgpack.encode(["object", "gone:R", [], {}]))
    calls = [node.propose(b"a"), node.propose(b"b", key="one"), node.read(b"")]
    assert [type(world.outcome(each)) for each in calls] == [OutcomeUnknown, AnswerNotKept, Quarantined]


def test_a_state_that_is_known_to_be_wrong_gives_no_result():
    world = Rollout()
    node = world.cluster.node(world.a)
    node.snapshots.receiver.is_wanted = lambda offer: False
    world.cluster.servers[world.a].machine.total = 7
    node._state.verification.applied_unconfirmed(1, Unconfirmed.DIGEST)
    node.deployments.evaluate(node.raft)
    calls = [node.propose(b"a"), node.propose(b"lazy"), node.read(b"lazy")]
    assert [type(world.outcome(each)) for each in calls] == [int, OutcomeUnknown, Quarantined]


@pytest.mark.full
@pytest.mark.parametrize("has_digests", [True, False])
@pytest.mark.parametrize("order", ["abc", "cab"])
def test_no_call_fails_in_a_rollout(order, has_digests, seed=0):
    world = Rollout(seed, has_digests)
    for name in world.cluster.founders:
        world.keep_writing(name)
    world.cluster.run(0.05)
    world.standby(getattr(world, order[0]))
    world.standby(getattr(world, order[1]))
    world.outcome(world.restart(getattr(world, order[2])).read(b""))
    world.check()
    world.wait(lambda: world.all_run(NEW) and not any(node._server.diversion for node in world.cluster.running()))


@pytest.mark.gate
@pytest.mark.parametrize("order", ["abc", "cab"])
def test_no_call_with_a_timeout_fails_in_a_rollout(order):
    world = Rollout()
    for name in world.cluster.founders:
        world.keep_writing(name, timeout=10)
    world.cluster.run(0.05)
    world.standby(getattr(world, order[0]))
    world.standby(getattr(world, order[1]))
    world.outcome(world.restart(getattr(world, order[2])).read(b"", timeout=10))
    world.check()


def test_a_standby_queues_reads_with_a_timeout_and_gives_the_leaders_answers():
    world = Rollout()
    node = world.standby()
    assert world.outcome(node.propose_many([b"a", b"b"], timeout=5)) == [1, 2]
    reads = [node.read(b"", timeout=5) for _ in range(50)]
    assert node.status().queued > 30
    assert {world.outcome(each) for each in reads} == {2}


def test_a_standby_relays_requests_with_a_timeout_although_it_has_not_caught_up():
    world = Rollout()
    node = world.standby()
    node._server.is_replaying, node.succession._backlog.tick = True, lambda raft, now: None
    assert world.outcome(node.propose(b"a", timeout=1)) == 1


def test_a_standby_that_may_not_lead_does_not_blame_the_leader_for_its_queue():
    world = Rollout()
    node = world.standby()
    world.outcome(node.propose(b"a"))
    world.wait(lambda: node._server.are_commands_stuck)
    world.cluster.pause(world.c)
    reads = [Outcome(node.read(b"", timeout=0.05)) for _ in range(50)]
    assert node.status().queued > 30
    world.cluster.run(0.06)
    assert node.raft.leader_id == world.c
    assert all(isinstance(each.value, Overloaded) for each in reads)


def test_a_standby_without_a_leader_keeps_a_call_with_a_timeout_out_of_the_log():
    world = Rollout()
    node = world.standby()
    world.cluster.crash(world.b), world.cluster.crash(world.c)
    world.wait(lambda: node.raft.leader_id is None)
    assert isinstance(world.outcome(node.propose(b"late", timeout=0.5)), NotLeader)
    world.cluster.start(world.b, world.c)
    assert world.outcome(node.propose(b"next", timeout=10)) == 1


@pytest.mark.gate
def test_a_learner_with_the_old_code_loses_no_call_at_the_switch():
    world = Rollout(passive=1)
    [learner] = {*world.cluster.servers} - {*world.cluster.founders}
    world.cluster.start(learner)
    world.outcome(world.leader.change_membership(Change(learners=(learner,))))
    world.standby(world.a), world.standby(world.b)
    world.keep_writing(learner)
    world.stop(world.c)
    world.check()
    assert world.all_run(NEW)


def test_the_last_old_server_answers_its_waiting_calls_before_its_ports_close():
    world = Rollout()
    world.standby(world.a), world.standby(world.b)
    world.outcome(world.leader.propose(b"a"))
    results = []
    world.leader.read(b"").addBoth(results.append)
    left = world.leader.leave()
    world.leader.propose(b"b").addBoth(results.append)
    assert world.outcome(left.addCallback(lambda _: results[1:])) == [1001]
    assert results[0] in (1, 1001)


def test_a_watch_sees_only_the_active_code_and_outlasts_the_switch():
    world = Rollout()
    node, seen = world.standby(), []
    watch = Host(node, world.cluster.clock).watch(b"", lambda total: seen.append(total) or total > 1000)
    for total in (1, 2):
        world.write(world.leader)
        world.wait(lambda total=total: total in seen)
    world.standby(world.b)
    world.stop(world.c)
    world.write(node)
    assert world.outcome(watch) == 1002
    assert (seen, {*seen} - {0}) == (sorted(seen), {1, 2, 1002})


def test_a_watch_misses_no_write_between_the_leaders_answer_and_its_delivery():
    world = Rollout()
    node = world.standby()
    world.outcome(world.write(node))
    index = node.raft.applied_index
    assert world.outcome(node.watches.wait(b"", lambda total: total != 0)) == 1
    assert node.raft.applied_index == index


def test_only_reads_and_sessions_are_repeated_after_a_lost_reply(monkeypatch):
    world = Rollout()
    node = world.standby()
    session = world.outcome(node.open_session())
    with monkeypatch.context() as patch:
        patch.setattr(plugin_relay._Responder, "reply", lambda self, reply: self.tunnel.close())
        calls = [node.propose(b"a"), session.propose(b"b"), node.read(b"")]
        assert type(world.outcome(calls[0])) is OutcomeUnknown
    assert [*map(world.outcome, calls[1:])] == [2, 2]


@pytest.mark.parametrize("is_late", [False, True])
def test_a_declined_command_is_never_applied_after_a_later_one(is_late, monkeypatch):
    world = Rollout()
    node, submit = world.standby(), plugin_relay._submit

    def decline_once(intake, request, is_many, waiter):
        monkeypatch.setattr(plugin_relay, "_submit", submit)
        if not is_late:
            raise Stopped
        world.cluster.clock.callLater(0.01, waiter.errback, Stopped())

    monkeypatch.setattr(plugin_relay, "_submit", decline_once)
    world.write(node), world.write(node)
    world.check(*[Quarantined] * is_late)


@pytest.mark.gate
@pytest.mark.parametrize("fault", ["crash", "pause"])
def test_calls_go_on_at_the_next_leader(fault, seed=0):
    world = Rollout(seed)
    node = world.standby()
    world.keep_writing(world.a)
    world.cluster.run(0.05)
    getattr(world.cluster, fault)(world.c)
    began = world.cluster.clock.seconds()
    assert type(world.outcome(node.read(b""))) is int
    assert world.cluster.clock.seconds() - began < 4
    world.check(OutcomeUnknown)


def test_waiting_calls_are_limited_in_size_and_time():
    world = Rollout(forward_timeout=500, max_pending_reads=2, max_uncommitted_bytes=5000)
    node = world.standby()
    world.cluster.crash(world.b), world.cluster.crash(world.c)
    world.wait(lambda: node.raft.leader_id is None)
    for _ in range(2):
        began = world.cluster.clock.seconds()
        calls = [node.propose(bytes(3000)), node.propose(bytes(3000)), node.read_many([b"", b""]), node.read(b"")]
        assert [type(world.outcome(each)) for each in calls] == [Quarantined, Overloaded] * 2
        assert world.cluster.clock.seconds() - began == pytest.approx(0.5, abs=0.05)


def test_a_failing_standby_says_which_commands_may_have_run():
    world = Rollout()
    node = world.standby()
    sent = node.propose(b"a")
    world.wait(lambda: node._diversion._sent)
    calls, errors = [sent, node.propose(b"b")], []
    node.fail_with(FatalError("disk"))
    for call in calls:
        call.addErrback(lambda failure: errors.append(failure.type))
    assert errors == [OutcomeUnknown, Stopped]


@pytest.mark.parametrize("size", [1, 3])
def test_calls_wait_while_a_child_replays_with_the_old_code(size):
    world, results = World(kind=PLUGIN, size=size), []
    world.sell(5000)
    world.kill(*world.ids)
    for name in world.ids:
        world.start(name, plain_capped)
    for number, name in enumerate(world.ids, 100):
        world.node(name).propose(b"[%d, 5000]" % number).addBoth(results.append)
    world.wait(lambda: len(results) == size)
    assert {*results} == {*[6000, 7000, 8000][:size]}


def test_no_call_fails_while_the_standby_takes_the_leaders_snapshots():
    world = Rollout(has_digests=False, snapshot_log_bytes=2000, log_keep_entries=5)
    node = world.standby()
    origin = node._state.origin
    world.keep_writing(world.a)
    world.wait(lambda: node._state.origin > origin)
    world.check()


def test_large_answers_wait_for_space_in_the_tunnel(monkeypatch):
    world = Rollout()
    node, send, sizes = world.standby(), Tunnel.send, []
    monkeypatch.setattr("txraft.node.requests.tunnels.FULL_BYTES", 2500)
    monkeypatch.setattr(Journal, "query", lambda self, request: bytes(1000))
    monkeypatch.setattr(Tunnel, "send", lambda self, message: (send(self, message), sizes.append(self.outgoing_bytes)))
    assert [*map(world.outcome, [node.read(b"") for _ in range(10)])] == [bytes(1000)] * 10
    assert max(sizes) < 4000
