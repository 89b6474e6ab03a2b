"""The endings wait for the effects of faults to end. They still fail if a server never recovers."""

from __future__ import annotations

import pytest

from txraft.core.errors import InvariantBroken
from txraft.testing.faults.schedule import parse_schedule
from txraft.testing.shrinking import failure_of
from txraft.testing.simulation import Options, Simulation
from txraft.testing.world.transfers import CHUNK_BYTES

pytestmark = pytest.mark.gate


def writes(count: int, first_ms: int) -> list[str]:
    """Return schedule lines for `count` writes, one every 10 ms."""
    return [f"{first_ms + 10 * number} client leader-0 write k{number}" for number in range(count)]


def failures(lines: list[str], profile: str = "standard", size: int = 3) -> set[str | None]:
    """
    Return the failures of ten runs of a schedule. None stands for a run that passes.

    The longest election timeout is 0.1 s. The ending restarts each server with a chance of one half, which hides the
    case. So there are ten runs.
    """
    schedule = parse_schedule("\n".join(lines))
    runs = [Options(seed, profile, size=size, ending="agreement", timing=1, limits=0) for seed in range(10)]
    return {failure_of(options, schedule) for options in runs}


FULL_LEADER = [
    "0 fill-disk s1 5000",
    "100 transfer leader-0 s2",
    *writes(55, first_ms=200),
    "1100 transfer leader-0 s1",
    "1800 heal",
]
"""
A leader transfers its leadership after the faults have ended.

At 0.7 s, s1 notices that its disk is full. It becomes the leader at 1.1 s, and checks for room at 1.7 s.

The faults end at 1.8 s. At 2.1 s, s1 has led without room for ten election timeouts, so it transfers its leadership.
Its next check for room is only at 2.7 s.
"""


@pytest.mark.full
def test_a_leader_may_transfer_its_leadership_before_it_notices_that_its_disk_has_room() -> None:
    assert failures(FULL_LEADER) == {None}


@pytest.mark.full
def test_a_server_that_never_notices_room_is_found_although_another_one_leads(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("txraft.node.diagnosis.disk_space.RETRY_S", 1000.0)
    assert "InvariantBroken: a server did not find room for commands in time" in failures(FULL_LEADER)


def test_a_server_at_its_log_limit_may_wait_as_long_as_its_failed_snapshot_took() -> None:
    """The snapshot fails at 5.1 s, after 3.5 s. So the next attempt is at 8.6 s."""
    lines = [
        "1500 disk s1 fast",
        "1500 slow-snapshots s1 100",
        "1500 fail-snapshot s1 rename EIO 1",
        *writes(8, first_ms=1510),
        "1600 pause s1",
        "5000 resume s1",
        *writes(50, first_ms=5010),
        "5600 heal",
    ]
    assert failures(lines, "full-logs", size=1) == {None}


def test_the_pause_after_a_failed_snapshot_is_awaited_although_the_log_has_room() -> None:
    """The log reaches its limit later, while the server still pauses."""
    simulation = Simulation(Options(0, "standard", size=1, ending="agreement", timing=1, limits=0), [])
    cluster = simulation.cluster
    cluster.start()
    leader = cluster.elect()
    simulation.faults.do_fail_snapshot("s1", "rename", "EIO", "1")
    leader.take_snapshot().addErrback(lambda _: None)
    assert cluster.run_until(lambda: leader.snapshots.taker.is_pausing(is_urgent=True))
    simulation._endings._require_space()
    assert not leader.snapshots.taker.is_pausing(is_urgent=True)


def test_a_comparison_waits_for_the_snapshot_of_a_leader_at_its_log_limit() -> None:
    """A few entries fill a tiny log. Until its snapshot is done, the leader refuses a comparison like any command."""
    simulation = Simulation(Options(0, "full-logs", size=3, ending="agreement", timing=1, limits=0), [])
    cluster = simulation.cluster
    cluster.start()
    leader = cluster.elect()
    assert cluster.run_until(lambda: leader.snapshots.limit.is_reached)
    simulation._endings._require_equal_replicas()
    assert cluster.elect().replicas.status().result == "equal"


def wait_for_a_slow_leader(deadlines: float, majority: tuple[str, ...] = ("s2", "s3")) -> None:
    """
    s2 and s3 are healthy, but s2 follows s1, which has a slow disk.

    s1 has no link to s3. So it can commit only after s2 has received its snapshot.

    :param deadlines: how long the snapshot takes, as a multiple of the check's deadline.
    :param majority: the servers that the check takes for healthy.
    """
    simulation = Simulation(Options(0, "standard", size=3, ending="liveness", timing=2, limits=1), [])
    cluster, endings = simulation.cluster, simulation._endings
    cluster.start()
    cluster.elect().transfer_leadership("s1")
    cluster.run(1)
    leader = cluster.node("s1")
    cluster.crash("s2", keep="all")
    cluster.run(30)
    for _ in range(600):
        simulation.workload.request(leader, "write", "k1")
        cluster.run(0.01)
    cluster.network.partition(["s1"], ["s3"])
    simulation.workload.request(leader, "write", "k1")
    cluster.servers["s1"].disk_seconds = lambda: 2.0
    cluster.start("s2")
    chunks = leader.snapshots._store.kept()[0].size / CHUNK_BYTES
    cluster.run(0.1)
    endings._require_of([*majority], lambda: endings._leads(["s2", "s3"]), "no leader", 2.0 * chunks / deadlines)


def test_a_slow_leader_outside_the_majority_gets_more_time_while_its_snapshot_makes_progress() -> None:
    wait_for_a_slow_leader(deadlines=1.5)


def test_a_slow_leader_does_not_get_unlimited_time() -> None:
    with pytest.raises(InvariantBroken, match="no leader"):
        wait_for_a_slow_leader(deadlines=4)


def test_a_leader_in_the_majority_gets_no_more_time() -> None:
    with pytest.raises(InvariantBroken, match="no leader"):
        wait_for_a_slow_leader(deadlines=1.5, majority=("s1", "s2"))


def test_a_leader_gets_no_more_time_without_a_snapshot_in_progress() -> None:
    simulation = Simulation(Options(0, "standard", size=3, ending="liveness", timing=1, limits=0), [])
    cluster = simulation.cluster
    cluster.start()
    leader_id = cluster.elect().settings.server_id
    majority = [server_id for server_id in cluster.ids if server_id != leader_id]
    late = cluster.clock.now + 1.5
    with pytest.raises(InvariantBroken, match="too late"):
        simulation._endings._require_of(majority, lambda: cluster.clock.now >= late, "too late", 1.0)
