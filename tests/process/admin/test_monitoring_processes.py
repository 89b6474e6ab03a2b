"""
Real servers that are broken in many ways, as the dashboard, `raftctl` and a real Prometheus see them.

test_dashboard.py is the quick test of the page.
"""

from __future__ import annotations

import json
import os
import re
import shutil
import signal
import subprocess
import time

import pytest

from tests.support.certificates import redate
from tests.support.observed import CALM, card, chromium, get, make_servers, start_healthy
from tests.support.processes import ROOT, ask, connected, free_ports, started, wait_until
from txraft.admin.cli.certs import write_certificates
from txraft.client import connect

pytestmark = [pytest.mark.process, pytest.mark.full]

MACHINE = """
import os
from txraft import Machine, command

class Odd(Machine):
    total: int

    @command
    def add(self) -> None:
        self.total += 1 + os.path.exists("be-odd")

    def metrics(self) -> dict[str, float]:
        return {"added": self.total}
"""

FAILING_DISK = """
import os

def sync(descriptor, real=os.fdatasync):
    if os.path.exists("fail"):
        raise OSError(5, os.strerror(5))
    real(descriptor)

os.fdatasync = sync
"""


@pytest.fixture(scope="module")
def browser(tmp_path_factory):
    with chromium(tmp_path_factory.mktemp("profile")) as browser:
        yield browser


def odd_servers(tmp_path, stack):
    """Start servers whose machine differs where the file `be-odd` is."""
    servers = make_servers(tmp_path, *CALM, "state_machine=odd:Odd", port_key="client_port")
    for server in servers:
        (server.directory / "odd.py").write_text(MACHINE)
    return start_healthy(servers, stack)


def diverge(victim, leader):
    namespace = {}
    exec(MACHINE, namespace)
    (victim.directory / "be-odd").touch()
    with connect(namespace["Odd"], f"127.0.0.1:{leader.client_port}") as odd:
        odd.add()
    leader.raftctl("check")


def assert_told(browser, asked, state, *texts, marked=()):
    """The page alone, and the beginning of `raftctl status` alone, have the state and these texts."""
    browser.open(asked)
    for text in (state, *texts):
        browser.shows("#verdict", text.replace("`", ""))
    for server in marked:
        wait_until(lambda: browser.find(card(server)).get_attribute("data-state") != "up", "a marked card")  # noqa: B023
    if directory := os.environ.get("TXRAFT_TEST_SCREENSHOTS"):
        browser.emulate(1200)
        browser.save_screenshot(f"{directory}/{os.environ['PYTEST_CURRENT_TEST'].split('::')[1].split()[0]}.png")
    status = asked.raftctl("status")
    verdict = status.stdout.partition("\n\n")[0]
    assert status.returncode == 0 and verdict.startswith(f"{state}: ") and all(text in verdict for text in texts), (
        status
    )
    assert asked.raftctl("health").returncode == {"Degraded": 1, "Unavailable": 2}[state]
    assert browser.errors() == []


def logged_verdicts(server):
    lines = map(json.loads, server.output.split("\n")[:-1])
    return [(line["level"], line["verdict"]) for line in lines if "verdict" in line]


def test_a_dead_server_then_a_lost_majority_then_no_answer(browser, tmp_path, stack):
    leader, dead, asked = start_healthy(make_servers(tmp_path, *CALM, "log_format=json"), stack)
    assert asked.raftctl("health").returncode == 0
    dead.kill()
    assert_told(browser, asked, "Degraded", f"down ({dead.id}, connection refused", "One more failure", marked=[dead])
    # The log has a verdict only when it has lasted for a while, so the page may be sooner.
    wait_until(lambda: logged_verdicts(asked)[-1:] == [("warning", "degraded")], "a warning in the log")
    leader.kill()
    assert_told(browser, asked, "Unavailable", "2 of 3 voters are down", "Start at least 1", marked=[leader, dead])
    wait_until(lambda: logged_verdicts(asked)[-1][1] == "unavailable", "the next verdict in the log")
    assert logged_verdicts(asked)[-2:] == [("warning", "degraded"), ("error", "unavailable")]
    assert "starting on" not in asked.output and f"127.0.0.1:{asked.client_port}" in asked.output
    asked.kill()
    unknown = asked.raftctl("health")
    assert (unknown.returncode, unknown.stdout.partition(":")[0]) == (3, "Unknown")


def test_a_frozen_server(browser, tmp_path, stack):
    _, frozen, asked = start_healthy(make_servers(tmp_path, *CALM), stack)
    frozen.process.send_signal(signal.SIGSTOP)
    assert_told(browser, asked, "Degraded", f"1 of 3 voters is down ({frozen.id}, no", marked=[frozen])
    browser.open(asked)
    asked.process.send_signal(signal.SIGSTOP)
    browser.shows("#state", "No connection")
    for server in (frozen, asked):
        server.process.send_signal(signal.SIGCONT)
    browser.shows("#state", "Healthy")


def test_a_wiped_disk(browser, tmp_path, stack):
    _, wiped, asked = start_healthy(make_servers(tmp_path, *CALM), stack)
    wiped.kill()
    shutil.rmtree(wiped.directory / "raft-data")
    wiped.start(stack)
    assert_told(
        browser, asked, "Degraded", "has lost its data", "remove it from the cluster and add it again", marked=[wiped]
    )


def test_a_server_that_stops_by_itself(browser, tmp_path, stack):
    (tmp_path / "sitecustomize.py").write_text(FAILING_DISK)
    servers = make_servers(tmp_path, *CALM)
    for server in servers:
        server.paths = (tmp_path,)
    _, victim, asked = start_healthy(servers, stack)
    (victim.directory / "fail").touch()
    assert ask(asked.client_port, "set key value").startswith("OK")
    assert_told(browser, asked, "Degraded", f"({victim.id}, stopped by itself", "Input/output error", marked=[victim])


def test_a_store_near_its_limit(browser, tmp_path, stack):
    leader, asked, _ = start_healthy(make_servers(tmp_path, *CALM, "kv_max_state_bytes=1MiB"), stack)
    for number in range(18):
        ask(leader.client_port, f"set key{number} {'x' * 50_000}")
    assert_told(browser, asked, "Degraded", "% of kv_max_state_bytes", "survives 1 more failure")


def test_a_certificate_that_expires_soon(tmp_path, stack):
    servers = soon, *others = make_servers(tmp_path, *CALM)
    write_certificates(str(tmp_path / "certs"), [server.id for server in servers])
    redate(tmp_path / "certs" / soon.id / "server.pem", -10, 3)
    for server in servers:
        server.configure(f"tls_dir={tmp_path / 'certs' / server.id}")
        server.start(stack)
    wait_until(lambda: get(soon.metrics_port, "/readyz")[0] == 200, "a probe without a certificate")
    wait_until(
        lambda: others[0].raftctl("health").stdout.startswith(f"Degraded: On {soon.id}: The certif"), "a warning"
    )
    [end_s] = re.findall(
        r"(?m)^txraft_certificate_expiry_timestamp_seconds (.*)", get(soon.metrics_port, "/metrics")[1]
    )
    assert re.search(r'(?m)^txraft_problem\{.*code="encryption"', get(soon.metrics_port, "/metrics")[1])
    assert 2 < (float(end_s) - time.time()) / 86_400 < 4


def test_a_full_disk(browser, tmp_path, stack):
    servers = make_servers(tmp_path, *CALM, "log_segment_bytes=256KiB")
    full, data = servers[0], servers[0].directory / "raft-data"
    data.mkdir()
    if subprocess.run(["mount", "-t", "tmpfs", "-o", "size=4m", "tmpfs", data], check=False).returncode:
        pytest.skip("needs the right to mount a small disk")
    stack.callback(subprocess.run, ["umount", data], check=True)
    start_healthy(servers, stack)
    asked = servers[1]

    def is_full():
        ask(asked.client_port, f"set key {'x' * 50_000}")
        return "disk_full" in get(full.metrics_port, "/metrics")[1]

    wait_until(is_full, "a full disk")
    assert_told(
        browser, asked, "Degraded", f"On {full.id}: The disk accepts no more data", "Free some space", marked=[full]
    )
    assert get(full.metrics_port, "/readyz")[0] == 503


def test_snapshots_that_fail(browser, tmp_path, stack):
    _, victim, asked = start_healthy(make_servers(tmp_path, *CALM), stack)
    snapshots = victim.directory / "raft-data/snapshots"
    shutil.rmtree(snapshots)
    snapshots.touch()
    assert victim.raftctl("snapshot", victim.id).returncode == 1
    assert_told(browser, asked, "Degraded", f"On {victim.id}: The log grows", "Not a directory", marked=[victim])


def test_a_diverged_replica(browser, tmp_path, stack):
    leader, victim, asked = odd_servers(tmp_path, stack)
    diverge(victim, leader)
    texts = f"The state of {victim.id} differs", f"`raftctl rebuild {victim.id}`"
    assert_told(browser, asked, "Degraded", *texts, marked=[victim])
    assert [get(server.metrics_port, "/readyz")[0] for server in (victim, asked)] == [503, 200]


def test_times_that_do_not_fit_together(browser, tmp_path, stack):
    _, odd, asked = start_healthy(make_servers(tmp_path, *CALM), stack)
    odd.kill()
    odd.configure("heartbeat_rate=900", "min_election_timeout=3000", "max_election_timeout=6000")
    odd.start(stack)
    assert_told(browser, asked, "Degraded", f"{odd.id} sends a heartbeat every 900 ms", marked=[odd])


def test_a_removed_server(browser, tmp_path, stack):
    leader, removed, _ = start_healthy(make_servers(tmp_path, *CALM), stack)
    browser.open(leader)
    browser.shows(card(removed), "Remove")
    browser.find(f"{card(removed)} [data-change=remove]").click()
    browser.shows("#change-go", "Remove")
    browser.find("#change-go").click()
    browser.shows("#events", f"{removed.id} was removed.")
    assert_told(browser, removed, "Unavailable", "has removed this server from the cluster")


def test_the_page_replaces_a_dead_server_after_a_dry_run_of_the_same_address(browser, tmp_path, stack):
    *members, new = make_servers(tmp_path, *CALM, passive=1)
    leader, dead, _ = start_healthy(members, stack)
    new.start(stack)
    dead.kill()
    new.wait_for("unavailable")
    browser.open(leader)
    browser.shows(card(dead), "Replace")
    browser.find(f"{card(dead)} [data-change=replace]").click()
    browser.find("#change-address").send_keys(new.id, "\n")
    browser.shows("#change-go", "Replace")
    browser.find("#change-address").send_keys(" ")
    assert browser.text("#change-go") == "Dry run"
    browser.find("#change-go").click()
    browser.shows("#change-go", "Replace")
    browser.find("#change-go").click()
    browser.shows("#change-plan", "Done.")
    browser.shows("#state", "Healthy")
    browser.shows(card(new), "Follower")


def test_prometheus_scrapes_the_servers_and_the_rules_fire(tmp_path, stack):
    if not shutil.which("prometheus"):
        pytest.skip("needs prometheus")
    servers = leader, victim, other = odd_servers(tmp_path, stack)
    # The rules as they ship, but with less patience.
    rules = (ROOT / "txraft/monitoring/alerts.yml").read_text()
    (tmp_path / "alerts.yml").write_text(re.sub(r"for: \w+", "for: 3s", rules).replace("> 0.1", "> 10"))
    targets = [f"127.0.0.1:{port}" for port in (leader.metrics_port, victim.metrics_port, other.http_port)]
    config = {
        "global": {"scrape_interval": "1s", "evaluation_interval": "1s"},
        "rule_files": ["alerts.yml"],
        "scrape_configs": [{"job_name": "txraft", "static_configs": [{"targets": targets}]}],
    }
    (tmp_path / "prometheus.yml").write_text(json.dumps(config))
    [port] = free_ports(1)
    flags = "--config.file=prometheus.yml", "--storage.tsdb.path=data", f"--web.listen-address=127.0.0.1:{port}"
    stack.enter_context(started(["prometheus", *flags], tmp_path))

    def query(expression):
        code, text = get(port, f"/api/v1/query?query={expression}")
        return json.loads(text)["data"]["result"] if code == 200 else []

    def wait_for_sum(name, value):
        wait_until(lambda: [float(each["value"][1]) for each in query(f"sum({name})")] == [value], f"{name} = {value}")

    def wait_for_alerts(*expected):
        def firing():
            found = [each["metric"] for each in query("ALERTS") if each["metric"]["alertstate"] == "firing"]
            return sorted(f"{each['alertname']} {each.get('server', '')}".strip() for each in found)

        wait_until(lambda: firing() == [*expected], f"alerts {expected}")

    wait_for_sum("txraft_ready", 3)
    with connected(leader.client_port):
        wait_for_sum("txraft_clients", 1)
    assert len(query("txraft_disk_sync_duration_seconds_count>0")) == len(query("process_resident_memory_bytes")) == 3
    text = get(leader.metrics_port, "/metrics")[1]
    subprocess.run(["promtool", "check", "metrics"], input=text, text=True, check=True)
    wait_for_alerts()
    victim.kill()
    wait_for_alerts(f"TxraftServerDown {victim.id}")
    other.kill()
    wait_for_alerts("TxraftUnavailable")
    leader, victim, other = start_healthy(servers, stack)
    wait_for_alerts()
    diverge(victim, leader)
    wait_for_alerts("TxraftReplicasDiffer")
    wait_for_sum("txraft_machine_added", 4)
