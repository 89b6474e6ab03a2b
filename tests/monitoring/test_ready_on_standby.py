"""A rollout waits for `/readyz` of a server with changed code."""

from __future__ import annotations

from tests.support.simulated_deployments import World, show_code
from tests.support.tills import capped
from txraft.monitoring.health import Health
from txraft.testing.world import server as simulated


def test_a_server_on_standby_stays_ready_under_load_until_its_state_differs(monkeypatch):
    show_code(monkeypatch)
    monkeypatch.setattr(simulated, "DEATHS", 0)
    world = World()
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
    assert "gives another state" in readiness(75, 5000)[-1]
