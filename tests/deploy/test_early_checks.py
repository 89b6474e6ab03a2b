"""The early checks that keep the replay short if digests are costly, in a simulated cluster."""

from itertools import pairwise
from types import SimpleNamespace

import attrs
import pytest

from tests.support.machine_kinds import HASHED, TYPED
from tests.support.simulated_deployments import visible_code  # noqa: F401
from tests.support.working_worlds import (
    COMMAND_S,
    extra_of,
    files_of,
    roles,
    wait_for_service,
    with_extras,
    work,
    working_world,
)
from txraft.deploy.replicas import checks
from txraft.node.snapshots import policy
from txraft.sessions.comparisons import Announcement

pytestmark = pytest.mark.gate

DIGEST_S = 0.6


@pytest.fixture(autouse=True)
def costly_digests(monkeypatch):
    monkeypatch.setattr(checks.Checks, "cost_s", lambda _, findings: DIGEST_S)


def checked_world(kind=HASHED, **options):
    """Return a world that has just had a check, so that the next regular one is 50 digests away."""
    world = working_world(kind, **options)
    world.sell(0)
    leader = world.cluster.elect()
    leader.replicas.append_check(leader.raft)
    world.run(0.5)
    return world


def watch(world, seconds):
    """Work for this long. Return the longest replay of any server, and the intervals between checks, in digests."""
    longest_s, times = 0, {last_check(world).time_ms}
    for _ in range(round(seconds / COMMAND_S)):
        work(world, COMMAND_S)
        longest_s = max(longest_s, *(node.snapshots.taker.replay_s for node in world.cluster.running()))
        times.add(last_check(world).time_ms)
    return longest_s / DIGEST_S, [(b - a) / 1000 / DIGEST_S for a, b in pairwise(sorted(times))]


def last_check(world):
    return world.cluster.elect().replicas.findings.current.at


def is_waiting(world, name):
    return world.node(name).snapshots.taker.attempt is not None


def until_announced(world):
    while not world.cluster.elect().replicas.checks.announced_index:
        work(world, COMMAND_S)
        assert world.now < 25


@pytest.mark.parametrize(("kind", "size"), [(TYPED, 1), (HASHED, 3)])
def test_each_replay_stays_near_ten_digests_and_checks_stay_ten_digests_apart(kind, size):
    world = checked_world(kind, size=size)
    longest, intervals = watch(world, 14)
    assert 10 <= longest < 12 and len(intervals) == 2 and min(intervals) >= 10
    world.start_again(*world.ids)
    wait_for_service(world, 6)
    assert (world.sell(0), world.alarms()) == (70, [])


def test_a_slightly_faster_follower_joins_each_check():
    world = checked_world(max_replay_time=7000)
    *_, fast = roles(world)
    world.cluster.servers[fast].apply_seconds = 0.8 * COMMAND_S
    work(world, 8)
    assert extra_of(world, fast).last_index == extra_of(world, world.leader()).last_index


def test_each_command_that_takes_longer_than_ten_digests_is_saved_by_all():
    world = checked_world(heartbeat_rate=1600, min_election_timeout=8000, max_election_timeout=10_000)
    for server in world.cluster.servers.values():
        server.apply_seconds = 12 * DIGEST_S
    for _ in range(2):
        world.sell(1)
        world.wait(lambda: all(node.snapshots.taker.replay_s < DIGEST_S for node in world.cluster.running()), 12)
        assert len(with_extras(world)) == 3


def test_after_the_load_falls_no_snapshot_waits_for_another_early_check():
    world = checked_world(size=1)
    work(world, 7)
    for _ in range(24):
        world.run(0.5)
        work(world, COMMAND_S)
    assert with_extras(world) and not is_waiting(world, "s1")


@pytest.mark.parametrize("cause", ["check_percent", "max_replay_time"])
def test_without_early_checks_on_the_leader_no_follower_starts_early(cause, monkeypatch):
    world = checked_world(**{"max_replay_time": 0} if cause == "max_replay_time" else {})
    leader = world.cluster.elect()
    if cause == "check_percent":
        monkeypatch.setattr(leader._server, "settings", attrs.evolve(leader.settings, check_percent=2))
    _, intervals = watch(world, 9)
    assert not intervals and not any(files_of(world, name, "/snapshots/") for name in world.ids)


def test_a_server_whose_state_differs_keeps_no_early_snapshot():
    world = checked_world()
    *_, odd = roles(world)
    world.cluster.record.skews[odd] = b"differs"
    until_announced(world)
    world.run(3)
    assert {*with_extras(world)} == {*world.ids} - {odd}


def test_the_check_waits_for_the_snapshots_child_and_survives_the_leader(monkeypatch):
    world = checked_world()
    before = last_check(world)
    monkeypatch.setattr(checks, "has_children", lambda: True)
    until_announced(world)
    world.run(1)
    assert last_check(world) == before and not with_extras(world)
    assert all(is_waiting(world, name) for name in world.ids)
    world.kill(world.leader())
    monkeypatch.setattr(checks, "has_children", lambda: False)
    world.wait(lambda: len(with_extras(world)) == 2, 5)


def test_a_leader_that_cannot_take_snapshots_announces_only_for_new_commands():
    world = checked_world()
    leader, *followers = roles(world)
    world.node(leader).snapshots.conditions[policy.HAS_CHILDREN] = lambda raft: True
    work(world, 8)
    assert with_extras(world) == followers
    before = last_check(world)
    world.run(20 * DIGEST_S)
    assert last_check(world) == before


def test_no_command_is_applied_while_the_announced_snapshot_reads_the_live_state():
    world = checked_world(size=1)
    node = world.node("s1")
    taker = node.snapshots.taker
    # This is how a server without a fork writes a typed class.
    taker._forker, taker._image, taker._stream = None, None, SimpleNamespace(chunks=node.machine.image)
    work(world, 2)
    node.replicas.checks.propose_quietly(Announcement())
    node.propose(b"[99, 1]")
    world.wait(lambda: taker.holds_state)
    assert node.raft.applied_index == taker.attempt.unchecked_index < node.raft.commit_index


def test_an_operators_check_does_not_make_the_leader_wait_for_a_regular_one():
    world = checked_world(size=1)
    node = world.node("s1")
    node.replicas.append_check(node.raft)
    world.run(0.5)
    work(world, 7)
    assert with_extras(world)
