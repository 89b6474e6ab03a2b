"""A follower takes the leader's elapsed time, even if its own is later. Otherwise leases would end early."""

from __future__ import annotations

from dataclasses import replace

from tests.support.core_text import append_entries, flush, make_server
from txraft.core.snapshot import SnapshotMeta


def test_a_follower_that_has_counted_further_goes_back_to_the_leaders_time():
    """A new leader goes on from its last entry after a restart. The leases that it grants count from there."""
    follower = make_server("2", term=1)
    follower.elapsed_ms = 5000
    last = f"{follower.log.last_index}@{follower.log.last_term}"
    follower.step("1", replace(append_entries(2, last), elapsed_ms=100))
    assert follower.elapsed_ms == 100


def test_a_follower_that_has_counted_further_goes_back_to_the_time_of_a_snapshot():
    follower = make_server("2", term=2)
    flush(follower)
    follower.elapsed_ms = 5000
    assert follower.install_snapshot(SnapshotMeta("test", 9, 2, 0, follower.membership.encode(), 1, elapsed_ms=100))
    assert follower.elapsed_ms == 100
