"""What the history keeps, and which entries its reader trusts. D23"""

import errno
import os
import random
from types import SimpleNamespace

import pytest
from twisted.internet.task import Clock

from tests.support.storage_cases import DATA_DIR, LOG, SNAPSHOTS, STATE, entries, run
from txraft.core.snapshot import SnapshotMeta
from txraft.errors import DatabaseFailed, StorageError
from txraft.parts.database.pages import DiskFile
from txraft.server.history.service import HistoryService
from txraft.storage.files import Syncs
from txraft.storage.history import GIB, History
from txraft.storage.history_reader import LogArchive
from txraft.storage.snapshot_store import SnapshotStore
from txraft.storage.stopped import Paths
from txraft.storage.store import LogStore
from txraft.storage.writer import InlineWriter
from txraft.testing.world.disk import FakeDisk

LARGE = b"x" * 1200
"""Such an entry fills a segment."""


class Server:
    def __init__(self, age_ms=1000, max_bytes=None, disk=None):
        self.disk, self.now_ms, self.index = disk or FakeDisk(random.Random(0)), 0, 0
        self.archive = LogArchive(self.disk, Paths(DATA_DIR, LOG, STATE, SNAPSHOTS), b"".join)
        self.history = History(self.archive, age_ms, max_bytes, lambda: self.now_ms)
        snapshots = SnapshotStore(self.disk, SNAPSHOTS, 1, True, InlineWriter(), self.history)
        places = DATA_DIR, LOG, STATE, "s1", "c"
        self.store = LogStore(*places, 2048, True, self.disk, InlineWriter(), lambda: 7, float, snapshots)
        self.store.open()

    def restarted(self):
        self.store.close()
        return Server(disk=self.disk)

    def grow(self, codes="aaaa", state=b""):
        """For each code, write three entries and a snapshot. An entry's time is its index."""
        for code in codes:
            for _ in range(3):
                self.index += 1
                self.store.write(None, [run(self.index, [LARGE], time_ms=self.index)], self.index - 1)
            writer = self.store.snapshots.begin(SnapshotMeta("c", self.index, 1, self.index, b"", 0))
            writer.write_sessions(code.encode()), writer.write(state), writer.commit()
            self.store.compact(self.index + 1)
        return self

    def replace(self):
        """Write an entry, and a snapshot that replaces the newest."""
        self.index += 1
        self.store.write(None, [run(self.index, [LARGE], time_ms=self.index)], self.index - 1)
        meta = SnapshotMeta("c", self.index, 1, self.index, b"", 0, replaced_index=self.index - 1)
        self.store.snapshots.begin(meta).commit()

    def starts(self):
        self.history.prune()
        return [each.index for each in self.archive.look().starts]

    def indexes(self, **wanted):
        return [index for index, _, _ in entries(self.archive.runs((self.index, 1), **wanted))]


def test_compacted_entries_are_found_by_index_and_by_time():
    server = Server().grow()
    assert (server.starts(), server.indexes()) == ([0, 3, 6, 9, 12], [*range(1, 13)])
    assert server.indexes(first_index=5) == server.indexes(since_ms=5) == [*range(5, 13)]


@pytest.mark.parametrize("seed", range(5))
def test_reading_from_any_index_gives_the_final_entries_although_leaders_have_replaced_some(seed):
    server, rng = Server(), random.Random(seed)
    log, commit_index = [], 0
    for term in range(1, 80):
        first = rng.randint(commit_index, len(log)) + 1
        new = run(first, [b"x"] * rng.randint(1, 4), term=term)
        log[first - 1 :] = entries([new])
        if rng.random() < 0.3:
            commit_index = rng.randint(commit_index, len(log))
        server.store.write(None, [new], commit_index)
    for index, _, _ in log:
        assert entries(server.archive.runs(log[-1][:2], index)) == log[index - 1 :]


def test_entries_that_were_never_committed_are_left_out():
    server = Server()
    server.store.write(None, [run(1, "abc")], 1)
    server.store.write(None, [run(2, "BC", term=2)], 2)
    server.store.reset(SnapshotMeta("c", 3, 3, 0, b"", 0))
    server.store.write(None, [run(4, "de", term=3)], 3)
    assert entries(server.archive.runs((4, 3))) == [(1, 1, b"a"), (2, 2, b"B"), (4, 3, b"d")]


def test_a_committed_entry_that_a_recovery_has_replaced_is_left_out():
    server = Server()
    server.store.write(None, [run(1, "abc")], 3)
    server = server.restarted()
    server.store.write(None, [run(2, "-c")])
    assert [data for _, _, data in entries(server.archive.runs((3, 1)))] == [b"a", b"-", b"c"]


def test_a_lost_segment_costs_the_unproven_entry_before_it_too():
    server = Server().grow()
    server.disk.unlink(server.archive.look().segments[4].paths[0])
    server.history.prune()
    assert (server.indexes(), server.history.reach.whole_index) == ([1, 2, 3, *range(6, 13)], 7)


def test_a_start_makes_the_same_calls_with_any_history():
    def calls(server):
        before = server.disk.calls.copy()
        return server.restarted().disk.calls - before

    assert calls(Server().grow("a" * 20)) == calls(Server().grow())


def test_the_last_snapshot_before_the_age_stays_unless_nothing_is_kept():
    server = Server().grow()
    server.now_ms = 1007
    assert (server.starts(), server.indexes()[0]) == ([6, 9, 12], 7)
    assert Server(age_ms=0).grow().archive.retired() == []


def test_the_oldest_files_go_at_the_limit_but_not_during_a_replay():
    server = Server(max_bytes=12_000).grow()
    server.history.is_held = True
    assert server.starts()[0] == 0
    server.history.is_held = False
    assert (server.starts(), server.history.reach.bytes <= 12_000) == ([6, 9, 12], True)


def test_the_history_goes_before_the_disk_is_full():
    server = Server().grow()
    server.disk.free = GIB // 4
    assert (server.starts(), server.archive.retired()) == ([12], [])


def on_a_full_disk():
    """Return a server whose history is larger than the space that it keeps free."""
    server = Server(max_bytes=GIB).grow("a" * 12)
    server.disk.total_bytes = lambda path: 100_000
    server.disk.fill()
    return server


def test_the_log_takes_its_space_from_the_oldest_files():
    server, results = on_a_full_disk(), []
    for index, size in ((37, 1), (38, 25)):
        server.store.write(None, [run(index, [LARGE * size])]).addBoth(results.append)
        assert not server.store.full
    assert results == [None, None] and 0 < server.starts()[0] < 36


def test_a_snapshot_takes_its_space_from_the_oldest_files():
    server = on_a_full_disk()
    writer = server.store.snapshots.begin(SnapshotMeta("c", 37, 1, 37, b"", 0))
    writer.write(LARGE), writer.commit()
    assert server.starts()[-3:] == [33, 36, 37]


def test_the_history_of_a_server_that_joined_with_a_snapshot_starts_at_that_snapshot():
    server = Server()
    meta = SnapshotMeta("c", 50, 1, 50, b"", 0)
    server.store.snapshots.begin(meta).commit()
    server.store.reset(meta)
    server.index = 50
    assert server.grow("a").starts() == [50, 53]
    assert server.history.reach.first_index == 51


def test_the_history_starts_with_the_empty_state_although_the_first_write_has_skipped_a_segment():
    server = Server()
    server.store.write(None, [run(1, [b"x" * 3000], time_ms=1)], 0)
    server.index = 1
    assert server.grow("a").starts() == [0, 4]


def test_a_full_disk_costs_the_oldest_files_and_makes_no_gap():
    server = on_a_full_disk()
    assert server.history.keep(server.archive.look().snapshots[-1].paths[0])


@pytest.mark.parametrize(("error", "first"), [(errno.EDQUOT, 3), (errno.EACCES, 0), (errno.EFBIG, 0)])
def test_a_failed_write_costs_history_only_if_space_can_cure_it(error, first):
    server = Server().grow()
    server.disk.fail("pwrite", error=error)
    server.store.write(None, [run(13, "a")]).addErrback(lambda _: server.store.find_room())
    assert (server.starts()[0], server.store.full) == (first, "")


def test_the_history_stays_if_another_disk_is_full():
    server = Server().grow()
    server.disk.total_bytes = lambda path: GIB * (1 + (path == "/other"))
    assert (server.history.release_space("/other"), server.starts()[0]) == (False, 0)


@pytest.fixture
def server(tmp_path):
    """A server whose `HistoryService` has started on a full disk."""
    server = on_a_full_disk()
    config = SimpleNamespace(data_dir=tmp_path, snapshot_dir=tmp_path, snapshot_child_timeout=0, fsync=True)
    node = SimpleNamespace(failure=None, machine=None)
    server.service = HistoryService(Clock(), SimpleNamespace(config=config), node, server.history)
    server.service.startService()
    yield server
    server.service.stopService()


def oldest(server):
    return server.archive.look().starts[0].index


def test_a_start_and_a_backup_make_space_at_once(server):
    after_start = oldest(server)
    server.disk.fill()
    server.service._task(None, None)
    assert 0 < after_start < oldest(server) < server.index


def test_a_database_fails_only_when_the_history_is_gone(server, tmp_path, monkeypatch):
    file, pwrite = DiskFile(str(tmp_path)), os.pwrite

    def write(descriptor, data, offset):
        if len(data) > server.disk.free_bytes(""):
            raise OSError(errno.ENOSPC, "full")
        return pwrite(descriptor, data, offset)

    monkeypatch.setattr(os, "pwrite", write)
    file.write(b"x" * 40_000, 0)
    assert file.read(50_000, 0) == b"x" * 40_000 and server.archive.retired()
    with pytest.raises(DatabaseFailed, match="Free some space"):
        file.write(bytes(200_000), 0)
    assert not server.archive.retired()


def test_large_snapshots_stay_only_around_a_switch_of_the_code():
    assert Server().grow("aaaabbbb", state=LARGE * 100).starts() == [0, 3, 12, 15, 24]


def test_a_purge_deletes_the_history_or_fails(monkeypatch):
    server, failures = Server().grow(), []
    server.store.cut()

    def refuse(path):
        raise StorageError(path)

    with monkeypatch.context() as patch:
        patch.setattr(server.disk, "unlink", refuse)
        server.store.purge(server.store.snapshots.kept()[0]).addErrback(failures.append)
    assert "history" in failures[0].getErrorMessage()
    server.store.purge(server.store.snapshots.kept()[0])
    assert [path for path in server.disk.file_names() if LARGE in server.disk.read_file(path)] == []


def test_what_was_pruned_before_a_purge_stays_deleted_after_a_power_failure():
    server = Server(max_bytes=0).grow()
    server.history.prune()
    server.history.clear(Syncs(server.disk, True))
    server.disk.crash("none")
    assert server.archive.retired() == []


def test_a_new_cluster_reaches_back_to_its_first_entry_with_a_time():
    server = Server()
    server.store.write(None, [run(1, "a", time_ms=0)])
    server.history.prune()
    assert server.history.reach is None
    server.store.write(None, [run(2, "b", time_ms=500)])
    server.history.prune()
    assert (server.history.reach.first_index, server.history.reach.time_ms) == (2, 500)


def test_a_rebuild_deletes_the_history():
    server = Server().grow()
    server.store.snapshots.set_aside("before-rebuild-13", 13)
    assert server.archive.retired() == []


@pytest.mark.parametrize(
    ("directory", "snapshot_dir", "name"),
    [
        ("/data", "/data/snapshots", "history"),
        (".", "a/snapshots/", "history"),
        ("/data/snapshots", "/data/snapshots/", ".history"),
        ("/data/log", "/data/snapshots", ".history"),
        ("/data", "/data2/snapshots", ".history"),
    ],
)
def test_the_folder_is_hidden_in_a_directory_that_otherwise_has_only_files(directory, snapshot_dir, name):
    assert LogArchive(None, Paths(DATA_DIR, LOG, STATE, snapshot_dir)).folders_in(directory)[0] == f"{directory}/{name}"


def with_the_folders_of_0_6():
    server = Server().grow()
    server.disk.mkdir(f"{SNAPSHOTS}/history")
    for path in filter(lambda path: "/.history/" in path, server.archive.retired()):
        server.disk.rename(path, path.replace("/.history/", "/history/"))
    for path in (*server.archive.directories(), *server.archive.folders()):
        server.disk.fsync_directory(path)
    assert len([*server.archive.misplaced()]) == 3
    return server


@pytest.mark.parametrize("moved", range(4))
def test_a_start_finishes_an_interrupted_move_and_nothing_is_lost_meanwhile(moved):
    server = with_the_folders_of_0_6()
    for paths in [*server.archive.misplaced()][:moved]:
        server.disk.rename(*paths)
    assert server.starts() == [0, 3, 6, 9, 12]
    server = server.restarted()
    assert (server.starts(), [*server.archive.misplaced()]) == ([0, 3, 6, 9, 12], [])


def test_files_that_cannot_be_moved_are_pruned_and_purged_where_they_are():
    server = with_the_folders_of_0_6()
    server.disk.fail("rename", error=errno.EXDEV)
    server.history.move_misplaced()
    server.now_ms = 1007
    assert (server.starts(), len([*server.archive.misplaced()])) == ([6, 9, 12], 2)
    server.history.clear(Syncs(server.disk, True))
    server.disk.crash("none")
    assert [path for path in server.disk.file_names() if "history/" in path] == []


def test_a_file_that_is_in_both_folders_counts_once():
    server = with_the_folders_of_0_6()
    for path, new_path in server.archive.misplaced():
        server.disk.pwrite(server.disk.create(new_path), 0, server.disk.read_file(path))
    assert (server.starts(), [*server.archive.misplaced()]) == ([0, 3, 6, 9, 12], [])


@pytest.mark.parametrize(("is_held", "retired"), [(False, [3]), (True, [3, 6, 7])])
def test_a_replaced_snapshot_is_deleted_unless_a_backup_may_need_it(is_held, retired):
    server = Server().grow("aa")
    server.history.is_held = is_held
    server.replace(), server.replace()
    assert [each.index for each in server.archive.look().snapshots] == [*retired, 8]
