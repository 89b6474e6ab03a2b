"""A cluster of txraft's key-value store and one of etcd, behind the same methods."""

from __future__ import annotations

import contextlib
import functools
import json
import os
import pathlib
import shutil
import ssl
import subprocess
import time
import urllib.parse
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import attrs

from benchmarks.support import servers
from benchmarks.support.load import Result, closed_loop, for_a_time, get_request, set_request
from benchmarks.support.servers import LOOPBACK, Network
from txraft.admin.cli.certs import write_certificates

GO_PATH = "/usr/share/gocode"
TLS_FILES = {"cert": "server.pem", "key": "server.key", "trusted-ca": "ca.pem"}
ELECTION_MS = 150
"""txraft's shortest election timeout. Both stores draw theirs between this and twice as much."""
SAME_TIMEOUTS = f"--election-timeout={ELECTION_MS}", f"--heartbeat-interval={ELECTION_MS // 10}"
"""These options give it to etcd."""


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
class TimedLoad:
    """Requests to the leader, which may fail. Each connection sends one at a time, after a pause of up to `pause_s`."""

    seconds: float
    kind: str = "write"
    connections: int = 1
    value_bytes: int = 100
    keys: int = 10
    pause_s: float = 0


@attrs.frozen
class Txraft:
    servers: Sequence[servers.Server]

    @classmethod
    @contextlib.contextmanager
    def start(
        cls, size: int, checkout: pathlib.Path = servers.ROOT, network: Network = LOOPBACK, encrypts: bool = False
    ) -> Iterator[Txraft]:
        with servers.cluster(size, has_admin=True, checkout=checkout, network=network, encrypts=encrypts) as started:
            yield cls(started)

    def roles(self) -> list[servers.Server]:
        """Return the servers, the leader first."""
        leader = servers.leader_of(list(self.servers))
        return [leader, *(server for server in self.servers if server is not leader)]

    def measure(self, load: Load) -> Result:
        server = self.roles()[load.at_follower]
        amounts = load.operations, load.connections, load.in_flight, load.keys
        return closed_loop(server.port, _request(load), *amounts, server.encryption, server.host)

    def measure_for_a_time(self, load: TimedLoad) -> Result:
        leader = self.roles()[0]
        amounts = load.seconds, load.connections, load.keys, load.pause_s
        return for_a_time(leader.host, leader.port, _request(load), *amounts, leader.encryption)

    def term(self) -> int:
        return int(self.roles()[0].replication()["raft_term"])

    def back_up(self, server: servers.Server) -> None:
        """Let the server take a snapshot, and download it."""
        server.request(server.admin_port, "/v1/backup", {}, servers.DEADLINE_S)

    def prove_encryption(self) -> None:
        addresses = [(server.host, server.port) for server in self.servers]
        servers.prove_encryption("txraft", addresses, self.servers[0].encryption)

    def accepts_a_write(self, server: servers.Server) -> bool:
        return server.ask(b"set after kill").startswith(b"OK")


@attrs.frozen
class Etcd:
    servers: Sequence[servers.Server]

    @classmethod
    @contextlib.contextmanager
    def start(cls, size: int, *options: str, network: Network = LOOPBACK, encrypts: bool = False) -> Iterator[Etcd]:
        ports, scheme = servers.free_ports(2 * size), "https" if encrypts else "http"
        peers = {number: f"{network.address(number)}:{port}" for number, port in enumerate(ports[size:], 1)}
        members = ",".join(f"{number}={scheme}://{peer}" for number, peer in peers.items())
        with servers.scratch_directory() as name, contextlib.ExitStack() as stack:
            started, directory = [], pathlib.Path(name).absolute()
            encryption = _certify(directory, [*peers.values()]) if encrypts else None
            tls_dir = str(directory / "client") if encrypts else None
            for number, peer in peers.items():
                host, port = network.address(number), ports[number - 1]
                command = ["etcd", f"--name={number}", f"--initial-cluster={members}", *options]
                command += [f"--{flag}-peer-urls={scheme}://{peer}" for flag in ("listen", "initial-advertise")]
                command += [f"--{flag}-client-urls={scheme}://{host}:{port}" for flag in ("listen", "advertise")]
                for side in ("", "peer-") if encrypts else ():
                    command += [f"--{side}{flag}-file={peer}/{file}" for flag, file in TLS_FILES.items()]
                with network.inside(number):
                    process = stack.enter_context(subprocess.Popen(command, cwd=name, stderr=subprocess.DEVNULL))
                stack.callback(process.kill)
                started.append(servers.Server(port, directory, process, encryption, host=host, tls_dir=tls_dir))
            yield cls(started)

    def roles(self) -> list[servers.Server]:
        """Return the servers, the leader first."""
        deadline = time.monotonic() + servers.DEADLINE_S
        while time.monotonic() < deadline:
            for server in self.servers:
                with contextlib.suppress(OSError):
                    status = _etcd_status(server)
                    if status.get("leader") == status["header"]["member_id"]:
                        return [server, *(other for other in self.servers if other is not server)]
            time.sleep(0.02)
        raise TimeoutError("etcd has no leader")

    def measure(self, load: Load) -> Result:
        options = attrs.asdict(load, filter=attrs.filters.exclude("at_follower"))
        return Result(**json.loads(_ask_etcd(self.roles()[load.at_follower], **options)))

    def measure_for_a_time(self, load: TimedLoad) -> Result:
        return Result(**json.loads(_ask_etcd(self.roles()[0], **attrs.asdict(load))))

    def term(self) -> int:
        return int(_etcd_status(self.roles()[0])["raftTerm"])

    def back_up(self, server: servers.Server) -> None:
        """Let the server take a snapshot, and download it."""
        _ask_etcd(server, kind="backup")

    def prove_encryption(self) -> None:
        """Shake hands with each URL that the members have for clients and peers."""
        leader = self.roles()[0]
        members = json.loads(leader.request(leader.port, "/v3/cluster/member/list", {}))["members"]
        urls = [urllib.parse.urlsplit(url) for each in members for url in (*each["clientURLs"], *each["peerURLs"])]
        servers.prove_encryption("etcd", [(url.hostname, url.port) for url in urls], leader.encryption)

    def accepts_a_write(self, server: servers.Server) -> bool:
        """Try briefly: etcd doesn't repeat a write that it has passed on to a dead leader."""
        try:
            return bool(server.request(server.port, "/v3/kv/put", {"key": "a2V5", "value": ""}, 0.01))
        except OSError:
            return False


def _request(load: Load | TimedLoad) -> Callable[[int], bytes]:
    return get_request if load.kind == "read" else functools.partial(set_request, value=b"v" * load.value_bytes)


def _certify(directory: pathlib.Path, peers: list[str]) -> ssl.SSLContext:
    """Write certificates for etcd, and return a client's context. txraft's own needs TLS 1.3, which some etcds lack."""
    write_certificates(str(directory), peers, ["client"])
    context = ssl.create_default_context(cafile=directory / "ca.pem")
    context.load_cert_chain(directory / "client" / "client.pem", directory / "client" / "client.key")
    return context


def _etcd_status(server: servers.Server) -> Any:
    return json.loads(server.request(server.port, "/v3/maintenance/status", {}))


def _ask_etcd(server: servers.Server, **options: object) -> bytes:
    flags = [f"-{name.replace('_', '-')}={value}" for name, value in options.items()]
    flags += [f"-tls-dir={server.tls_dir}"] if server.tls_dir else []
    client = subprocess.run([etcd_client(), f"-server={server.host}:{server.port}", *flags], capture_output=True)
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
    source, program = pathlib.Path(__file__).with_name("etcd_client.go"), servers.ROOT / "build" / "etcd_client"
    if not program.exists() or program.stat().st_mtime < source.stat().st_mtime:
        environment = os.environ | {"GO111MODULE": "off", "GOPATH": GO_PATH, "CGO_ENABLED": "0"}
        subprocess.run(["go", "build", "-o", program, source], env=environment, check=True)
    return program
