"""During a rolling upgrade, a plugin without digests keeps its keys, and both releases compare their snapshots."""

import json

import attrs
import pytest

from tests.support.plugin_rollouts import PluginCluster, plugin_shop
from tests.support.processes import wait_until
from tests.support.releases import PREVIOUS, check_out
from tests.support.rollouts import KEPT, Release
from tests.support.snapshot_formats import QUICK_CHECKS


def timed_comparison(cluster, host):
    """Place an order. Return the result of the timed check that follows, once all servers have reported."""

    def status():
        return json.loads(host.get("/v1/status")[1])

    def is_complete():
        found.update(status()["comparison"])
        return found["index"] > index and not found["unchecked"]

    found = {}
    index = status()["last_index"]
    cluster.order(1)
    wait_until(is_complete, "all servers report on a timed check")
    return found


@pytest.mark.full
def test_each_release_leads_a_timed_check_that_finds_no_difference(tmp_path, tmp_path_factory, stack):
    new = Release({"app/shop.py": plugin_shop(top=QUICK_CHECKS)})
    old = attrs.evolve(new, environment={"PYTHONPATH": str(check_out(PREVIOUS, tmp_path_factory.mktemp("old")))})
    cluster = PluginCluster(tmp_path, stack, old, 3, ["shop_label=tea", "read_lease=100ms"])
    stack.callback(lambda: print(cluster.logs()))
    upgraded, other, _ = cluster.hosts
    wait_until(lambda: all(host.serves() for host in cluster.hosts), "all servers serve")
    timed_comparison(cluster, upgraded)
    upgraded.kill()
    upgraded.start(new)
    wait_until(upgraded.serves, "the upgraded server serves")
    for leader in (other, upgraded):
        cluster.make_leader(leader)
        found = timed_comparison(cluster, leader)
        assert (found["result"], len(found["equal"])) == ("equal", 3)
    assert (cluster.outcome(), cluster.logged_alarms()) == (KEPT, [])
    assert "from the active code" not in cluster.logs()
