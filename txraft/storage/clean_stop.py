"""
The file `stopped`, which records the last log index that a server had exposed to clients when it stopped cleanly.

The log may have later entries, whose effects no client has seen on this server. The file contains the index in decimal,
followed by a line feed. The next start reads it for `Recovered.served_index`, and removes it.
"""

from __future__ import annotations

import os

from txraft.storage.files import IFileSystem, Syncs, closing_handle, unlink_if_there

NAME = "stopped"

_MAX_BYTES = 32


def write_served(files: IFileSystem, syncs: Syncs, data_dir: str, index: int) -> None:
    """Durably store the index of the last entry whose effect a client may have seen."""
    path = os.path.join(data_dir, NAME)
    with closing_handle(files, files.create(path)) as handle:
        files.pwrite(handle, 0, b"%d\n" % index)
        syncs.file(handle)
    syncs.directory_of(path)


def take_served(files: IFileSystem, syncs: Syncs, data_dir: str) -> int | None:
    """
    Return the index in the file `stopped`, and durably remove the file. Return None if it is missing or truncated.
    """
    if NAME not in files.list_directory(data_dir):
        return None
    path = os.path.join(data_dir, NAME)
    with closing_handle(files, files.open(path)) as handle:
        text = files.pread(handle, 0, _MAX_BYTES)
    unlink_if_there(files, syncs, path)
    return int(text) if text.endswith(b"\n") and text[:-1].isdigit() else None
