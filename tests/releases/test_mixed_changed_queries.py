"""A cluster changes a query beside the previous release, while each kind of client watches that query."""

import sys

import httpx
import pytest

from tests.releases.upgrading import checked_out
from tests.support.processes import DEADLINE_S, RAFTCTL, TWISTD, free_ports, run, started, wait_until
from tests.support.releases import PREVIOUS
from tests.support.rollouts import KEPT, Release, UpgradingCluster, shop

pytestmark = pytest.mark.cold

SETTINGS = ["min_election_timeout=1000", "max_election_timeout=2000", "state_machine=shop:Shop"]
QUERIES = """
version = {}

@query
def span(self, {}: int, {}: int) -> str:
    return f"{{first}} to {{last}}"

@query
def {}(self) -> str:
    return "1 to 2"
"""
OLD, NEW = (
    Release({"app/shop.py": shop(members=QUERIES.format(*words))})
    for words in [(1, "first", "last", "report"), (2, "last", "first", "summary")]
)
START = """
import asyncio, sys
from shop import Shop
from twisted.internet.task import react
from txraft.client import AsyncClient, DeferredClient, connect, watch

async def follow(client):
    async for text in client.watch(Shop.span, 1, 2):
        print(text, flush=True)

async def in_asyncio():
    async with AsyncClient(Shop, sys.argv[1], 60) as client:
        await follow(client)
"""
WATCHERS = {
    "blocking": "for text in watch(connect(Shop, sys.argv[1], 60).span, 1, 2): print(text, flush=True)",
    "asyncio": "asyncio.run(in_asyncio())",
    "twisted": "react(lambda reactor: follow(DeferredClient(reactor, Shop, sys.argv[1], 60)))",
}
REFUSAL = "UpgradePending: the cluster uses version 2 of Shop, which doesn't have this Shop.span"


@pytest.mark.full
def test_a_query_changes_during_the_upgrade_and_each_old_watch_ends(tmp_path, tmp_path_factory, stack):
    cluster = UpgradingCluster(tmp_path, stack, OLD, 3, SETTINGS, checked_out(PREVIOUS, tmp_path_factory))
    stack.callback(lambda: print(cluster.logs()))
    first, second, last = cluster.hosts
    [api_port] = free_ports(1)
    with (first.directory / "raft.conf").open("a") as config:
        print(f"api_port={api_port}", file=config)
    cluster.order()
    cluster.upgrade(first)
    cluster.upgrade(second)

    watchers = {}

    def watch(name, command, *paths):
        (directory := tmp_path / name).mkdir()
        (directory / "shop.py").write_text(OLD.files["app/shop.py"])
        process = stack.enter_context(started(command, directory, *paths))
        wait_until(lambda: "1 to 2" in (directory / "output").read_text(), f"{name} watches")
        watchers[name] = process, directory / "output"

    for host in (first, second):
        host.stop()
        host.install(NEW)
        checked = run([*TWISTD, "raftcore", "--config", "../raft.conf", "--check-config"], host.directory / "app")
        assert "may fail after the switch: report, span" in checked.stdout + checked.stderr
        host.start()
        host.wait_until_ready()
    servers = ",".join(f"127.0.0.1:{each.client_port}" for each in cluster.hosts)
    for name, line in WATCHERS.items():
        watch(name, [sys.executable, "-c", START + line, servers])
    for release in ("0.14", PREVIOUS):
        python = ["env", f"PYTHONPATH={checked_out(release, tmp_path_factory)}", sys.executable]
        watch(f"of {release}", [*python, "-c", START + WATCHERS["blocking"], servers])
    admin = ["--server", f"127.0.0.1:{last.http_port},127.0.0.1:{first.http_port}"]
    watch("raftctl", [*RAFTCTL, "call", "span", "1", "2", "--watch", *admin])
    watch("raftctl report", [*RAFTCTL, "call", "report", "--watch", *admin])
    http = stack.enter_context(
        httpx.Client(base_url=f"http://127.0.0.1:{api_port}", trust_env=False, timeout=DEADLINE_S)
    )
    with http.stream("GET", "/call/report", headers={"Accept": "text/event-stream"}) as stream:
        lines = stream.iter_lines()
        assert next(lines) == 'data: "1 to 2"'
        cluster.order()
        last.kill()
        last.start(NEW)
        assert "event: problem" in [*lines]
    assert cluster.outcome() == KEPT

    process, output = watchers.pop("raftctl report")
    assert process.wait(DEADLINE_S) and 'no command or query "report"' in output.read_text()

    # Arguments that are sent by name keep their meaning.
    process, output = watchers.pop("raftctl")
    assert http.get("/call/span?first=1&last=2").json() == "1 to 2"
    assert first.raftctl("call", "span", "2", "1").stdout.strip().strip('"') == "1 to 2"
    for name, (each, text) in watchers.items():
        assert each.wait(DEADLINE_S) == 1, name
        assert REFUSAL in text.read_text() and "2 to 1" not in text.read_text(), name
    assert process.poll() is None and "2 to 1" not in output.read_text()
    assert (http.get("/call/report").status_code, http.get("/call/summary").json()) == (404, "1 to 2")
