"""Clients that ask for a lot at once get their replies, and don't depose the leader."""

from __future__ import annotations

import contextlib
import pathlib
import re
import socket
from concurrent.futures import ThreadPoolExecutor

import pytest
import redis

from tests.support.processes import DEADLINE_S
from tests.support.real_servers import start_all, three_servers

pytestmark = [pytest.mark.process, pytest.mark.alone]

KEYS = 200_000
VALUE = b"x" * 500_000


def term(client: redis.Redis) -> int:
    return int(client.info("replication")["raft_term"])


def write_before_reading(port: int, count: int) -> int:
    """Send `count` GETs before reading the first reply. Return the number of replies."""
    with socket.create_connection(("127.0.0.1", port), timeout=DEADLINE_S) as connection:
        connection.sendall(b"*2\r\n$3\r\nGET\r\n$5\r\nsmall\r\n" * count + b"QUIT\r\n")
        with connection.makefile("rb") as replies:
            return len(re.findall(rb"\$5\r\nvalue\r\n", replies.read()))


@pytest.mark.full
def test_demanding_requests_do_not_depose_the_leader(tmp_path: pathlib.Path) -> None:
    servers = three_servers(tmp_path)
    with contextlib.ExitStack() as stack:
        leader, _ = start_all(servers, stack)
        port = leader.client_port
        client = stack.enter_context(redis.Redis(port=port, socket_timeout=DEADLINE_S))
        pool = stack.enter_context(ThreadPoolExecutor(4))
        client.set("small", "value")
        client.set("big", VALUE)
        for start in range(0, KEYS, 5000):
            client.mset({f"key{number}": "" for number in range(start, start + 5000)})
        before = term(client)
        assert set(pool.map(lambda _: len(client.mget(["big"] * 100)), range(4))) == {100}
        assert write_before_reading(port, 300_000) == 300_000
        assert len(client.keys("key*")) == KEYS
        cursor, keys = client.scan(0, count=10**9)
        assert cursor and len(keys) <= 1000
        assert len(set(client.scan_iter("key*", count=1000))) == KEYS
        client.flushdb()
        assert client.dbsize() == 0
        assert term(client) == before
