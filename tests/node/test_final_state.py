"""The state that a stopped server offers for a backup when it can't rely on its files."""

import pytest

from tests.support.machine_kinds import TYPED, UNPROTECTED
from tests.support.simulated_deployments import visible_code  # noqa: F401
from tests.support.tills import first
from tests.support.working_worlds import working_world
from txraft.deploy.rules import snapshots as rows
from txraft.errors import DatabaseFailed, MachineError, OutdatedData, SnapshotRefused
from txraft.typed.state_machine import TypedStateMachine


def working(kind=TYPED, size=1):
    world = working_world(kind, size=size)
    world.sell(1)
    return world, world.node("s1")


def final_state(node, error=None):
    """Fail the server, and return the last index and the machine's chunks of its backup."""
    node.fail_with(error or OutdatedData("replaced"))
    meta, _, chunks = node.snapshots.final_state()
    return meta.last_index, [*chunks()]


def behind():
    """Return a server that has stored a sale, but not applied it, and the number of that sale."""
    world, node = working()
    client = world.client()
    opening = world.begin_sale(client, 1)
    world.wait(lambda: opening in world.told)
    applied_index = node.raft.applied_index
    node.snapshots.taker.holds_state = True
    number = world.begin_sale(client, 5)
    world.wait(lambda: node.raft.commit_index > applied_index)
    world.run(1)
    assert node.raft.applied_index == applied_index
    return node, number


def test_entries_that_are_stored_but_not_applied_are_included():
    node, number = behind()
    # The simulator's witness adds two chunks of its own.
    index, (_, _, *chunks) = final_state(node)
    machine = TypedStateMachine(first.Till)
    machine.restore(chunks)
    assert index == node.raft.commit_index and number in machine.machine.receipts


@pytest.mark.parametrize("is_after", [False, True])
def test_the_state_must_be_savable_before_and_after_those_entries(is_after):
    node, _ = behind()
    position = node.machine.position
    node.snapshots.conditions[rows.UNCONFIRMED] = lambda raft: (node.machine.position != position) == is_after
    with pytest.raises(SnapshotRefused, match="nothing has confirmed it"):
        final_state(node)


def test_a_server_with_other_voters_needs_no_backup():
    _, node = working(size=3)
    node.fail_with(OutdatedData("replaced"))
    assert node.snapshots.final_state() is None


@pytest.mark.parametrize("error", [MachineError("raised"), DatabaseFailed("disk")])
def test_a_state_whose_command_may_be_half_applied_is_not_saved(error):
    with pytest.raises(SnapshotRefused, match="may be wrong"):
        final_state(working()[1], error)


@pytest.mark.parametrize("obstacle", rows.UNSAVABLE)
def test_a_state_that_must_not_be_in_a_snapshot_is_not_saved(obstacle):
    _, node = working()
    node.snapshots.conditions[obstacle] = lambda raft: True
    with pytest.raises(SnapshotRefused) as caught:
        final_state(node)
    assert str(caught.value) == obstacle.why


@pytest.mark.gate
@pytest.mark.parametrize(
    ("owner", "name", "value"), [("raft", "is_restored", False), ("_server", "is_quarantined", True)]
)
def test_a_state_that_is_not_restored_or_is_quarantined_is_not_saved(owner, name, value):
    _, node = working()
    setattr(getattr(node, owner), name, value)
    with pytest.raises(SnapshotRefused, match="may be wrong"):
        final_state(node)


def test_a_stub_of_snapshot_gives_no_backup(monkeypatch):
    monkeypatch.setattr("txraft.node.snapshots.keeper.chunks_of", lambda machine: iter([b""]))
    with pytest.raises(SnapshotRefused, match="no bytes"):
        final_state(working(UNPROTECTED)[1])
