"""The system calls of storage on real files, and what the disk in memory keeps after a crash."""

from __future__ import annotations

import errno
import multiprocessing
import os
import pathlib
import random
import stat
import subprocess
import sys

import pytest
from zope.interface.verify import verifyObject

from txraft.errors import NoSpace, StorageError
from txraft.storage.files import FileSystem, IFileSystem, Syncs, make_directory, storage_error
from txraft.testing.world.disk import FakeDisk, Halted

FILES = FileSystem()
ROOT = pathlib.Path(__file__).parents[2]


def mode(path):
    return stat.S_IMODE(os.stat(path).st_mode)


@pytest.fixture(params=[0o022, 0o777, 0o000])
def umask(request):
    old = os.umask(request.param)
    yield
    os.umask(old)


def test_real_files_provide_the_interface():
    assert verifyObject(IFileSystem, FILES)


def test_files_and_directories_are_for_their_owner_only(tmp_path, umask):
    """With each umask."""
    directory = str(tmp_path / "data")
    FILES.mkdir(directory)
    FILES.close(FILES.create(directory + "/file"))
    FILES.close(FILES.lock(directory + "/lock"))
    FILES.close(FILES.open(directory + "/file"))
    assert mode(directory) == 0o700
    assert [mode(directory + name) for name in ("/file", "/lock")] == [0o600, 0o600]


def test_what_is_written_is_read(tmp_path):
    handle = FILES.create(str(tmp_path / "file"))
    FILES.pwrite(handle, 10, b"abc")
    assert FILES.size(handle) == 13
    assert FILES.pread(handle, 0, 100) == bytes(10) + b"abc"
    assert FILES.pread(handle, 11, 1) == b"b"
    FILES.fdatasync(handle)
    FILES.fsync(handle)
    FILES.close(handle)
    FILES.fsync_directory(str(tmp_path))
    FILES.rename(str(tmp_path / "file"), str(tmp_path / "other"))
    assert FILES.list_directory(str(tmp_path)) == ["other"]
    FILES.unlink(str(tmp_path / "other"))
    assert FILES.list_directory(str(tmp_path)) == []


def test_a_system_without_fdatasync_syncs_too(tmp_path, monkeypatch):
    handle = FILES.create(str(tmp_path / "file"))
    monkeypatch.delattr(os, "fdatasync", raising=False)
    monkeypatch.delattr("fcntl.F_FULLFSYNC", raising=False)
    synced = []
    monkeypatch.setattr(os, "fsync", synced.append)
    FILES.fdatasync(handle)
    assert synced == [handle.descriptor]
    FILES.close(handle)


def test_a_short_write_is_continued_and_a_failed_one_is_an_error(tmp_path, monkeypatch):
    """D08."""
    handle = FILES.create(str(tmp_path / "file"))
    pwrite = os.pwrite
    monkeypatch.setattr(os, "pwrite", lambda descriptor, data, offset: pwrite(descriptor, data[:3], offset))
    FILES.pwrite(handle, 1, b"0123456789")
    monkeypatch.undo()
    assert FILES.pread(handle, 0, 100) == b"\x000123456789"
    FILES.close(handle)


def test_an_error_names_path_and_call(tmp_path):
    handle = FILES.create(str(tmp_path / "file"))
    FILES.close(handle)
    with pytest.raises(StorageError, match=r"file: fsync failed: Bad file descriptor"):
        FILES.fsync(handle)
    with pytest.raises(StorageError, match=r"file: create failed: File exists"):
        FILES.create(str(tmp_path / "file"))


def test_a_limit_of_file_sizes_is_like_a_full_disk():
    """The server refuses writes until the limit is raised, instead of stopping."""
    error = storage_error("file", "pwrite", errno.EFBIG, "File too large")
    assert isinstance(error, NoSpace)
    assert "ulimit -f" in str(error)


def test_a_disk_with_too_many_files_is_a_full_disk_and_the_error_says_how_to_see_it():
    error = storage_error("file", "create", errno.ENOSPC, "No space left on device")
    assert isinstance(error, NoSpace)
    assert "`df -i`" in str(error)


def test_the_error_of_a_full_disk_says_what_to_do(tmp_path, monkeypatch):
    def full(*_):
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    handle = FILES.create(str(tmp_path / "file"))
    monkeypatch.setattr(os, "pwrite", full)
    with pytest.raises(
        StorageError, match=r"file: pwrite failed: No space left on device\. Free some space on this disk$"
    ):
        FILES.pwrite(handle, 0, b"data")
    FILES.close(handle)


def test_a_missing_file_has_an_error_of_its_own(tmp_path):
    with pytest.raises(FileNotFoundError):
        FILES.open(str(tmp_path / "missing"))
    with pytest.raises(FileNotFoundError):
        FILES.mkdir(str(tmp_path / "missing" / "directory"))
    with pytest.raises(FileNotFoundError):
        FILES.list_directory(str(tmp_path / "missing"))
    with pytest.raises(FileExistsError):
        FILES.mkdir(str(tmp_path))


def test_a_lock_is_held_until_it_is_closed_and_names_its_holder(tmp_path):
    """D12."""
    path = str(tmp_path / "lock")
    handle = FILES.lock(path)
    with pytest.raises(StorageError, match=rf"{tmp_path}: .*pid {os.getpid()};"):
        FILES.lock(path)
    FILES.close(handle)
    FILES.close(FILES.lock(path))


def test_a_forked_process_neither_keeps_nor_releases_the_lock(tmp_path):
    path = str(tmp_path / "lock")
    handle = FILES.lock(path)
    context = multiprocessing.get_context("fork")
    child = context.Process(target=FILES.close, args=(handle,))
    child.start()
    child.join()
    with pytest.raises(StorageError, match="in use by another process"):
        FILES.lock(path)
    has_closed = context.Event()
    child = context.Process(target=has_closed.wait)
    child.start()
    FILES.close(handle)
    FILES.close(FILES.lock(path))
    has_closed.set()
    child.join()


@pytest.mark.parametrize("call", ["lock", "open", "create"])
def test_a_symbolic_link_is_not_followed(tmp_path, call):
    """The target may be any file that the server's user can write."""
    target = tmp_path / "precious"
    target.write_text("data")
    target.chmod(0o644)
    (tmp_path / "data").symlink_to(target)
    with pytest.raises(StorageError, match=rf"data: {call} failed: "):
        getattr(FILES, call)(str(tmp_path / "data"))
    assert (target.read_text(), mode(target)) == ("data", 0o644)


def test_a_file_with_other_content_is_not_taken_for_a_lock(tmp_path):
    """It may be another name of a file elsewhere."""
    target = tmp_path / "precious"
    target.write_text("data" * 10)
    os.link(target, tmp_path / "lock")
    with pytest.raises(StorageError, match="lock: this is not a lock file"):
        FILES.lock(str(tmp_path / "lock"))
    assert target.read_text() == "data" * 10


@pytest.mark.parametrize("number", [errno.EIO, errno.ENOSPC])
def test_a_lock_needs_no_pid_on_a_full_disk_and_is_released_after_an_error(tmp_path, monkeypatch, number):
    """D08, D12: a server with data can start on a full disk."""

    def fail(*_):
        raise OSError(number, os.strerror(number))

    path = str(tmp_path / "lock")
    with monkeypatch.context() as patch:
        patch.setattr(os, "pwrite", fail)
        if number == errno.ENOSPC:
            FILES.close(FILES.lock(path))
        else:
            with pytest.raises(StorageError, match="Input/output error"):
                FILES.lock(path)
    FILES.close(FILES.lock(path))


def test_a_program_that_we_start_does_not_inherit_our_files(tmp_path):
    """D12: otherwise it would keep the lock after our end."""
    handle = FILES.lock(str(tmp_path / "lock"))
    assert not os.get_inheritable(handle.descriptor)
    FILES.close(handle)


@pytest.mark.process
def test_a_lock_refuses_a_second_process_and_ends_with_the_first(tmp_path):
    """D12."""
    path = str(tmp_path / "lock")
    program = (
        "import sys; from txraft.storage.files import FileSystem; "
        "handle = FileSystem().lock(sys.argv[1]); print('locked', flush=True); sys.stdin.read()"
    )
    holder = subprocess.Popen(
        [sys.executable, "-c", program, path], stdin=subprocess.PIPE, stdout=subprocess.PIPE, cwd=ROOT
    )
    try:
        assert holder.stdout.readline() == b"locked\n"
        with pytest.raises(StorageError, match=f"pid {holder.pid};"):
            FILES.lock(path)
    finally:
        holder.kill()
        holder.communicate(timeout=60)
    FILES.close(FILES.lock(path))


@pytest.fixture
def disk():
    return FakeDisk(random.Random(3))


def synced_file(disk, path="/f", data=b""):
    handle = disk.create(path)
    disk.pwrite(handle, 0, data)
    disk.fsync(handle)
    disk.fsync_directory("/")
    return handle


def test_fake_disk_loses_what_was_not_synced(disk):
    handle = synced_file(disk, data=b"a" * 2000)
    disk.pwrite(handle, 100, b"b" * 1000)
    disk.crash(keep="none")
    assert disk.read_file("/f") == b"a" * 2000


def test_fake_disk_keeps_everything_when_only_the_process_died(disk):
    handle = synced_file(disk)
    disk.pwrite(handle, 100, b"b")
    disk.crash(keep="all")
    assert disk.read_file("/f") == bytes(100) + b"b"


def test_fake_disk_keeps_any_part_by_sector(disk):
    seen = set()
    for _ in range(200):
        path = f"/f{len(disk.file_names())}"
        handle = synced_file(disk, path, b"a" * 1536)
        disk.pwrite(handle, 0, b"b" * 1536)
        disk.crash()
        data = disk.read_file(path)
        assert all(len(set(data[at : at + 512])) == 1 for at in (0, 512, 1024))
        seen.add(data[::512])
    assert len(seen) == 8


def test_fake_disk_loses_names_that_were_not_synced(disk):
    """D02."""
    disk.fsync(disk.create("/new"))
    synced_file(disk, "/old")
    disk.crash(keep="none")
    assert disk.file_names() == ["/new", "/old"]
    disk.rename("/old", "/renamed")
    disk.unlink("/new")
    disk.crash(keep="none")
    assert disk.file_names() == ["/new", "/old"]


def test_fake_disk_loses_a_directory_with_all_that_is_in_it(disk):
    disk.mkdir("/d")
    disk.create("/d/f")
    disk.fsync_directory("/d")
    disk.crash(keep="none")
    assert disk.file_names() == []


def test_fake_disk_loses_data_after_a_failed_sync(disk):
    """D01: after a failed sync, the kernel treats the data as written."""
    handle = synced_file(disk, data=b"a")
    disk.pwrite(handle, 0, b"b")
    disk.fail("fsync")
    with pytest.raises(StorageError, match="/f: fsync failed: Input/output error"):
        disk.fsync(handle)
    disk.fsync(handle)
    assert disk.read_file("/f") == b"b"
    disk.crash(keep="none")
    assert disk.read_file("/f") == b"a"


def test_fake_disk_fails_the_nth_call_and_leaves_a_short_write(disk):
    handle = synced_file(disk)
    disk.fail("pwrite", number=2, error=errno.ENOSPC, written=2)
    disk.pwrite(handle, 0, b"abc")
    with pytest.raises(StorageError, match="No space left"):
        disk.pwrite(handle, 3, b"def")
    assert disk.read_file("/f") == b"abcde"


def test_fake_disk_halts_at_the_nth_call_and_all_later_ones(disk):
    handle = synced_file(disk)
    disk.halt_at(2)
    disk.pwrite(handle, 0, b"a")
    for _ in range(2):
        with pytest.raises(Halted):
            disk.pwrite(handle, 0, b"b")
    disk.crash(keep="all")
    assert disk.read_file("/f") == b"a"


def test_free_bytes_are_those_of_the_file_system(tmp_path):
    found = os.statvfs(tmp_path)
    assert 0 < FILES.free_bytes(str(tmp_path)) <= found.f_blocks * found.f_frsize
    with pytest.raises(StorageError, match="/none: statvfs failed: No such file"):
        FILES.free_bytes(str(tmp_path / "none"))


def test_fake_disk_says_what_is_free_and_a_full_one_has_nothing(disk):
    disk.free = 77
    assert disk.free_bytes("/") == 77
    disk.fill()
    assert disk.free_bytes("/") == 0


def test_fake_disk_drops_locks_and_handles_at_a_crash(disk):
    handle = disk.lock("/lock")
    with pytest.raises(StorageError, match="in use"):
        disk.lock("/lock")
    disk.crash()
    with pytest.raises(StorageError, match="Bad file descriptor"):
        disk.pwrite(handle, 0, b"x")
    disk.close(disk.lock("/lock"))
    disk.lock("/lock")


@pytest.mark.parametrize("lack", [None, "call", "support"])
def test_allocate_gives_zeros_also_where_the_system_cannot_reserve_space(tmp_path, monkeypatch, lack):
    def unsupported(*_):
        raise OSError(errno.EOPNOTSUPP, "Operation not supported")

    if lack == "call":
        monkeypatch.delattr(os, "posix_fallocate", raising=False)
    elif lack == "support":
        monkeypatch.setattr(os, "posix_fallocate", unsupported, raising=False)
    files = FileSystem()
    handle = files.create(str(tmp_path / "file"))
    files.pwrite(handle, 0, b"abc")
    files.allocate(handle, 3, 600_000)
    files.close(handle)
    assert (tmp_path / "file").read_bytes() == b"abc" + bytes(600_000)


def test_another_thread_may_make_the_same_directories(tmp_path):
    class Overtaken(FileSystem):
        def mkdir(self, path):
            try:
                super().mkdir(path)
            finally:
                os.makedirs(path, exist_ok=True)

    make_directory(Overtaken(), Syncs(FILES, True), str(path := tmp_path / "data" / "snapshots"))
    assert path.is_dir()
