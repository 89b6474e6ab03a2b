"""Replacing a file atomically."""

from __future__ import annotations

import pytest

from txraft.util.atomic import replacing


def test_a_failed_write_leaves_the_old_file_and_no_temporary_file(tmp_path):
    path, temporary = tmp_path / "file", tmp_path / "file.tmp"
    path.write_text("old")
    with pytest.raises(OSError, match="disk full"), replacing(str(path), str(temporary)):
        temporary.write_text("half")
        raise OSError("disk full")
    assert {each.name: each.read_text() for each in tmp_path.iterdir()} == {"file": "old"}


def test_an_error_is_reported_even_if_there_is_no_temporary_file_to_remove(tmp_path):
    with pytest.raises(OSError, match="disk full"), replacing(str(tmp_path / "file"), str(tmp_path / "file.tmp")):
        raise OSError("disk full")
