"""A rollout waits for `/readyz` of a server with changed code."""

from __future__ import annotations

import pytest

from tests.support.simulated_deployments import World, show_code
from tests.support.tills import capped
from txraft.monitoring.health import Health
from txraft.testing.world import server as simulated


@pytest.mark.full
@pytest.mark.parametrize("has_copies", [True, False])
def test_a_standby_that_differs_is_ready_only_if_it_has_a_copy_of_the_active_code(monkeypatch, has_copies):
    show_code(monkeypatch)
    monkeypatch.setattr(simulated, "DEATHS", 0)
    world = World(has_copies=has_copies)
    world.sell(20)
    world.stop("s3")
    world.start("s3", capped)
    health = Health(world.node("s3"), lambda: world.cluster.clock.now)

    def readiness(writes, amount):
        answers = []
        for _ in range(writes):
            world.sell(amount)
            world.run(0.2)
            answers.append(health.ready())
        return answers

    assert health.ready()
    assert readiness(50, 1)[-20:] == [""] * 20
    answers = readiness(30, 5000)
    assert {*answers} == {""} if has_copies else "a different state" in answers[-1]
