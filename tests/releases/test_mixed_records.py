"""The previous release shares the record of literals and namesakes, whichever release leads."""

import pytest

from tests.support.processes import wait_until
from tests.support.releases import PREVIOUS, check_out
from tests.support.rollouts import KEPT, Release, UpgradingCluster, shop
from tests.support.stored_statuses import require_refusal

pytestmark = pytest.mark.cold

SETTINGS = ["min_election_timeout=1000", "max_election_timeout=2000", "state_machine=shop:Shop"]


def release(fee=5, members="OPEN PAID"):
    def status(names):
        return f"import enum\nStatus = enum.Enum('Status', {names!r})\n"

    source = shop("price = self.fee", "import bills, users", members=f"fee: int = {fee}\nextras: dict")
    return Release({"app/shop.py": source, "app/bills.py": status(members), "app/users.py": status("NEW BANNED")})


@pytest.mark.full
def test_a_mixed_cluster_keeps_the_record_and_can_go_back(tmp_path, stack):
    (old := tmp_path / "earlier").mkdir()
    cluster = UpgradingCluster(tmp_path, stack, release(), 3, SETTINGS, check_out(PREVIOUS, old))
    stack.callback(lambda: print(cluster.logs()))
    first, second, _ = cluster.hosts
    cluster.order()
    cluster.upgrade(first)
    for leader in (first, second):
        cluster.make_leader(leader)
        assert cluster.order() == {"5"}

    first.stop()
    require_refusal(first, release(fee=7), "the new initial value of `Shop.fee = 7` would have no effect")
    require_refusal(first, release(members="DRAFT OPEN PAID"), "`bills:Status.PAID` now belongs to `bills:Status.OPEN`")

    first.checkout = old
    require_refusal(first, release(fee=7), "the new initial value of `Shop.fee = 7` would have no effect")
    first.start(release())
    wait_until(first.serves, "the server is back with the previous release")
    assert (cluster.order(), cluster.outcome()) == ({"5"}, KEPT)
