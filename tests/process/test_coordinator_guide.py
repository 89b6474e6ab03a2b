"""docs/coordinator.md does what it says, and the dashboard shows the parts."""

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

pytestmark = pytest.mark.process

SCRIPT = "<img src=x onerror=document.title='hit'>`code`"


@pytest.mark.long
def test_the_guide(tmp_path, stack):
    shell, port = make_shell(tmp_path), free_base_port()
    line = f"{command('raftctl dev --machine coordinator')} --base-port {port} --nodes 1"
    stack.enter_context(started(shell(line), tmp_path))
    wait_until(lambda: "The cluster is ready" in (tmp_path / "output").read_text(), "the cluster is ready")
    assert "from txraft.parts import Coordinator" in (tmp_path / "output").read_text()
    assert run(shell(command("raftctl lock report")), tmp_path).stdout.splitlines() == transcript("raftctl lock report")
    [program] = blocks("python", "coordinator.md")
    done = run([sys.executable, "-c", program.replace("8877", str(port))], tmp_path)
    assert (done.stdout, done.stderr) == ("I have token 2\nmail to ann@example.org\n", "")
    assert "0 3 * * * in Europe/Berlin" in run(shell(command("raftctl jobs")), tmp_path).stdout


@pytest.mark.long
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


@pytest.mark.long
def test_the_dashboard_shows_the_parts_and_keeps_text_as_text(tmp_path, stack):
    browser = stack.enter_context(chromium(tmp_path / "profile"))
    servers = make_servers(tmp_path, "state_machine=coordinator", *CALM, count=1, port_key="client_port")
    [server] = start_healthy(servers, stack)
    browser.open(server)
    browser.shows("#locks", "No lock is held.")
    with connect(Coordinator, f"127.0.0.1:{server.client_port}") as cluster:
        cluster.locks.acquire(SCRIPT, "claim", timedelta(hours=1), SCRIPT)
        cluster.schedule.add(SCRIPT, every=timedelta(hours=2))
        for number in range(51):
            cluster.jobs.put(None, queue=f"{SCRIPT}{number:0200}")
    for place in ("#queues", "#locks", "#schedules"):
        browser.shows(f"{place} td", SCRIPT)
    browser.shows("#queues .title", "the first 50")
    browser.shows("#schedules", "every 2 h")
    assert browser.execute_script("return document.querySelectorAll('main img, .part code').length") == 0
    browser.emulate(360)
    assert browser.execute_script("return document.documentElement.scrollWidth") == 360
    assert browser.errors() == []
