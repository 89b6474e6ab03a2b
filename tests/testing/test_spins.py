"""A server that spins fails the run. So does an endless loop, but no burst of honest work."""

from __future__ import annotations

import signal
import threading
import time

import pytest

from txraft.core.errors import InvariantBroken
from txraft.core.messages import AppendEntriesResponse
from txraft.node import RaftNode
from txraft.node.requests.reads import Reads
from txraft.testing import NetworkFaults, simulation
from txraft.testing.campaign import run_seeds
from txraft.testing.checks import spins
from txraft.testing.checks.machine_truth import Witness
from txraft.testing.faults.schedule import parse_schedule
from txraft.testing.running import write_regression
from txraft.testing.shrinking import failure_of, shrink
from txraft.testing.simulation import Options, Simulation
from txraft.testing.world import cluster as cluster_module
from txraft.testing.world.cluster import Cluster

LIMIT = 500
SPINS = "a server spins while no time passes"


@pytest.fixture
def low_limits(monkeypatch):
    monkeypatch.setattr(cluster_module, "MAX_CALLS", LIMIT)
    monkeypatch.setattr(simulation, "MAX_CALLS", LIMIT)
    monkeypatch.setattr(spins, "SAMPLE", 50)


def elected(size=3):
    cluster = Cluster(size=size)
    cluster.start()
    return cluster, cluster.servers[cluster.elect().settings.server_id]


# -- spins


@pytest.mark.parametrize(("delay_s", "copies"), [(0, 1), (1e-12, 1), (0, 2)], ids=["at once", "tiny delay", "doubles"])
def test_a_timer_that_sets_itself_again_is_found(low_limits, delay_s, copies):
    cluster, _ = elected()
    clock = cluster.servers["s2"].clock

    def again():
        for _ in range(copies):
            clock.callLater(delay_s, again)

    again()
    with pytest.raises(InvariantBroken, match=rf"{SPINS}: s2 made 550 calls at .*\n.*again \(50\)"):
        cluster.run(1)


def test_writes_that_cause_each_other_are_found(low_limits):
    cluster, server = elected()
    server.disk_seconds = lambda: 0.0

    def write(_=None):
        server.writer.run(lambda: None).addCallback(write)

    write()
    with pytest.raises(InvariantBroken, match=rf"{SPINS}: {server.server_id} .*\n.*FakeWriter"):
        cluster.run(1)


def test_messages_that_cause_each_other_are_found(low_limits):
    cluster, server = elected()
    cluster.network.faults = NetworkFaults(min_delay_s=0, max_delay_s=0)
    sent = []
    server.transport.on_send = lambda receiver, message: sent.append((receiver, message))
    assert cluster.run_until(lambda: sent)
    receiver, heartbeat = sent[0]

    def answer_with_a_heartbeat(sender, messages):
        if sender == receiver and isinstance(messages[0], AppendEntriesResponse):
            server.transport.send(receiver, heartbeat)
            server.transport.flush()

    server.transport._receive = answer_with_a_heartbeat
    with pytest.raises(InvariantBroken, match=rf"{SPINS}.*\n.*\n  it sent meanwhile: AppendEntries\w* to s\d"):
        cluster.run(1)


def test_a_spin_ends_the_run_although_the_server_catches_the_error(low_limits):
    cluster, server = elected()

    def poll():
        with pytest.raises(InvariantBroken):
            for _ in range(2 * LIMIT):
                server.clock.when_awake(list)
        # A server that has failed makes no further call.
        server.clock.die()

    server.clock.callLater(0, poll)
    with pytest.raises(InvariantBroken, match=SPINS):
        cluster.run(1)


@pytest.mark.gate
def test_a_node_that_flushes_for_ever_fails_with_its_seed(monkeypatch):
    monkeypatch.setattr(Reads, "answer", lambda self, *arguments: None)
    _, [failure] = run_seeds([Options.expand(3, "crashes")], jobs=1)
    assert failure.options.seed == 3
    assert failure.why.startswith(f"InvariantBroken: {SPINS}: s")
    assert "_armed_flush" in failure.why


@pytest.mark.gate
def test_a_spin_can_be_shortened_and_answers_do_not_excuse_it(low_limits, monkeypatch):
    def read_for_ever(node):
        return node.read(b"k1").addCallback(lambda _: node._clock.callLater(0, read_for_ever, node))

    monkeypatch.setattr(RaftNode, "take_snapshot", read_for_ever)
    options = Options(seed=2, profile="standard", size=1, ending="safety", timing=2, limits=0)
    schedule = parse_schedule("3000 client leader-0 write k1\n4000 snapshot s1\n4100 heal")
    assert failure_of(options, schedule) == f"InvariantBroken: {SPINS}"
    assert shrink(options, schedule) == [schedule[1]]


# -- honest work


def test_a_test_may_send_any_number_of_requests_at_one_instant(low_limits):
    cluster, server = elected()
    answers = []
    for _ in range(4 * LIMIT):
        cluster.clock.callLater(0, lambda: server.node.propose(b"x").addCallback(answers.append))
    assert cluster.run_until(lambda: len(answers) == 4 * LIMIT)


@pytest.mark.gate
@pytest.mark.parametrize("method", ["propose", "read"])
def test_a_test_may_send_each_request_after_the_last_answer_while_no_time_passes(low_limits, method):
    cluster, server = elected(size=1)
    server.disk_seconds = lambda: 0.0
    cluster.run(1)
    times = []

    def ask(_=None):
        times.append(cluster.clock.now)
        getattr(server.node, method)(b"x").addCallback(lambda _: cluster.clock.callLater(0, ask))

    ask()
    assert cluster.run_until(lambda: len(times) > 2 * LIMIT)
    assert times[0] == times[-1]


def test_the_calls_that_waited_during_a_pause_do_not_count_but_a_spin_after_them_does(low_limits):
    cluster, server = elected()
    ran = []

    def again():
        server.clock.callLater(0, again)

    cluster.pause(server.server_id)
    for number in range(2 * LIMIT):
        server.clock.callLater(0, ran.append, number)
    server.clock.callLater(0, again)
    cluster.run(0.01)
    cluster.resume(server.server_id)
    with pytest.raises(InvariantBroken, match=rf"{SPINS}.*\n.*again"):
        cluster.run(1)
    assert len(ran) == 2 * LIMIT


@pytest.mark.gate
def test_calls_at_different_times_are_not_added_up(low_limits):
    cluster, server = elected()
    assert cluster.run_until(lambda: server.clock.timers > 2 * LIMIT, seconds=1000)


# -- one long call


def run_with(monkeypatch, call):
    """Run a simulation whose machine makes this call for each batch of commands."""
    apply = Witness.apply
    monkeypatch.setattr(spins, "LONG_CALL_S", 1.0)
    monkeypatch.setattr(Witness, "apply", lambda *arguments: (call(), apply(*arguments))[1])
    return run_seeds([Options.expand(7, "short")], jobs=1)[1]


@pytest.mark.gate
@pytest.mark.skipif(not hasattr(signal, "setitimer"), reason="needs a timer's signal")
def test_an_endless_loop_fails_the_run_with_its_line_and_is_saved_unshortened(monkeypatch, tmp_path):
    def loop():
        give_up_at = time.process_time() + 10
        while time.process_time() < give_up_at:
            pass
        raise SystemError("nothing has ended the loop")

    [failure] = run_with(monkeypatch, loop)
    assert failure.why.startswith("EndlessCall: one call never ends") and ", in loop\n" in failure.why
    assert (signal.getitimer(signal.ITIMER_VIRTUAL), signal.getsignal(signal.SIGVTALRM)) == ((0, 0), signal.SIG_DFL)
    script, _ = write_regression(failure, tmp_path)
    assert parse_schedule(script.read_text()) == list(Simulation(failure.options).schedule)


@pytest.mark.full
def test_neither_a_wait_as_in_a_debugger_nor_many_short_calls_fail_the_run(monkeypatch):
    waits = [1.2]
    began = time.process_time()

    def work():
        threading.Event().wait(waits.pop() if waits else 0)
        end = min(time.process_time() + 0.05, began + 1.5)
        while time.process_time() < end:
            pass

    assert run_with(monkeypatch, work) == [] and time.process_time() >= began + 1.5


def test_ctrl_c_in_a_command_ends_the_campaign_instead_of_failing_the_seed(monkeypatch):
    def interrupt():
        raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        run_with(monkeypatch, interrupt)
