"""An operator replaces a directory of an open store on a real disk. `tests/process/storage` does it with mounts."""

from __future__ import annotations

import dataclasses
import errno
import os
import pathlib
import re
import shutil
import tempfile

import pytest

from tests.support.snapshot_cases import meta
from tests.support.storage_cases import entries, run
from txraft.config.disk import make_store, paths_of
from txraft.config.reading import load_config
from txraft.core.cluster_id import next_epoch
from txraft.core.messages import HardState
from txraft.deploy.replay.checksum_file import ChecksumFile
from txraft.errors import OutdatedData, StorageError
from txraft.node.diagnosis.replay_watch import ReplayWatch
from txraft.storage.backup_file import open_backup
from txraft.storage.replacement import DirectoryGuard
from txraft.storage.writer import InlineWriter
from txraft.util import directory_guards

APART = ("log_file=../log/raft.log", "core_map_file=../state/raft.state", "snapshot_dir=../snapshots")
BAR = "DO_NOT_START.txt"


def outcome(deferred):
    results = []
    deferred.addBoth(results.append)
    if hasattr(results[0], "raiseException"):
        results[0].raiseException()
    return results[0]


class Site:
    """A server's store below `home`, with entries 1 to `last_index`."""

    def __init__(self, home, settings, cluster_id):
        home.mkdir()
        self.home, self.data, self.last_index = home, home / "data", 0
        (home / "raft.conf").write_text(
            "\n".join(["data_dir=data", "log_segment_bytes=4 KiB", "fsync=no", "accept_data_loss=yes", *settings])
        )
        self.config = load_config(str(home / "raft.conf"), (), str)
        self.cluster_id = cluster_id
        self.open()

    def open(self):
        self.guard = DirectoryGuard(paths_of(self.config))
        self.store = make_store(self.config, InlineWriter(), InlineWriter(), guard=self.guard)
        recovered = self.store.open()
        outcome(self.store.join(self.cluster_id))
        return recovered

    def write(self, count=1, size=10):
        for _ in range(count):
            state = HardState(1, None) if self.last_index == 0 else None
            outcome(self.store.write(state, [run(self.last_index + 1, [b"x" * size])]))
            self.last_index += 1

    def snapshot(self):
        writer = self.store.snapshots.begin(dataclasses.replace(meta(self.last_index, 1), cluster_id=self.cluster_id))
        outcome(writer.write(b"state"))
        outcome(writer.commit())

    def check(self):
        """Do the regular check, and return whether a snapshot is needed."""
        return outcome(self.store.restore_files())

    def message(self):
        with pytest.raises(OutdatedData) as caught:
            self.check()
        return str(caught.value)

    def compact(self):
        """Add entries, and take snapshots until the log no longer reaches back to the earlier ones."""
        for _ in range(2):
            self.write(10, 1000)
            self.snapshot()
        outcome(self.store.compact(self.last_index))
        self.write()

    def recover(self):
        """Restart with the id that `raftctl recover` would give the cluster."""
        self.cluster_id = next_epoch(self.cluster_id, 2)
        self.store.close()
        self.open()

    def last_message(self, chunks=lambda: [b"newest"]):
        """Stop as the only voter, whose machine returns `chunks`. Return the error as the node then reports it."""
        self.guard.final_state = lambda: (meta(self.last_index, 1), list, chunks)
        with pytest.raises(OutdatedData) as caught:
            self.check()
        self.store.close()
        return str(caught.value)

    def last_index_after_restart(self):
        self.store.close()
        return entries(self.open().runs)[-1][0]


@pytest.fixture
def make_site(tmp_path):
    sites = []

    def make(*settings, cluster_id="c"):
        sites.append(site := Site(tmp_path.resolve() / f"site{len(sites)}", settings, cluster_id))
        site.write(3)
        site.snapshot()
        return site

    yield make
    for site in sites:
        site.store.close()
    assert not [each for each in directory_guards.guards if str(tmp_path) in repr(each.__self__._paths)]


def contents(directory):
    return {str(each.relative_to(directory)): each.is_file() and each.read_bytes() for each in directory.rglob("*")}


def copy_of(directory):
    return pathlib.Path(shutil.copytree(directory, f"{directory}.copy"))


def swap(directory, new):
    """Put `new` in place of `directory`, and return where that is now."""
    old = directory.rename(f"{directory}.old")
    new.rename(directory)
    return old


@pytest.mark.parametrize(("settings", "name"), [((), "data"), *((APART, name) for name in ("data", "log", "state"))])
def test_an_outdated_copy_is_barred_and_the_original_has_every_write(make_site, settings, name):
    site = make_site(*settings)
    directory = site.home / name
    copy = copy_of(directory)
    site.write(5)
    before = contents(copy)
    old = swap(directory, copy)

    assert f"The newest data is in {old}. Move the replacement away" in site.message()
    with pytest.raises(StorageError, match="was replaced while"):
        site.write()
    site.store.close()
    assert contents(directory) == {**before, BAR: (directory / BAR).read_bytes()}
    with pytest.raises(StorageError, match=f"{BAR}.*The newest data is in {old}"):
        site.open()

    shutil.rmtree(directory)
    old.rename(directory)
    assert site.last_index_after_restart() == 8


@pytest.mark.parametrize(
    ("settings", "name"), [((), "data"), *((APART, name) for name in ("log", "state", "snapshots"))]
)
def test_different_data_stays_unchanged(make_site, settings, name):
    site, other = make_site(*settings), make_site(*settings, cluster_id="d" if name == "snapshots" else "c")
    other.store.close()
    before = contents(other.home / name)
    swap(site.home / name, other.home / name)

    assert re.search("holds different data.*Overwrite neither", site.message())
    site.store.close()
    assert contents(site.home / name) == before


def test_a_copy_that_is_one_level_too_deep_is_barred(make_site):
    site = make_site()
    old = site.data.rename(site.home / "old")
    shutil.copytree(old, site.data / "data")
    assert "has no data that the server can read" in site.message()
    assert sorted(os.listdir(site.data)) == [BAR, "data"]


@pytest.mark.parametrize("later_writes", [0, 1])
def test_a_log_that_is_overwritten_in_place_is_noticed(make_site, monkeypatch, later_writes):
    monkeypatch.setattr("txraft.storage.replacement.LOG_CHECK_S", 0)
    site = make_site()
    copy = copy_of(site.data)
    site.write(5)
    monkeypatch.setattr("txraft.storage.replacement.LOG_CHECK_S", 1000)
    shutil.copytree(copy, site.data, dirs_exist_ok=True)
    site.write(later_writes)
    assert "because its log was overwritten" in site.message()
    assert (site.data / BAR).exists()


@pytest.mark.parametrize("notice", [Site.message, lambda site: site.store.close()], ids=["check", "stop"])
def test_a_copy_that_is_only_one_write_behind_is_noticed(make_site, notice):
    site = make_site()
    site.check()
    copy = copy_of(site.data)
    site.write()
    shutil.copytree(copy, site.data, dirs_exist_ok=True)
    notice(site)
    assert "because its log was overwritten" in (site.data / BAR).read_text()


@pytest.mark.parametrize("notice", [Site.message, lambda site: site.store.close()], ids=["check", "stop"])
@pytest.mark.parametrize("later", [lambda site: site.write(10, 1000), Site.compact], ids=["needed", "released"])
@pytest.mark.parametrize("has_records", [True, False])
def test_a_copy_that_predates_the_current_segment_is_noticed(make_site, notice, later, has_records):
    site = make_site()
    if not has_records:
        site.store._wal.cut()
    copy = copy_of(site.data)
    later(site)
    shutil.copytree(copy, site.data, dirs_exist_ok=True)
    notice(site)
    assert "because its log was overwritten" in (site.data / BAR).read_text()


@pytest.mark.parametrize("change", ["put back", "emptied"])
def test_an_earlier_segment_that_is_no_outdated_copy_does_not_stop_the_server(make_site, change):
    site = make_site()
    site.write(10, 1000)
    first = min(site.data.glob("raft.log.0*"))
    content = first.read_bytes()
    if change == "put back":
        first.unlink()
        site.check()
    first.write_bytes(content if change == "put back" else b"")
    site.check()
    site.compact()
    assert not (site.data / BAR).exists()


def test_the_regular_check_opens_no_segment_for_writing(make_site, monkeypatch):
    """Closing such a file is an inotify event, which makes a backup tool read the whole segment again."""
    site, modes, real_open = make_site(), set(), os.open
    site.write(10, 1000)

    def note_mode(path, flags, *more):
        if ".log.0" in path:
            modes.add(flags & os.O_ACCMODE)
        return real_open(path, flags, *more)

    monkeypatch.setattr(os, "open", note_mode)
    site.check()
    monkeypatch.undo()
    assert modes == {os.O_RDONLY}


def test_a_snapshot_replaces_an_earlier_segment_that_was_emptied(make_site):
    site = make_site()
    site.write(10, 1000)
    os.truncate(min(site.data.glob("raft.log.0*")), 0)
    assert site.check() is True
    site.snapshot()
    site.write()
    assert site.last_index_after_restart() == site.last_index


@pytest.mark.gate
def test_no_record_is_taken_for_an_overwritten_log(make_site):
    site = make_site()
    for size in range(1, 5000, 37):
        site.last_index += 1
        outcome(site.store.write(None, [run(site.last_index, [bytes(size)])]))
        assert site.check() is False


@pytest.mark.parametrize(
    "change",
    [
        pytest.param(lambda site: site.write(20, 1000), id="segment"),
        pytest.param(lambda site: outcome(site.store.write(HardState(2, None), [])), id="term"),
        pytest.param(Site.snapshot, id="snapshot"),
        pytest.param(lambda site: outcome(site.store.note_served(3)), id="stopped"),
        pytest.param(lambda site: outcome(site.store.compact(100)), id="compaction"),
    ],
)
def test_no_file_changes_even_before_the_regular_check(make_site, change):
    site, other = make_site(), make_site()
    for each in (site, other):
        each.write(10, 1000)
        each.snapshot()
        each.write()
        each.snapshot()
    other.store.close()
    before = contents(other.data)
    swap(site.data, other.data)
    with pytest.raises(StorageError, match="was replaced while"):
        change(site)
    assert contents(site.data) == before


def test_files_outside_of_the_store_are_not_written_either(make_site):
    site = make_site()
    watch = ReplayWatch(str(site.data), 3)
    copy = copy_of(site.data)
    (copy / "replaying").write_bytes(b"theirs")
    before = contents(copy)
    swap(site.data, copy)
    ChecksumFile(str(site.data)).write(0, b"ours")
    watch.begin(1, 2)
    watch.close()
    assert contents(site.data) == before


def test_a_write_after_the_replacement_is_not_acknowledged(make_site, monkeypatch):
    monkeypatch.setattr("txraft.storage.replacement.LOG_CHECK_S", 0)
    site = make_site()
    swap(site.data, copy_of(site.data))
    with pytest.raises(OutdatedData, match="an outdated copy"):
        site.write()
    assert (site.data / BAR).exists()


@pytest.mark.parametrize("kind", ["unreadable", "recovered"])
def test_other_snapshots_stay_unchanged_even_if_the_server_had_none(make_site, kind):
    site, other = make_site(cluster_id="c.0.00000001"), make_site(cluster_id="c.1.00000002")
    other.store.close()
    [theirs], [ours] = ([*(each.data / "snapshots").glob("*.snapshot")] for each in (other, site))
    if kind == "unreadable":
        theirs.write_bytes(b"of a later release")
    ours.unlink()
    (ours.parent / ".reserve").unlink(missing_ok=True)
    before = contents(theirs.parent)
    old = swap(ours.parent, theirs.parent)
    assert (
        f"different data. Nothing in it was changed. The data that the server has used until now is in {old}"
        in site.message()
    )
    assert contents(ours.parent) == before


def test_a_stop_before_the_regular_check_bars_the_copy(make_site):
    site = make_site()
    swap(site.data, copy_of(site.data))
    site.store.close()
    assert "an outdated copy" in (site.data / BAR).read_text()


def test_a_link_that_is_pointed_at_a_copy_is_noticed(make_site):
    site = make_site()
    real = site.data.rename(site.home / "real")
    site.data.symlink_to(real)
    assert site.check() is False
    site.data.unlink()
    site.data.symlink_to(copy_of(real))
    assert f"The newest data is in {real}." in site.message()
    assert not (real / BAR).exists()


def test_a_replaced_parent_is_noticed(make_site):
    site = make_site()
    old = swap(site.home, copy_of(site.home))
    assert f"The newest data is in {old / 'data'}." in site.message()


@pytest.mark.parametrize("is_created", [True, False])
def test_a_restart_cannot_begin_without_data_where_the_directory_was_moved_away(make_site, is_created):
    site = make_site()
    old = site.data.rename(site.home / "old")
    if is_created:
        site.data.mkdir()
    assert f"no data that the server can read. The newest data is in {old}." in site.message()
    assert os.listdir(site.data) == [BAR]


def replace_directory(data, copy):
    shutil.rmtree(data)
    data.symlink_to(copy)


def replace_files(data, copy):
    for path in copy.glob("raft.*"):
        path.replace(data / path.name)


@pytest.mark.parametrize("replace", [replace_directory, replace_files])
def test_the_writes_of_a_deleted_original_are_saved(make_site, replace):
    site = make_site()
    copy = copy_of(site.data)
    site.write(5)
    outcome(site.store.write(HardState(2, "s2"), []))
    replace(site.data, copy)

    saved = re.search(r"are saved in (\S+)\. ", site.message())[1]
    site.store.close()
    shutil.copytree(saved, site.data, dirs_exist_ok=True)
    (site.data / BAR).unlink()
    recovered = site.open()
    assert (entries(recovered.runs)[-1][0], recovered.hard_state) == (8, HardState(2, "s2"))


def test_older_files_in_the_same_directory_are_not_taken_for_a_deletion(make_site):
    site = make_site()
    copy = copy_of(site.data)
    site.write(10, 1000)
    for path in site.data.iterdir():
        shutil.rmtree(path) if path.is_dir() else path.unlink()
    shutil.copytree(copy, site.data, dirs_exist_ok=True)
    assert "an outdated copy" in site.message()


@pytest.mark.parametrize("settings", [(), APART])
@pytest.mark.parametrize("is_created", [True, False])
def test_deleted_directories_are_written_again_and_stay_guarded(make_site, settings, is_created):
    site = make_site(*settings)
    for directory in [each for each in site.home.iterdir() if each.is_dir()]:
        shutil.rmtree(directory)
        if is_created:
            directory.mkdir()
    site.check()
    site.write(10, 1000)
    assert site.check() is False
    assert site.last_index_after_restart() == 13
    shutil.rmtree(site.data)
    site.check()
    swap(site.data, copy_of(site.data))
    assert "The newest data is in" in site.message()


@pytest.mark.parametrize("is_created", [True, False])
def test_a_lost_lock_file_is_locked_again(make_site, is_created):
    site = make_site()
    (site.data / "lock").unlink()
    if is_created:
        (site.data / "lock").touch()
    assert site.check() is False
    with pytest.raises(StorageError, match="in use by another process"):
        make_store(site.config, InlineWriter(), InlineWriter()).open()
    next(site.data.glob("raft.log.0*")).unlink()
    assert site.check() is False
    assert site.last_index_after_restart() == 3


@pytest.mark.parametrize("how", ["moved away", "moved to another disk"])
def test_snapshots_may_be_moved_if_that_loses_nothing(make_site, how):
    site = make_site()
    snapshots = site.data / "snapshots"
    if how == "moved away":
        snapshots.rename(site.home / "old")
    else:
        replace_directory(snapshots, copy_of(snapshots))
    assert site.check() is False
    site.write()
    site.snapshot()
    assert site.check() is False
    assert site.last_index_after_restart() == 4


@pytest.mark.parametrize("is_recovered", [False, True])
@pytest.mark.parametrize("is_restarted", [False, True])
def test_a_snapshot_disk_may_be_unmounted_and_mounted_again(make_site, is_recovered, is_restarted):
    site = make_site(*APART, cluster_id="c.0.00000001")
    if is_recovered:
        site.recover()
    snapshots = site.home / "snapshots"
    disk = snapshots.rename(site.home / "disk")
    site.check()
    site.compact()
    # A restarted server can't tell a snapshot from before a recovery from one of the abandoned cluster.
    if is_restarted and not is_recovered:
        site.last_index_after_restart()
    swap(snapshots, disk)

    assert site.check() is True
    site.snapshot()
    assert site.check() is False
    site.write()
    assert site.last_index_after_restart() == site.last_index


@pytest.mark.parametrize("how", ["stop", "crash"])
def test_no_start_uses_older_snapshots_that_the_log_does_not_reach(make_site, how):
    site = make_site(*APART)
    snapshots = site.home / "snapshots"
    copy = copy_of(snapshots)
    site.compact()
    old = swap(snapshots, copy)
    if how == "crash":
        site.guard.stop()
    site.store.close()
    with pytest.raises(StorageError, match=f"The newest data is in {old}" if how == "stop" else "Nothing was changed"):
        site.open()

    shutil.rmtree(snapshots)
    old.rename(snapshots)
    assert site.last_index_after_restart() == site.last_index


def test_a_stop_accepts_older_snapshots_that_the_log_reaches(make_site):
    site = make_site(*APART)
    site.write()
    swap(site.home / "snapshots", copy_of(site.home / "snapshots"))
    assert site.last_index_after_restart() == 4


def test_a_snapshot_that_this_server_did_not_write_is_replaced(make_site):
    site, other = make_site(*APART), make_site(*APART)
    site.write(5)
    other.write(2)
    other.snapshot()
    other.store.close()
    swap(site.home / "snapshots", other.home / "snapshots")
    assert [site.check(), site.check()] == [True, True]
    site.snapshot()
    assert site.check() is False


@pytest.mark.parametrize("kind", ["ahead of the log", "of the abandoned cluster"])
def test_snapshots_that_would_replace_acknowledged_writes_stop_the_server(make_site, kind):
    site, other = (make_site(*APART, cluster_id="c.0.00000001") for _ in range(2))
    if kind == "of the abandoned cluster":
        site.recover()
        site.write(5)
    other.write()
    other.snapshot()
    other.store.close()
    old = swap(site.home / "snapshots", other.home / "snapshots")
    assert f"is in {old}" in site.message()


@pytest.mark.parametrize("kind", ["recovered", "damaged"])
def test_snapshots_that_stay_in_place_do_not_make_deleted_files_different_data(make_site, kind):
    site = make_site(cluster_id="c.0.00000001")
    if kind == "recovered":
        site.recover()
    else:
        next(site.data.glob("snapshots/*.snapshot")).write_bytes(b"damaged")
    site.write()
    for path in site.data.glob("raft.*"):
        path.unlink()
    site.check()
    assert site.last_index_after_restart() == 4


# -- the backup of an only voter


def truncate_log(site):
    for path in site.home.glob("*/raft.log.0*"):
        os.truncate(path, 0)


def backup_in(message):
    """Return the path of the backup that an error message names, after checking its content."""
    path = re.search(r"a backup of its state in (\S+\.backup)", message)[1]
    with open_backup(path) as reader:
        assert [*iter(reader.next_chunk, None)] == [b"newest"]
    return pathlib.Path(path)


@pytest.mark.parametrize("settings", [(), APART])
@pytest.mark.parametrize("later_writes", [0, 1])
def test_an_emptied_log_is_barred_before_the_backup_is_written(make_site, monkeypatch, settings, later_writes):
    monkeypatch.setattr("txraft.storage.replacement.LOG_CHECK_S", 1000)
    site = make_site(*settings)
    truncate_log(site)
    site.write(later_writes)
    message = site.last_message(lambda: [b"newest" for _ in site.home.glob(f"*/{BAR}")])
    assert re.search("don't delete them.*raftctl restore.*a new cluster", message)
    with pytest.raises(StorageError, match=str(backup_in(message))):
        site.open()


def test_an_incomplete_backup_does_not_have_the_final_name(make_site):
    def chunks():
        assert [*site.home.rglob("*.backup")] == []
        yield b"newest"

    site = make_site()
    truncate_log(site)
    assert backup_in(site.last_message(chunks))


def test_a_new_segment_that_is_emptied_before_its_first_sample_is_noticed(make_site, monkeypatch):
    monkeypatch.setattr("txraft.storage.replacement.LOG_CHECK_S", 1000)
    site = make_site()
    site.write(5, 1000)
    truncate_log(site)
    site.write()
    assert backup_in(site.last_message())


def test_a_restore_is_advised_if_deleted_snapshots_were_replaced_by_different_ones(make_site):
    site, other = make_site(*APART), make_site(*APART, cluster_id="d")
    replace_directory(site.home / "snapshots", other.home / "snapshots")
    assert "raftctl restore" in site.last_message()


def test_the_backup_is_beside_the_saved_files_of_a_deleted_original(make_site):
    site = make_site()
    replace_directory(site.data, copy_of(site.data))
    message = site.last_message()
    assert "raftctl restore" in message
    assert sorted(os.listdir(backup_in(message).parent)) == ["raft.log.0000000000000001", "raft.state", "state.backup"]


def test_a_restore_is_not_advised_while_the_original_exists(make_site):
    site = make_site()
    swap(site.data, copy_of(site.data))
    message = site.last_message()
    assert backup_in(message) and "restore" not in message.replace(str(site.home), "")


@pytest.mark.parametrize("settings", [(), ("log_file=log/raft.log",)])
@pytest.mark.parametrize("is_own", [True, False])
def test_the_backup_goes_inside_only_the_own_directory(make_site, monkeypatch, settings, is_own):
    def mkdtemp(suffix, prefix, parent, real=tempfile.mkdtemp):
        if parent == str(site.home):
            raise PermissionError(errno.EACCES, "Permission denied")
        return real(suffix, prefix, parent)

    monkeypatch.setattr(tempfile, "mkdtemp", mkdtemp)
    monkeypatch.setattr("txraft.storage.replacement.LOG_CHECK_S", 0)
    site = make_site(*settings)
    copy = copy_of((site if is_own else make_site(*settings)).data)
    site.write(5)
    shutil.copytree(copy, site.data, dirs_exist_ok=True)
    before = contents(site.data)
    message = site.last_message()
    if is_own:
        assert backup_in(message).parent.parent == site.data
    else:
        assert "no backup of its state could be saved" in message and contents(site.data) == before


@pytest.mark.parametrize("error", [OSError(errno.ENOSPC, "No space left"), ValueError("a secret"), SystemExit(2)])
def test_a_backup_that_fails_is_reported_and_leaves_only_the_bar(make_site, error):
    def chunks():
        yield b"newest"
        raise error

    site = make_site()
    truncate_log(site)
    message = site.last_message(chunks)
    assert "no backup of its state could be saved" in message and "a secret" not in message
    assert [*site.home.rglob("*.rescued-*")] == [] and (site.data / BAR).exists()
