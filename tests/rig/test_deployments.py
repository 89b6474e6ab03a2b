"""The search through the orders of events in a deployment."""

import pytest

from tests.rig import environments
from tests.rig.deployments import CHANGES, SlowTrial, search
from tests.support.simulated_deployments import show_code
from txraft.deploy.rules import recovery

pytestmark = [pytest.mark.gate, pytest.mark.background, pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")]

LAST_RESTART = ["sell", "stop s1", "start s1 new", "stop s2", "start s2 new", "sell"]
COPYING = ["sell", "wait", "wait", *LAST_RESTART[1:], "wait", "wait", "sell", "signal s3"]


@pytest.mark.full
def test_each_short_order_on_a_single_server_keeps_its_results():
    assert search(1, "fix", depth=4)[0] > 15


@pytest.mark.full
@pytest.mark.parametrize("change", CHANGES)
def test_each_step_before_the_last_restart_keeps_the_results(change):
    assert search(3, change, depth=1, begin=LAST_RESTART)[0] > 5


@pytest.mark.full
def test_the_search_finds_an_outage_that_needs_an_operator(monkeypatch):
    monkeypatch.setattr(recovery, "is_replay_due", lambda facts: False)
    with pytest.raises(AssertionError, match="after sell: a majority is up, and doesn't serve"):
        search(3, "fix", depth=1, begin=[*LAST_RESTART, "kill s3"])


def test_the_search_finds_a_changed_result(monkeypatch):
    monkeypatch.setattr(recovery, "_is_unserved", lambda facts: True)
    with pytest.raises(AssertionError, match=r"after sell, kill s1, start s1 new: s1 has \{0: 1000\}"):
        search(1, "fix", depth=3)


@pytest.mark.full
@pytest.mark.parametrize("change", ["fix", "addition", "plugin", "rewording", "format"])
@pytest.mark.parametrize(("size", "depth", "begin"), [(1, 20, []), (2, 4, ["sell"]), (3, 3, LAST_RESTART)])
def test_longer_orders_keep_the_results(size, depth, begin, change):
    assert search(size, change, depth, begin)[0] > 30


@pytest.mark.full
def test_longer_orders_after_a_release_has_raised_keep_the_results():
    assert search(3, "exception", 3, LAST_RESTART)[0] > 30


def test_a_slow_trial_passes_each_stage_of_a_copy(monkeypatch):
    show_code(monkeypatch)
    trial = SlowTrial(3, "fix")
    for step in COPYING:
        trial.take(*step.split())
    world = trial.world
    assert world.node("s3").deployments.hand_over.is_copying
    for kind in ("snapshot", "transfer", "restore"):
        assert (world.slowness.jobs[-1].kind, world.slowness.jobs[-1].has_ended) == (kind, False)
        trial.take("pass")


def test_the_search_finds_a_result_that_a_kill_during_a_copy_changes(monkeypatch):
    monkeypatch.setattr(recovery, "_is_unserved", lambda facts: True)
    with pytest.raises(AssertionError, match=r"s\d has \{.*clients were told"):
        search(3, "fix", depth=1, begin=[*COPYING, "kill s3"], is_slow=True)


@pytest.mark.full
@pytest.mark.parametrize("change", ["fix", "addition", "plugin"])
@pytest.mark.parametrize("passes", range(3))
def test_orders_at_each_stage_of_a_copy_keep_the_results(passes, change):
    assert search(3, change, 2, COPYING + ["pass"] * passes, is_slow=True)[0] > 30


# -- starts in a wrong environment


def test_each_step_after_a_wrong_start_keeps_the_prices():
    assert environments.search(3, "id", depth=1, begin=["sell", "wrong s1 s2"])[0] > 10


@pytest.mark.parametrize(
    "begin", [["sell", "wrong s1 s2"], pytest.param(["sell", "wait", "wrong s1 s2", "sell"], marks=pytest.mark.full)]
)
def test_the_search_finds_wrong_processes_that_outvote_their_witness(begin, monkeypatch):
    monkeypatch.setattr(recovery, "lacks_witnesses", lambda facts: False)
    with pytest.raises(AssertionError, match=r"has replayed wrongly, and has helped to outvote s3"):
        environments.search(3, "id", depth=1, begin=begin)


@pytest.mark.full
@pytest.mark.parametrize(
    ("begin", "shop"),
    [
        ("sell", "price"),
        ("sell", "exception"),
        ("sell,wait,wrong s1", "id"),
        ("sell,wait,wrong s1", "plugin"),
        ("sell,wait,wrong s1 s2 s3", "price"),
        ("sell,wait,wrong s1 s2 s3", "plugin"),
    ],
)
def test_longer_orders_of_wrong_starts_keep_the_prices(begin, shop):
    assert environments.search(3, shop, 2, begin.split(","))[0] > 30


@pytest.mark.full
@pytest.mark.parametrize("shop", environments.SHOPS)
@pytest.mark.parametrize(("size", "walks"), [(3, 20), (5, 5)])
def test_random_orders_of_wrong_starts_keep_the_prices(size, walks, shop):
    for seed in range(walks):
        environments.walk(size, shop, 10, seed, begin=["sell", *["wait"] * (seed % 2)])
