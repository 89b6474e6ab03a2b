"""Three real servers of an earlier release are upgraded one by one, while a client writes."""

from __future__ import annotations

import json
import subprocess
import urllib.request

import pytest

from tests.support.processes import RAFTCTL, ROOT, TWISTD, free_ports, run, started, terminate, wait_until
from tests.support.real_servers import Writer, assert_all_is_there, three_servers

pytestmark = [pytest.mark.process, pytest.mark.long]

RELEASES = {"0.1": "acbcfc3", "0.2": "b55ec4d"}


@pytest.fixture(params=RELEASES)
def release(request, tmp_path):
    """A directory with the packages of a release, from the repository's history."""
    command = ["git", "-C", str(ROOT), "archive", RELEASES[request.param], "txraft", "twisted"]
    archive = subprocess.run(command, capture_output=True, check=False)
    if archive.returncode:
        pytest.skip(f"this checkout lacks the history: {archive.stderr.decode().strip()}")
    directory = tmp_path / "release"
    directory.mkdir()
    subprocess.run(["tar", "-x", "-C", str(directory)], input=archive.stdout, check=True)
    return directory


class Servers:
    """Each runs the release or this checkout. A snapshot leaves nothing of the log."""

    def __init__(self, directory, stack, release):
        self.all = three_servers(directory, "log_keep_entries=0")
        self._admin_ports = dict(zip((server.rpc_port for server in self.all), free_ports(3), strict=True))
        self._stack, self._release = stack, release
        for server in self.all:
            path = server.directory / "raft.conf"
            path.write_text(path.read_text().replace("_port=off", f"_port={self._admin_ports[server.rpc_port]}"))

    def start_old(self, server):
        command = ["env", f"PYTHONPATH={self._release}", *TWISTD, "-n", "--pidfile=", "raftcore", "-c", "raft.conf"]
        server.process = self._stack.enter_context(started(command, server.directory))

    def start_new(self, server):
        server.start(self._stack)

    def status(self, server):
        """Return the server's status; an empty one while it doesn't answer."""
        try:
            url = f"http://127.0.0.1:{self._admin_ports[server.rpc_port]}/v1/status"
            with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(url, timeout=10) as answer:
                return json.load(answer)
        except OSError:
            return {"applied_index": 0, "role": ""}

    def raftctl(self, server, *arguments):
        result = run([*RAFTCTL, *arguments, "--config", "raft.conf"], server.directory)
        assert result.returncode == 0, result.stdout + result.stderr

    def let_lead(self, server):
        def leads():
            if self.status(server)["role"] != "leader":
                run([*RAFTCTL, "transfer", f"127.0.0.1:{server.rpc_port}", "--config", "raft.conf"], server.directory)
            return self.status(server)["role"] == "leader"

        wait_until(leads, "the server leads")

    def restart_behind_the_log(self, server, start, writer):
        """Stop a follower, and start it when only a snapshot can help it. Wait until it has caught up."""
        terminate(server.process)
        others = [other for other in self.all if other is not server]
        last_index = max(self.status(other)["last_index"] for other in others)
        writer.has_gone_on()

        def is_gone_from(other):
            self.raftctl(other, "snapshot", f"127.0.0.1:{other.rpc_port}")
            return self.status(other)["first_index"] > last_index + 1

        for other in others:
            wait_until(lambda other=other: is_gone_from(other), "a snapshot replaces the log")
        goal = self.status(others[0])["applied_index"]
        start(server)
        wait_until(lambda: self.status(server)["applied_index"] > goal, "the follower restores a snapshot")


def test_no_write_is_lost_and_snapshots_pass_between_the_releases(tmp_path, stack, release):
    servers = Servers(tmp_path, stack, release)
    a, b, c = servers.all
    for server in servers.all:
        servers.start_old(server)
    writer = Writer(servers.all)
    stack.callback(writer.stop)
    writer.has_gone_on()
    wait_until(lambda: all(servers.status(server)["applied_index"] > 30 for server in servers.all), "all are there")

    servers.let_lead(c)
    servers.restart_behind_the_log(a, servers.start_new, writer)
    servers.let_lead(a)
    servers.restart_behind_the_log(b, servers.start_old, writer)
    # Now each write needs both releases.
    c.kill()
    writer.has_gone_on()
    servers.start_new(c)
    terminate(b.process)
    writer.has_gone_on()
    servers.start_new(b)
    writer.has_gone_on()
    wait_until(lambda: servers.status(b).get("comparison", {}).get("result") == "equal", "the replicas are found equal")
    assert not any("Replicas#error" in (each.directory / "output").read_text() for each in servers.all)
    assert_all_is_there(servers.all, writer.stop())
