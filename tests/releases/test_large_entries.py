"""Scripts and pipelines that worked with 0.2 are applied whole and once, although they outlast an election timeout."""

from __future__ import annotations

import pytest
import redis

from tests.support.processes import DEADLINE_S
from tests.support.real_servers import leader_of, start_all, three_servers

# On a busy host, a pause can cause an election with these timeouts. A Redis client then gets an unknown outcome.
pytestmark = [pytest.mark.process, pytest.mark.alone]


@pytest.mark.full
def test_three_servers_with_default_timeouts_apply_them_once_whichever_server_is_asked(tmp_path, stack):
    servers = three_servers(tmp_path)
    start_all(servers, stack)

    def connect(server):
        return stack.enter_context(redis.Redis(port=server.client_port, socket_timeout=DEADLINE_S))

    def ask(role):
        leader = leader_of(servers)
        return connect(leader if role == "leader" else next(server for server in servers if server is not leader))

    for role in ("leader", "follower"):
        client = ask(role)
        client.flushall()
        # To set a key twice leaves no trace, so the script also counts its runs.
        assert client.eval("for i=1,25000 do redis.call('SET','k'..i,i) end return redis.call('INCR','runs')", 0) == 1

        client = ask(role)
        increment, pipeline = client.register_script("return redis.call('INCR', KEYS[1])"), client.pipeline()
        for _ in range(4000):
            increment(keys=["n"], client=pipeline)
        assert pipeline.execute() == [*range(1, 4001)]

        for each in map(connect, servers):
            assert (each.dbsize(), each.mget("runs", "n", "k25000")) == (25_002, [b"1", b"4000", b"25000"])
