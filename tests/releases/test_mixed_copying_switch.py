"""Real servers with slow digests switch to new code while some of them run the previous release."""

import pytest

from tests.support.releases import PREVIOUS, check_out
from tests.support.rollouts import KEPT
from tests.support.slow_switches import SlowSwitch

pytestmark = [pytest.mark.process, pytest.mark.cold]


@pytest.mark.full
@pytest.mark.parametrize("earlier", [{0, 1}, {0}, {2}], ids=["both_standbys", "one_standby", "last_server"])
def test_the_switch_keeps_each_order_and_needs_no_replay(tmp_path, tmp_path_factory, stack, earlier):
    checkout = check_out(PREVIOUS, tmp_path_factory.mktemp("old"))
    cluster = SlowSwitch(tmp_path, stack, [checkout if at in earlier else None for at in range(3)])
    assert cluster.last.raftctl("members").stdout.count(f" {PREVIOUS}.0 ") == len(earlier)
    cluster.switch_under_calls()
    assert cluster.order() == {"4"}
    assert (cluster.finish(), cluster.logged_alarms()) == (KEPT, [])
    assert "with the source archive" not in cluster.logs()
