"""Transactions of clients of different servers, while the leader dies."""

from __future__ import annotations

import contextlib
import pathlib
from concurrent.futures import ThreadPoolExecutor

import pytest
import redis

from tests.support.processes import DEADLINE_S
from tests.support.real_servers import start_all, three_servers

pytestmark = pytest.mark.process

TRANSFERS = 60


def transfer(port: int) -> int:
    """Move 1 from account a to b, `TRANSFERS` times. Return how many transfers have an unknown outcome."""
    unknown = 0
    with redis.Redis(port=port, socket_timeout=DEADLINE_S) as client:
        for _ in range(TRANSFERS):
            with client.pipeline() as pipeline:
                try:
                    while True:
                        pipeline.watch("a", "b")
                        a, b = int(pipeline.get("a") or 0), int(pipeline.hget("b", "balance") or 0)
                        pipeline.multi()
                        pipeline.set("a", a - 1).hset("b", "balance", b + 1)
                        with contextlib.suppress(redis.WatchError):
                            pipeline.execute()
                            break
                except redis.RedisError:
                    unknown += 1
    return unknown


@pytest.mark.full
def test_money_is_neither_made_nor_lost_when_the_leader_dies(tmp_path: pathlib.Path) -> None:
    servers = three_servers(tmp_path)
    with contextlib.ExitStack() as stack:
        leader, survivors = start_all(servers, stack)
        with redis.Redis(port=survivors[0].client_port, socket_timeout=DEADLINE_S) as client:
            client.set("a", 1000)
            with ThreadPoolExecutor(2) as threads:
                pending = [threads.submit(transfer, server.client_port) for server in survivors]
                while int(client.get("a") or 0) > 1000 - TRANSFERS // 2 and not any(end.done() for end in pending):
                    pass
                leader.kill()
                unknown = sum(outcome.result() for outcome in pending)
            moved = int(client.hget("b", "balance") or 0)
            assert int(client.get("a") or 0) + moved == 1000
            assert 2 * TRANSFERS - unknown <= moved <= 2 * TRANSFERS
