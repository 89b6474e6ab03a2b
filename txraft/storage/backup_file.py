"""
Opens a backup file named by a user. Unlike a server's own files, it may be a symlink, read-only, or not a backup at
all.
"""

from __future__ import annotations

import os
import re
from contextlib import closing

from txraft.errors import DamagedSnapshot, StorageError
from txraft.storage.snapshot_file import SnapshotFileReader
from txraft.storage.stopped import ReadOnlyFiles
from txraft.storage.windows_files import WindowsFiles
from txraft.util.system import IS_WINDOWS

_OTHER_FILES = {
    rb"\x1f\x8b": "is compressed with gzip; unpack it first, with `gunzip`",
    rb"\x28\xb5\x2f\xfd|\x50\x2a\x4d\x18": "is compressed with zstd; unpack it first, with `unzstd`",
    rb"\xfd7zXZ": "is compressed with xz; unpack it first, with `unxz`",
    rb"BZh": "is compressed with bzip2; unpack it first, with `bunzip2`",
    rb"\x04\x22\x4d\x18": "is compressed with lz4; unpack it first, with `unlz4`",
    rb"PK\x03\x04": "is a zip archive; unpack it first, with `unzip`",
    rb"7z\xbc\xaf": "is a 7z archive; unpack it first, with `7z x`",
    # Exclude backups, which start with a zero byte and may have any text at this offset.
    rb"[^\0].{256}ustar": "is a tar archive; unpack it first, with `tar xf`",
    rb"age-encryption|-----BEGIN (AGE|PGP)|Salted__|\x8c.\x04|(\x84.|\x85..)\x03": "is encrypted; decrypt it first",
    rb"SQLite format 3": "is an SQLite file, not a backup; `raftctl import` makes a backup from it",
    rb'\{\s*"error"': "contains an error from the admin port, not a backup; read it, and take the backup again",
    rb"\Z": "is empty; the command that wrote it has probably failed",
}
"""Error texts for files that users mistake for a backup, by a regular expression for their first bytes."""


def open_backup(path: str) -> closing[SnapshotFileReader]:
    """
    Open a backup file, and return its reader as a context manager.

    :raises FileNotFoundError: there is no such file.
    :raises StorageError: it can't be read, or is recognized as a different kind of file. The message says which kind.
    """
    if os.path.isdir(path):
        raise StorageError(f"{path} is a directory; name a backup, or a file in a stopped server's snapshots/")
    if not os.path.isfile(path) and (path == "-" or os.path.exists(path)):
        raise StorageError(f"{path} is a pipe or a device, but a backup is read several times; save it to a file first")
    try:
        with open(path, "rb") as file:
            start = file.read(512)
    except FileNotFoundError:
        raise
    except OSError as error:
        raise StorageError(f"{path} can't be read: {error.strerror}") from error
    for pattern, what in _OTHER_FILES.items():
        if re.match(pattern, start, re.DOTALL):
            raise DamagedSnapshot(f"{path} {what}")
    return closing(SnapshotFileReader(WindowsFiles() if IS_WINDOWS else ReadOnlyFiles(), path))
