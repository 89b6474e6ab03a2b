"""Real servers: an operator who reaches only a follower, a wiped member, and new addresses for all."""

from __future__ import annotations

import contextlib
import pathlib
import re
import shutil
import subprocess

import pytest

from tests.support.manhole import PASSWORD, USER, password_file
from tests.support.processes import DEADLINE_S, RAFTCTL, ask, environment, free_ports, wait_until
from tests.support.real_servers import Server, leader_of, start_all, three_servers
from tests.support.telnet import TelnetClient

pytestmark = pytest.mark.full


def raftctl(server: Server, line: str, status: int | None = 0, typed: str = "") -> str:
    done = subprocess.run(
        [*RAFTCTL, *line.split()],
        cwd=server.directory,
        env=environment(),
        input=typed,
        capture_output=True,
        text=True,
        timeout=DEADLINE_S,
        check=False,
    )
    assert status in (None, done.returncode), (line, done.stdout, done.stderr)
    return done.stdout + done.stderr


def configure(server: Server, **keys: object) -> None:
    path = server.directory / "raft.conf"
    kept = [line for line in path.read_text().splitlines() if line.partition("=")[0] not in keys]
    path.write_text("\n".join([*kept, *(f"{key}={value}" for key, value in keys.items()), ""]))


def name(server: Server) -> str:
    return f"127.0.0.1:{server.rpc_port}"


def test_each_command_that_needs_the_leader_works_through_a_follower(tmp_path: pathlib.Path) -> None:
    (tmp_path / "token").touch(0o600)
    (tmp_path / "token").write_text("0123456789abcdef")
    timeouts = "min_election_timeout=1000", "max_election_timeout=2000"
    ours, leader, third = servers = three_servers(tmp_path, f"admin_token_file={tmp_path}/token", *timeouts)
    admin_port, manhole_port, unused = free_ports(3)
    configure(ours, http_server_port=admin_port, manhole_port=manhole_port)
    configure(ours, manhole_password_file=password_file(tmp_path))
    with contextlib.ExitStack() as stack:
        start_all(servers, stack)
        raftctl(ours, f"transfer {name(leader)}")
        assert ask(leader.client_port, "set a 1").startswith("OK")
        for line in ("snapshot", "backup one", f"transfer {name(third)} --plan", f"remove {name(third)} --plan"):
            raftctl(ours, line)
        for line in ("check", "user add default --no-password", "user remove default --last"):
            raftctl(ours, line)
        raftctl(ours, f"rebuild {name(third)}", 1)
        raftctl(ours, "migrate", 1)
        raftctl(ours, "cancel", 1)
        asked = re.findall(rf"through {name(ours)} asks for /v1/(\S+)", (leader.directory / "output").read_text())
        assert {*asked} >= {"snapshot", "read_index", "check", "users/add", "rebuild", "migrate", "members/cancel"}

        telnet = stack.enter_context(contextlib.closing(TelnetClient(manhole_port)))
        for line, answer in [
            (USER, "assword"),
            (PASSWORD.decode(), "txraft>"),
            ("health", "Healthy"),
            (f"add 127.0.0.1:{unused}", "nobody answers there"),
            ("cancel", "#2 is done"),
        ]:
            telnet.send(line)
            telnet.expect(answer)
        third.kill()
        shutil.rmtree(third.directory / "raft-data")
        third.start(stack)
        wait_until(lambda: ask(third.client_port, "ping"), "the wiped server runs")
        for line, answer in [("add", "#3 failed"), ("remove", "#4 is done"), ("add", "#5 is done")]:
            telnet.send(f"{line} {name(third)}")
            telnet.expect(answer)

        # Each of these changes closes the link that carries it.
        raftctl(ours, f"move {name(ours)} localhost:{ours.rpc_port}")
        raftctl(ours, f"move {name(leader)} localhost:{leader.rpc_port}")
        raftctl(ours, f"remove {name(leader)}")
        raftctl(ours, f"transfer {name(third)}")
        raftctl(ours, f"remove {name(ours)}")


def test_the_recipe_for_new_addresses_of_all_servers_keeps_the_data(tmp_path: pathlib.Path) -> None:
    servers = three_servers(tmp_path, "cluster_name=moving")
    with contextlib.ExitStack() as stack:
        newest, others = start_all(servers, stack)
        assert ask(newest.client_port, "set a 1").startswith("OK")
        old = name(newest)
        for server in (*others, newest):
            server.kill()
        for server in servers:
            server_id, (server.rpc_port, admin_port) = name(server), free_ports(2)
            configure(server, server_id=server_id, rpc_port=server.rpc_port, http_server_port=admin_port)
            server.start(stack)
        wait_until(lambda: "new addresses" in raftctl(newest, "why", None), "it finds no other server")
        assert "raftctl recover" in raftctl(newest, f"move {old} {name(newest)}", 1)
        for server in servers:
            server.kill()

        raftctl(newest, "recover", typed="moving\n")
        newest.start(stack)
        leader_of([newest])
        raftctl(newest, "backup moved")
        newest.kill()
        for server in servers:
            shutil.rmtree(server.directory / "raft-data")
            configure(server, server_id=name(server), servers=",".join(map(name, servers)))
        raftctl(newest, "restore moved --config raft.conf")
        for server in servers:
            server.start(stack)
        wait_until(lambda: all(ask(server.client_port, "ping") for server in servers), "the servers run")
        raftctl(newest, f"add {' '.join(map(name, others))}")
        newest.kill()
        assert ask(leader_of(others).client_port, "get a") == "OK 1"
