"""Deployments in a simulated cluster whose failed commands still keep their changes, after the upgrade to 0.16."""

import pytest

from tests.support.simulated_deployments import World, visible_code  # noqa: F401
from tests.support.tills import capped, first, guarded
from txraft.core.levels import CURRENT
from txraft.node.upgrades import Upgrades

pytestmark = pytest.mark.gate


def rules_in(world):
    return {world.node(name).inspector.machine().is_atomic for name in world.up()}


@pytest.fixture
def world(monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(Upgrades, "behind", lambda self, level: [*self._transport.identities()])
        world = World(code=first)
        world.sell(1)
    world.start_again(*world.ids)
    world.wait(lambda: all(world.node(name).upgrades.active_level == CURRENT for name in world.ids))
    assert rules_in(world) == {False}
    return world


def test_an_update_of_a_library_or_of_python_is_no_edit(world):
    for name in world.ids:
        world.libraries[name], world.builds[name] = {"rates": "2.0"}, {"Python": "3.12"}
        world.deploy(name, first)
    world.check(first)
    assert rules_in(world) == {False}


def test_an_edit_is_refused_until_it_has_a_higher_version(world):
    world.stop("s1")
    world.start("s1", capped)
    world.run(5)
    assert "write `version = 2`" in world.refusal("s1")
    world.kill("s1")
    world.start("s1", guarded)
    for name in ("s2", "s3"):
        world.deploy(name, guarded)
    world.check(guarded)
    assert rules_in(world) == {True}
