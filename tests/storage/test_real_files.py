"""
The steps of log and snapshots on real files, with the real system calls.

With TXRAFT_TEST_STATES=5000, each call fails with each possible error.
"""

from __future__ import annotations

import errno
import os
import random
import resource
import shutil
import subprocess
import sys

import pytest

from tests.support.crash_states import states_of
from tests.support.real_disk import ERRORS, Kernel, RealDisk
from tests.support.storage_cases import with_each_call_failing
from tests.support.storage_steps import STEPS, STRIDE
from txraft.errors import StorageError
from txraft.storage import files


@pytest.fixture
def fresh(tmp_path, monkeypatch, stack):
    """Return a function that makes an empty disk. Storage uses the newest one."""
    count = 0

    def make():
        nonlocal count
        stack.close()
        shutil.rmtree(tmp_path / str(count), ignore_errors=True)
        count += 1
        (tmp_path / str(count)).mkdir()
        kernel = Kernel(tmp_path / str(count))
        stack.callback(kernel.kill)
        monkeypatch.setattr(files, "os", kernel)
        monkeypatch.setattr(files, "fcntl", kernel)
        return RealDisk(kernel)

    return make


def contents(disk):
    """Return all files but the lock. On a real disk, the lock has the pid."""
    return {path: disk.read_file(path) for path in disk.file_names() if not path.endswith("/lock")}


@pytest.mark.parametrize("name", STEPS)
def test_a_step_leaves_the_same_bytes_on_a_disk_in_memory_and_on_a_real_one(fresh, name):
    step = STEPS[name]
    real, fake = step.prepared(disk=fresh()), step.prepared()
    for server in (real, fake):
        step.work(server)
    assert contents(real.disk) == contents(fake.disk)
    assert len(contents(real.disk)) > 1


@pytest.mark.gate
@pytest.mark.parametrize("name", STEPS)
def test_a_process_killed_at_any_call_leaves_the_old_state_or_the_new(fresh, name):
    """D02, D12, D21, S07, S14. The lock ends with the process."""
    step, count = STEPS[name], 0
    probe = step.prepared(disk=fresh())
    before = probe.disk.calls.total()
    step.work(probe)
    for point in range(1, probe.disk.calls.total() - before + 2, STRIDE):
        server = step.prepared(disk=fresh())
        server.disk.halt_at(point)
        step.cut_short(server)
        server.crash()
        server.settle()
        count += 1
    assert count > 0


@pytest.mark.full
@pytest.mark.parametrize("name", STEPS)
def test_a_system_call_that_fails_leaves_the_old_state_or_the_new_and_nothing_open(fresh, name):
    """D01, D08, S14: one call fails for each possible error, or each call does."""
    step, told, count = STEPS[name], 0, 0
    for number, error in enumerate(ERRORS):
        failing = with_each_call_failing(
            lambda: step.prepared(disk=fresh()),
            step.work,
            getattr(errno, error),
            written=7 * (number % 2),
            only=range(number, 1 << 20, 1 if STRIDE == 1 else 2 * len(ERRORS)),
        )
        for server, call, is_told in failing:
            count += 1
            told += is_told
            if server.store is not None:
                server.close()
            assert (server.disk.open_paths(), server.disk.strays) == ([], []), (call, error)
            server.crash()
            server.settle()
    assert told or count < 3


@pytest.mark.full
@pytest.mark.parametrize("name", STEPS)
def test_what_a_loss_of_power_leaves_is_the_same_for_a_server_on_real_files(fresh, name):
    """Write a sample of the disks of `test_crash_states` to real files."""
    step, rng, count = STEPS[name], random.Random(3), 0
    for state in states_of(step):
        if count > 3 and rng.random() > 10 * (4 - STRIDE) / step.disks:
            continue
        real = type(state.server)(disk=fresh())
        real.acknowledged, real.attempted = state.server.acknowledged, state.server.attempted
        for path in state.disk.file_names():
            real.disk.write_file(path, state.disk.read_file(path))
        assert real.settle() == state.started().settle(), state.point
        real.crash()
        count += 1
    assert count > 3


@pytest.fixture
def small(tmp_path):
    """Mount a file system of one megabyte."""
    place = tmp_path / "small"
    place.mkdir()
    if sys.platform != "linux" or shutil.which("mount") is None:
        pytest.skip("needs Linux's mount, for tmpfs")
    mounting = ["mount", "-t", "tmpfs", "-o", "size=1m", "txraft-test", str(place)]
    mounted = subprocess.run(mounting, capture_output=True, text=True, check=False)
    if mounted.returncode != 0:
        pytest.skip(f"no small file system can be mounted here: {mounted.stderr.strip()}")
    yield place
    subprocess.run(["umount", "-l", str(place)], check=True)


def try_to_start(server):
    """Start on a full disk. This succeeds, or the error says that the disk is full."""
    try:
        server.start()
    except StorageError as error:
        assert "No space left" in str(error)
    if server.store is not None:
        server.close()


@pytest.mark.gate
@pytest.mark.parametrize("name", STEPS)
def test_a_full_file_system_loses_nothing_acknowledged(small, monkeypatch, name):
    """D08, D09: the disk gets full at each possible page. When there is room again, the server continues."""
    step, told = STEPS[name], 0
    for pages in range(8):
        root = small / str(pages)
        root.mkdir()
        kernel = Kernel(root)
        monkeypatch.setattr(files, "os", kernel)
        monkeypatch.setattr(files, "fcntl", kernel)
        server = step.prepared(disk=RealDisk(kernel))
        found = os.statvfs(small)
        with (small / "ballast").open("wb") as ballast:
            os.posix_fallocate(ballast.fileno(), 0, (found.f_bavail - pages) * found.f_frsize)
        try:
            step.work(server)
        except StorageError as error:
            assert "No space left" in str(error) or "are free" in str(error)
            told += 1
        if server.store is not None:
            server.close()
        assert (server.disk.open_paths(), server.disk.strays) == ([], [])
        server.crash()
        try_to_start(server)
        (small / "ballast").unlink()
        server.crash()
        server.settle()
        server.crash()
        shutil.rmtree(root)
    # A vote succeeds: see the reserve of `StateFile`.
    assert told or name not in ("first start", "append more than a segment", "take a large one", "restore")


@pytest.mark.gate
@pytest.mark.parametrize("name", STEPS)
def test_a_limit_on_the_file_size_loses_nothing_acknowledged(fresh, name):
    """A limit on the file size gives a real error, EFBIG, and needs no privileges."""
    step = STEPS[name]
    for limit in (0, 100, 1000, 3000):
        server = step.prepared(disk=fresh())
        soft, hard = resource.getrlimit(resource.RLIMIT_FSIZE)
        resource.setrlimit(resource.RLIMIT_FSIZE, (limit, hard))
        try:
            step.cut_short(server)
        finally:
            resource.setrlimit(resource.RLIMIT_FSIZE, (soft, hard))
        if server.store is not None:
            server.close()
        assert (server.disk.open_paths(), server.disk.strays) == ([], [])
        server.crash()
        server.settle()
