"""What the verdict, the probes and the metrics say during a migration."""

import pytest

from tests.deploy.test_migrations import NEW, World
from tests.support.http import Admin
from txraft.monitoring.monitor import Monitor
from txraft.testing.world import server as simulated


@pytest.fixture
def world(monkeypatch):
    monkeypatch.setattr(simulated, "DEATHS", 0)
    return World()


def watch(world, name):
    admin = Admin(world.cluster, world.cluster.node(name))
    Monitor(admin.operations.health, admin.operations.history, world.cluster.clock).startService()
    return admin


def verdict_of(admin):
    return admin.operations.cluster_health()["verdict"]


def test_the_verdict_says_migrating_from_the_last_restart_to_the_switch_and_nothing_alerts(world):
    *others, last = world.ids
    for name in others:
        world.deploy(name, NEW)
    admins = [watch(world, name) for name in others]
    world.run(6)
    assert all(verdict_of(each)["summary"].startswith("Healthy:") for each in admins)

    world.network.crash(last)
    # A simulated link survives a crash. The restart is quick, so the others' last status from it hasn't expired.
    world.cluster.network.partition(others, [last])
    world.run(1)
    world.cluster.network.heal()
    world.deploy(last, NEW)
    world.slow_down(6)
    admins.append(watch(world, last))

    def is_running():
        assert not any(verdict_of(each)["summary"].startswith("Healthy") for each in admins)
        return all(replica.switching.pending_index for replica in world.replicas())

    world.wait(is_running)
    world.run(4)
    sentence = "The migration of Bank from version 1 to 2 runs on s1, s2, s3. Commands wait for it."
    for admin in admins:
        verdict = verdict_of(admin)
        assert (verdict["summary"], verdict["migration"]) == (f"Migrating: {sentence}", sentence)
        assert (verdict["state"], admin.ask("GET", "/readyz").text.strip()) == ("healthy", "ok")
        assert "txraft_problem{" not in admin.ask("GET", "/metrics").text

    world.wait(lambda: world.versions() == {2})
    world.run(2)
    for admin in admins:
        logged = [each.sentence for each in admin.operations.history.events if each.kind == "healthy"]
        assert logged[-1] == verdict_of(admin)["summary"] and all(each.startswith("Healthy:") for each in logged)
