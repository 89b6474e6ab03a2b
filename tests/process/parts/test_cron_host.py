"""A host with a crontab uses the port for clients, with a client's certificate and a password."""

from __future__ import annotations

import os
import signal
import subprocess
from datetime import timedelta

import pytest

from tests.support.observed import CALM, make_servers, start_healthy
from tests.support.processes import DEADLINE_S, RAFTCTL, environment, free_ports, started, wait_until
from txraft.client import connect
from txraft.parts import Coordinator

pytestmark = [pytest.mark.process, pytest.mark.full]


def coordinators(directory, count=1):
    return make_servers(directory, "state_machine=coordinator", *CALM, count=count, port_key="client_port")


def raftctl(directory, *words, given=""):
    options = {"cwd": directory, "env": environment(), "timeout": DEADLINE_S, "capture_output": True, "text": True}
    done = subprocess.run([*RAFTCTL, *words], input=given, check=False, **options)
    return done.returncode, done.stdout + done.stderr


def test_a_client_puts_a_job_and_its_run_is_recorded(tmp_path, stack):
    [server] = start_healthy(coordinators(tmp_path), stack)
    address = f"127.0.0.1:{server.client_port}"
    assert raftctl(tmp_path, "jobs", "put", "--connect", address, "-", given='{"to": "ann"}\n') == (0, "1\n")
    line = ["lock", "backup", "--connect", address, "--once-per", "1d", "--", "sh", "-c", "echo $TXRAFT_TOKEN; exit 3"]
    assert raftctl(tmp_path, *line) == (3, "1\n")
    with connect(Coordinator, address) as cluster:
        assert cluster.jobs.claim("worker").payload == {"to": "ann"}
        assert (cluster.locks.last_run("backup").status, cluster.locks.owner("backup")) == (3, None)


def test_a_clients_certificate_and_password_are_enough_and_open_no_admin_port(tmp_path, stack):
    [server] = coordinators(tmp_path)
    for words in ([server.id], ["--client", "cron"], ["--operator", "olga"]):
        assert raftctl(tmp_path, "certs", *words)[0] == 0
    server.configure(f"tls_dir={tmp_path / 'certs' / server.id}")
    server.start(stack)
    admin = ["--server", f"127.0.0.1:{server.http_port}", "--tls-dir"]
    wait_until(lambda: raftctl(tmp_path, "health", *admin, "certs/olga")[0] == 0, "the server is healthy")
    for name, *rights in (["cron"], ["reader", "--read-only"]):
        assert raftctl(tmp_path, "user", "add", name, *rights, *admin, "certs/olga", given="a long secret\n")[0] == 0
    for name, text in (("password", "a long secret\n"), ("wrong", "another one")):
        (tmp_path / name).write_text(text)
        (tmp_path / name).chmod(0o600)
    plain = ["--connect", f"127.0.0.1:{server.client_port}"]
    client = [*plain, "--tls-dir", "certs/cron"]
    login = [*client, "--user", "cron", "--password-file", "password"]
    assert raftctl(tmp_path, "lock", "a", *login, "--", "echo", "ran") == (0, "ran\n")
    assert raftctl(tmp_path, "jobs", "put", "x", *login) == (0, "1\n")
    for words, said in (
        ([*admin, "certs/cron"], "operator"),
        (client, "--password-file"),
        ([*client, "--user", "cron", "--password-file", "wrong"], "Wrong user or password"),
        ([*client, "--user", "reader", "--password-file", "password"], "reader"),
        ([*plain, "--timeout", "2"], "tls_dir"),
        (["--connect", f"127.0.0.1:{free_ports(1)[0]}", "--timeout", "1"], "refused"),
    ):
        status, text = raftctl(tmp_path, "lock", "a", *words, "--", "touch", "ran")
        assert (status, said in text, "Traceback" in text) == (125, True, False), text
    assert not (tmp_path / "ran").exists()


@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGSTOP])
def test_holder_and_waiter_outlive_the_only_server_that_they_were_told(tmp_path, stack, number):
    leader, other, _ = start_healthy(coordinators(tmp_path, 3), stack)
    script = "echo begin >> log; until [ -e end ]; do sleep 0.1; done; echo end >> log"
    line = [*RAFTCTL, "lock", "a", "--connect", f"127.0.0.1:{leader.client_port}", "--lease", "15s", "--"]
    both = [stack.enter_context(started([*line, "sh", "-c", script], tmp_path)) for _ in range(2)]
    with connect(Coordinator, f"127.0.0.1:{other.client_port}") as cluster:
        wait_until(lambda: [each.waiting for each in cluster.locks.overview()] == [1], "one holds and one waits")
        os.kill(leader.process.pid, number)
        cluster.locks.acquire("clock", "test", timedelta(seconds=16))
        wait_until(lambda: cluster.locks.owner("clock") is None, "more than a lease has passed")
    (tmp_path / "end").touch()
    assert [each.wait(DEADLINE_S) for each in both] == [0, 0], (tmp_path / "output").read_text()
    assert (tmp_path / "log").read_text().split() == ["begin", "end"] * 2
