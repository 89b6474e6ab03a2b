"""
The clients and `raftctl` in CPython for Windows, under Wine, with Linux servers that encrypt.

Wine shows nothing of Windows's timing, console or file permissions.
"""

from __future__ import annotations

import contextlib
import json
import pathlib
import shlex
import shutil
import sqlite3
import subprocess
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.rig import wine
from tests.support.processes import RAFTCTL, ROOT, free_ports, run, wait_until
from tests.support.real_servers import Server
from txraft.admin.cli.certs import write_certificates
from txraft.admin.private_files import write_private
from txraft.storage.files import FileSystem
from txraft.storage.snapshot_file import verify

pytestmark = [pytest.mark.full, pytest.mark.usefixtures("windows")]

PROGRAMS = ROOT / "tests" / "portability" / "windows" / "programs"
PATIENCE_S = 300
MODULE = RAFTCTL[1:]


@pytest.fixture
def windows():
    if why := wine.why_not_possible():
        pytest.skip(why)
    with wine.running():
        yield


def attempt(directory, *arguments, typed=b"", stderr=subprocess.PIPE):
    options = {"cwd": directory, "input": typed, "stdout": subprocess.PIPE, "stderr": stderr, "timeout": PATIENCE_S}
    return subprocess.run(wine.command(*arguments), check=False, **options)


def output_of(directory, *arguments, typed=b""):
    done = attempt(directory, *arguments, typed=typed)
    assert done.returncode == 0, (done.stdout + done.stderr).decode("cp1252", "replace")
    return done.stdout.decode("cp1252")


class Cluster:
    """Three servers of `Cafe` on Linux. `options` tell `raftctl` how to reach them from `directory`."""

    def __init__(self, directory: pathlib.Path, stack: contextlib.ExitStack) -> None:
        self.directory = directory
        ports = {f"127.0.0.1:{port}": (port, *free_ports(2)) for port in free_ports(3)}
        *own, client, operator = write_certificates(str(directory), [*ports], ["ann"], operators=["olga"])
        write_private(str(directory / "token"), "0123456789abcdef")
        self.servers: dict[str, Server] = {}
        for (name, (rpc_port, client_port, admin_port)), tls_dir in zip(ports.items(), own, strict=True):
            (home := directory / str(rpc_port)).mkdir()
            (home / "raft.conf").write_text(
                f"state_machine=cafe:Cafe\nservers={','.join(ports)}\nrpc_port={rpc_port}\nclient_port={client_port}\n"
                f"http_server_port={admin_port}\ntls_dir={tls_dir}\nadmin_token_file=../token\n"
            )
            shutil.copy(PROGRAMS / "cafe.py", home)
            self.servers[name] = Server(home, client_port, rpc_port)
            self.servers[name].start(stack)
        self.for_clients = ",".join(f"127.0.0.1:{port}" for _, port, _ in ports.values()), pathlib.Path(client)
        admin_ports = ",".join(f"127.0.0.1:{port}" for _, _, port in ports.values())
        tls_dir = str(pathlib.Path(operator).relative_to(directory))
        self.options = ("--server", admin_ports, "--token-file", "token", "--tls-dir", tls_dir)
        wait_until(lambda: self.on_linux("health").returncode == 0, "the cluster is healthy")

    def on_linux(self, *words):
        return run([*RAFTCTL, *words, *self.options], self.directory)

    def leader(self):
        return json.loads(self.on_linux("members", "--json").stdout)["leader_id"]

    def items(self):
        return json.loads(self.on_linux("call", "items", "--json").stdout)

    def raftctl(self, line, typed=b""):
        """Run `raftctl` on Windows, where it must succeed. Return its output."""
        return output_of(self.directory, *MODULE, *shlex.split(line), *self.options, typed=typed)

    def piped(self, streams, line):
        return attempt(self.directory, PROGRAMS / "piped.py", streams, *line.split(), *self.options)


@pytest.fixture
def cluster(tmp_path, stack):
    return Cluster(tmp_path, stack)


def test_unit_tests_and_the_simulation_work_and_servers_ask_for_wsl(tmp_path):
    output_of(tmp_path, PROGRAMS / "without_server.py")


def test_pytest_asks_for_wsl():
    done = attempt(ROOT, "-m", "pytest", "-p", "no:cacheprovider")
    assert done.returncode and done.stderr.endswith(b"run it in WSL, the Windows Subsystem for Linux\r\n"), done.stderr


def test_each_client_calls_watches_and_holds_a_lock(cluster):
    output_of(cluster.directory, PROGRAMS / "with_server.py", *cluster.for_clients)
    assert len(cluster.items()) == 11


@pytest.mark.parametrize("kind", ["blocking", "asyncio", "twisted"])
def test_each_write_counts_once_although_the_leader_is_killed(cluster, kind):
    arguments = (PROGRAMS / "with_failover.py", kind, *cluster.for_clients)
    with ThreadPoolExecutor() as pool:
        writing = pool.submit(output_of, cluster.directory, *arguments)
        try:
            wait_until(lambda: writing.done() or len(cluster.items()) >= 10, "ten writes", PATIENCE_S)
            cluster.servers[cluster.leader()].kill()
        finally:
            (cluster.directory / "killed").touch()
    assert writing.result().split() == cluster.items()


def test_raftctl_operates_a_cluster_and_removes_its_killed_leader(cluster):
    raftctl = cluster.raftctl
    assert "ealthy" in raftctl("health")
    assert all(name in raftctl("members") for name in cluster.servers)
    assert raftctl("call order 茶").strip() == "1"
    raftctl("sql --write --file -", typed=b"INSERT INTO orders\r\nVALUES ('\x1a');\r\n")
    assert json.loads(raftctl("call items --json")) == ["茶", "\x1a"]
    assert r"\u8336" in raftctl("sql 'SELECT * FROM orders'")
    assert "order(" in raftctl("log")
    raftctl("jobs put - --queue mails", typed=b"cake\r\n")
    assert '"cake"' in raftctl("jobs waiting --queue mails --json")
    for line in ("status", "why", "show", "check", "snapshot", "user list"):
        assert raftctl(line)

    successor = min(cluster.servers.keys() - {cluster.leader()})
    raftctl(f"transfer {successor}")
    assert cluster.leader() == successor
    cluster.servers[successor].kill()
    raftctl(f"remove {successor}")
    assert successor not in raftctl("members")

    assert "verified" in raftctl("backup monday")
    assert b"already exists" in cluster.piped("two pipes", "backup MONDAY").stderr
    output_of(cluster.directory, *MODULE, "export", "monday", "rows")
    with contextlib.closing(sqlite3.connect(cluster.directory / "rows")) as rows:
        assert rows.execute("SELECT item FROM orders").fetchall() == [("茶",), ("\x1a",)]


@pytest.mark.parametrize("streams", ["one pipe", "two pipes", "one pipe of Linux"])
def test_a_backup_into_a_pipe_is_whole(cluster, streams):
    assert cluster.on_linux("call", "order", "text mode would change \n and \x1a").returncode == 0
    if streams == "one pipe of Linux":
        # Wine makes two handles for it, so even Windows's own functions take it for two pipes.
        done = attempt(cluster.directory, *MODULE, "backup", "-", *cluster.options, stderr=subprocess.STDOUT)
    else:
        done = cluster.piped(streams, "backup -")
    assert done.returncode == 0, done
    (cluster.directory / "backup").write_bytes(done.stdout)
    assert verify(FileSystem(), str(cluster.directory / "backup")).size == len(done.stdout)


def test_a_closed_pipe_is_no_error_to_report_unless_it_cuts_a_backup(cluster):
    assert cluster.on_linux("call", "order", "tea").returncode == 0
    lines = ("log", "log --follow", "health", "status", "members --json", "call items", "show", "jobs", "log --help")
    said = {line: cluster.piped("closed pipe", line).stderr for line in lines}
    assert said == dict.fromkeys(lines, b"")
    done = cluster.piped("closed pipe", "backup -")
    assert (done.returncode, b"its reader has exited" in done.stderr) == (1, True), done
