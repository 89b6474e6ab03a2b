"""
The file that keeps a server from starting, until an operator has decided about its data.

A supervisor restarts a server that has stopped. That server no longer knows which of its entries were committed, and
would let the leader replace them.
"""

from __future__ import annotations

import os

from txraft.errors import StorageError
from txraft.storage.files import IFileSystem, Syncs, closing_handle, unlink_if_there

NAME = "DO_NOT_START.txt"

_MAX_BYTES = 4096


def set_bar(files: IFileSystem, syncs: Syncs, data_dir: str, reason: str) -> None:
    """Write the file durably. An empty reason removes it."""
    path = os.path.join(data_dir, NAME)
    if not reason:
        unlink_if_there(files, syncs, path)
        return
    with closing_handle(files, files.create(path)) as handle:
        # The name first: it counts even if a full disk takes no text.
        syncs.directory_of(path)
        files.pwrite(handle, 0, reason.encode() + b"\n")
        syncs.file(handle)


def refuse_if_barred(files: IFileSystem, data_dir: str) -> None:
    """:raises StorageError: the file exists. The message repeats its text."""
    if NAME not in files.list_directory(data_dir):
        return
    path = os.path.join(data_dir, NAME)
    with closing_handle(files, files.open(path)) as handle:
        reason = files.pread(handle, 0, _MAX_BYTES).decode(errors="replace").strip("\0\n") or "no reason was stored"
    raise StorageError(f"{path}: this server doesn't start while this file exists. It had stopped: {reason}")
