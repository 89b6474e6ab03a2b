"""Somebody deletes files of the log or snapshots while the server runs, such as a job that cleans up `*.log*`."""

from __future__ import annotations

import errno

import pytest

from tests.support.snapshot_cases import meta
from tests.support.storage_cases import DATA_DIR, LOG, SNAPSHOTS, Server, found, run
from txraft.core.messages import HardState
from txraft.errors import NoSpace, StorageError

STATE = HardState(1, "s1")


@pytest.fixture
def server():
    """A server whose log has several segments."""
    server = Server()
    server.open()
    for index in range(1, 11):
        server.write(STATE if index == 1 else None, [run(index, [b"x" * 500])])
    assert len(server.segments()) > 3
    return server


def delete(server, *paths):
    for path in paths:
        server.disk.unlink(path)


def restore(server):
    """Return whether the server needs a snapshot."""
    fired = []
    server.store.restore_files().addBoth(fired.append)
    while server.clock.getDelayedCalls():
        server.clock.advance(0)
    return fired[0]


def take_snapshot(server, index):
    writer = server.store.snapshots.begin(meta(index, 1))
    writer.write(b"state")
    writer.commit()
    while server.clock.getDelayedCalls():
        server.clock.advance(0)


def test_intact_files_stay_unchanged(server):
    before = {path: server.disk.read_file(path) for path in server.disk.file_names()}
    assert restore(server) is False
    assert {path: server.disk.read_file(path) for path in server.disk.file_names()} == before


@pytest.mark.parametrize("has_spare", [True, False])
def test_the_current_segment_is_written_again(server, has_spare):
    delete(server, server.segments()[-1], *([] if has_spare else [LOG + ".next.tmp"]))
    assert restore(server) is False
    server.write(None, [run(11, "a")])
    server.crash("none")
    assert found(server.open()) == server.acknowledged


def test_a_log_without_earlier_segments_needs_a_snapshot_and_goes_on(server):
    delete(server, *server.segments(), LOG + ".next.tmp")
    assert restore(server) is True
    assert restore(server) is True
    server.write(None, [run(11, "a")])
    take_snapshot(server, 10)
    assert restore(server) is False
    server.crash("none")
    recovered = server.open()
    assert recovered.snapshot.meta.last_index == 10
    assert recovered.runs[-1].last_index == 11


def test_segments_before_a_gap_are_removed(server):
    delete(server, server.segments()[1])
    take_snapshot(server, 10)
    assert restore(server) is False
    server.crash("none")
    assert server.open().runs[-1].last_index == 10


@pytest.mark.parametrize("directories", [[], [SNAPSHOTS, DATA_DIR]])
def test_a_log_that_is_deleted_just_before_the_next_segment_begins_goes_on(server, directories):
    delete(server, *(server.disk.file_names() if directories else server.segments()), *directories)
    for index in range(11, 21):
        server.write(None, [run(index, [b"y" * 500])])
    assert restore(server) is True
    take_snapshot(server, 15)
    server.crash("none")
    assert server.open().runs[-1].last_index == 20


def test_a_deleted_directory_of_snapshots_is_created_again(server):
    take_snapshot(server, 9)
    server.finish(server.store.compact(8))
    [snapshot] = server.disk.list_directory(SNAPSHOTS)
    delete(server, f"{SNAPSHOTS}/{snapshot}", SNAPSHOTS)
    assert restore(server) is True
    take_snapshot(server, 10)
    assert restore(server) is False
    server.crash("none")
    assert server.open().snapshot.meta.last_index == 10


@pytest.mark.parametrize("call", ["readdir", "rename", "create"])
def test_a_server_that_may_not_use_its_directory_goes_on_when_it_may(server, call):
    """After `chown -R` with the wrong user."""
    server.disk.fail(call, error=errno.EACCES)
    restore(server)
    for index in range(11, 31):
        server.store.find_room()
        try:
            server.write(None, [run(index, [b"y" * 500])])
        except NoSpace as error:
            assert "must own" in str(error)
            server.write(None, [run(index, [b"y" * 500])])
    server.crash("none")
    assert found(server.open()) == server.acknowledged


def test_on_a_full_disk_the_server_tries_again(server):
    delete(server, server.segments()[-1])
    server.disk.fail("pwrite", error=errno.ENOSPC)
    assert restore(server) is False
    assert restore(server) is False
    server.crash("none")
    assert found(server.open()) == server.acknowledged


def test_a_deleted_data_directory_is_created_again(server):
    delete(server, *server.disk.file_names(), SNAPSHOTS, DATA_DIR)
    assert restore(server) is True
    with pytest.raises(StorageError, match="in use by another process"):
        server.disk.lock(f"{DATA_DIR}/lock")
    take_snapshot(server, 10)
    server.write(None, [run(11, "a")])
    server.crash("none")
    recovered = server.open()
    assert recovered.hard_state == STATE
    assert recovered.runs[-1].last_index == 11
