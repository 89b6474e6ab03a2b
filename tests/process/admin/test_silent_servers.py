"""Real servers and raftctl, with a leader that is frozen, and with name servers that hang."""

from __future__ import annotations

import contextlib
import pathlib
import signal

import pytest

from tests.support.processes import RAFTCTL, ask, free_ports, run, terminate, wait_until
from tests.support.real_servers import start_all, three_servers

pytestmark = pytest.mark.full

NAME_SERVER = """
import socket, threading, time
import txraft.net.connections

txraft.net.connections.CONNECT_S = 0.5
real, asked = socket.getaddrinfo, set()

def getaddrinfo(host, port, *arguments, **options):
    if host == "all.test":
        return [each for port in {ports} for each in real("127.0.0.1", port, *arguments, **options)]
    if host.endswith(".test"):
        # The first answer comes after the attempt to connect has ended, and no further one ever comes.
        if host in asked or host == "dead.test":
            threading.Event().wait()
        asked.add(host)
        time.sleep(1)
        host = "127.0.0.1"
    return real(host, port, *arguments, **options)

socket.getaddrinfo = getaddrinfo
"""


def test_raftctl_passes_over_a_frozen_leader(tmp_path: pathlib.Path) -> None:
    servers = three_servers(tmp_path, "http_host_names=all.test")
    ports = {server.rpc_port: port for server, port in zip(servers, free_ports(3), strict=True)}
    for server in servers:
        path = server.directory / "raft.conf"
        path.write_text(path.read_text().replace("=off", f"={ports[server.rpc_port]}"))
    with contextlib.ExitStack() as stack:
        leader, followers = start_all(servers, stack)
        in_order = [ports[server.rpc_port] for server in (leader, *followers)]
        (tmp_path / "sitecustomize.py").write_text(NAME_SERVER.format(ports=in_order))
        leader.process.send_signal(signal.SIGSTOP)
        listed = ",".join(f"127.0.0.1:{port}" for port in in_order)
        for line in (f"user add default --no-password --server {listed}", "snapshot --server all.test"):
            # A command that waited for this timeout would outlast the test's deadline.
            done = run([*RAFTCTL, *line.split(), "--timeout", "1000"], tmp_path, str(tmp_path))
            assert done.returncode == 0, done
        done = run([*RAFTCTL, "health", "--server", "dead.test", "--timeout", "0.2"], tmp_path, str(tmp_path))
        assert (done.returncode, "the name server didn't answer for dead.test" in done.stdout) == (3, True), done


def test_servers_find_each_other_and_stop_although_look_ups_hang(tmp_path: pathlib.Path) -> None:
    (tmp_path / "sitecustomize.py").write_text(NAME_SERVER.format(ports=[]))
    servers = three_servers(tmp_path, "accept_no_tls=yes")
    for server in servers:
        path, server.paths = server.directory / "raft.conf", (tmp_path,)
        text = path.read_text() + f"server_id=127.0.0.1:{server.rpc_port}\n"
        path.write_text(text.replace("127.0.0.1:", "slow.test:"))
    with contextlib.ExitStack() as stack:
        leader, (restarted, _) = start_all(servers, stack)
        assert ask(leader.client_port, "set a 1").startswith("OK")
        assert terminate(restarted.process) == -signal.SIGTERM
        restarted.start(stack)
        wait_until(lambda: ask(restarted.client_port, "get a").startswith("OK"), "it is back")
