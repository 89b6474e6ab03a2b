"""
The file `outcomes`, which stores result checksums, so that a replay after a crash can be verified.

It has three slots of 1,024 bytes: for this server's record, for a record from a peer, and for the bug that
`txraft.deploy.canary` has found. A slot contains the record's length (2 bytes), its CRC-32 (4 bytes), both big-endian,
and the record. The file isn't synced, as it only has to outlive the process. Disk errors are ignored, because a missing
record only makes the verification less complete.
"""

from __future__ import annotations

import os
from contextlib import suppress
from struct import Struct
from zlib import crc32

from txraft.util.directory_guards import require_original

NAME = "outcomes"

_SLOT_BYTES = 1024
_HEAD = Struct(">HI")


class ChecksumFile:
    """
    Keeps checksums of the commands' results in a file, so that a replay of the log after a crash can be verified. Write
    only while the data directory is locked.
    """

    def __init__(self, data_dir: str) -> None:
        self._path = os.path.join(os.path.abspath(data_dir), NAME)
        self._descriptor: int | None = None

    def read(self, slot: int) -> bytes:
        """Return the record in a slot; empty if it is missing or torn."""
        with suppress(OSError), open(self._path, "rb") as file:
            data = os.pread(file.fileno(), _SLOT_BYTES, slot * _SLOT_BYTES).ljust(_HEAD.size, b"\0")
            length, checksum = _HEAD.unpack_from(data)
            if crc32(record := data[_HEAD.size : _HEAD.size + length]) == checksum:
                return record
        return b""

    def write(self, slot: int, record: bytes) -> None:
        """Overwrite the record in a slot in one system call. Ignore disk errors."""
        try:
            if self._descriptor is None:
                require_original(self._path)
                self._descriptor = os.open(self._path, os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC, 0o600)
            data = _HEAD.pack(len(record), crc32(record)) + record
            os.pwrite(self._descriptor, data[:_SLOT_BYTES], slot * _SLOT_BYTES)
        except OSError:
            # The previous record is still valid for the entries that it covers.
            return

    def close(self) -> None:
        """Close the file."""
        if self._descriptor is not None:
            with suppress(OSError):
                os.close(self._descriptor)
        self._descriptor = None
