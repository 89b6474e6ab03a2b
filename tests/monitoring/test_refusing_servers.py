"""The verdict of a simulated cluster in which servers refuse their replay."""

import pytest

from tests.support.simulated_deployments import World, verdict, visible_code  # noqa: F401
from tests.support.tills import priced

pytestmark = pytest.mark.gate


def with_refusing(count, size=3, **settings):
    world = World(size=size, code=priced, **settings).with_other_hosts()
    world.sell(20)
    world.run(3)
    world.start_again(*world.ids[:count], price="2")
    world.wait(lambda: all(map(world.refusal, world.ids[:count])))
    world.run(1)
    return world


@pytest.mark.parametrize(
    ("count", "size", "state", "survived"), [(2, 3, "degraded", 0), (3, 5, "degraded", 1), (3, 3, "unavailable", 1)]
)
def test_the_cluster_is_available_while_one_server_serves(count, size, state, survived):
    world = with_refusing(count, size)
    for found in (verdict(world, name) for name in world.ids):
        assert (found.state, found.problems[0].code) == (state, "past_unconfirmed")
        assert state == "unavailable" or found.failures_survived == survived


def test_a_refusal_is_named_before_the_full_log_that_it_causes():
    world = with_refusing(2, snapshot_log_bytes=4096, snapshot_log_limit=2)
    world.keep_selling([1])
    world.wait(lambda: all(world.node(name).snapshots.limit.is_held for name in ("s1", "s2")))
    world.run(10)
    found = verdict(world, "s3")
    assert (found.state, found.problems[0].code) == ("unavailable", "past_unconfirmed")
    assert "log_full" in [problem.code for problem in found.problems]
