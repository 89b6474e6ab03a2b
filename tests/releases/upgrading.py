"""Real servers and clients, each of which runs either an earlier release or this checkout."""

from __future__ import annotations

import json
import subprocess
import sys
import threading
import urllib.request

from tests.support.processes import DEADLINE_S, RAFTCTL, environment, free_ports, run, started, terminate, wait_until
from tests.support.real_servers import three_servers
from tests.support.releases import check_out, server_command

_CLIENT = """\
import importlib, json, operator, sys
from txraft.client import connect

module, name = sys.argv[1].split(":")
with connect(getattr(importlib.import_module(module), name), sys.argv[2], timeout=float(sys.argv[3])) as machine:
    for line in sys.stdin:
        method, arguments = json.loads(line)
        print(json.dumps(operator.attrgetter(method)(machine)(*arguments)), flush=True)
"""


def checked_out(release, tmp_path_factory):
    """Return a directory with the packages of a release. Tests share it, so that Python compiles each module once."""
    directory = tmp_path_factory.getbasetemp() / "releases" / release
    if not (directory / "txraft").exists():
        directory.mkdir(parents=True, exist_ok=True)
        check_out(release, directory)
    return directory


def output_of(server):
    """Return the logs of all starts of a server."""
    return (server.directory / "output").read_text()


class Servers:
    """Three servers, each of which runs `release` or this checkout. A snapshot leaves nothing of the log."""

    def __init__(self, directory, stack, release, *settings, port_key="kv_port"):
        self.all = three_servers(directory, "log_keep_entries=0", *settings, port_key=port_key)
        self._admin_ports = dict(zip((server.rpc_port for server in self.all), free_ports(3), strict=True))
        self._stack, self.release = stack, release
        for server in self.all:
            path = server.directory / "raft.conf"
            path.write_text(path.read_text().replace("_port=off", f"_port={self._admin_ports[server.rpc_port]}"))

    @property
    def client_addresses(self):
        return ",".join(f"127.0.0.1:{server.client_port}" for server in self.all)

    def start_old(self, server):
        command = server_command(self.release, *server.paths)
        server.process = self._stack.enter_context(started(command, server.directory))

    def start_new(self, server):
        server.start(self._stack)

    def ask(self, server, route, body=None):
        """Return the answer of the admin port; None if it refuses or is down. `raftctl` would take much longer."""
        url = f"http://127.0.0.1:{self._admin_ports[server.rpc_port]}/v1/{route}"
        data = None if body is None else json.dumps(body).encode()
        request = urllib.request.Request(url, data, {"Content-Type": "application/json"})
        try:
            with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request, timeout=10) as answer:
                return json.load(answer)
        except OSError:
            return None

    def admin_address(self, server):
        return f"127.0.0.1:{self._admin_ports[server.rpc_port]}"

    def status(self, server):
        """Return the server's status; an empty one while it doesn't answer."""
        return self.ask(server, "status") or {"applied_index": 0, "role": ""}

    def active_version(self, server):
        """Return the version of the typed class that is active on a server; 0 while the server doesn't answer."""
        return int(self.status(server).get("machine", {}).get("version", "").partition(",")[0] or 0)

    def raftctl(self, server, *words, release=None):
        """Run this checkout's `raftctl`, or that of a release, against a server. Return the status and the output."""
        variables = ["env", f"PYTHONPATH={release}"] if release else []
        command = [*variables, *RAFTCTL, words[0], "--server", self.admin_address(server), *words[1:]]
        done = run(command, server.directory)
        return done.returncode, done.stdout + done.stderr

    def take_snapshot(self, server):
        """Let a server take a snapshot, and return the path of its newest one."""
        wait_until(lambda: self.ask(server, "snapshot", {}), "the server takes a snapshot")
        return max(server.directory.glob("*/snapshots/*.snapshot"))

    def wait_until_caught_up(self):
        """Wait until each server has applied what any server has applied by now."""
        index = max(1, *(self.status(server)["applied_index"] for server in self.all))

        def has_caught_up(server):
            assert server.process.poll() is None, output_of(server)
            return self.status(server)["applied_index"] >= index

        wait_until(lambda: all(map(has_caught_up, self.all)), "all servers have caught up")

    def wait_until_healthy(self):
        verdicts = {}

        def is_healthy(server):
            assert server.process.poll() is None, output_of(server)
            verdicts[server.rpc_port] = self.status(server).get("verdict", {})
            return verdicts[server.rpc_port].get("state") == "healthy"

        try:
            wait_until(lambda: all(map(is_healthy, self.all)), "all servers are healthy")
        except AssertionError as error:
            error.add_note(repr(verdicts))
            raise

    def let_lead(self, server):
        def leads():
            for other in self.all:
                if other is not server and self.status(other)["role"] == "leader":
                    self.ask(other, "transfer", {"server": f"127.0.0.1:{server.rpc_port}"})
            return self.status(server)["role"] == "leader"

        wait_until(leads, "the server leads")

    def wait_until_equal(self):
        """Wait for a comparison of the replicas that is newer than this call, and finds all three equal."""
        index = max(self.status(server)["applied_index"] for server in self.all)

        def are_equal():
            for server in self.all:
                status = self.status(server)
                found = status.get("comparison", {})
                if found.get("result") == "equal" and found["index"] >= index and len(found["equal"]) == 3:
                    return True
                if status["role"] == "leader":
                    self.ask(server, "check", {})
            return False

        wait_until(are_equal, "the replicas are found equal")

    def wait_until_all_serve(self):
        """Wait until each server says that all three run the active code, and that nothing is wrong."""

        def is_well(server):
            health = self.ask(server, "health") or {"servers": []}
            serving = [row["has_active_code"] for row in health["servers"]]
            return serving == [True] * 3 and not health["verdict"]["problems"]

        wait_until(lambda: all(map(is_well, self.all)), "all servers run the active code")

    def restart_behind_the_log(self, server, start, writer):
        """Stop a follower, and start it when only a snapshot can help it. Wait until it has caught up."""
        terminate(server.process)
        others = [other for other in self.all if other is not server]
        last_index = max(self.status(other)["last_index"] for other in others)
        writer.has_gone_on()

        def is_gone_from(other):
            self.ask(other, "snapshot", {})
            return self.status(other)["first_index"] > last_index + 1

        for other in others:
            wait_until(lambda other=other: is_gone_from(other), "a snapshot replaces the log")
        goal = self.status(others[0])["applied_index"]
        start(server)
        wait_until(lambda: self.status(server)["applied_index"] > goal, "the follower restores a snapshot")


class Caller:
    """Like `Writer`, for a typed machine. It calls a function again and again, and keeps the results."""

    def __init__(self, call, pause_s=0.005):
        self.results, self.errors = [], []
        self._call, self._pause_s, self._stopping = call, pause_s, threading.Event()
        self._thread = threading.Thread(target=self._work, daemon=True)
        self._thread.start()

    def _work(self):
        try:
            while not self._stopping.wait(self._pause_s):
                self.results.append(self._call())
        except Exception as error:
            self.errors.append(error)

    def has_gone_on(self):
        goal = len(self.results) + 15
        wait_until(lambda: len(self.results) >= goal or self.errors, "more calls")
        assert not self.errors

    def stop(self):
        self._stopping.set()
        self._thread.join()


class OldClient:
    """
    A release's own client for the typed class `machine`, such as "bank:Bank", in a process that runs in `directory`.

    Arguments and results must fit into JSON.
    """

    def __init__(self, stack, release, directory, machine, addresses):
        command = [sys.executable, "-c", _CLIENT, machine, addresses, str(DEADLINE_S)]
        streams = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
        variables = environment() | {"PYTHONPATH": str(release)}
        self._process = stack.enter_context(subprocess.Popen(command, cwd=directory, env=variables, **streams))
        stack.callback(self.stop)

    def call(self, method, *arguments):
        print(json.dumps([method, arguments]), file=self._process.stdin, flush=True)
        answer = self._process.stdout.readline()
        assert answer, f"the call of {method} has failed; see the client's traceback"
        return json.loads(answer)

    def stop(self):
        self._process.kill()
        self._process.wait()
