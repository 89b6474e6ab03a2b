"""
DO_NOT_START.txt: a file that prevents a server from starting until an operator has decided what to do with its data.

Without it, a supervisor would restart the stopped server. After a restart, the server no longer knows which of its
entries were committed, and would let the leader overwrite them.
"""

from __future__ import annotations

import os

from txraft.errors import StorageError
from txraft.storage.files import IFileSystem, Syncs, closing_handle, unlink_if_there

NAME = "DO_NOT_START.txt"

_MAX_BYTES = 4096


def set_bar(files: IFileSystem, syncs: Syncs, data_dir: str, reason: str) -> None:
    """
    Durably write DO_NOT_START.txt with `reason`, so that the server won't start. An empty reason removes the file.
    """
    path = os.path.join(data_dir, NAME)
    if not reason:
        unlink_if_there(files, syncs, path)
        return
    with closing_handle(files, files.create(path)) as handle:
        # Sync the name first: the file blocks the start even if the disk is too full for its text.
        syncs.directory_of(path)
        files.pwrite(handle, 0, reason.encode() + b"\n")
        syncs.file(handle)


def extend_bar(files: IFileSystem, syncs: Syncs, data_dir: str, text: str) -> None:
    """Continue the reason in DO_NOT_START.txt with `text`. :raises FileNotFoundError: there is no such file."""
    with closing_handle(files, files.open(os.path.join(data_dir, NAME))) as handle:
        files.pwrite(handle, max(0, files.size(handle) - 1), text.encode() + b"\n")
        syncs.file(handle)


def refuse_if_barred(files: IFileSystem, data_dir: str) -> None:
    """Raise `StorageError` if `data_dir` contains DO_NOT_START.txt. The message includes the file's text."""
    if NAME not in files.list_directory(data_dir):
        return
    path = os.path.join(data_dir, NAME)
    with closing_handle(files, files.open(path)) as handle:
        reason = files.pread(handle, 0, _MAX_BYTES).decode(errors="replace").strip("\0\n") or "no reason was stored"
    raise StorageError(f"{path}: this server doesn't start while this file exists. It stopped because: {reason}")
