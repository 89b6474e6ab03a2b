"""The check of log compaction must know what a leader keeps for followers that are a little behind."""

from __future__ import annotations

from dataclasses import replace

import pytest

from tests.support.core_text import SETTINGS, append_entries, flush, make_server
from txraft.testing.checks.compaction import Forgetting
from txraft.testing.world.cluster import Cluster


@pytest.mark.parametrize(("max_kept_bytes", "base_index"), [(100, 1), (18, 1), (17, 2), (8, 3)])
def test_large_entries_are_not_kept(max_kept_bytes, base_index):
    """S10: full-logs 800070 failed, as the check took the limit for a number of entries only."""
    settings = replace(SETTINGS, log_keep_entries=2, max_kept_bytes=max_kept_bytes)
    raft = make_server(term=1, voters="", log="1:a 1:b 1:c", settings=settings)
    raft.step("2", append_entries(1, "3@1", leader_commit=3))
    flush(raft)
    raft.compact(3)
    check = Forgetting(Cluster(seed=1).servers["s1"], dict.fromkeys(range(1, 4), 1), set())
    assert check._last_unkept(settings, 3) == raft.log.base_index == base_index
