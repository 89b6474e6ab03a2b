"""What operators see of a server's load, in simulated clusters."""

from __future__ import annotations

import itertools
import re
from types import SimpleNamespace

import pytest

from tests.support.watched import Watched, scrape, verdicts_in
from txraft.admin import tables
from txraft.node.requests.admission import COMMANDS, Line
from txraft.testing.workloads.recording import RecordingMachine

pytestmark = pytest.mark.gate


def status_of(cluster, server_id):
    return tables.status(cluster.operations[server_id].status())


@pytest.mark.parametrize("work", ["commands", "queries", "watches"])
def test_the_status_and_a_metric_show_how_long_the_machine_is_busy(work):
    class Slow(RecordingMachine):
        def query(self, request):
            server.be_busy(0.016)
            return super().query(request)

    cluster = Watched(size=1, machine=Slow)
    server = cluster.servers["s1"]
    if work == "commands":
        server.apply_seconds = 0.016
    elif work == "watches":
        server.node.watches.wait(b"", lambda answer: False)
    request = server.node.read if work == "queries" else server.node.propose
    for number in range(120):
        cluster.clock.callLater(number / 10, request, b"x")
    cluster.run(12)
    share = server.node.status().busy_share
    assert share == pytest.approx(0.16, abs=0.005)
    assert any(f"busy {100 * share:.0f} % of the last 10 s" in line for line in status_of(cluster, "s1"))

    cluster.run(5)
    assert server.node.status().busy_share == pytest.approx(0.08, abs=0.02)
    cluster.run(7)
    assert server.node.status().busy_share == 0
    assert scrape(cluster, "s1")["txraft_busy_seconds_total"] == pytest.approx(120 * 0.016, abs=0.02)


class Callers:
    """Callers in the queue of one server. Instead of a port, a timer answers each admitted command."""

    def __init__(self, cluster, server_id):
        self.cluster = cluster
        self.node = cluster.node(server_id)
        self.admission = self.node.admission
        self.admission.is_used = True
        self.admission.times = SimpleNamespace(estimate_us=lambda call: 100_000, busiest=lambda: "grind")
        self.admitted = 0
        self._line = Line(self._admit, lambda calls, refusal: None)
        self._keys = itertools.count()

    def _admit(self, calls, charge):
        self.admitted += len(calls)
        self.node.meters.applying.add(0.1, len(calls))
        self.cluster.clock.callLater(0.25, charge.release, len(calls))

    def gather(self, count, timeout_s):
        keys = [*itertools.islice(self._keys, count)]
        self.admission.add(self._line, COMMANDS, [(key, b"x", b"x") for key in keys])
        self.cluster.clock.callLater(timeout_s, self.admission.give_up, self._line, keys)

    def keep_calling(self, seconds):
        for _ in range(2 * seconds):
            self.gather(20, timeout_s=1)
            self.cluster.run(0.5)


def codes_in_why(node):
    return [reason.code for reason in node.inspector.inspect()[1]]


def test_one_batch_that_is_given_up_shows_in_the_queue_but_never_in_the_verdict(logged):
    cluster = Watched()
    callers = Callers(cluster, cluster.leader_id)
    callers.gather(1000, timeout_s=7)
    cluster.run(6)
    waiting = callers.admission.waiting
    assert 500 < waiting < 1000
    assert any(line.endswith(f"; {waiting} in this server's queue") for line in status_of(cluster, cluster.leader_id))
    assert scrape(cluster, cluster.leader_id)["txraft_requests_queued"] == waiting

    cluster.run(1.5)
    assert codes_in_why(callers.node) == ["overloaded"]
    cluster.run(7)
    found = scrape(cluster, cluster.leader_id)
    assert found["txraft_requests_queued"] == 0
    assert found["txraft_requests_given_up_total"] == 1000 - callers.admitted > 0
    assert [text for _, text in verdicts_in(logged) if not text.startswith("Healthy")] == []


@pytest.mark.parametrize("place", ["leader", "follower"])
def test_the_cluster_is_degraded_while_callers_keep_giving_up(place):
    cluster = Watched()
    server_id = cluster.leader_id if place == "leader" else cluster.followers[0]
    callers = Callers(cluster, server_id)
    callers.keep_calling(8)
    verdict = cluster.agreed()
    [problem] = verdict.problems
    assert (verdict.state, problem.code, problem.server_ids) == ("degraded", "overloaded", (server_id,))
    assert re.search(r"busy [1-9]\d % of the time, mostly with `grind`\. Make fewer calls", problem.sentence)
    assert cluster.why_not_ready(server_id) == ""
    cluster.run(9)
    assert cluster.agreed().state == "healthy"


@pytest.mark.parametrize("cause", ["no leader", "commands are held"])
def test_callers_that_give_up_for_another_cause_are_no_overload(cause):
    cluster = Watched()
    callers = Callers(cluster, cluster.leader_id)
    if cause == "no leader":
        for server_id in cluster.followers:
            cluster.crash(server_id)
    else:
        callers.node._server.must_not_append = True
    callers.keep_calling(2)
    assert callers.admission.waiting > 0
    assert "overloaded" not in codes_in_why(callers.node)


def test_a_plugin_shows_no_queue():
    cluster = Watched(size=1)
    assert "txraft_requests_queued" not in scrape(cluster, "s1")
    assert [line for line in status_of(cluster, "s1") if "queue" in line] == []
