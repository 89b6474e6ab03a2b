"""With `auto_join`, a server is new or wiped at some step of a deployment."""

import itertools

import pytest

from tests.support.simulated_deployments import World, show_code
from tests.support.tills import capped, first

SLOW = {"heartbeat_rate": 400, "min_election_timeout": 600, "max_election_timeout": 1000}
QUICK = [(1, "s2", capped), (2, "s4", first)]
CASES = [
    pytest.param(*case, marks=() if case in QUICK else pytest.mark.full)
    for case in itertools.product((0, 1, 2), ("s1", "s2", "s3", "s4"), (first, capped))
]


@pytest.mark.full
@pytest.mark.parametrize(("deployed", "name", "code"), CASES)
def test_the_server_becomes_a_voter_and_no_result_changes(deployed, name, code, monkeypatch):
    show_code(monkeypatch)
    world = World(passive=1, auto_join=True, **SLOW)
    world.sell(5000)
    for other in world.ids[:deployed]:
        world.deploy(other, capped)
        world.sell(5000)
    if name in world.ids:
        world.kill(name)
        world.cluster.wipe(name)
        del world.kept[name], world.notes[name]
    world.start(name, code)
    amounts = [20, 5000]
    world.keep_selling(amounts, pause_s=3)
    raft = world.node(name).raft
    world.wait(lambda: raft.may_campaign and not raft.membership.is_changing, 30)
    for other in world.up():
        if world.codes[other] is first:
            world.deploy(other, capped)
    amounts.clear()
    world.check(capped)
    assert [*world.cluster.elect().raft.membership.voters] == world.up()
