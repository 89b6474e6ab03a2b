"""
Each step of log and snapshots, with a loss of power in each system call, and each disk that this may leave.

`test_compaction` and `test_snapshot_store` use longer histories, but look at fewer disks. With
TXRAFT_TEST_STATES=5000, this file looks at up to 5000 disks for each call, which takes long.
"""

from __future__ import annotations

import random

import pytest

from tests.support.crash_states import states_of
from tests.support.storage_steps import CALL_STRIDE, STATES_PER_CALL, STEPS

pytestmark = pytest.mark.full

SECOND_CRASHES = max(6, STATES_PER_CALL // 20)
"""For about so many disks of each step, crash again in the calls of the next start."""

CALLS = 1 << 20 if CALL_STRIDE == 1 else 15
"""The second crash is tried in about so many calls of a long start: in every one with TXRAFT_TEST_STATES=300."""


@pytest.mark.parametrize("name", STEPS)
def test_every_crash_in_a_step_leaves_the_old_state_or_the_new(name, record_property):
    """S01, S02, S07, S14, D02, D06, D10, D21. The server can also continue from there."""
    step, count, points, outcomes = STEPS[name], 0, set(), set()
    for state in states_of(step):
        count += 1
        points.add(state.point)
        outcomes.add(state.started().settle())
    record_property("states", count)
    assert len(points) >= step.calls
    assert count >= step.tried_disks
    assert len(outcomes) > 1 or name.startswith("compact")


@pytest.mark.parametrize("name", STEPS)
def test_a_second_crash_during_the_repair_loses_nothing(name, record_property):
    step, count, rng = STEPS[name], 0, random.Random(2)
    for state in states_of(step):
        if rng.random() > SECOND_CRASHES / step.tried_disks:
            continue
        probe = state.started()
        before = probe.disk.calls.total()
        step.start(probe)
        calls = probe.disk.calls.total() - before
        for point in range(1, calls + 1, max(CALL_STRIDE, calls // CALLS)):
            server = state.started()
            server.disk.halt_at(point)
            step.start(server)
            server.crash(rng.choice(["none", "some", "all"]))
            server.settle()
            count += 1
    record_property("crashes", count)
    assert count > 50 // CALL_STRIDE**2
