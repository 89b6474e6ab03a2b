"""The simulation's checks of log segments."""

from __future__ import annotations

from typing import Any

import pytest

from txraft.core.errors import InvariantBroken
from txraft.errors import OutcomeUnknown
from txraft.storage.store import LogStore
from txraft.storage.wal import WriteAheadLog
from txraft.testing.world.cluster import Cluster


def alone(**settings: Any) -> tuple[Cluster, str]:
    """Return a cluster of one server with small segments, and the server's id."""
    cluster = Cluster(size=1, **settings)
    cluster.segment_bytes = 1024
    cluster.start()
    return cluster, cluster.elect().settings.server_id


def write(cluster: Cluster, count: int) -> None:
    """Write this many records."""
    for number in range(count):
        done = cluster.leader().propose(b"%d" % number).addErrback(lambda failure: failure.trap(OutcomeUnknown))
        assert cluster.run_until(lambda done=done: bool(done.called))


def snapshots_between_writes(cluster: Cluster, server_id: str, count: int) -> None:
    """Take a snapshot after every 20 records, which fill more than a segment."""
    for _ in range(count):
        write(cluster, 20)
        taken = cluster.node(server_id).take_snapshot()
        assert cluster.run_until(lambda taken=taken: bool(taken.called))
        cluster.run(0.1)


def test_old_data_after_the_last_record_is_found():
    """D06: this is what a torn record would look like if it wasn't cut off."""
    cluster, server_id = alone()
    disk = cluster.servers[server_id].disk
    path = max(path for path in disk.file_names() if "raft.log.0" in path)
    content = disk.read_file(path)
    disk.write_file(path, content[:-20] + b"an old record" + content[-7:])
    with pytest.raises(InvariantBroken, match="a segment has data after its last record"):
        write(cluster, 1)


def test_segments_are_removed_when_two_snapshots_contain_them():
    """S10."""
    cluster, server_id = alone()
    snapshots_between_writes(cluster, server_id, 6)
    assert cluster.node(server_id).status().storage.segments <= 5


def test_a_useless_segment_is_found(monkeypatch):
    """S10."""
    monkeypatch.setattr(WriteAheadLog, "release_one", lambda self, first_index: False)
    cluster, server_id = alone()
    with pytest.raises(InvariantBroken, match="a segment was kept although nothing in it is needed"):
        snapshots_between_writes(cluster, server_id, 6)


def test_one_useless_segment_is_found_among_needed_ones(monkeypatch):
    """S10: here the log keeps just one segment too many."""
    release_one = WriteAheadLog.release_one

    def release_all_but_one(self: WriteAheadLog, first_index: int) -> bool:
        return len(self.segments) > 1 and self.segments[1].last_index < first_index and release_one(self, first_index)

    monkeypatch.setattr(WriteAheadLog, "release_one", release_all_but_one)
    cluster, server_id = alone()
    with pytest.raises(InvariantBroken, match="a segment was kept although nothing in it is needed"):
        snapshots_between_writes(cluster, server_id, 6)


def test_segments_wait_for_an_older_one_with_replaced_entries():
    """The log must have no gap, so only its oldest segment can be deleted."""
    cluster = Cluster()
    cluster.segment_bytes = 1024
    cluster.start()
    old = cluster.elect()
    old_id = old.settings.server_id
    cluster.network.partition([old_id], [server_id for server_id in cluster.ids if server_id != old_id])
    old.propose_many([b"lost"] * 50).addErrback(lambda failure: failure.trap(OutcomeUnknown))
    assert cluster.run_until(lambda: cluster.leader() not in (old, None))
    cluster.network.heal()
    cluster.run(1)

    def segments_after_two_snapshots() -> int:
        snapshots_between_writes(cluster, old_id, 2)
        return old.status().storage.segments

    # The snapshots end before the last replaced entry, and then after it.
    waiting = segments_after_two_snapshots()
    assert segments_after_two_snapshots() < waiting


def test_a_log_that_is_compacted_only_in_memory_is_found(monkeypatch):
    """S10."""
    cluster, server_id = alone()
    monkeypatch.setattr(
        cluster.node(server_id).snapshots.compaction,
        "_compact",
        lambda raft, index: raft.compact(index),
    )
    with pytest.raises(InvariantBroken, match="log entries were dropped, but their files were not released"):
        snapshots_between_writes(cluster, server_id, 1)


def test_missing_entries_after_the_older_snapshot_are_found(monkeypatch):
    """S11: if the newer snapshot is damaged, the server needs the entries after the older one."""
    monkeypatch.setattr(
        LogStore, "compact", lambda self, first_index: self._on_writer(lambda wal: wal.release(first_index))
    )
    cluster, server_id = alone()
    with pytest.raises(InvariantBroken, match="entries after the older snapshot were deleted"):
        snapshots_between_writes(cluster, server_id, 6)
