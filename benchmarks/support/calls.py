"""
Sends many deposits to txraft, from another process or inside the leader. `compare.py` and `run.py` measure them.

Each caller of the typed class is a process that runs this file, see `callers`. `bank_plugin.py` has the plugin.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import logging
import pathlib
import sys
import time
from collections.abc import Iterator
from typing import Any

import attrs
from bank import Bank

import txraft
from benchmarks.support import callers, load, servers
from benchmarks.support.load import Result
from txraft.admin.cli.certs import write_certificates
from txraft.client import AsyncClient
from txraft.net.client_tls import make_context


@contextlib.contextmanager
def remote(checkout: pathlib.Path = servers.ROOT, encrypts: bool = False) -> Iterator[callers.Callers]:
    """Start three servers, and a client in a fourth process."""
    with (
        servers.typed_cluster("bank:Bank", checkout, encrypts=encrypts) as cluster,
        callers.running(__file__, [["client", servers.client_options(cluster)]], checkout) as client,
    ):
        yield callers.Callers(client, [server.process for server in cluster])


@contextlib.contextmanager
def embedded(
    checkout: pathlib.Path = servers.ROOT, syncs: bool = True, encrypts: bool = False
) -> Iterator[callers.Callers]:
    """Start three programs with a server inside. The leader's program makes the calls."""
    ports = servers.free_ports(6)
    members = [f"127.0.0.1:{port}" for port in ports[:3]]
    shared = {"servers": ",".join(members), "interface": "127.0.0.1"}
    shared |= {"http_server_port": "off"} | ({} if syncs else {"fsync": "no", "accept_data_loss": "yes"})
    with servers.scratch_directory() as name:
        certs = pathlib.Path(name).absolute()
        if encrypts:
            write_certificates(str(certs), members, ["client"])
        arguments = []
        for member, rpc_port, port in zip(members, ports[:3], ports[3:], strict=True):
            own = {"rpc_port": rpc_port, "client_port": port, "data_dir": str(port)}
            own |= {"tls_dir": str(certs / member)} if encrypts else {}
            arguments.append(["server", json.dumps(shared | own)])
        with callers.running(__file__, arguments, checkout) as programs:
            yield callers.Callers(programs)
            context = make_context(str(certs / "client") if encrypts else None)
            servers.prove_encryption("txraft", [("127.0.0.1", port) for port in ports[3:]], context)


def inside(server: servers.Server, verb: bytes, operations: int, in_flight: int) -> Result:
    """Let a server of `bank_plugin.py` make calls inside its process."""
    with server.connected() as connection:
        connection.settimeout(servers.DEADLINE_S)
        connection.sendall(b"%s %d %d\n" % (verb, operations, in_flight))
        return Result(*json.loads(connection.makefile("rb").readline()))


@attrs.frozen
class PluginCallers:
    """Makes deposits at a plugin's leader: inside its process, or else over one connection for each call in flight."""

    cluster: list[servers.Server]
    is_inside: bool
    verb: bytes = b"loop"

    def closed_loop(self, operations: int, in_flight: int) -> Result:
        """See `Callers.closed_loop`. The first CPU time is the leader's."""
        leader = servers.leader_of(self.cluster, servers.Server.reports_leading)
        processes = [leader.process, *(server.process for server in self.cluster if server is not leader)]
        with servers.cpu_times(processes) as cpu_s:
            if self.is_inside:
                result = inside(leader, self.verb, operations, in_flight)
            else:
                request = b"deposit account%d 20\n".__mod__
                result = load.closed_loop(leader.port, request, operations, in_flight, 1, 1000, leader.encryption)
        return attrs.evolve(result, cpu_s=cpu_s)


@contextlib.contextmanager
def plugin(checkout: pathlib.Path, is_inside: bool, encrypts: bool) -> Iterator[PluginCallers]:
    """Start three servers of `bank_plugin.py` under twistd. Afterwards, prove their encryption, if any."""
    settings = "state_machine=bank_plugin:plugin"
    with servers.cluster(3, settings, "bank_port", encrypts, has_admin=True, checkout=checkout) as cluster:
        yield PluginCallers(cluster, is_inside)
        servers.prove_encryption("txraft", [(server.host, server.port) for server in cluster], cluster[0].encryption)


async def _closed_loop(caller: Any, operations: int, in_flight: int) -> Result:
    latencies: list[float] = []
    numbers = iter(range(operations))

    async def deposit() -> None:
        for number in numbers:
            began = time.perf_counter()
            await caller.call(Bank.deposit, f"account{number % 1000}", 20)
            latencies.append(time.perf_counter() - began)

    began = time.perf_counter()
    await asyncio.gather(*(deposit() for _ in range(in_flight)))
    return Result(operations, time.perf_counter() - began, sorted(latencies))


async def _main(kind: str, where: str) -> None:
    caller: Any = (AsyncClient if kind == "client" else txraft.serve)(Bank, **json.loads(where))
    async with caller:
        while line := await asyncio.to_thread(sys.stdin.readline):
            may_call = kind == "client" or caller.node.status().role == "leader"
            callers.answer(await _closed_loop(caller, *map(int, line.split())) if may_call else None)


if __name__ == "__main__":
    # The servers would warn of each other's end.
    logging.disable(logging.WARNING)
    asyncio.run(_main(*sys.argv[1:]))
