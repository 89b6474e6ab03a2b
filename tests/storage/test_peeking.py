"""A look at the data of a server that may be running."""

from __future__ import annotations

import pytest

from tests.support.storage_cases import DATA_DIR, LOG, SNAPSHOTS, STATE
from tests.support.storage_steps import SnapshotServer, big
from txraft.core.log import EntryKind
from txraft.core.messages import HardState
from txraft.errors import StorageError
from txraft.storage.peeking import Peeked, peek
from txraft.storage.stopped import Paths

PATHS = Paths(DATA_DIR, LOG, STATE, SNAPSHOTS)


@pytest.fixture
def server():
    """It is running, and has the entries 1 to 12 in several segments."""
    server = SnapshotServer()
    server.open()
    for one in big(1, 12):
        server.write(HardState(1, "s1"), one)
    return server


def indexes(files):
    return [index for index, _ in peek(files, PATHS).entries(EntryKind.COMMAND)]


class Watched:
    """A disk that calls `before_open` with each path."""

    def __init__(self, disk, before_open):
        self._disk, self._before_open = disk, before_open

    def __getattr__(self, name):
        return getattr(self._disk, name)

    def open(self, path):
        self._before_open(path)
        return self._disk.open(path)


def segments(server):
    return sorted(path for path in server.disk.file_names() if path.startswith(f"{LOG}.0"))


def test_a_directory_that_no_server_has_used_has_nothing():
    assert peek(SnapshotServer().disk, PATHS) == Peeked()


def test_only_the_log_after_the_newest_snapshot_is_read(server):
    assert (indexes(server.disk), peek(server.disk, PATHS).first_chunk) == ([*range(1, 13)], None)
    server.take(9)
    opened = []
    assert indexes(Watched(server.disk, opened.append)) == [10, 11, 12]
    assert segments(server)[0] not in opened
    assert peek(server.disk, PATHS).first_chunk


def test_files_that_a_snapshot_replaces_meanwhile_are_no_error(server):
    first = segments(server)[0]

    def compact(path):
        if path == first:
            server.take(5)
            server.take(9)
            server.compact(12)

    assert indexes(Watched(server.disk, compact)) == [10, 11, 12]
    assert first not in segments(server)


def test_a_record_that_is_being_written_ends_the_log(server):
    last = segments(server)[-1]
    end = len(server.disk.read_file(last).rstrip(b"\0"))
    server.disk.pwrite(server.disk.open(last), end - 8, bytes(8))
    assert indexes(server.disk) == [*range(1, 12)]


def test_a_log_without_its_beginning_is_an_error(server):
    server.disk.unlink(segments(server)[0])
    with pytest.raises(StorageError, match="missing"):
        peek(server.disk, PATHS)
