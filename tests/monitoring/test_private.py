"""Texts that may contain users' data reach operators, but neither the token for monitoring nor the probes."""

import pytest

from tests.support.http import ROUTES, Admin
from txraft.core.change import Change
from txraft.errors import StorageError, WrongVersion
from txraft.frontend import Host, Reason
from txraft.monitoring.monitor import Monitor
from txraft.node.reason import HIDDEN
from txraft.testing.world.cluster import Cluster

pytestmark = pytest.mark.gate

SECRET = "cleopatra"
PATHS = ["/stat", "/metrics", "/livez", "/readyz", *(route.path for route in ROUTES if route.method == "GET")]


@pytest.fixture(autouse=True)
def children_never_die(monkeypatch):
    monkeypatch.setattr("txraft.testing.world.server.DEATHS", 0)


class Site:
    """Three servers, each with an admin port and a monitor."""

    def __init__(self):
        self.cluster = cluster = Cluster(seed=1)
        cluster.record.compares, cluster.record.skews = True, {}
        cluster.start()
        self.leader = cluster.elect()
        self.follower = next(node for node in cluster.running() if node is not self.leader)
        self.admins = [Admin(cluster, node, b"operator", monitor_token=b"monitor") for node in cluster.running()]
        for admin in self.admins:
            Monitor(admin.operations.health, admin.operations.history, cluster.clock).startService()
        self.leader.propose(b"x")
        cluster.run(2)

    def paths_with(self, words, token):
        """Return the paths that show these words, for each server."""
        header = f"Bearer {token}"
        return [
            {path for path in PATHS if words in admin.ask("GET", path, authorization=header).text}
            for admin in self.admins
        ]

    def assert_private(self, everywhere="/v1/health"):
        self.cluster.run(7)
        assert self.paths_with(SECRET, "monitor") == [set()] * 3
        for shown, hidden in zip(self.paths_with(SECRET, "operator"), self.paths_with(HIDDEN, "monitor"), strict=True):
            assert everywhere in shown and shown == hidden - {"/readyz"}


def quote(*_):
    raise KeyError(SECRET)


@pytest.mark.parametrize(
    "check",
    [
        quote,
        lambda: [Reason("mine", f"The key {SECRET} is large. Delete {SECRET}.", is_out=True, private=SECRET)],
        lambda: [Reason("mine", f"Large keys: {SECRET * 200}.", private=SECRET * 200)],
    ],
    ids=["raises", "quotes twice", "too long for a report"],
)
def test_a_check_of_a_plugin(check):
    site = Site()
    Host(site.follower, site.cluster.clock).add_check(check)
    site.assert_private("/v1/history")


@pytest.mark.parametrize("error", [KeyError(SECRET), WrongVersion(f"now it raises {SECRET}")])
@pytest.mark.parametrize("is_learner", [False, True])
def test_a_server_that_stops_by_itself(error, is_learner):
    site = Site()
    if is_learner:
        site.leader.change_membership(Change(learners=(site.follower.settings.server_id,)))
        site.cluster.run(2)
    site.follower.fail_with(error)
    site.cluster.run(0.1)
    failed = site.follower.settings.server_id
    site.cluster.network.partition([failed], [each for each in site.cluster.ids if each != failed])
    site.assert_private()


def test_a_failed_disk_is_no_secret():
    site = Site()
    site.follower.fail_with(StorageError("raft.log: Input/output error"))
    site.cluster.run(2)
    assert all("/v1/health" in paths for paths in site.paths_with("Input/output error", "monitor"))


def test_a_snapshot_that_raises():
    site = Site()
    site.follower.machine.snapshot = site.follower.machine.image = site.follower.machine.chunks = quote
    site.follower.take_snapshot().addErrback(lambda _: None)
    site.assert_private()


def test_a_digest_that_raises():
    site = Site()
    site.cluster.servers[site.follower.settings.server_id].witness.digest = quote
    site.leader.propose(b"y")
    site.cluster.run(1)
    site.leader.replicas.check()
    site.assert_private("/v1/status")
