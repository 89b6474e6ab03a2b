"""The log together with its snapshots: what may be deleted, what a start finds, and each crash in between."""

from __future__ import annotations

import contextlib
import errno

import pytest

from tests.support.snapshot_cases import encoded, meta
from tests.support.storage_cases import LOG, SNAPSHOTS, STATE, entries, run
from tests.support.storage_steps import CALL_STRIDE, SEEDS, SnapshotServer, big
from txraft.core.messages import HardState
from txraft.errors import NoSpace, StorageError
from txraft.testing.world.disk import Halted


def history(server):
    """Full segments, two snapshots of our own, and three received: ahead of the log, matching, contradicting."""
    server.write(HardState(1, "s1"), run(1, "a"))
    server.write(None, *big(2, 4))
    server.take(4)
    server.compact(5)
    server.write(None, *big(6, 3))
    server.take(8)
    server.compact(3)
    server.compact(9)
    server.write(None, *big(9, 3))
    server.install(20, 1)  # ahead
    server.compact(21)
    server.write(HardState(2, None), *big(21, 4, term=2))
    server.install(22, 2)  # matches: later entries stay
    server.compact(23)
    server.write(HardState(3, "s2"))
    for one in big(25, 12, term=3):
        server.write(None, one)
    server.install(27, 4)  # contradicts: the log is longer, but its term is older
    server.write(HardState(5, "s3"), *big(28, 3, term=5))
    server.install(29, 6)
    server.install(33, 6)
    server.write(None, *big(34, 1, term=6))
    server.compact(34)


@pytest.fixture
def server():
    server = SnapshotServer()
    server.open()
    return server


def test_the_history_is_there_after_a_restart(server):
    history(server)
    server.crash(keep="none")
    assert server.look() == server.acknowledged
    assert server.acknowledged[1:] == (33, entries(big(34, 1, term=6)))


def test_a_write_does_not_wait_until_all_old_files_are_deleted(server):
    """D14: each deletion needs a sync. After a snapshot of a large state, there are hundreds."""
    server.fill(1, 40)
    server.take(40)
    before, seen = len(server.segments()), []
    compacted = server.store.compact(41)
    server.store.write(None, [run(41, "a")]).addCallback(lambda _: seen.append(len(server.segments())))
    server.do(server.acknowledged, lambda: compacted)
    assert (before > 8, seen, len(server.segments())) == (True, [before - 1], 1)


def test_a_write_does_not_wait_until_the_log_before_a_received_snapshot_is_deleted(server):
    """D14: a new server must answer soon, or it isn't added."""
    server.fill(1, 40)
    before, seen = len(server.segments()), []
    reset = server.store.reset(meta(50, 1))
    server.store.write(None, [run(51, "a")]).addCallback(lambda _: seen.append(len(server.segments())))
    server.do(server.acknowledged, lambda: reset)
    assert (before > 8, seen, len(server.segments())) == (True, [before + 1], 1)


def test_a_crash_while_a_snapshot_replaces_a_log_with_a_torn_record_leaves_a_log_that_opens():
    """D08: the disk became full in the middle of the record, as can happen on btrfs."""
    for point in range(1, 60):
        server = SnapshotServer()
        server.open()
        server.write(HardState(1, "s1"), run(1, "a"))
        server.disk.fail("pwrite", error=errno.ENOSPC, written=300, under=f"{LOG}.0")
        with pytest.raises(NoSpace):
            server.write(None, run(2, [b"b" * 400]))
        server.disk.halt_at(point)
        with contextlib.suppress(Halted, StorageError):
            server.install(20, 2)
        server.crash("all")
        assert server.look() in (server.acknowledged, server.attempted), point


def count_crash_points():
    server = SnapshotServer()
    server.open()
    before = server.disk.calls.total()
    history(server)
    return server.disk.calls.total() - before


CRASH_POINTS = count_crash_points()


@pytest.mark.gate
@pytest.mark.parametrize(("keep", "first_point"), [("none", 1), ("some", 2), ("all", 3)])
def test_crash_at_any_call_leaves_the_old_state_or_the_new(keep, first_point):
    """S01, S02, S07, S13, S14, D02: write, rotate, take, compact, install, reset, and all over again."""
    for seed in range(SEEDS // 4) if keep == "some" else [0]:
        for point in range(first_point if CALL_STRIDE > 1 else 1, CRASH_POINTS + 1, CALL_STRIDE):
            server = SnapshotServer(seed)
            server.open()
            server.disk.halt_at(point)
            with contextlib.suppress(Halted, StorageError):
                history(server)
            server.crash(keep)
            found = server.look()
            assert found in (server.acknowledged, server.attempted), (seed, point)
            # The server can also continue.
            server.acknowledged = found
            last_index = max([found[1], *(index for index, _, _ in found[2])])
            server.write(HardState(9, "s9"), *big(last_index + 1, 2, term=9))
            server.take(last_index + 1)
            server.compact(last_index + 2)
            server.crash()
            assert server.look() == server.acknowledged, (seed, point)


@pytest.mark.gate
def test_a_crash_while_a_start_replaces_an_old_log_leaves_a_log_that_opens():
    """A second crash, while the first one is being repaired."""
    for seed in range(SEEDS):
        for point in range(1, 40):
            server = SnapshotServer(seed)
            server.open()
            server.write(HardState(1, "s1"), *big(1, 10))
            server.disk.halt_at(point)
            with contextlib.suppress(Halted, StorageError):
                server.install(5, 2)
            server.crash()
            for again in range(1, 45, 3):
                server.disk.halt_at(again)
                with contextlib.suppress(Halted):
                    server.open()
                server.crash()
            assert server.look() in (server.acknowledged, server.attempted), (seed, point)


@pytest.mark.gate
@pytest.mark.parametrize("error", [errno.EIO, errno.ENOSPC])
@pytest.mark.parametrize("written", [0, 300])
def test_a_failed_call_leaves_the_old_state_or_the_new(error, written):
    """D01, D08: the disk is full or fails, at each call."""
    probe = SnapshotServer()
    probe.open()
    before = probe.disk.calls.copy()
    history(probe)
    for call, count in sorted((probe.disk.calls - before).items()):
        for number in range(1, count + 1, CALL_STRIDE):
            server = SnapshotServer(number)
            server.open()
            server.disk.fail(call, number, error, written)
            with contextlib.suppress(StorageError):
                history(server)
            server.crash()
            assert server.look() in (server.acknowledged, server.attempted), (call, number)


def test_a_failed_compaction_stops_the_store(server):
    server.fill(1, 8)
    server.take(6)
    server.disk.fail("fsync_directory")
    with pytest.raises(StorageError):
        server.compact(7)
    with pytest.raises(StorageError, match="nothing is written after an earlier failure"):
        server.write(None, run(9, "x"))


def test_a_failed_snapshot_does_not_stop_the_store(server):
    server.fill(1, 4)
    server.disk.fail("pwrite", error=errno.ENOSPC)
    with pytest.raises(StorageError):
        server.take(3)
    server.write(None, run(5, "x"))
    server.take(4)


def test_entries_that_are_in_no_snapshot_stay(server):
    """S07."""
    server.fill(1, 12)
    server.compact(12)
    assert len(server.segments()) == 4
    server.take(5)
    server.compact(12)
    assert server.open_again().runs[0].first_index <= 6


def test_the_log_reaches_back_to_the_oldest_snapshot_that_is_kept(server):
    """S11: a damaged newest snapshot loses nothing."""
    server.fill(1, 20)
    for index in (5, 11, 16):
        server.take(index)
        server.compact(index + 1)
    server.close()
    newest = next(path for path in server.disk.file_names() if path.startswith(f"{SNAPSHOTS}/{16:020d}"))
    data = server.disk.read_file(newest)
    server.disk.write_file(newest, data[:-1])
    recovered = server.open()
    assert recovered.snapshot.meta.last_index == 11
    assert recovered.runs[-1].last_index == 20
    assert "damaged" in server.store.snapshots.problem


def test_entries_that_a_snapshot_has_can_stay_for_slow_followers(server):
    server.fill(1, 12)
    server.take(10)
    server.compact(6)
    recovered = server.open_again()
    assert (recovered.base_index, recovered.base_term, recovered.snapshot.meta.last_index) == (4, 1, 10)
    assert [index for index, _, _ in entries(recovered.runs)] == [*range(5, 13)]


@pytest.mark.gate
def test_a_start_works_wherever_the_log_begins():
    """S01: restart at each possible start of the log."""
    for last_index in range(1, 13):
        for first_index in range(1, last_index + 2):
            server = SnapshotServer()
            server.open()
            server.fill(1, 12)
            server.take(last_index)
            server.compact(first_index)
            server.close()
            assert server.look() == server.acknowledged, (last_index, first_index)


@pytest.mark.parametrize(
    ("installed", "taken", "base"), [(0, [13], (0, 0)), (10, [13], (10, 1)), (10, [12, 13], (11, 2))]
)
def test_the_first_entry_of_the_log_is_recovered_if_the_term_before_it_is_known(server, installed, taken, base):
    server.write(HardState(2, None))
    if installed:
        server.install(installed, 1)
    server.write(None, run(installed + 1, "x" * (16 - installed), term=2))
    for index in taken:
        server.take(index, 2)
    recovered = server.open_again()
    assert (recovered.base_index, recovered.base_term) == base
    assert entries(recovered.runs) == [(index, 2, b"x") for index in range(base[0] + 1, 17)]


def test_a_gap_between_snapshot_and_log_is_refused_with_the_reason(server):
    server.fill(1, 12)
    for index in (5, 9):
        server.take(index)
    server.compact(12)
    server.close()
    for path in server.disk.file_names():
        if path.startswith(SNAPSHOTS):
            server.disk.write_file(path, b"garbage" * 9)
    before = {path: server.disk.read_file(path) for path in server.disk.file_names() if not path.endswith(".tmp")}
    with pytest.raises(StorageError, match=r"entries 1 to 3 are missing.*newer snapshot.*damaged"):
        server.open()
    assert {path: server.disk.read_file(path) for path in server.disk.file_names()} == before


@pytest.mark.parametrize("own_snapshot", [0, 2])
@pytest.mark.parametrize("index", [pytest.param(20, id="ahead of the log"), pytest.param(3, id="of another term")])
def test_a_damaged_snapshot_that_has_yet_to_replace_the_log_is_refused(server, own_snapshot, index):
    """S11: on a full disk, the old log stays for a long time, and the server acknowledges the snapshot meanwhile."""
    server.fill(1, 4)
    server.write(HardState(2, None))
    if own_snapshot:
        server.take(own_snapshot)
    server.close()
    path = f"{SNAPSHOTS}/{index:020d}-{2:020d}.snapshot"
    data, offer = encoded(meta(index, 2))
    server.disk.write_file(path, data[:-1])

    with pytest.raises(StorageError, match=rf"^{path}: this snapshot is damaged.* lacks its entry {index} of term 2"):
        server.open()

    server.disk.write_file(path, data)
    assert server.open().snapshot == offer


def test_if_the_snapshots_are_missing_the_error_says_so(server):
    """The snapshots were deleted, or their disk isn't mounted."""
    server.fill(1, 12)
    for index in (5, 9):
        server.take(index)
    server.compact(12)
    server.close()
    for path in server.disk.file_names():
        if path.startswith(SNAPSHOTS):
            server.disk.unlink(path)
    with pytest.raises(StorageError, match=r"no snapshot in snapshot_dir has them.* restore both"):
        server.open()


def test_a_snapshot_of_another_cluster_is_refused(server):
    """D13."""
    server.fill(1, 3)
    data, _ = encoded(meta(2, 1, cluster_id="elsewhere"))
    server.close()
    server.disk.write_file(f"{SNAPSHOTS}/{2:020d}-{1:020d}.snapshot", data)
    with pytest.raises(StorageError, match="of cluster 'elsewhere', but this server belongs to cluster 'c'"):
        server.open()


def test_a_lost_vote_beside_a_snapshot_is_refused(server):
    server.write(None, run(1, "a"))
    server.take(1)
    server.close()
    for path in (*server.segments(), STATE):
        server.disk.remove_file(path)
    with pytest.raises(StorageError, match="core_map: missing, but a snapshot in"):
        server.open()


def test_disk_use_stays_bounded(server):
    sizes = []
    for index in range(1, 200):
        server.write(None, *big(index, 1))
        if index % 10 == 0:
            server.take(index)
            server.compact(index + 1)
        sizes.append(sum(len(server.disk.read_file(path)) for path in server.disk.file_names()))
    # 8 KiB of it are the reserve of the state file.
    assert max(sizes) < 12_000 + 8192
