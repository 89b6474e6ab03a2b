"""`self.random` gets its secret when the last member leaves release 0.13, and earlier entries keep their values."""

import json
from random import Random

import pytest

from tests.support.processes import wait_until
from tests.support.releases import check_out
from tests.support.rollouts import KEPT, Cluster, Release, shop

pytestmark = [pytest.mark.long, pytest.mark.cold]

RELEASE = Release({"app/shop.py": shop("price = self.random.getrandbits(64)")})
SETTINGS = ["min_election_timeout=1000", "max_election_timeout=2000"]
SEEDED = "self.random is seeded with a secret"


class OfRelease013(Cluster):
    def __init__(self, directory, stack):
        (directory / "earlier").mkdir()
        self.checkout = check_out("0.13", directory / "earlier")
        super().__init__(directory, stack, RELEASE, 3, SETTINGS)

    def start(self, host, release):
        host.checkout = self.checkout
        host.start(release)

    def can_be_guessed(self):
        """Place an order, and return whether the index and the time of a log entry give its price."""
        [price] = self.order(1)
        pages = (json.loads(host.get("/v1/log?count=20")[1] or '{"entries": []}') for host in self.hosts)
        seeds = [f"{entry['index']} {entry['time_ms']}" for page in pages for entry in page["entries"]]
        return price in {str(Random(seed).getrandbits(64)) for seed in seeds}


def test_the_secret_begins_after_the_last_upgrade_and_keeps_release_0_13_out(tmp_path, stack):
    cluster = OfRelease013(tmp_path, stack)
    stack.callback(lambda: print(cluster.logs()))
    for host in cluster.hosts:
        assert cluster.can_be_guessed()
        host.kill()
        host.checkout = None
        assert cluster.can_be_guessed()
        host.start()
        wait_until(host.serves, "the upgraded server serves")
    wait_until(lambda: all(SEEDED in host.output for host in cluster.hosts), "all servers have the secret")
    assert not cluster.can_be_guessed()

    cluster.crash(RELEASE)
    assert cluster.outcome() == KEPT
    assert not cluster.can_be_guessed()
    assert cluster.logged_alarms() == []

    cluster.hosts[0].stop()
    cluster.start(cluster.hosts[0], RELEASE)
    wait_until(lambda: "install txraft 0.14 or later" in cluster.hosts[0].output, "the old release is refused")
    assert not cluster.can_be_guessed()
