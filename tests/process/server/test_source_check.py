"""Real servers refuse code that would silently corrupt its state, and a comment starts them again after a crash."""

import asyncio

import pytest

from tests.support.plugin_rollouts import PluginCluster, plugin_shop
from tests.support.processes import DEADLINE_S, TWISTD, run
from tests.support.projects import Project
from tests.support.rollouts import KEPT, Cluster, Release, shop
from txraft.errors import UnsafeCode

pytestmark = [pytest.mark.process, pytest.mark.full]

COMMENT = "  # deterministic"
CLOCK = "price = min(3, int(time.time()))"
"""The check refuses it. Its result is always 3, so a test can compare the state with what the clients were told."""
ACTIVE = "This is the cluster's active code"
STANDBY = "This server's code differs from the active code"


def finding(source, method, remedy):
    """Return the refusal's line about `CLOCK`."""
    line = source[: source.index(CLOCK)].count("\n") + 1
    return f"shop.py:{line}: {method} uses time.time, which differs between servers; use {remedy}\n"


def refusal_of(host):
    """Wait until the host's latest start has failed, and return the output of that start."""
    assert host.process.wait(DEADLINE_S) == 1
    return host.output.rpartition("--- start")[2]


@pytest.mark.parametrize(
    ("kind", "source", "method", "remedy"),
    [
        (Cluster, shop(CLOCK, "import time"), "Shop.order", "self.now"),
        (PluginCluster, plugin_shop(CLOCK, "import time"), "Book.order", "time_ms"),
    ],
    ids=["typed class", "plugin"],
)
def test_the_start_and_check_config_name_the_line_and_the_remedy(tmp_path, stack, kind, source, method, remedy):
    [host] = kind(tmp_path, stack, Release({"app/shop.py": source}), 1).hosts
    config = ["--config", str(host.directory / "raft.conf"), "--set", "state_machine=shop:Shop"]
    checked = run([*TWISTD, "raftcore", *config, "--check-config"], host.directory / "app")
    assert checked.returncode == 1
    for output in refusal_of(host), checked.stderr:
        assert f"{finding(source, method, remedy)}Correct the code" in output
        assert "Traceback" not in output
    assert {each.name for each in host.directory.iterdir()} == {"app", "output", "raft.conf"}


def test_an_embedded_server_raises_the_error(tmp_path, monkeypatch):
    async def serve():
        async with project.serving(machine):
            pass

    project, source = Project(tmp_path, monkeypatch), shop(CLOCK, "import time")
    try:
        machine = project.load("shop:Shop", {"shop.py": source})
        with pytest.raises(UnsafeCode) as raised:
            asyncio.run(serve())
    finally:
        project.forget()
    assert str(raised.value).startswith(finding(source, "Shop.order", "self.now"))
    assert not project.data_dir.exists()


def test_after_a_crash_the_comment_starts_the_active_code_and_then_the_correction_deploys(tmp_path, stack):
    faulty, accepted, corrected = (
        Release({"app/shop.py": shop(body, "import time")}) for body in (CLOCK, CLOCK + COMMENT, "price = 5")
    )
    cluster = Cluster(tmp_path, stack, accepted, 3)
    stack.callback(lambda: print(cluster.logs()))
    assert cluster.outcome() == KEPT

    cluster.crash(faulty)
    for refusal in map(refusal_of, cluster.hosts):
        assert finding(faulty.files["app/shop.py"], "Shop.order", "self.now") + ACTIVE in refusal
        assert "add the comment `# deterministic`" in refusal

    for host in cluster.hosts:
        host.start(accepted)
    assert (cluster.outcome(), cluster.order()) == (KEPT, {"3"})
    assert not any(STANDBY in host.output for host in cluster.hosts)

    cluster.rolling_restart(corrected)
    assert (cluster.outcome(), cluster.order()) == (KEPT, {"5"})
    assert STANDBY in cluster.hosts[0].output


PRICES = f"""import time
class Prices:
    def __getitem__(self, name):
        {CLOCK}
        return price
    def of(self, name):
        return self[name]
"""
UNCHECKED = """import os, sys
from twisted.scripts import twistd
from txraft.server import assembly
assembly.require_safe = lambda *arguments: []
sys.argv[1:] = "-n", "--pidfile=", "raftcore", "--config", os.environ["RAFT_CONF"], "--set", "state_machine=shop:Shop"
twistd.run()
"""
"""Starts a server as a release does whose check misses the fault."""


@pytest.mark.parametrize(("kind", "source"), [(Cluster, shop), (PluginCluster, plugin_shop)], ids=["class", "plugin"])
def test_archived_code_replays_the_log_although_the_check_refuses_it(tmp_path, stack, kind, source):
    faulty = Release({"app/shop.py": source("price = getattr(Prices(), name and 'of')(name)", PRICES)})
    cluster = kind(tmp_path, stack, faulty.changed({"app/main.py": UNCHECKED}), 1)
    stack.callback(lambda: print(cluster.logs()))
    [host] = cluster.hosts

    cluster.crash(faulty)
    assert "Prices.__getitem__ uses time.time" in refusal_of(host)

    host.start(Release({"app/shop.py": source("price = 5")}))
    assert (cluster.outcome(), cluster.order()) == (KEPT, {"5"})
    assert {price for _, price in cluster.told.values()} == {"3", "5"}
