"""The subset of the file system interface that backups need on Windows, where servers don't run."""

from __future__ import annotations

import os

from txraft.storage.files import FileSystem, OpenFile, as_storage_error

_BINARY = getattr(os, "O_BINARY", 0)


class WindowsFiles(FileSystem):
    """
    A `FileSystem` for reading and writing backups on Windows.

    Handles aren't thread-safe, and those from `open` are read-only. Close a file before renaming or removing it.
    """

    def _make(self, path: str, flags: int) -> OpenFile:
        return OpenFile(os.open(path, os.O_RDWR | os.O_CREAT | _BINARY | flags, 0o600), path)

    def open(self, path: str) -> OpenFile:
        with as_storage_error(path, "open", FileNotFoundError):
            return OpenFile(os.open(path, os.O_RDONLY | _BINARY), path)

    def close(self, handle: OpenFile) -> None:
        with as_storage_error(handle.path, "close"):
            os.close(handle.descriptor)

    def pread(self, handle: OpenFile, offset: int, length: int) -> bytes:
        with as_storage_error(handle.path, "read"), open(handle.descriptor, "rb", closefd=False) as file:
            file.seek(offset)
            return file.read(length)

    def pwrite(self, handle: OpenFile, offset: int, data: bytes) -> None:
        with as_storage_error(handle.path, "write"), open(handle.descriptor, "wb", closefd=False) as file:
            file.seek(offset)
            file.write(data)

    def fsync_directory(self, path: str) -> None:
        """Do nothing, since Python can't open a directory on Windows."""

    def rename(self, old_path: str, new_path: str) -> None:
        with as_storage_error(new_path, "rename", FileNotFoundError):
            os.replace(old_path, new_path)
