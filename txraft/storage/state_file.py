"""
The state file (`core_map_file`): this server's term, vote and identity.

    8 bytes  magic "txraftST"
    4        format version
    4        length of the payload
    4        CRC32C of the fields above and the payload
    ...      payload, see `codec.encode_state`

Numbers are little-endian. The file is always replaced as a whole:

1. The new content is written to `<core_map_file>.tmp` and synced. After a crash here, the old file is still in place,
   and the next start removes the temporary one.
2. The temporary file is renamed to `core_map_file`, and the directory is synced. After a crash between the two, either
   the old or the new file is there.

`write` returns after both steps. Only then may the server act on its new term or vote.

An election must be possible on a full disk, too. So `<core_map_file>.reserve` reserves space for the temporary file.
"""

from __future__ import annotations

import os
import struct
from collections.abc import Callable
from typing import Any

import google_crc32c

from txraft.core.messages import HardState
from txraft.errors import NoSpace, ProtocolError, StorageError
from txraft.formats import codec
from txraft.seams import Identity
from txraft.storage.files import IFileSystem, Syncs, closing_handle, directory_of, other_format, unlink_if_there
from txraft.util.atomic import replacing

_MAGIC = b"txraftST"
_VERSION = 1
_FIELDS = struct.Struct("<8sII")
_CHECKSUM = struct.Struct("<I")
_HEADER_BYTES = _FIELDS.size + _CHECKSUM.size
_MAX_BYTES = 1 << 16
_RESERVE_BYTES = 1 << 13

VOTE_REMEDY = (
    "Without this file, or with an outdated copy, the server could vote twice in one term, which can lose "
    "acknowledged writes. If you have a copy from when the server last stopped, restore it. Otherwise, if a majority "
    "of the servers is running, move the data directory away and add the server to the cluster again; see "
    "docs/lost-servers.md#a-server-has-lost-its-disk"
)


def _pack(payload: bytes) -> bytes:
    fields = _FIELDS.pack(_MAGIC, _VERSION, len(payload))
    return fields + _CHECKSUM.pack(google_crc32c.value(fields + payload)) + payload


class StateFile:
    """
    Reads and atomically replaces the file with a server's identity, term and vote.

    Reading sets the attribute `join_mark`, and each write stores it.
    """

    def __init__(self, files: IFileSystem, syncs: Syncs, path: str) -> None:
        self._files = files
        self._syncs = syncs
        self.path = path
        self.join_mark = b""
        self._temporary_path = path + ".tmp"
        self._reserve_path = path + ".reserve"

    def exists(self) -> bool:
        """Return whether the file exists."""
        try:
            self._files.close(self._files.open(self.path))
        except FileNotFoundError:
            return False
        return True

    def read(self) -> tuple[Identity, HardState] | None:
        """
        Return the stored identity, term and vote, or None if there is no file. Delete any temporary file left by a
        crash during `write`.

        :raises StorageError: the file is damaged, or another version wrote it. The message says what to do.
        """
        unlink_if_there(self._files, self._syncs, self._temporary_path)
        return self.look()

    def look(self) -> tuple[Identity, HardState] | None:
        """Like `read`, but without cleaning up, so that nothing is changed on disk."""
        try:
            handle = self._files.open(self.path)
        except FileNotFoundError:
            return None
        with closing_handle(self._files, handle):
            data = self._files.pread(handle, 0, _MAX_BYTES)
        return self._unpack(data)

    def _unpack(self, data: bytes) -> tuple[Identity, HardState]:
        if data[:8] != _MAGIC or len(data) < _HEADER_BYTES:
            raise self._damaged(0, "this is not a txraft state file")
        _, version, length = _FIELDS.unpack_from(data)
        payload = data[_HEADER_BYTES:]
        checksum = _CHECKSUM.unpack_from(data, _FIELDS.size)[0]
        if len(payload) != length:
            raise self._damaged(8, f"the header announces {length} bytes, but {len(payload)} follow")
        if checksum != google_crc32c.value(data[: _FIELDS.size] + payload):
            raise self._damaged(_FIELDS.size, "wrong checksum")
        if version != _VERSION:
            raise other_format(self.path, version, _VERSION)
        try:
            self.join_mark = codec.decode_join_mark(payload)
            return codec.decode_state(payload)
        except ProtocolError as error:
            raise self._damaged(_HEADER_BYTES, str(error)) from None

    def _damaged(self, offset: int, problem: str) -> StorageError:
        return StorageError(f"{self.path}: damaged at offset {offset}: {problem}. {VOTE_REMEDY}")

    def encode(self, identity: Identity, hard_state: HardState) -> bytes:
        """Return the content that `write` would store."""
        return _pack(codec.encode_state(identity, hard_state, self.join_mark))

    def write(self, identity: Identity, hard_state: HardState) -> None:
        """
        Replace the content durably. After a `StorageError`, the file has either the old or the new content.

        :raises NoSpace: the disk is full, and so is the reserve. The file has the old content. Try again later.
        """
        data = self.encode(identity, hard_state)
        try:
            self._replace(data)
        except NoSpace:
            unlink_if_there(self._files, self._syncs, self._reserve_path)
            self._replace(data)
            self.reserve()

    def _replace(self, data: bytes) -> None:
        with replacing(self.path, self._temporary_path, self._files.rename, self._files.unlink):
            self._create(self._temporary_path, data, self._syncs.file)
        self._syncs.directory_of(self.path)

    def _create(self, path: str, data: bytes, sync: Callable[[Any], None] = lambda handle: None) -> None:
        with closing_handle(self._files, self._files.create(path)) as handle:
            self._files.pwrite(handle, 0, data)
            sync(handle)

    def reserve(self) -> bool:
        """
        Create a placeholder file, so that a later `write` succeeds on a full disk. Return False if there is no space.
        """
        if os.path.basename(self._reserve_path) in self._files.list_directory(directory_of(self.path)):
            return True
        try:
            self._create(self._reserve_path, bytes(_RESERVE_BYTES))
        except NoSpace:
            unlink_if_there(self._files, self._syncs, self._reserve_path)
            return False
        return True
