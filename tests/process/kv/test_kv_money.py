"""Eight processes count and move money, while the leader dies three times."""

from __future__ import annotations

import contextlib
import itertools
import multiprocessing
import pathlib
import random
from concurrent.futures import ProcessPoolExecutor

import pytest
import redis
from redis.backoff import NoBackoff
from redis.retry import Retry

from tests.support.processes import DEADLINE_S, ask, wait_until
from tests.support.real_servers import Server, leader_of, three_servers

pytestmark = pytest.mark.process

PROCESSES = 8
ACCOUNTS = [f"account{number}" for number in range(5)]
TRANSFER = """
if tonumber(redis.call('get', KEYS[1])) >= tonumber(ARGV[1]) then
    redis.call('decrby', KEYS[1], ARGV[1])
    redis.call('incrby', KEYS[2], ARGV[1])
end
"""


def work(number: int, ports: list[int], stop: pathlib.Path) -> tuple[int, int]:
    """Work until the file `stop` exists. Return how many increments were acknowledged, and how many may count."""
    rng = random.Random(number)
    acknowledged = unknown = 0
    for port in itertools.islice(itertools.cycle(ports), number, None):
        if stop.exists():
            break
        # The client must not repeat an increment whose outcome is unknown.
        client = redis.Redis(port=port, socket_timeout=DEADLINE_S, retry=Retry(NoBackoff(), 0))
        with contextlib.suppress(redis.RedisError), client:
            client.ping()
            while not stop.exists():
                (transfer_by_script if number % 2 else transfer_by_transaction)(client, rng)
                try:
                    client.incr("counter")
                    acknowledged += 1
                except redis.RedisError:
                    unknown += 1
                    raise
    return acknowledged, unknown


def transfer_by_script(client: redis.Redis, rng: random.Random) -> None:
    client.eval(TRANSFER, 2, *rng.sample(ACCOUNTS, 2), rng.randint(1, 50))


def transfer_by_transaction(client: redis.Redis, rng: random.Random) -> None:
    giver, taker = rng.sample(ACCOUNTS, 2)
    amount = rng.randint(1, 50)
    with client.pipeline() as pipeline:
        pipeline.watch(giver)
        if int(pipeline.get(giver) or 0) >= amount:
            pipeline.multi()
            with contextlib.suppress(redis.WatchError):
                pipeline.decrby(giver, amount).incrby(taker, amount).execute()


def kill_the_leader(servers: list[Server], stack: contextlib.ExitStack) -> None:
    """Kill the leader while clients work, and start it again. They go on with the other servers meanwhile."""
    leader = leader_of(servers)
    clients_go_on(leader)
    leader.kill()
    leader.start(stack)
    clients_go_on(next(server for server in servers if server is not leader))
    wait_until(lambda: ask(leader.client_port, "get counter").startswith("OK"), "the server is back")


def clients_go_on(server: Server) -> None:
    def count() -> int:
        return int(ask(server.client_port, "get counter").removeprefix("OK ") or 0)

    goal = count() + 5 * PROCESSES
    wait_until(lambda: count() >= goal, "clients go on")


@pytest.mark.full
def test_increments_count_once_and_money_is_kept_while_the_leader_dies_three_times(tmp_path: pathlib.Path) -> None:
    servers, stop = three_servers(tmp_path), tmp_path / "stop"
    with contextlib.ExitStack() as stack:
        for server in servers:
            server.start(stack)
        with redis.Redis(port=leader_of(servers).client_port) as client:
            client.mset(dict.fromkeys(ACCOUNTS, 100) | {"counter": 0})
        with ProcessPoolExecutor(PROCESSES, multiprocessing.get_context("fork")) as processes:
            ports = [server.client_port for server in servers]
            pending = [processes.submit(work, number, ports, stop) for number in range(PROCESSES)]
            try:
                for _ in range(3):
                    kill_the_leader(servers, stack)
            finally:
                stop.touch()
            outcomes = [outcome.result() for outcome in pending]
        acknowledged, unknown = (sum(column) for column in zip(*outcomes, strict=True))
        for server in servers:
            with redis.Redis(port=server.client_port) as client:
                counter, *balances = map(int, client.mget("counter", *ACCOUNTS))
            assert acknowledged <= counter <= acknowledged + unknown
            assert sum(balances) == 100 * len(ACCOUNTS)
            assert min(balances) >= 0
