"""A cluster of real processes that grows and shrinks through `raftctl`."""

from __future__ import annotations

import contextlib
import json
import pathlib
import subprocess
import urllib.request
from collections.abc import Sequence
from typing import Any

from tests.support.processes import RAFTCTL, RECONFIGURE, free_ports, run, wait_until
from tests.support.real_servers import Server

TIMINGS = ("min_election_timeout=1500", "max_election_timeout=3000", "heartbeat_rate=200")


class Cluster:
    """Running servers on 127.0.0.1, each with its own directory and ports."""

    def __init__(self, directory: pathlib.Path, stack: contextlib.ExitStack) -> None:
        self.servers: list[Server] = []
        self._directory = directory
        self.stack = stack
        self._admin_ports: dict[int, int] = {}

    def start(self, is_first: bool = False, timings: Sequence[str] = TIMINGS, rpc_port: int = 0) -> Server:
        """Start a server. The first is a cluster of one, the others wait. `timings` are lines of raft.conf."""
        client_port, free_port, admin_port = free_ports(3)
        rpc_port = rpc_port or free_port
        directory = self._directory / str(rpc_port)
        directory.mkdir(exist_ok=True)
        own = [f"rpc_port={rpc_port}", f"kv_port={client_port}", f"http_server_port={admin_port}"]
        first = [f"servers=127.0.0.1:{rpc_port}"] if is_first else []
        (directory / "raft.conf").write_text("\n".join([*own, *first, *timings, ""]))
        server = Server(directory, client_port, rpc_port)
        server.start(self.stack)
        self._admin_ports[rpc_port] = admin_port
        self.servers.append(server)
        wait_until(lambda: self._answers(server), "its admin port")
        return server

    def admin(self, server: Server) -> str:
        return f"127.0.0.1:{self._admin_ports[server.rpc_port]}"

    def raftctl(self, *arguments: str, at: Server) -> subprocess.CompletedProcess[str]:
        return run([*RAFTCTL, *arguments, "--server", self.admin(at)], self._directory)

    def reconfigure(self, *arguments: str, at: Server) -> subprocess.CompletedProcess[str]:
        return run([*RECONFIGURE, "-l", self.admin(at), *arguments], self._directory)

    def status(self, at: Server) -> dict[str, Any]:
        """Return the answer behind `raftctl status`, without starting a process."""
        with urllib.request.urlopen(f"http://{self.admin(at)}/v1/status", timeout=30) as answer:
            return json.load(answer)

    def _answers(self, server: Server) -> bool:
        with contextlib.suppress(OSError):
            return bool(self.status(server))
        return False

    def voters(self, at: Server) -> list[str]:
        """Return the voters, as this server knows them."""
        return [member["server_id"] for member in self.status(at)["members"] if member["role"] == "voter"]


def server_id(server: Server) -> str:
    return f"127.0.0.1:{server.rpc_port}"


def ids(*servers: Server) -> list[str]:
    return sorted(map(server_id, servers))


def succeeded(result: subprocess.CompletedProcess[str]) -> str:
    assert result.returncode == 0, result.stdout + result.stderr
    return result.stdout
