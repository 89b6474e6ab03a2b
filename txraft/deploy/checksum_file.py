"""
The file `outcomes`, which has the notes that a replay is compared with. See `txraft.deploy.verifier`.

It has two slots of 1,024 bytes: this server's note, and one from another server. A slot has the note's length (2
bytes), its CRC-32 (4 bytes), both big-endian, and the note. The file isn't synced, as it only has to outlive the
process. A missing or torn note is no evidence, so errors of the disk are ignored.
"""

from __future__ import annotations

import os
from contextlib import suppress
from struct import Struct
from zlib import crc32

NAME = "outcomes"

_SLOT_BYTES = 1024
_HEAD = Struct(">HI")


class ChecksumFile:
    """The notes in one data directory. Write them only while that directory is locked."""

    def __init__(self, data_dir: str) -> None:
        self._path = os.path.join(os.path.abspath(data_dir), NAME)
        self._descriptor: int | None = None

    def read(self, slot: int) -> bytes:
        """Return a note; empty if it is missing or torn."""
        with suppress(OSError), open(self._path, "rb") as file:
            data = os.pread(file.fileno(), _SLOT_BYTES, slot * _SLOT_BYTES).ljust(_HEAD.size, b"\0")
            length, checksum = _HEAD.unpack_from(data)
            if crc32(note := data[_HEAD.size : _HEAD.size + length]) == checksum:
                return note
        return b""

    def write(self, slot: int, note: bytes) -> None:
        """Replace a note, with one system call."""
        try:
            if self._descriptor is None:
                self._descriptor = os.open(self._path, os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC, 0o600)
            os.pwrite(self._descriptor, (_HEAD.pack(len(note), crc32(note)) + note)[:_SLOT_BYTES], slot * _SLOT_BYTES)
        except OSError:
            # The older note stays true for its entries.
            return

    def close(self) -> None:
        """Close the file."""
        if self._descriptor is not None:
            with suppress(OSError):
                os.close(self._descriptor)
        self._descriptor = None
