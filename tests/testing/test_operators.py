"""The operators' requests in a simulated run take effect, and get the right answers."""

from __future__ import annotations

import dataclasses

import pytest

from txraft.core.change import Change
from txraft.core.errors import InvariantBroken
from txraft.core.membership import Membership
from txraft.testing.faults.schedule import parse_schedule
from txraft.testing.simulation import Options, Simulation
from txraft.testing.workloads.operators import check_made

pytestmark = pytest.mark.gate

# Not the profile `removals`: there, a founder may start late, and changes have to wait for it.
CALM = Options(seed=3, profile="members", size=3, ending="safety", timing=0, limits=0, spares=1)


def run(*lines: str) -> tuple[Simulation, dict[str, int]]:
    """Run a schedule without other faults. Return the simulation, and its counters by name."""
    simulation = Simulation(CALM, parse_schedule("\n".join(lines)))
    report = simulation.run()
    return simulation, {**report.faults, **report.outcomes, **report.reached}


def test_a_removed_server_gets_an_empty_disk_and_is_added_again():
    """M10."""
    simulation, done = run("2000 renew leader-0 s2", "6000 client leader-0 write k1")
    assert (done["renew"], done["renewed"], done["change: done"], done["M10"]) == (1, 1, 2, 1)
    assert "s2" in simulation.cluster._rafts["s2"].membership.voters
    assert simulation.cluster.is_named("s2")
    assert simulation.cluster.wiped_members() == []


def test_a_member_is_reached_at_its_new_address():
    """M19."""
    simulation, done = run("2000 change leader-0 ~s4", "4000 change leader-0 @s4=s4/1", "6000 client leader-0 write k1")
    assert (done["change: done"], done["M19"]) == (2, 1)
    membership = simulation.cluster._rafts["s4"].membership
    assert (membership.learners, membership.address("s4")) == (("s4",), "s4/1")


@pytest.mark.parametrize(
    ("asked", "answered"),
    [
        (Change(voters=("s4",)), {}),
        (Change(learners=("s1",)), {}),
        (Change(removed=("s1",)), {}),
        (Change(addresses={"s1": "elsewhere"}), {}),
        (Change(voters=("s1",)), {"outgoing": ("s1", "s2")}),
        # No server has this membership.
        (Change(removed=("s4",)), {"voters": ("s1", "s2")}),
    ],
)
def test_a_wrong_answer_to_a_change_is_found(asked, answered):
    """M20."""
    simulation = Simulation(CALM, [])
    cluster = simulation.cluster
    cluster.start()
    node = cluster.elect()
    cluster.run(1)
    membership: Membership = dataclasses.replace(node.raft.membership, **answered)
    with pytest.raises(InvariantBroken, match=r"not the requested one|reported as done before"):
        check_made(membership, node, asked)
    check_made(node.raft.membership, node, Change(removed=("s4",)))
