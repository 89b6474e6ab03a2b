"""What operators see of a server's load, in simulated clusters."""

from __future__ import annotations

import pytest

from tests.support.watched import Watched, scrape
from txraft.admin import tables
from txraft.testing.workloads.recording import RecordingMachine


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


def test_the_status_of_an_earlier_release_has_no_load():
    cluster = Watched(size=1)
    answer = cluster.operations["s1"].status()
    with_load = tables.status(answer)
    del answer["busy_share"]
    assert [line.split()[0] for line in with_load if line not in tables.status(answer)] == ["load"]
