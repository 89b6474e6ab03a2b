"""
Libraries for Redis go on when the leader dies, as docs/redis.md says.

Each test uses a library as its users do, against a server that stays alive. Cluster clients know all servers.
"""

from __future__ import annotations

import asyncio
import contextlib
import re
import shutil
import socket
import subprocess
import threading
from collections.abc import Callable, Iterator

import attrs
import pytest
import redis
import redis.asyncio
from django.core.cache import CacheHandler
from flask import Flask
from flask_caching import Cache
from flask_limiter import Limiter
from redis.cluster import ClusterNode, RedisCluster

from tests.support.processes import ROOT, ask, wait_until
from tests.support.real_servers import Server, leader_of, three_servers

pytestmark = [pytest.mark.process, pytest.mark.full]

STEPS = 15
"""How many steps of a client are acknowledged before the leader dies, and how many later ones."""
UNKNOWN = "outcome of a command unknown"
"""The error of a write that was under way when the leader died."""


@attrs.define
class Cluster:
    """Three servers, all of which run when a test begins."""

    servers: list[Server]
    stack: contextlib.ExitStack
    leader: Server = attrs.field(init=False)

    def begin(self) -> None:
        """Start the servers that don't run, and wait until all of them answer."""
        for server in self.servers:
            if server.process is None:
                server.start(self.stack)
        for server in self.servers:
            wait_until(lambda: ask(server.client_port, "get x").startswith("OK"), "all servers answer")  # noqa: B023
        self.leader = leader_of(self.servers)

    @property
    def port(self) -> int:
        """The port of a server that stays alive."""
        return self.ports[1]

    @property
    def ports(self) -> list[int]:
        """The ports of all servers, with the leader's first."""
        return [self.leader.client_port, *(server.client_port for server in self.servers if server is not self.leader)]

    def fail_over(self, step: Callable[[int], object], error: str = UNKNOWN, most_errors: int = 1) -> list[int]:
        """
        Call `step` with 0, 1, 2 and so on, and kill the leader meanwhile. Return the numbers for which it succeeded.

        Steps that were under way may fail: at most `most_errors`, all with a message that matches `error`.
        """
        acknowledged: list[int] = []
        errors = number = 0
        goal = None
        killing = threading.Thread(target=self.leader.kill)
        while goal is None or len(acknowledged) < goal:
            if len(acknowledged) == STEPS and killing.ident is None:
                killing.start()
            try:
                step(number)
                acknowledged.append(number)
            except redis.RedisError as failure:
                assert re.search(error, str(failure))
                errors += 1
            number += 1
            if goal is None and self.leader.process is None:
                goal = len(acknowledged) + STEPS
        killing.join()
        assert errors <= most_errors
        return acknowledged


@pytest.fixture(scope="module")
def running(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with contextlib.ExitStack() as stack:
        yield Cluster(three_servers(tmp_path_factory.mktemp("cluster")), stack)


@pytest.fixture
def cluster(running: Cluster) -> Cluster:
    running.begin()
    return running


def test_redis_py(cluster: Cluster) -> None:
    with redis.Redis(port=cluster.port) as client:
        acknowledged = cluster.fail_over(lambda number: client.set(f"plain{number}", number))
        assert client.mget([f"plain{number}" for number in acknowledged]) == [b"%d" % number for number in acknowledged]


def test_redis_py_goes_to_another_address_of_a_host_name(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    addresses = [(socket.AF_INET, socket.SOCK_STREAM, 0, "", ("127.0.0.1", port)) for port in cluster.ports]
    monkeypatch.setattr(socket, "getaddrinfo", lambda *arguments: addresses)
    with redis.Redis("all-servers") as client:
        acknowledged = cluster.fail_over(lambda number: client.set(f"name{number}", number))
        assert client.mget([f"name{number}" for number in acknowledged]) == [b"%d" % number for number in acknowledged]


def test_pipelines_of_redis_py(cluster: Cluster) -> None:
    with redis.Redis(port=cluster.port) as client:

        def step(number: int) -> None:
            client.pipeline().incr("pipeline a").decr("pipeline b").execute()
            client.pipeline(transaction=False).set(f"pipeline{number}", number).incr("pipeline c").execute()

        acknowledged = cluster.fail_over(step)
        a, b, c = map(int, client.mget("pipeline a", "pipeline b", "pipeline c"))
        assert a == -b
        assert len(acknowledged) <= c <= a <= len(acknowledged) + 1
        assert client.exists(*(f"pipeline{number}" for number in acknowledged)) == len(acknowledged)


def test_transactions_of_redis_py(cluster: Cluster) -> None:
    with redis.Redis(port=cluster.port) as client:

        def double(pipeline: redis.client.Pipeline) -> None:
            value = int(pipeline.get("transaction") or 1)
            pipeline.multi()
            pipeline.set("transaction", value * 2).incr("transaction count")

        acknowledged = cluster.fail_over(lambda number: client.transaction(double, "transaction"))
        count = int(client.get("transaction count") or 0)
        assert len(acknowledged) <= count <= len(acknowledged) + 1
        assert int(client.get("transaction") or 0) == 2**count


def test_locks_of_redis_py(cluster: Cluster) -> None:
    with redis.Redis(port=cluster.port) as client, redis.Redis(port=cluster.port) as rival:
        with client.lock("long lock", timeout=3600):

            def step(number: int) -> None:
                assert not rival.lock("long lock", timeout=3600).acquire(blocking=False)
                with client.lock(f"lock{number}", timeout=3600):
                    client.incr("lock count")

            acknowledged = cluster.fail_over(step)
        assert rival.lock("long lock").acquire(blocking=False)
        assert int(client.get("lock count") or 0) >= len(acknowledged)


def test_cluster_client_of_redis_py(cluster: Cluster) -> None:
    with RedisCluster(startup_nodes=[ClusterNode("127.0.0.1", port) for port in cluster.ports]) as client:

        def step(number: int) -> None:
            client.set(f"cluster{number}", number)
            client.pipeline().set(f"cluster pipeline{number}", number).get(f"cluster{number}").execute()

        acknowledged = cluster.fail_over(step)
        for number in acknowledged:
            assert client.get(f"cluster{number}") == client.get(f"cluster pipeline{number}") == b"%d" % number


def test_asyncio_clients_of_redis_py(cluster: Cluster) -> None:
    plain = redis.asyncio.Redis(port=cluster.port)
    nodes = [redis.asyncio.cluster.ClusterNode("127.0.0.1", port) for port in cluster.ports]
    aware = redis.asyncio.RedisCluster(startup_nodes=nodes)
    with asyncio.Runner() as runner:

        async def step(number: int) -> None:
            await asyncio.gather(plain.set(f"asyncio{number}", number), aware.set(f"asyncio cluster{number}", number))

        async def read_and_close(keys: list[str]) -> list[bytes]:
            async with plain, aware:
                return await plain.mget(keys)

        acknowledged = cluster.fail_over(lambda number: runner.run(step(number)))
        keys = [f"{name}{number}" for number in acknowledged for name in ("asyncio", "asyncio cluster")]
        assert runner.run(read_and_close(keys)) == [b"%d" % number for number in acknowledged for _ in range(2)]


def test_cache_of_django(cluster: Cluster) -> None:
    location = f"redis://127.0.0.1:{cluster.port}"
    settings = {"BACKEND": "django.core.cache.backends.redis.RedisCache", "LOCATION": location}
    cache = CacheHandler({"default": settings})["default"]
    cache.set("django-count", 0, timeout=None)

    def step(number: int) -> None:
        assert cache.get_or_set(f"django{number}", {"number": number}) == {"number": number}
        cache.set_many({f"django-a{number}": "a", f"django-b{number}": "b"})
        cache.touch(f"django{number}", 3600)
        cache.incr("django-count")

    acknowledged = cluster.fail_over(step)
    assert cache.get_many([f"django{number}" for number in acknowledged]) == {
        f"django{number}": {"number": number} for number in acknowledged
    }
    assert len(acknowledged) <= cache.get("django-count") <= len(acknowledged) + 1


def test_flask_caching(cluster: Cluster) -> None:
    app = Flask("caching")
    cache = Cache(app, config={"CACHE_TYPE": "RedisCache", "CACHE_REDIS_URL": f"redis://127.0.0.1:{cluster.port}"})
    calls: list[int] = []

    @app.get("/<int:number>")
    @cache.cached(timeout=3600)
    def page(number: int) -> str:
        calls.append(number)
        return f"page {number}"

    def step(number: int) -> None:
        assert app.test_client().get(f"/{number}").text == f"page {number}"

    acknowledged = cluster.fail_over(step)
    calls.clear()
    for number in acknowledged:
        step(number)
    # Flask-Caching shows the page even if the cache has failed.
    assert len(calls) <= 1


@pytest.mark.parametrize("strategy", ["fixed-window", "sliding-window-counter"])
def test_flask_limiter(cluster: Cluster, strategy: str) -> None:
    app, limit = Flask("limiter"), 4 * STEPS
    app.testing = True
    storage = f"redis://127.0.0.1:{cluster.port}"
    limiter = Limiter(lambda: strategy, app=app, storage_uri=storage, strategy=strategy)

    @app.get("/")
    @limiter.limit(f"{limit} per day")
    def page() -> str:
        return "page"

    def step(number: int) -> None:
        assert app.test_client().get("/").status_code == 200

    served = len(cluster.fail_over(step))
    while app.test_client().get("/").status_code == 200:
        served += 1
    assert limit - 1 <= served <= limit


@pytest.fixture(scope="module")
def node_program(tmp_path_factory: pytest.TempPathFactory) -> str:
    """The path of a program for Node.js, next to the libraries that it uses."""
    if not shutil.which("npm"):
        pytest.skip("needs Node.js 20 or later, with npm")
    version = subprocess.run(["node", "--version"], check=True, capture_output=True, text=True).stdout.strip()
    if int(version.removeprefix("v").partition(".")[0]) < 20:
        pytest.skip(f"ioredis and node-redis need Node.js 20 or later, and this is {version}")
    directory = tmp_path_factory.mktemp("node")
    command = ["npm", "install", "--no-audit", "--no-fund", "--prefix", directory, "ioredis@6", "redis@6"]
    subprocess.run(command, check=True)
    return shutil.copy(ROOT / "tests/process/kv/redis_clients.mjs", directory)


# It installs them from the registry of npm, so it needs the network.
@pytest.mark.parametrize("client", ["ioredis", "ioredis cluster", "node-redis", "node-redis cluster"])
def test_clients_for_node_js(cluster: Cluster, node_program: str, client: str) -> None:
    ports = cluster.ports if "cluster" in client else [cluster.port]
    command = ["node", node_program, client, *map(str, ports)]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, bufsize=1) as process:
        assert process.stdin and process.stdout

        def step(number: int) -> None:
            process.stdin.write(f"{client}{number}\n")
            answer = process.stdout.readline().rstrip()
            if answer != "OK":
                raise redis.RedisError(answer)

        if client == "node-redis cluster":
            # It doesn't repeat the commands that were under way or waiting.
            acknowledged = cluster.fail_over(step, "ECONNRESET|Socket closed|Disconnects client", 3)
        else:
            acknowledged = cluster.fail_over(step)
    keys = [f"{client}{number}" for number in acknowledged]
    with redis.Redis(port=cluster.port, decode_responses=True) as reader:
        for copy in ("%s", "{%s} 2", "{%s} 3"):
            assert reader.mget([copy % key for key in keys]) == keys
