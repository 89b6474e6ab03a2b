"""During an upgrade from 0.8, a plugin without digests keeps its keys, and both releases compare their snapshots."""

import json

import attrs
import pytest

from tests.support.plugin_rollouts import PluginCluster, plugin_shop
from tests.support.processes import wait_until
from tests.support.releases import check_out
from tests.support.rollouts import KEPT, Release
from tests.support.snapshot_formats import QUICK_CHECKS


def timed_comparison(cluster, host):
    """Place an order. Return the result of the timed check that follows, once all servers have reported."""

    def status():
        return json.loads(host.get("/v1/status")[1])

    def is_complete():
        found.update(status()["comparison"])
        return found["index"] > index and (not found["unchecked"] or "can't tell" in found["why_unchecked"])

    found = {}
    index = status()["last_index"]
    cluster.order(1)
    wait_until(is_complete, "all servers report on a timed check")
    return found


@pytest.mark.soak
@pytest.mark.long
def test_each_release_leads_a_timed_check_that_finds_no_difference(tmp_path, tmp_path_factory, stack):
    new = Release({"app/shop.py": plugin_shop(top=QUICK_CHECKS, is_ordered=False)})
    old = attrs.evolve(new, environment={"PYTHONPATH": str(check_out("0.8", tmp_path_factory.mktemp("old")))})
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
        if leader is other:
            # Release 0.8 calls equal unordered hashes "equal", so this shows that both releases compute the same.
            assert len(found["equal"]) == 3
        else:
            assert (found["result"], found["equal"]) == ("not checked", [])
            assert other.server_id in found["why_unchecked"] and "ran txraft 0.8" in found["why_unchecked"]
    assert (cluster.outcome(), cluster.logged_alarms()) == (KEPT, [])
    assert "from the active code" not in cluster.logs()
