"""Keys that expire on real servers, whose leader dies."""

from __future__ import annotations

import contextlib
import pathlib

import pytest
import redis

from tests.support.processes import DEADLINE_S, wait_until
from tests.support.real_servers import start_all, three_servers

pytestmark = pytest.mark.process


@pytest.mark.full
def test_keys_expire_on_all_servers_after_the_leader_has_died(tmp_path: pathlib.Path) -> None:
    servers = three_servers(tmp_path)
    with contextlib.ExitStack() as stack:
        leader, followers = start_all(servers, stack)
        clients = [
            stack.enter_context(redis.Redis(port=server.client_port, socket_timeout=DEADLINE_S)) for server in followers
        ]
        assert clients[0].set("lock", "dead", nx=True, ex=3600) is True
        assert clients[0].set("other", "x", ex=3600) is True
        leader.kill()
        assert clients[1].set("lock", "mine", nx=True, ex=3600) is None
        assert clients[1].pexpire("lock", 100) is True
        wait_until(lambda: clients[1].set("lock", "mine", nx=True, ex=3600), "the lock is free")
        for client in clients:
            assert client.get("lock") == b"mine"
            assert 3590 < client.ttl("other") <= 3600
            assert client.dbsize() == 2
