"""Real servers of `Sleeper`: on this host or on distant ones, with or without TLS."""

from __future__ import annotations

import concurrent.futures
import contextlib
import http.client
import json
import pathlib
import shutil
import signal
import ssl
import threading

from tests.support import sleeper
from tests.support.processes import DEADLINE_S, RAFTCTL, TWISTD, free_ports, run, started, wait_until
from txraft.admin.cli.certs import write_certificates
from txraft.client import connect

TOKEN = "the-token-of-these-test-servers"


class Server:
    def __init__(self, cluster, number, place, host):
        self._cluster, self._place, self.host = cluster, place, cluster.hosts.address(place) if cluster.hosts else host
        self.directory = cluster.directory / f"n{number}"
        self.rpc_port, self.client_port, self.admin_port, self.api_port = free_ports(4)
        self.server_id = f"{self.host}:{self.rpc_port}"

    def configure(self, *settings):
        self.directory.mkdir()
        shutil.copy(sleeper.__file__, self.directory)
        lines = ["state_machine=sleeper:Sleeper", f"interface={self.host}", f"server_id={self.server_id}"]
        lines += [f"rpc_port={self.rpc_port}", f"client_port={self.client_port}", f"api_port={self.api_port}"]
        lines += [f"http_server_port={self.admin_port}", "admin_token_file=../token"]
        lines += [f"tls_dir=../certs/{self.server_id}" if self._cluster.tls else "accept_no_tls=yes"]
        lines += [f"http_bind_ip={self.host}"] if self._cluster.hosts else []
        (self.directory / "raft.conf").write_text("\n".join([*lines, *settings, ""]))

    def start(self):
        hosts = self._cluster.hosts
        command = [*TWISTD, "-n", "--pidfile=", "raftcore", "-c", "raft.conf"]
        with hosts.inside(self._place) if hosts else contextlib.nullcontext():
            self.process = self._cluster.stack.enter_context(started(command, self.directory))

    def kill(self):
        self.process.kill()
        self.process.wait()

    def freeze(self):
        self.process.send_signal(signal.SIGSTOP)

    def thaw(self):
        self.process.send_signal(signal.SIGCONT)

    def is_busy(self):
        return (self.directory / "busy").exists()

    def _request(self, port, path, body, headers):
        """Return the status and the body of the answer; 0 if there is none."""
        if tls := self._cluster.tls:
            connection = http.client.HTTPSConnection(self.host, port, timeout=DEADLINE_S, context=tls)
        else:
            connection = http.client.HTTPConnection(self.host, port, timeout=DEADLINE_S)
        try:
            with contextlib.closing(connection):
                connection.request("GET" if body is None else "POST", path, body, headers)
                answer = connection.getresponse()
                return answer.status, answer.read()
        except (OSError, http.client.HTTPException) as error:
            return 0, repr(error).encode()

    def admin(self, route, **body):
        """Return the answer of the admin port; an empty one if it refuses or is down."""
        headers = {"Authorization": f"Bearer {TOKEN}", "Content-Type": "application/json"}
        with self._cluster.hosts.inside(self._place) if self._cluster.hosts else contextlib.nullcontext():
            status, answer = self._request(self.admin_port, f"/v1/{route}", json.dumps(body) if body else None, headers)
        return json.loads(answer) if status == 200 else {}

    def attempt(self, method, **arguments):
        """Call a method at this very server, once. Return the status and the body."""
        headers = {"Content-Type": "application/json"}
        return self._request(self.api_port, f"/call/{method}", json.dumps(arguments), headers)

    def call(self, method, **arguments):
        status, answer = self.attempt(method, **arguments)
        assert status == 200, answer
        return json.loads(answer)

    def wait_until_serving(self):
        wait_until(lambda: self.process.poll() is not None or self.attempt("count")[0] == 200, "the server answers")
        assert self.process.poll() is None, (self.directory / "output").read_text()

    def raftctl(self, *arguments):
        """Run a command that must succeed, and return what it has printed."""
        access = ["--tls-dir", "certs/olga"] if self._cluster.tls else ["--token-file", "token"]
        done = run([*RAFTCTL, *arguments, "--server", f"{self.host}:{self.admin_port}", *access], self.directory.parent)
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout


class Sleepers:
    """Three running `servers`, and a `spare` one that a test may start and add. `places` are their `hosts`."""

    def __init__(self, directory, stack, *settings, tls=False, host="127.0.0.1", hosts=None, places=(1, 2, 3, 4)):
        self.directory, self.stack, self.hosts = pathlib.Path(directory), stack, hosts
        four = [Server(self, number, place, host) for number, place in enumerate(places, 1)]
        *self.servers, self.spare = four
        (directory / "token").touch(0o600)
        (directory / "token").write_text(TOKEN)
        self.tls = self._certify([server.server_id for server in four]) if tls else None
        self.spare.configure(*settings)
        for server in self.servers:
            server.configure("servers=" + ",".join(each.server_id for each in self.servers), *settings)
            server.start()
        for server in self.servers:
            server.wait_until_serving()

    def _certify(self, server_ids):
        certs = self.directory / "certs"
        write_certificates(str(certs), server_ids, clients=["ann"], operators=["olga"])
        context = ssl.create_default_context(cafile=certs / "ca.pem")
        context.load_cert_chain(certs / "ann" / "client.pem", certs / "ann" / "client.key")
        return context

    def by_role(self):
        """Return the servers, the leader first."""
        leader = leader_of(self.servers)
        return [leader, *(server for server in self.servers if server is not leader)]

    def terms(self):
        return [server.admin("status")["term"] for server in self.servers]

    def client(self):
        addresses = ",".join(f"{server.host}:{server.client_port}" for server in self.servers)
        tls_dir = str(self.directory / "certs" / "ann") if self.tls else None
        return self.stack.enter_context(connect(sleeper.Sleeper, addresses, tls_dir=tls_dir))


def leader_of(servers):
    """Wait until one of these servers leads, and return it."""
    found = []

    def has_leader():
        found.extend(server for server in servers if server.admin("status").get("role") == "leader")
        return found

    wait_until(has_leader, "a leader")
    return found[0]


@contextlib.contextmanager
def repeating(*calls):
    """Repeat each call in its own thread. Yield a function that waits for so many more calls. None of them may fail."""
    is_over, results = threading.Event(), []

    def repeat(call):
        while not is_over.is_set():
            results.append(call())

    def go_on(count):
        goal = len(results) + count
        wait_until(lambda: len(results) >= goal or any(each.done() for each in running), f"{count} more calls")

    with concurrent.futures.ThreadPoolExecutor(len(calls)) as pool:
        running = [pool.submit(repeat, call) for call in calls]
        try:
            yield go_on
        finally:
            is_over.set()
    for each in running:
        each.result()
