"""The events and the members' health name the code and its distribution."""

import attrs
import pytest

from tests.support.simulated_deployments import World, show_code
from tests.support.tills import capped, first
from txraft.monitoring.health import Health
from txraft.monitoring.monitor import History, Monitor
from txraft.testing.checks.machine_truth import Witness
from txraft.user_code.fingerprint import code_of


class Monitors:
    """Monitors each server of a world."""

    def __init__(self):
        self.health, self.history = {}, {}

    def start(self, world, name):
        clock = world.cluster.servers[name].clock
        self.health[name], self.history[name] = Health(world.node(name), clock.seconds), History()
        Monitor(self.health[name], self.history[name], clock).startService()

    def events(self, name):
        return [event.sentence for event in self.history[name].public_events if event.kind == "code"]


@pytest.mark.gate
def test_each_switch_is_one_event_also_if_only_a_library_has_changed(monkeypatch):
    old, new = (code_of(each.Till).fingerprint for each in (first, capped))
    show_code(monkeypatch)
    shown, releases = Witness.code.fget, {old: "till 1.0", new: "till 1.1"}

    def installed(witness):
        return attrs.evolve(code := shown(witness), release=releases[code.fingerprint])

    monkeypatch.setattr(Witness, "code", property(installed))
    monitors = Monitors()
    world = World(on_start=monitors.start)
    world.sell(1)
    for active, release in (old, "till 1.0"), (new, "till 1.1"):
        world.deploy("s1", capped)
        world.run(1.5)
        assert [each.distribution for each in monitors.health["s2"].look().servers] == ["till 1.1", release, release]
        for name in "s2", "s3":
            world.deploy(name, capped)
        world.wait(lambda: world.all_serve(capped))
        world.run(1.5)
        began, switched = monitors.events("s1")
        assert began.startswith(f"The active code is {active}")
        assert switched == f"The cluster has switched to code {new} (till 1.1)."
        world.libraries = {name: {"rates": "2.0"} for name in world.ids}
