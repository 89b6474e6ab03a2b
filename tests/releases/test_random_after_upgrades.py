"""`self.random` gets secret seeds at the upgrades from 0.13 and 0.14, and earlier entries keep their values."""

import json
from random import Random

import pytest

from tests.support.processes import DEADLINE_S, wait_until
from tests.support.releases import PREVIOUS, check_out
from tests.support.rollouts import KEPT, Cluster, Host, Release, UpgradingCluster, shop
from txraft.core.levels import CURRENT

pytestmark = [pytest.mark.full, pytest.mark.cold]

RELEASE = Release({"app/shop.py": shop("price = self.random.getrandbits(64)")})
SETTINGS = ["min_election_timeout=1000", "max_election_timeout=2000"]
SEEDED = f"commands follow the rules of txraft {CURRENT.release}"


def checkout_in(directory, release="0.13"):
    (directory / "earlier").mkdir()
    return check_out(release, directory / "earlier")


def can_be_guessed(cluster):
    """Place an order, and return whether the index and the time of a log entry give its price."""
    [price] = cluster.order(1)
    pages = (json.loads(host.get("/v1/log?count=20")[1] or '{"entries": []}') for host in cluster.hosts)
    seeds = [f"{entry['index']} {entry['time_ms']}" for page in pages for entry in page["entries"]]
    return price in {str(Random(seed).getrandbits(64)) for seed in seeds}


@pytest.mark.parametrize("upgrade", [Cluster.full_restart, Cluster.crash])
def test_the_secret_starts_with_the_upgrade_and_survives_a_crash(tmp_path, stack, upgrade):
    cluster = UpgradingCluster(tmp_path, stack, RELEASE, 3, SETTINGS, checkout_in(tmp_path))
    stack.callback(lambda: print(cluster.logs()))
    assert can_be_guessed(cluster)
    cluster.upgrade_all(upgrade)
    wait_until(lambda: all(SEEDED in host.output for host in cluster.hosts), "all servers have the secret")
    assert cluster.outcome() == KEPT
    assert not can_be_guessed(cluster)

    cluster.crash(RELEASE)
    assert cluster.outcome() == KEPT
    assert not can_be_guessed(cluster)
    assert cluster.logged_alarms() == []


@pytest.mark.parametrize("end", [Host.kill, Host.stop])
@pytest.mark.parametrize("release", ["0.13", "0.14", PREVIOUS])
def test_an_earlier_release_refuses_a_log_or_a_snapshot_with_a_secret_and_a_level(tmp_path, stack, end, release):
    """It could replay the commands by different rules, such as with different random values."""
    cluster = Cluster(tmp_path, stack, RELEASE, 1)
    [host] = cluster.hosts
    cluster.order()
    end(host)
    host.checkout = checkout_in(tmp_path, release)
    host.start()
    assert host.process.wait(DEADLINE_S) == 1 and "Upgrade txraft here" in host.output
    host.checkout = None
    host.start()
    assert cluster.outcome() == KEPT


def test_a_copy_gets_a_secret_seed_with_the_upgrade_from_release_0_14(tmp_path, stack):
    release = Release({"app/shop.py": shop("price = copy.copy(self).random.getrandbits(64)", "import copy")})
    cluster = UpgradingCluster(tmp_path, stack, release, 3, SETTINGS, checkout_in(tmp_path, "0.14"))
    stack.callback(lambda: print(cluster.logs()))
    assert can_be_guessed(cluster)
    cluster.upgrade_all(Cluster.full_restart)
    wait_until(lambda: all(SEEDED in host.output for host in cluster.hosts), "all servers have the level")
    assert not can_be_guessed(cluster)
    cluster.crash(release)
    assert cluster.outcome() == KEPT
    assert cluster.logged_alarms() == []
