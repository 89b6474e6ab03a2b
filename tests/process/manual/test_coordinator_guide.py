"""docs/coordinator.md and cron.md do what they say, and the dashboard shows the parts."""

from __future__ import annotations

import sys
from datetime import timedelta

import pytest

from tests.support.observed import CALM, chromium, make_servers, start_healthy
from tests.support.processes import (
    DEADLINE_S,
    RAFTCTL,
    TWISTD,
    free_base_port,
    free_ports,
    run,
    started,
    wait_until,
)
from tests.support.readme import blocks, command, make_shell, transcript
from txraft.client import connect
from txraft.parts import Coordinator

pytestmark = [pytest.mark.process, pytest.mark.full]

SCRIPT = "<img src=x onerror=document.title='hit'>`code`"


def test_the_guide(tmp_path, stack):
    shell, port = make_shell(tmp_path), free_base_port()
    line = f"{command('raftctl dev --machine coordinator')} --base-port {port} --nodes 1"
    stack.enter_context(started(shell(line), tmp_path))
    wait_until(lambda: "The cluster is ready" in (tmp_path / "output").read_text(), "the cluster is ready")
    assert "from txraft.parts import Coordinator" in (tmp_path / "output").read_text()
    assert run(shell(command("raftctl lock report")), tmp_path).stdout.splitlines() == transcript("raftctl lock report")
    assert run(shell(command("raftctl jobs put")), tmp_path).stdout.splitlines() == transcript("raftctl jobs put")
    [program] = blocks("python", "coordinator.md")
    done = run([sys.executable, "-c", program.replace("8877", str(port))], tmp_path)
    assert (done.stdout, done.stderr) == ("I have token 2\nmail to ann@example.org\n", "")
    assert "0 3 * * * in Europe/Berlin" in run(shell("raftctl jobs"), tmp_path).stdout


def test_a_coordinator_without_a_file_is_backed_up_and_restored(tmp_path, stack):
    rpc, admin, client = free_ports(3)
    keys = f"servers=127.0.0.1:{rpc} rpc_port={rpc} http_server_port={admin} client_port={client}".split()
    variables = [f"TXRAFT_{key.partition('=')[0].upper()}={key.partition('=')[2]}" for key in keys]
    env = ["env", *variables, "TXRAFT_STATE_MACHINE=coordinator", "TXRAFT_TOKEN=7"]
    serve = [*TWISTD, "-n", "--pidfile=", "raftcore"]
    with (
        started([*env, "TXRAFT_DATA_DIR=old", *serve], tmp_path),
        connect(Coordinator, f"127.0.0.1:{client}", timeout=DEADLINE_S) as cluster,
    ):
        cluster.jobs.put({"a": [1, b"2"]})
        assert run([*env, *RAFTCTL, "backup", "file"], tmp_path).returncode == 0
    done = run([*env, "TXRAFT_DATA_DIR=new", *RAFTCTL, "restore", "file"], tmp_path)
    assert done.returncode == 0, done.stderr
    stack.enter_context(started([*env, "TXRAFT_DATA_DIR=new", *serve], tmp_path))
    with connect(Coordinator, f"127.0.0.1:{client}", timeout=DEADLINE_S) as cluster:
        assert cluster.jobs.claim("worker").payload == {"a": [1, b"2"]}
    assert "TOKEN" not in (tmp_path / "output").read_text()


def fail_a_job(cluster, queue):
    cluster.jobs.put(f"payload {SCRIPT}", queue=queue, attempts=1)
    job = cluster.jobs.claim("worker", queue=queue)
    cluster.jobs.fail(job.id, job.token, f"error {SCRIPT}")


def test_on_the_dashboard_a_monitor_sees_no_error_and_an_operator_retries_all(tmp_path, stack):
    browser = stack.enter_context(chromium(tmp_path / "profile"))
    tokens = {"monitor": "m" * 16, "admin": "a" * 16}
    for name, token in tokens.items():
        (tmp_path / name).write_text(token)
        (tmp_path / name).chmod(0o600)
    lines = ["state_machine=coordinator", *(f"{name}_token_file={tmp_path / name}" for name in tokens)]
    [server] = make_servers(tmp_path, *lines, *CALM, count=1, port_key="client_port")
    server.start(stack)
    cluster = stack.enter_context(connect(Coordinator, f"127.0.0.1:{server.client_port}", timeout=DEADLINE_S))
    for _ in range(51):
        fail_a_job(cluster, "mails")
    browser.execute_cdp_cmd("Network.enable", {})
    for name, token in tokens.items():
        browser.execute_cdp_cmd("Network.setExtraHTTPHeaders", {"headers": {"Authorization": f"Bearer {token}"}})
        browser.open(server)
        browser.shows("#queues button", "51")
        browser.find("#queues button").click()
        browser.shows("#failed", "Job 50")
        browser.find("#failed .buttons button").click()
        browser.shows("#failed", "Job 51")
        assert (SCRIPT in browser.text("#failed"), "Retry" in browser.text("#failed button")) == (name == "admin",) * 2
    for _ in range(2):
        assert cluster.jobs.overview()[0].failed == 51
        browser.wait_for_button("#failed .buttons button:nth-child(2)")
        browser.find("#failed .buttons button:nth-child(2)").click()
    browser.shows("#failed", "Queued again: 51 jobs.")
    assert (cluster.jobs.overview()[0].waiting, browser.errors()) == (51, [])


def test_the_dashboard_shows_the_parts_and_keeps_text_as_text(tmp_path, stack):
    browser = stack.enter_context(chromium(tmp_path / "profile"))
    servers = make_servers(tmp_path, "state_machine=coordinator", *CALM, count=1, port_key="client_port")
    [server] = start_healthy(servers, stack)
    browser.open(server)
    browser.shows("#locks", "No lock is held.")
    with connect(Coordinator, f"127.0.0.1:{server.client_port}") as cluster:
        cluster.locks.acquire(SCRIPT, "claim", timedelta(hours=1), SCRIPT)
        cluster.schedule.add(SCRIPT, every=timedelta(hours=2))
        cluster.locks.once(SCRIPT, timedelta(days=1), "claim", SCRIPT)
        cluster.locks.finish_once(SCRIPT, "claim", 3)
        fail_a_job(cluster, f"{SCRIPT}{0:0200}")
        for number in range(51):
            cluster.jobs.put(None, queue=f"{SCRIPT}{number:0200}")
    for place in ("#queues", "#locks", "#schedules"):
        browser.shows(f"{place} td", SCRIPT)
    browser.shows("#queues .title", "the first 50")
    browser.shows("#schedules", "every 2 h")
    browser.shows("#queues td", "1 (all due)")
    browser.execute_cdp_cmd("Emulation.setTimezoneOverride", {"timezoneId": "Asia/Kolkata"})
    for place in ("#locks", "#runs", "#schedules"):
        browser.shows(f"{place} td", " GMT+5:30")
    browser.shows("#runs", "failed: status 3")
    browser.find("#queues button").click()
    browser.shows("#failed .error", f"error {SCRIPT}")
    browser.find("#failed li button").click()
    browser.shows("#failed li", "Queued again")
    browser.shows("#queues td", "2 (all due)")
    assert browser.execute_script("return document.querySelectorAll('main img, .part code, #failed img').length") == 0
    browser.emulate(360)
    assert browser.execute_script("return document.documentElement.scrollWidth") == 360
    assert browser.errors() == []
