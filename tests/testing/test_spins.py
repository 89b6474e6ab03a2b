"""A server that spins fails the run. A burst of honest work doesn't, and an endless loop only gets a warning."""

from __future__ import annotations

import itertools
import sys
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
from txraft.testing.faults.schedule import parse_schedule
from txraft.testing.shrinking import failure_of, shrink
from txraft.testing.simulation import Options, Simulation, run_options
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


def test_a_node_that_flushes_for_ever_fails_with_its_seed(monkeypatch):
    monkeypatch.setattr(Reads, "answer", lambda self, *arguments: None)
    _, [failure] = run_seeds([Options.expand(3, "crashes")], jobs=1)
    assert failure.options.seed == 3
    assert failure.why.startswith(f"InvariantBroken: {SPINS}: s")
    assert "_armed_flush" in failure.why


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


def test_calls_at_different_times_are_not_added_up(low_limits):
    cluster, server = elected()
    assert cluster.run_until(lambda: server.clock.timers > 2 * LIMIT, seconds=1000)


# -- one long call


def run_with_a_long_call(monkeypatch, call):
    """Run a simulation that consists of this one call."""
    monkeypatch.setattr(spins, "LONG_CALL_S", 0.1)
    monkeypatch.setattr(Simulation, "run", lambda self: call())
    run_options(Options.expand(7, "calm"))


def test_a_long_call_gets_one_warning_with_its_seed_and_line_and_goes_on(monkeypatch):
    printed = []
    monkeypatch.setattr(sys.stderr, "write", printed.append)

    def loop():
        give_up_at = time.process_time() + 10
        while not printed and time.process_time() < give_up_at:
            pass

    threads = threading.active_count()
    run_with_a_long_call(monkeypatch, loop)
    assert "".join(printed).count("warning: seed 7 of calm: one call has taken 0.1 s so far") == 1
    assert ", in loop\n" in "".join(printed)
    assert threading.active_count() == threads


def test_a_call_that_waits_as_in_a_debugger_gets_no_warning(monkeypatch, capsys):
    run_with_a_long_call(monkeypatch, lambda: threading.Event().wait(0.3))
    assert capsys.readouterr().err == ""


def test_a_long_run_of_short_events_gets_no_warning(monkeypatch, capsys):
    monkeypatch.setattr(spins, "LONG_CALL_S", 0.1)
    end = time.process_time() + 0.3
    with spins.warning_of_long_calls("a run", itertools.count().__next__):
        while time.process_time() < end:
            pass
    assert capsys.readouterr().err == ""
