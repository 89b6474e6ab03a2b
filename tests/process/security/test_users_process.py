"""Users of a real cluster, through the death of its leader."""

from __future__ import annotations

import asyncio
import contextlib
import json
import pathlib
import subprocess

import pytest
import redis

import txraft
from tests.support.processes import DEADLINE_S, RAFTCTL, ROOT, environment, free_ports, wait_until
from tests.support.real_servers import Server, start_all, three_servers
from txraft.client import AsyncClient, connect
from txraft.errors import NotAllowed

pytestmark = [pytest.mark.process, pytest.mark.full]

SECRET = "correct horse"


def raftctl(port: int, *words: str, status: int = 0) -> str:
    """Run `raftctl user` with a password on standard input. Return its output."""
    command = [*RAFTCTL, "user", *words, "--server", f"127.0.0.1:{port}"]
    done = subprocess.run(
        command, input=f"{SECRET}\n", env=environment(), capture_output=True, text=True, timeout=DEADLINE_S, check=False
    )
    assert done.returncode == status, done
    return done.stdout + done.stderr


def client(stack: contextlib.ExitStack, server: Server, user: str) -> redis.Redis:
    made = redis.Redis(port=server.client_port, username=user, password=SECRET, socket_timeout=DEADLINE_S)
    return stack.enter_context(made)


def test_users_survive_the_leader_and_bind_every_server(tmp_path: pathlib.Path) -> None:
    servers, ports = three_servers(tmp_path), free_ports(3)
    for server, port in zip(servers, ports, strict=True):
        path = server.directory / "raft.conf"
        path.write_text(path.read_text().replace("http_server_port=off", f"http_server_port={port}"))
    with contextlib.ExitStack() as stack:
        leader, followers = start_all(servers, stack)
        admin = ports[servers.index(followers[0])]
        first = raftctl(admin, "add", "alice")
        assert "alice  read and write  all" in first
        assert "clients that don't log in are refused" in first
        assert "are refused" not in raftctl(admin, "add", "reader", "--read-only", "--keys", "app:")
        assert "there already is a user alice" in raftctl(admin, "add", "alice", status=1).lower()

        alice, reader = client(stack, followers[0], "alice"), client(stack, followers[1], "reader")
        assert alice.set("app:1", "x")
        assert reader.get("app:1") == b"x"
        with pytest.raises(redis.AuthenticationError):
            client(stack, followers[0], "nobody").get("app:1")

        leader.kill()
        assert alice.set("app:1", "y")
        assert reader.get("app:1") == b"y"
        for refused in (lambda: reader.set("app:1", "z"), lambda: reader.get("other")):
            with pytest.raises(redis.exceptions.NoPermissionError):
                refused()

        # From its first moment on, a server that starts refuses strangers. It must catch up to know the users.
        leader.start(stack)
        stranger = stack.enter_context(redis.Redis(port=leader.client_port, socket_timeout=DEADLINE_S))
        wait_until(lambda: is_refused(stranger), "the server answers")
        assert alice.get("app:1") == b"y"

        raftctl(admin, "remove", "reader")
        with pytest.raises(redis.AuthenticationError):
            wait_until(lambda: reader.get("app:1") is None, "the connection is closed")
        assert [user["name"] for user in json.loads(raftctl(admin, "list", "--json"))["users"]] == ["alice"]
        assert "--last" in raftctl(admin, "remove", "alice", status=1)


def is_refused(stranger: redis.Redis) -> bool:
    """Return False if there is no connection yet."""
    try:
        answer = stranger.set("app:1", "stolen")
    except redis.AuthenticationError:
        return True
    except redis.ConnectionError:
        return False
    raise AssertionError(answer)


def test_typed_clients_and_an_embedded_server_log_in(tmp_path: pathlib.Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.syspath_prepend(str(ROOT / "examples" / "bank"))
    from bank import Bank

    client_port, rpc_port, admin = free_ports(3)
    lines = [f"servers=127.0.0.1:{rpc_port}", f"rpc_port={rpc_port}", f"client_port={client_port}"]
    (tmp_path / "raft.conf").write_text("\n".join([*lines, f"http_server_port={admin}", ""]))
    address = f"127.0.0.1:{client_port}"

    def deposit(**login: str) -> int:
        with connect(Bank, address, timeout=60, **login) as bank:  # type: ignore[arg-type]
            return bank.deposit("ann", 20)

    async def main() -> None:
        async with txraft.serve(tmp_path / "raft.conf", Bank, "alice", SECRET) as server:
            assert await server.call(Bank.deposit, "ann", 20) == 20, "without users, everybody may do everything"
            await asyncio.to_thread(raftctl, admin, "add", "alice")
            await asyncio.to_thread(raftctl, admin, "add", "reader", "--read-only")
            assert await server.call(Bank.deposit, "ann", 20) == 40
            assert await asyncio.to_thread(deposit, user="alice", password=SECRET) == 60
            for login in ({}, {"user": "reader", "password": SECRET}, {"user": "alice", "password": "wrong"}):
                with pytest.raises(NotAllowed):
                    await asyncio.to_thread(deposit, **login)
            async with AsyncClient(Bank, address, timeout=60, user="reader", password=SECRET) as client:
                assert await client.call(Bank.balance, "ann") == 60

    asyncio.run(main())
