"""Clients that were written for Redis Cluster find the leader, and go on after its death."""

from __future__ import annotations

import contextlib
import pathlib

import pytest
import redis
from redis.backoff import ConstantBackoff
from redis.cluster import RedisCluster
from redis.retry import Retry

from tests.support.processes import DEADLINE_S
from tests.support.real_servers import start_all, three_servers

pytestmark = pytest.mark.process


@pytest.mark.full
def test_a_client_of_redis_cluster_writes_to_the_leader_and_survives_its_death(tmp_path: pathlib.Path) -> None:
    servers = three_servers(tmp_path)
    with contextlib.ExitStack() as stack:
        leader, (follower, _) = start_all(servers, stack)
        retry = Retry(ConstantBackoff(0.1), int(DEADLINE_S / 0.1))
        client = stack.enter_context(
            RedisCluster(host="127.0.0.1", port=follower.client_port, retry=retry, socket_timeout=DEADLINE_S)
        )
        assert client.get_primaries()[0].port == leader.client_port
        assert {node.port for node in client.get_nodes()} == {server.client_port for server in servers}
        for number in range(100):
            client.set(f"key{number}", number)
        assert client.mget_nonatomic([f"key{number}" for number in range(5)]) == [b"0", b"1", b"2", b"3", b"4"]
        leader.kill()
        for number in range(100, 200):
            client.set(f"key{number}", number)
        survivor = stack.enter_context(redis.Redis(port=follower.client_port, socket_timeout=DEADLINE_S))
        assert survivor.mget([f"key{number}" for number in range(200)]) == [b"%d" % number for number in range(200)]
