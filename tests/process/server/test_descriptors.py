"""A real server that has no file descriptors left."""

from __future__ import annotations

import contextlib
import pathlib
import shlex
import socket

import pytest

from tests.support.observed import get, make_servers, start_healthy
from tests.support.processes import RAFTCTL, TWISTD, ask, free_ports, run, started, terminate, wait_until

pytestmark = [pytest.mark.process, pytest.mark.full]

LIMIT = 64


def test_clients_leave_descriptors_to_the_log_and_to_operators(tmp_path: pathlib.Path) -> None:
    """N09: more clients than descriptors neither end the server nor keep it from those whom it serves already."""
    kv_port, rpc_port, http_port = free_ports(3)
    lines = [f"servers=127.0.0.1:{rpc_port}", f"rpc_port={rpc_port}", f"kv_port={kv_port}"]
    lines += [f"http_server_port={http_port}", "log_segment_bytes=4 KiB", ""]
    (tmp_path / "raft.conf").write_text("\n".join(lines))
    command = shlex.join([*TWISTD, "-n", "--pidfile=", "raftcore", "--config", "raft.conf"])
    with started(["bash", "-c", f"ulimit -n {LIMIT}; exec {command}"], tmp_path) as process:
        wait_until(lambda: ask(kv_port, "set a before") == "OK null", "a leader")
        with contextlib.ExitStack() as stack:
            clients = [stack.enter_context(socket.create_connection(("127.0.0.1", kv_port))) for _ in range(2 * LIMIT)]
            clients[0].sendall(b"get a\r\n")
            assert clients[0].recv(100) == b"OK before\r\n", "who was there first is served"
            output = tmp_path / "output"
            wait_until(lambda: "refusing new clients" in output.read_text(), "the limit is met")
            # Each value needs a new file of the log.
            for number in range(20):
                clients[0].sendall(b"set %d %s\r\n" % (number, b"x" * 4000))
                assert clients[0].recv(100) == b"OK null\r\n"
            done = run([*RAFTCTL, "snapshot", "--server", f"127.0.0.1:{http_port}"], tmp_path)
            assert (done.returncode, done.stderr) == (0, "")
            health = run([*RAFTCTL, "health", "--server", f"127.0.0.1:{http_port}"], tmp_path)
            assert health.returncode == 1
            assert f"its limit of {LIMIT} open files" in health.stdout and "ulimit -n" in health.stdout
            assert get(http_port, "/readyz")[0] == 200
        wait_until(lambda: ask(kv_port, "get a") == "OK before", "it takes clients again")
        assert output.read_text().count("refusing new clients") == 1
        assert "EMFILE" not in output.read_text()
        assert process.poll() is None
        terminate(process)


def test_a_server_raises_the_soft_limit_and_writes_while_many_clients_are_connected(tmp_path: pathlib.Path) -> None:
    kv_port, rpc_port = free_ports(2)
    lines = [f"servers=127.0.0.1:{rpc_port}", f"rpc_port={rpc_port}", f"kv_port={kv_port}", "http_server_port=off"]
    (tmp_path / "raft.conf").write_text("\n".join([*lines, "log_segment_bytes=4 KiB", ""]))
    command = shlex.join([*TWISTD, "-n", "--pidfile=", "raftcore", "--config", "raft.conf"])
    with started(["bash", "-c", f"ulimit -S -n {LIMIT}; exec {command}"], tmp_path) as process:
        wait_until(lambda: ask(kv_port, "get nothing") == "OK null", "a leader")
        with contextlib.ExitStack() as stack:
            for _ in range(2 * LIMIT):
                stack.enter_context(socket.create_connection(("127.0.0.1", kv_port)))
            # Each value needs a new file of the log.
            for number in range(4):
                assert ask(kv_port, f"set {number} {'x' * 4000}") == "OK null"
        terminate(process)


def test_health_names_the_limit_of_a_port_that_refuses_clients(tmp_path: pathlib.Path, stack) -> None:
    [server] = start_healthy(make_servers(tmp_path, "kv_max_connections=2", count=1), stack)
    for _ in range(3):
        stack.enter_context(socket.create_connection(("127.0.0.1", server.client_port)))
    server.wait_for("degraded")
    [problem] = server.health()["verdict"]["problems"]
    assert problem["code"] == "connection_limit"
    assert f"port {server.client_port}" in problem["sentence"] and "raise kv_max_connections" in problem["sentence"]
    assert get(server.http_port, "/readyz")[0] == 200


def test_max_clients_limits_both_ports_and_asks_for_enough_open_files(tmp_path: pathlib.Path, stack) -> None:
    client_port, api_port, rpc_port, http_port = free_ports(4)
    lines = [f"servers=127.0.0.1:{rpc_port}", f"rpc_port={rpc_port}", f"http_server_port={http_port}", "max_clients=9"]
    lines += ["state_machine=txraft.parts:Coordinator", f"client_port={client_port}", f"api_port={api_port}", ""]
    (tmp_path / "raft.conf").write_text("\n".join(lines))
    command = shlex.join([*TWISTD, "-n", "--pidfile=", "raftcore", "--config", "raft.conf"])
    stack.enter_context(started(["bash", "-c", f"ulimit -n 200; exec {command}"], tmp_path))
    output = (tmp_path / "output").read_text
    wait_until(lambda: "open files, but this process may have 200" in output(), "the warning at the start")
    for port in (client_port, api_port) * 12:
        stack.enter_context(socket.create_connection(("127.0.0.1", port)))
    wait_until(lambda: output().count("has 9 connections (max_clients)") == 2, "both ports refuse")
    assert "raise max_clients" in run([*RAFTCTL, "health", "--server", f"127.0.0.1:{http_port}"], tmp_path).stdout
