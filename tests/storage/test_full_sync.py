"""On macOS only F_FULLFSYNC reaches the disk. These tests stand in for that system's calls."""

from __future__ import annotations

import errno
from types import SimpleNamespace

import pytest

from txraft.storage import files


def macos(monkeypatch, error_number=0):
    calls = []

    def control(descriptor, command):
        calls.append("full")
        if error_number:
            raise OSError(error_number, "no")

    monkeypatch.setattr(files, "fcntl", SimpleNamespace(F_FULLFSYNC=51, fcntl=control))
    monkeypatch.setattr(files, "os", SimpleNamespace(fsync=lambda descriptor: calls.append("fsync")))
    return calls


@pytest.mark.parametrize(("error_number", "expected"), [(0, ["full"]), (errno.ENOTSUP, ["full", "fsync"])])
def test_fsync_is_used_only_if_the_file_system_has_nothing_better(monkeypatch, error_number, expected):
    calls = macos(monkeypatch, error_number)
    files.sync(3, is_data_only=True)
    assert calls == expected


def test_a_failed_sync_is_not_repeated(monkeypatch):
    calls = macos(monkeypatch, errno.EIO)
    with pytest.raises(OSError, match="no"):
        files.sync(3)
    assert calls == ["full"]
