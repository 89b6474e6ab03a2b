"""A cluster of txraft's key-value store and one of etcd, behind the same methods. `compare.py` measures them."""

from __future__ import annotations

import contextlib
import functools
import json
import os
import pathlib
import shutil
import subprocess
import time
import urllib.request
from collections.abc import Iterator, Sequence

import attrs
import servers
from load import Result, closed_loop, get_request, set_request

GO_PATH = "/usr/share/gocode"
ELECTION_MS = 150
"""txraft's shortest election timeout. Both stores draw theirs between this and twice as much."""


@attrs.frozen
class Load:
    """Requests for random keys. Each reply is followed by a new request."""

    operations: int
    kind: str = "write"
    connections: int = 1
    in_flight: int = 1
    value_bytes: int = 100
    keys: int = 10_000
    at_follower: bool = False


@attrs.frozen
class Txraft:
    servers: Sequence[servers.Server]

    @classmethod
    @contextlib.contextmanager
    def start(cls, size: int, checkout: pathlib.Path = servers.ROOT) -> Iterator[Txraft]:
        with servers.cluster(size, has_admin=True, checkout=checkout) as started:
            yield cls(started)

    def roles(self) -> list[servers.Server]:
        """Return the servers, the leader first."""
        leader = servers.leader_of(list(self.servers))
        return [leader, *(server for server in self.servers if server is not leader)]

    def measure(self, load: Load) -> Result:
        request = get_request if load.kind == "read" else functools.partial(set_request, value=b"v" * load.value_bytes)
        port = self.roles()[load.at_follower].port
        return closed_loop(port, request, load.operations, load.connections, load.in_flight, load.keys)

    def back_up(self, server: servers.Server) -> None:
        """Let the server take a snapshot, and download it."""
        _post(server.admin_port, "/v1/backup", {}, servers.DEADLINE_S)

    def accepts_a_write(self, server: servers.Server) -> bool:
        return server.ask(b"set after kill").startswith(b"OK")


@attrs.frozen
class Etcd:
    servers: Sequence[servers.Server]

    @classmethod
    @contextlib.contextmanager
    def start(cls, size: int, *options: str) -> Iterator[Etcd]:
        ports = servers.free_ports(2 * size)
        peers = {port: f"http://127.0.0.1:{peer}" for port, peer in zip(ports[:size], ports[size:], strict=True)}
        members = ",".join(f"{port}={peer}" for port, peer in peers.items())
        with servers.scratch_directory() as name, contextlib.ExitStack() as stack:
            started = []
            for port, peer in peers.items():
                command = ["etcd", f"--name={port}", f"--initial-cluster={members}", *options]
                command += [f"--{flag}-peer-urls={peer}" for flag in ("listen", "initial-advertise")]
                command += [f"--{flag}-client-urls=http://127.0.0.1:{port}" for flag in ("listen", "advertise")]
                process = stack.enter_context(subprocess.Popen(command, cwd=name, stderr=subprocess.DEVNULL))
                stack.callback(process.kill)
                started.append(servers.Server(port, pathlib.Path(name), process))
            yield cls(started)

    def roles(self) -> list[servers.Server]:
        """Return the servers, the leader first."""
        deadline = time.monotonic() + servers.DEADLINE_S
        while time.monotonic() < deadline:
            for server in self.servers:
                with contextlib.suppress(OSError):
                    status = json.loads(_post(server.port, "/v3/maintenance/status", {}, 1))
                    if status.get("leader") == status["header"]["member_id"]:
                        return [server, *(other for other in self.servers if other is not server)]
            time.sleep(0.02)
        raise TimeoutError("etcd has no leader")

    def measure(self, load: Load) -> Result:
        options = attrs.asdict(load, filter=attrs.filters.exclude("at_follower"))
        facts = json.loads(_ask_etcd(self.roles()[load.at_follower], **options))
        return Result(load.operations, facts["seconds"], sorted(facts["latencies"]))

    def back_up(self, server: servers.Server) -> None:
        """Let the server take a snapshot, and download it."""
        _ask_etcd(server, kind="backup")

    def accepts_a_write(self, server: servers.Server) -> bool:
        """Try briefly: etcd doesn't repeat a write that it has passed on to a dead leader."""
        try:
            return bool(_post(server.port, "/v3/kv/put", {"key": "a2V5", "value": ""}, 0.01))
        except OSError:
            return False


def _post(port: int, path: str, body: object, timeout_s: float) -> bytes:
    request = urllib.request.Request(
        f"http://127.0.0.1:{port}{path}", json.dumps(body).encode(), {"Content-Type": "application/json"}
    )
    with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request, timeout=timeout_s) as response:
        return bytes(response.read())


def _ask_etcd(server: servers.Server, **options: object) -> bytes:
    flags = [f"-{name.replace('_', '-')}={value}" for name, value in options.items()]
    client = subprocess.run([etcd_client(), f"-server=127.0.0.1:{server.port}", *flags], capture_output=True)
    if client.returncode:
        raise RuntimeError(f"etcd's client has failed: {client.stderr.decode(errors='replace')}")
    return client.stdout


@functools.cache
def etcd_client() -> pathlib.Path:
    """Return the compiled client."""
    if not (shutil.which("etcd") and shutil.which("go") and os.path.isdir(f"{GO_PATH}/src/go.etcd.io")):
        raise SystemExit(
            "etcd or Go is missing. On Debian: apt-get install etcd-server golang-go golang-etcd-server-dev"
        )
    source, program = servers.ROOT / "benchmarks" / "etcd_client.go", servers.ROOT / "build" / "etcd_client"
    if not program.exists() or program.stat().st_mtime < source.stat().st_mtime:
        environment = os.environ | {"GO111MODULE": "off", "GOPATH": GO_PATH}
        subprocess.run(["go", "build", "-o", program, source], env=environment, check=True)
    return program
