"""The metrics and the probes of simulated servers, and the alert rules."""

from __future__ import annotations

import pathlib
import re
import shutil
import subprocess
from functools import partial
from types import SimpleNamespace

import pytest

from tests.support.http import Admin
from tests.support.watched import Watched, scrape
from txraft.admin.http.service import AdminSite, MetricsResource
from txraft.monitoring.metrics import Metrics
from txraft.parts import Coordinator
from txraft.parts.admin.overview import Overview
from txraft.typed.admin.method_counts import MethodCounts
from txraft.typed.state_machine import TypedStateMachine
from txraft.util.histogram import Histogram

ROOT = pathlib.Path(__file__).parents[2]

needs_promtool = pytest.mark.skipif(not shutil.which("promtool"), reason="needs promtool; on Debian, from prometheus")


def ignore(deferred):
    deferred.addErrback(lambda failure: None)


def all_metrics():
    cluster = Watched()
    cluster.write()
    # The simulator's store doesn't time its syncs.
    cluster.node(cluster.leader_id).meters.syncs = Histogram()
    cluster.node(cluster.leader_id).machine.metrics = lambda: {"accounts": 2, "transfers_total": 5}
    metrics = Metrics(cluster.operations[cluster.leader_id].health, lambda: 2e9)
    typed = SimpleNamespace(host=None, node=SimpleNamespace(machine=TypedStateMachine(Coordinator)))
    typed.feature = lambda kind: kind(typed)
    metrics.registry.register(Overview(typed))
    metrics.registry.register(MethodCounts(TypedStateMachine(Coordinator)))
    return metrics.render().decode()


def test_the_leader_counts_how_it_has_confirmed_reads():
    cluster = Watched(read_lease=100)
    cluster.run(1)
    leader, before = cluster.node(cluster.leader_id), scrape(cluster, cluster.leader_id)
    for read in (partial(leader.read, b""), partial(cluster.node(cluster.followers[0]).read, b""), leader.catch_up):
        read()
        cluster.run(0.1)
    found, names = scrape(cluster, cluster.leader_id), ("lease", "majority")
    assert [found[key] - before[key] for key in (f"txraft_read_confirmations_total{{{by}}}" for by in names)] == [2, 1]


@pytest.mark.gate
def test_each_request_is_counted_once_by_its_outcome():
    cluster = Watched()
    leader, (follower, other) = cluster.node(cluster.leader_id), cluster.followers
    cluster.write(count=7)
    cluster.write(follower, count=3)
    leader.read_many([b""] * 4)
    ignore(leader.propose(bytes(leader.settings.max_command_bytes + 1)))
    ignore(cluster.node(follower).read(b"", forward=False))
    cluster.run(1)
    at_follower = scrape(cluster, follower)
    assert (at_follower["txraft_proposals_total{applied}"], at_follower["txraft_reads_total{refused}"]) == (3, 1)
    cluster.network.partition([cluster.leader_id], [follower, other])
    ignore(leader.propose_many([b"a", b"b"]))
    cluster.run(2)
    found = scrape(cluster, cluster.leader_id)
    assert [found[f"txraft_proposals_total{{{each}}}"] for each in ("applied", "refused", "unknown")] == [10, 1, 2]
    assert found["txraft_reads_total{answered}"] == found["txraft_read_duration_seconds_count"] == 4
    assert found["txraft_apply_duration_seconds_count"] >= 2
    assert (found["txraft_elections_total"], scrape(cluster, other)["txraft_leader_changes_total"]) == (1, 2)


def test_the_latency_includes_the_disk():
    cluster = Watched(size=1)
    cluster.servers["s1"].disk_seconds = lambda: 0.04
    cluster.write(count=5)
    found = scrape(cluster, "s1")
    assert [found[f"txraft_proposal_duration_seconds_bucket{{{le}}}"] for le in ("0.025", "0.1", "+Inf")] == [0, 5, 5]


def test_the_leader_has_the_verdict_and_the_link_and_lag_of_each_peer():
    cluster = Watched()
    dead, other = cluster.followers
    cluster.network.partition([dead], [other, cluster.leader_id])
    cluster.write(count=9)
    cluster.run(1)
    found = scrape(cluster, cluster.leader_id)
    assert found[f"txraft_peer_lag_entries{{{dead}}}"] >= 9
    assert {
        "txraft_verdict{degraded}": 1,
        "txraft_verdict{healthy}": 0,
        "txraft_failures_survived": 0,
        f"txraft_problem{{voters_down,{dead}}}": 1,
        "txraft_role{leader}": 1,
        "txraft_ready": 1,
        f"txraft_peer_connected{{{dead}}}": 0,
        f"txraft_peer_connected{{{other}}}": 1,
        f"txraft_peer_lag_entries{{{other}}}": 0,
    }.items() <= found.items()


def test_a_state_machine_adds_metrics():
    text = all_metrics()
    assert "\ntxraft_machine_accounts 2.0\n" in text and "# TYPE txraft_machine_transfers_total counter\n" in text


@pytest.mark.parametrize(
    "mistake", [lambda: 1 / 0, lambda: None, lambda: {"a b": 1}, lambda: {"a": "1"}, lambda: {"a": 1, "a_total": 1}]
)
def test_a_mistake_in_the_metrics_of_a_machine_is_logged_once_and_spares_the_others(mistake, logged):
    cluster = Watched(size=1)
    cluster.node("s1").machine.metrics = mistake
    for _ in range(2):
        found = scrape(cluster, "s1")
        assert (found["txraft_metrics_of_machine_failed"], found["txraft_has_leader"]) == (1, 1)
    assert len([event for event in logged if "log_failure" in event]) == 1


def test_the_guide_lists_each_metric_and_each_alert_and_the_rules_use_only_these():
    names = {*re.findall(r"# TYPE (txraft_(?!machine_)\w+)", all_metrics())}
    guide, rules = (ROOT / "docs/monitoring.md").read_text(), (ROOT / "txraft/monitoring/alerts.yml").read_text()
    assert {*re.findall(r"`(txraft_(?!machine_)\w+)", (ROOT / "docs/metrics.md").read_text())} == names
    assert {*re.findall(r"`(txraft_(?!machine_)\w+)", guide)} <= names
    assert {name.removesuffix("_bucket") for name in re.findall(r"txraft_\w+", rules)} <= names
    assert {*re.findall(r"Txraft\w+", guide)} == {*re.findall(r"Txraft\w+", rules)}


@pytest.mark.gate
@needs_promtool
def test_promtool_accepts_the_metrics():
    command = ["promtool", "check", "metrics"]
    checked = subprocess.run(command, input=all_metrics(), capture_output=True, text=True, check=False)
    assert (checked.returncode, checked.stdout + checked.stderr) == (0, "")


@pytest.mark.full
@needs_promtool
def test_the_alert_rules_pass_their_tests():
    command = ["promtool", "test", "rules", pathlib.Path(__file__).with_name("alerts_test.yml")]
    tested = subprocess.run(command, capture_output=True, text=True, check=False)
    assert tested.returncode == 0, tested.stdout + tested.stderr


def test_only_the_probes_need_no_token_on_the_admin_port():
    cluster = Watched(size=1, passive=1)
    member, passive = (
        Admin(cluster, cluster.node(each), token=b"t" * 16, monitor_token=b"m" * 16) for each in cluster.ids
    )
    assert [member.ask("GET", path, host="pod.example").code for path in ("/livez", "/readyz?verbose")] == [200, 200]
    assert [member.ask("GET", path).code for path in ("/metrics", "/v1/health", "/livez/")] == [401] * 3
    assert member.ask("GET", "/metrics", authorization=f"Bearer {'m' * 16}").code == 200
    refusal = passive.ask("GET", "/readyz")
    assert (passive.ask("GET", "/livez").code, refusal.code) == (200, 503) and "belongs to no cluster" in refusal.text
    cluster.node("s1").fail_with(RuntimeError("broken"))
    assert [member.ask("GET", path).code for path in ("/livez", "/readyz")] == [503, 503]


def test_the_metrics_port_has_three_paths_and_no_token():
    cluster = Watched(size=1)
    port = Admin(cluster, cluster.node("s1"))
    port.site = AdminSite(MetricsResource(port.operations, cluster.clock), cluster.clock)
    port.site.startFactory()
    assert [port.ask("GET", path, host="pod.example").code for path in ("/livez", "/readyz", "/metrics")] == [200] * 3
    assert [port.ask("GET", path).code for path in ("/", "/stat", "/v1/status", "/v1/log")] == [404] * 4
    assert port.post("/v1/snapshot", {}).code == 404
