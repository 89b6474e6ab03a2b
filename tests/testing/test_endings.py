"""After all faults, only a leader without room may cause an election. Found by seed 28000419 of `full-logs`."""

from __future__ import annotations

import pytest

from txraft.testing.schedule import parse_schedule
from txraft.testing.shrinking import failure_of
from txraft.testing.simulation import Options


def writes(count: int) -> list[str]:
    """Return the lines for a write every 10 ms, from 0.2 s on."""
    return [f"{200 + 10 * number} client leader-0 write k{number}" for number in range(count)]


def failures(lines: list[str], size: int) -> set[str | None]:
    """
    Run a schedule with an election timeout of at most 0.1 s. Return the failures, with None for a run that passes.

    There are ten runs, because the ending restarts a server in half of them.
    """
    schedule = parse_schedule("\n".join(lines))
    runs = [Options(seed, "standard", size=size, ending="agreement", timing=1, limits=0) for seed in range(10)]
    return {failure_of(options, schedule) for options in runs}


def test_a_leader_may_transfer_its_leadership_before_it_notices_that_its_disk_has_room() -> None:
    """
    At 0.7 s, s1 notices that its disk is full. It becomes the leader at 1.1 s, and checks for room at 1.7 s.

    The faults end at 1.8 s. At 2.1 s, s1 has led without room for ten election timeouts, so it transfers its
    leadership. Its next check for room is only at 2.7 s.
    """
    lines = ["0 fill-disk s1 5000", "100 transfer leader-0 s2", *writes(55), "1100 transfer leader-0 s1", "1800 heal"]
    assert failures(lines, size=3) == {None}


def test_a_leader_that_never_notices_room_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    lines = ["0 fill-disk s1 5000", *writes(200)]
    assert failures(lines, size=1) == {None}
    monkeypatch.setattr("txraft.node.disk_room.RETRY_S", 1000.0)
    assert "InvariantBroken: the leader did not find room for commands in time" in failures(lines, size=1)
