"""A plugin answers reads throughout a deployment, and stale reads also without a majority."""

from datetime import timedelta

import pytest

from tests.support.machine_kinds import HASHED, PLUGIN, UNPROTECTED
from tests.support.nodes import Outcome, stop_serving
from tests.support.simulated_deployments import World, visible_code  # noqa: F401
from tests.support.switches import before_switch, compare, finish_switch, put_on_standby, rollout_world, signal
from tests.support.tills import plain_capped
from txraft.errors import NotLeader, Quarantined, Stopped
from txraft.frontend import Host

pytestmark = pytest.mark.gate


class Callers:
    """Reads and sells at each running server. `reads` has how long each read took, and whether it missed a sale."""

    def __init__(self, world, sells_with=None, **options):
        self.world, self.options, self.sells_with = world, options, sells_with
        self.reads, self.open, self.acknowledged, self.is_on, self._number = [], 0, 0, True, 1000
        self._call()

    def _call(self):
        for node in self.world.cluster.running():
            if node.running:
                self.open += 1
                node.read(b"", **self.options).addBoth(self._answered, self.world.now, self.acknowledged)
                self._number += 1
                node.propose(b"[%d, 1]" % self._number, timeout=self.sells_with).addCallbacks(self._sold, repr)
        if self.is_on:
            self.world.cluster.clock.callLater(0.05, self._call)

    def _sold(self, total):
        self.acknowledged = max(self.acknowledged, total)

    def _answered(self, total, began, acknowledged):
        self.open -= 1
        self.reads.append((self.world.now - began, total < acknowledged) if type(total) is int else total)

    def finish(self):
        """Return the longest wait, and whether any read has missed an acknowledged sale. No read may have failed."""
        self.is_on = False
        self.world.wait(lambda: not self.open)
        assert len(self.reads) > 100 and [each for each in self.reads if type(each) is not tuple] == []
        return max(seconds for seconds, _ in self.reads), any(missed for _, missed in self.reads)


def answer(world, deferred):
    outcome = Outcome(deferred)
    world.wait(lambda: outcome.fired)
    return outcome.value


@pytest.mark.parametrize(
    ("kind", "options"),
    [(HASHED, {}), (HASHED, {"timeout": 1}), (PLUGIN, {"timeout": 1}), (HASHED, {"stale": True, "max_age": 5})],
)
def test_each_server_answers_reads_while_commands_wait_for_the_switch(kind, options):
    world = rollout_world(kind)
    put_on_standby(world, "s1", "s2")
    world.set_times(digest_s=3, snapshot_s=1, restore_s=2)
    callers = Callers(world, sells_with=options.get("timeout") and 10, **options)
    world.run(0.5)
    signal(world).run(0.5)
    held_at = callers.acknowledged
    world.run(2)
    assert callers.acknowledged == held_at
    assert world.node("s3").may_read_machine
    finish_switch(world)
    longest_s, has_missed = callers.finish()
    assert longest_s < 0.5
    assert "stale" in options or not has_missed


@pytest.mark.parametrize("timeout", [None, 1])
def test_a_standby_answers_reads_while_its_state_is_being_compared(timeout):
    world = rollout_world(HASHED)
    put_on_standby(world, "s1")
    world.set_times(digest_s=3)
    # A few waiting commands then use up the admission budget.
    world.cluster.servers["s1"].apply_seconds = 0.005
    callers = Callers(world, sells_with=timeout and 10, timeout=timeout)
    world.run(0.2)
    compare(world)
    assert world.jobs_of("digest", "s1")[-1].began_at > world.now - 4
    longest_s, has_missed = callers.finish()
    assert (longest_s < 0.5, has_missed) == (True, False)


def test_a_query_that_raises_is_answered_while_the_states_are_compared_for_the_switch(monkeypatch):
    world = before_switch(rollout_world(HASHED), digest_s=0.5)
    world.set_times("s1", "s2", digest_s=4)
    signal(world)
    monkeypatch.setattr(HASHED.code.Till, "query", lambda till, request: {}[request])
    world.wait(lambda: world.node("s1").replicas.holds_state)
    world.wait(lambda: world.node("s3").raft.applied_index > world.node("s1").raft.applied_index)
    began = world.now
    assert type(answer(world, world.node("s1").read(b"missing"))) is KeyError
    assert world.now - began < 0.5


def test_a_stale_read_on_a_standby_gets_the_active_codes_answer():
    world = World(kind=PLUGIN)
    world.deploy("s1", plain_capped)
    world.sell(5000)
    assert world.totals() == [1000, 5000, 5000]
    assert answer(world, Host(world.node("s1")).read(b"", stale=True)) == 5000


def test_a_server_without_a_majority_answers_stale_reads_until_max_age():
    world = World(kind=PLUGIN)
    world.sell(7)
    world.catch_up()
    world.kill("s2", "s3")
    world.run(10)
    node, began = world.node("s1"), world.now
    limits = None, timedelta(minutes=1), 5
    unlimited, recent, too_old = (answer(world, node.read(b"", stale=True, max_age=each)) for each in limits)
    assert (unlimited, recent, type(too_old)) == (7, 7, Stopped)
    assert world.now - began < 0.1


def test_a_restricted_server_refuses_stale_reads():
    world = World(kind=PLUGIN)
    stop_serving(world.node("s1"), "restriction")
    assert type(answer(world, world.node("s1").read(b"", stale=True))) is Quarantined


def stopped_in_turn(kind):
    """Stop s1 to s3 cleanly. The last one leads, and has a command in its log that it can't commit."""
    world = World(kind=kind)
    world.sell(7)
    world.catch_up()
    world.stop("s1")
    if world.leader() != "s3":
        answer(world, world.cluster.elect().transfer_leadership("s3"))
    world.stop("s2")
    Outcome(world.node("s3").propose(b"[99, 1]"))
    world.wait(lambda: world.node("s3").raft.log.last_command_index() > world.node("s3").raft.commit_index)
    world.stop("s3")
    return world


@pytest.mark.parametrize("kind", [PLUGIN, HASHED, UNPROTECTED])
def test_after_a_clean_stop_each_server_answers_alone_whatever_the_order(kind):
    world = stopped_in_turn(kind)
    for name in (*world.ids, "s3"):
        world.start(name)
        node = world.node(name)
        world.run(0.5)
        assert (node.may_read_machine, answer(world, node.read(b"", stale=True))) == (True, 7), name
        assert isinstance(answer(world, node.read(b"", stale=True, max_age=3600, timeout=0.5)), NotLeader)
        world.stop(name)


@pytest.mark.parametrize("kind", [PLUGIN, UNPROTECTED])
def test_a_stale_read_does_not_go_back_in_time_after_a_crash(kind):
    world = World(kind=kind)
    world.sell(7)
    world.stop("s1")
    world.start("s1")
    world.sell(1, "s1")
    assert answer(world, world.node("s1").read(b"", stale=True)) == 8
    world.kill(*world.ids)
    world.start("s1")
    world.run(0.5)
    assert world.cluster.servers["s1"].machine.total == 7
    assert world.node("s1").may_read_machine is (kind is UNPROTECTED)
    reading = world.node("s1").read(b"", stale=True)
    world.start("s2")
    assert answer(world, reading) == 8


def test_a_standby_that_is_rolled_back_does_not_answer_from_the_state_before_its_rollout():
    world = World(kind=PLUGIN)
    world.sell(7)
    world.catch_up()
    world.deploy("s1", plain_capped)
    world.sell(1, "s2")
    assert answer(world, world.node("s1").read(b"", stale=True)) == 8
    world.stop("s1")
    world.kill("s2", "s3")
    world.start("s1", PLUGIN.code)
    world.run(0.5)
    assert (world.cluster.servers["s1"].machine.total, world.node("s1").may_read_machine) == (7, False)
    reading = world.node("s1").read(b"", stale=True)
    world.start("s2")
    assert answer(world, reading) == 8


@pytest.mark.parametrize("ending", ["kill", "stop"])
def test_a_standby_that_has_forwarded_an_answer_beyond_its_log_does_not_go_back_after_a_rollback(ending):
    # Small messages make the standby catch up in several steps.
    world = World(kind=PLUGIN, max_append_bytes=64, max_inflight_bytes=64)
    world.sell(7)
    world.catch_up()
    world.deploy("s1", plain_capped)
    world.catch_up()
    transport = world.cluster.servers["s1"].transport
    receive = transport._receive
    transport._receive = lambda sender, got: receive(sender, [it for it in got if not len(getattr(it, "entries", ()))])
    for _ in range(50):
        world.sell(1, "s2")
    assert answer(world, world.node("s1").read(b"", stale=True)) == 57
    getattr(world, ending)("s1")
    world.start("s1", PLUGIN.code)
    totals = []
    for _ in range(300):
        world.node("s1").read(b"", stale=True).addBoth(totals.append)
        world.run(0.001)
    world.wait(lambda: len(totals) == 300)
    assert {*totals} == {57}


@pytest.mark.parametrize(
    ("options", "error"),
    [
        ({"max_age": 5}, TypeError),
        ({"stale": True, "max_age": "5"}, TypeError),
        ({"stale": True, "max_age": 0}, ValueError),
        ({"stale": True, "timeout": 0}, ValueError),
    ],
)
def test_a_wrong_argument_is_refused_immediately(options, error):
    with pytest.raises(error, match=r"max_age|timeout"):
        World(kind=PLUGIN, size=1).node("s1").read(b"", **options)
