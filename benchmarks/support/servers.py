"""Starts the servers of a cluster, and measures their CPU time and memory."""

from __future__ import annotations

import argparse
import contextlib
import itertools
import json
import os
import pathlib
import random
import re
import signal
import socket
import ssl
import subprocess
import sys
import tempfile
import time
import urllib.error
import urllib.request
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import attrs
import psutil

from benchmarks import BANK, MACHINES, ROOT
from txraft.admin.cli.certs import write_certificates
from txraft.net.client_tls import make_context

# With --against, the other checkout is first on the path, and its tests may lack this module.
sys.path.insert(0, str(ROOT))
from tests.support.hosts import Hosts, why_not_possible

del sys.path[0]

TWISTD = (sys.executable, "-c", "import sys; from twisted.scripts.twistd import run; sys.exit(run())")
DEADLINE_S = 60.0
# The tests use the ports below these, and could take one while a server restarts.
_OUR_PORTS = range(32_000, 32_768)
if _worker := os.environ.get("PYTEST_XDIST_WORKER", "").removeprefix("gw"):
    # So could a benchmark that another worker of pytest runs.
    _OUR_PORTS = _OUR_PORTS[int(_worker) % 5 :: 5]
_PORTS = itertools.cycle(random.sample(_OUR_PORTS, len(_OUR_PORTS)))
"""Clusters get different ports, because a probe here can't tell whether a port is free on another host."""


class Loopback:
    """Stands for `Hosts` if all servers run on this host."""

    def address(self, number: int) -> str:
        return "127.0.0.1"

    def inside(self, number: int) -> contextlib.AbstractContextManager[None]:
        return contextlib.nullcontext()


Network = Hosts | Loopback
LOOPBACK = Loopback()


@contextlib.contextmanager
def distance(round_trip_ms: float, mbit: float = 0, loss: float = 0, congestion: str | None = None) -> Iterator[Hosts]:
    """Yield hosts for three servers. Meanwhile, this thread and the clients that it starts are on a fourth host."""
    if reason := why_not_possible(congestion):
        raise SystemExit(reason)
    with Hosts(4, round_trip_ms, mbit, loss, congestion) as hosts, hosts.inside(4):
        yield hosts


@attrs.define
class Server:
    """One twistd process. `directory` holds its configuration, data and output."""

    port: int
    directory: pathlib.Path
    process: subprocess.Popen[bytes]
    encryption: ssl.SSLContext | None = None
    """How clients connect, if the server needs TLS."""
    metrics_port: int = 0
    admin_port: int = 0
    api_port: int = 0
    host: str = "127.0.0.1"
    tls_dir: str | None = None
    """The directory with a client's certificate, if the server needs TLS."""
    admin_encryption: ssl.SSLContext | None = None
    """How operators connect, since the admin port refuses a client's certificate."""

    def connected(self) -> socket.socket:
        """Return a new connection to the port for clients."""
        connection = socket.create_connection((self.host, self.port), timeout=5)
        return connection if self.encryption is None else self.encryption.wrap_socket(connection)

    def ask(self, line: bytes) -> bytes:
        """Send one line to the kv machine. Return its reply, or nothing if there is none."""
        try:
            with self.connected() as connection:
                connection.sendall(line + b"\r\n")
                return connection.makefile("rb").readline()
        except OSError:
            return b""

    @property
    def is_leader(self) -> bool:
        """Whether it leads. `ask` works on every server."""
        return self.process.poll() is None and self.replication().get("raft_role") == "leader"

    def reports_leading(self) -> bool:
        """Return whether it leads, by its admin port. Unlike `is_leader`, this works with any machine."""
        try:
            return bool(json.loads(self.request(self.admin_port, "/v1/status"))["role"] == "leader")
        except urllib.error.HTTPError:
            raise
        except OSError:
            return False

    def request(self, port: int, path: str, body: object = None, timeout_s: float = 5) -> bytes:
        """Return the answer to a POST of `body` as JSON, or to a GET if that is None."""
        url = f"{'https' if self.encryption else 'http'}://{self.host}:{port}{path}"
        data = None if body is None else json.dumps(body).encode()
        request = urllib.request.Request(url, data, {"Content-Type": "application/json"})
        context = self.admin_encryption if port == self.admin_port else self.encryption
        handlers = urllib.request.ProxyHandler({}), urllib.request.HTTPSHandler(context=context)
        with urllib.request.build_opener(*handlers).open(request, timeout=timeout_s) as response:
            return bytes(response.read())

    def replication(self) -> dict[str, str]:
        """Return the fields of INFO REPLICATION, or none if there is no reply."""
        try:
            with self.connected() as connection:
                connection.sendall(b"info replication\r\nquit\r\n")
                return dict(re.findall(r"(\w+):(\w+)", connection.makefile("rb").read().decode()))
        except OSError:
            return {}

    @property
    def cpu_s(self) -> float:
        """CPU time of the process so far, in user and system mode."""
        fields = pathlib.Path(f"/proc/{self.process.pid}/stat").read_text().rpartition(")")[2].split()
        return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")

    @property
    def rss_mib(self) -> float:
        status = pathlib.Path(f"/proc/{self.process.pid}/status").read_text()
        (line,) = [line for line in status.splitlines() if line.startswith("VmRSS:")]
        return int(line.split()[1]) / 1024


@contextlib.contextmanager
def cpu_times(processes: Sequence[subprocess.Popen[Any]]) -> Iterator[list[float]]:
    """Yield a list. After the block, it has the CPU time that each process has used meanwhile, with its children."""

    def so_far(pid: int) -> float:
        process = psutil.Process(pid)
        seconds = sum(process.cpu_times()[:4])
        for child in process.children():
            with contextlib.suppress(psutil.NoSuchProcess):
                seconds += sum(child.cpu_times()[:4])
        return float(seconds)

    used: list[float] = []
    before = [so_far(process.pid) for process in processes]
    yield used
    used += [so_far(process.pid) - seconds for process, seconds in zip(processes, before, strict=True)]


def scratch_directory() -> tempfile.TemporaryDirectory[str]:
    """Return a directory for data. It is in the current one, because /tmp may be in memory."""
    return tempfile.TemporaryDirectory(prefix="txraft-benchmark-", dir=".")


def checkout_in(text: str) -> pathlib.Path:
    if not pathlib.Path(text, "txraft").is_dir():
        raise argparse.ArgumentTypeError(f"{text} has no directory txraft")
    return pathlib.Path(text).resolve()


def environment(checkout: pathlib.Path) -> dict[str, str]:
    """Return the environment for a process that runs the txraft of `checkout`."""
    return os.environ | {"PYTHONPATH": os.pathsep.join(map(str, [checkout.absolute(), MACHINES, BANK]))}


def python_command(file: str) -> list[str]:
    """
    Return the command that runs a file of this package as a program, with the txraft that its `environment` selects.

    This checkout is on the path only while `benchmarks` is imported, so that it doesn't hide another checkout's txraft.
    """
    module = ".".join(pathlib.Path(file).relative_to(ROOT).with_suffix("").parts)
    prelude = f"import runpy, sys; sys.path.insert(0, {str(ROOT)!r}); import benchmarks; del sys.path[0]"
    return [sys.executable, "-P", "-c", f"{prelude}; runpy.run_module({module!r}, None, '__main__', alter_sys=True)"]


def free_ports(count: int) -> list[int]:
    """Return ports below those that the system gives to outgoing connections, which could take them first."""
    ports: set[int] = set()
    while len(ports) < count:
        port = next(_PORTS)
        with contextlib.suppress(OSError), socket.create_server(("127.0.0.1", port)):
            ports.add(port)
    return [*ports]


@contextlib.contextmanager
def cluster(
    size: int = 3,
    settings: str = "",
    port_key: str = "kv_port",
    encrypts: bool = False,
    prelude: str = "",
    has_metrics: bool = False,
    has_admin: bool = False,
    has_api: bool = False,
    checkout: pathlib.Path = ROOT,
    network: Network = LOOPBACK,
) -> Iterator[list[Server]]:
    """
    Start a new cluster, with the kv machine unless `settings` name another one.

    :param settings: more lines for raft.conf.
    :param port_key: the key of the port for clients.
    :param encrypts: whether servers and clients use TLS.
    :param prelude: Python code that each server runs first.
    :param has_metrics: whether each server has a `metrics_port`.
    :param has_admin: whether each server has an admin port.
    :param has_api: whether each server has an `api_port`.
    :param checkout: the txraft that the servers run.
    :param network: the servers run on its first hosts.
    """
    ports = free_ports(5 * size)
    members = [f"{network.address(number)}:{port}" for number, port in enumerate(ports[1::5], 1)]
    lines = [f"servers={','.join(members)}", settings]
    lines += [] if encrypts or network is LOOPBACK else ["accept_no_tls=yes"]
    servers: list[Server] = []
    with scratch_directory() as name:
        certs = pathlib.Path(name).absolute() / "certs"
        if encrypts:
            write_certificates(str(certs), members, ["client"], operators=["operator"])
        try:
            for number, first in enumerate(range(0, len(ports), 5), 1):
                host = network.address(number)
                client_port, rpc_port, metrics_port, admin_port, api_port = ports[first : first + 5]
                own_lines = [f"{port_key}={client_port}", f"rpc_port={rpc_port}", f"interface={host}", *lines]
                own_lines += [f"kv_interface={host}"] if port_key == "kv_port" and network is not LOOPBACK else []
                own_lines += [f"tls_dir={certs / f'{host}:{rpc_port}'}"] if encrypts else []
                own_lines += [f"metrics_port={metrics_port}"] if has_metrics else []
                own_lines += [f"api_port={api_port}"] if has_api else []
                own_lines += [f"http_server_port={admin_port if has_admin else 'off'}"]
                directory = pathlib.Path(name).absolute() / str(client_port)
                directory.mkdir()
                (directory / "raft.conf").write_text("\n".join(own_lines) + "\n")
                with network.inside(number):
                    servers.append(Server(client_port, directory, launch(directory, prelude, checkout), host=host))
                servers[-1].metrics_port, servers[-1].admin_port = metrics_port, admin_port
                servers[-1].api_port = api_port
                servers[-1].tls_dir = str(certs / "client") if encrypts else None
                servers[-1].encryption = make_context(servers[-1].tls_dir)
                servers[-1].admin_encryption = make_context(str(certs / "operator") if encrypts else None)
            yield servers
        finally:
            for server in servers:
                server.process.send_signal(signal.SIGCONT)
                server.process.kill()
                server.process.wait()


def prove_encryption(name: str, addresses: Sequence[tuple[str, int]], context: ssl.SSLContext | None) -> None:
    """Shake hands with each port, verify its certificate, and print what was agreed. Do nothing without a context."""
    if context is None:
        return
    agreed = set()
    for host, port in addresses:
        with context.wrap_socket(socket.create_connection((host, port), DEADLINE_S), server_hostname=host) as secured:
            cipher, *_ = secured.cipher() or ("no cipher",)
            agreed.add(f"{secured.version()} with {cipher}")
    print(f"    {name} speaks {' and '.join(sorted(agreed))} on {len(addresses)} ports", flush=True)


@contextlib.contextmanager
def typed_cluster(
    machine: str, checkout: pathlib.Path, network: Network = LOOPBACK, encrypts: bool = False
) -> Iterator[list[Server]]:
    """Start three servers of a typed class. Afterwards, prove their encryption, if any."""
    settings = f"state_machine={machine}"
    with cluster(3, settings, "client_port", encrypts, checkout=checkout, network=network) as servers:
        yield servers
        prove_encryption("txraft", [(server.host, server.port) for server in servers], servers[0].encryption)


def client_options(servers: Sequence[Server]) -> str:
    """Return the keyword arguments with which a typed client reaches these servers, as JSON."""
    addresses = ",".join(f"{server.host}:{server.port}" for server in servers)
    return json.dumps({"servers": addresses, "tls_dir": servers[0].tls_dir})


def launch(directory: pathlib.Path, prelude: str = "", checkout: pathlib.Path = ROOT) -> subprocess.Popen[bytes]:
    """Start a server with the raft.conf in `directory`, and with the data there, if any."""
    with open(directory / "output", "ab") as output:
        return subprocess.Popen(
            [*TWISTD[:-1], f"{prelude}\n{TWISTD[-1]}", "-n", "--pidfile=", "raftcore", "--config", "raft.conf"],
            cwd=directory,
            env=environment(checkout),
            stdout=output,
            stderr=output,
        )


def leader_of(servers: list[Server], leads: Callable[[Server], bool] = lambda server: server.is_leader) -> Server:
    """Wait for a leader and return it."""
    deadline = time.monotonic() + DEADLINE_S
    while time.monotonic() < deadline:
        for server in servers:
            if leads(server):
                return server
        time.sleep(0.02)
    ends = [(server.directory / "output").read_text()[-1000:] for server in servers]
    raise TimeoutError("\n\n".join(["there is no leader. The servers' output ends with:", *ends]))
