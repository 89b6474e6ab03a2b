"""
Converts the database in a backup to an ordinary SQLite file, for `raftctl export`.

This needs neither the user's class nor apsw.
"""

from __future__ import annotations

import contextlib
import os
import tempfile

from txraft.errors import WrongVersion
from txraft.parts.database.pages import Pages
from txraft.parts.database.receiving import ImageReceiver
from txraft.storage.backup_file import open_backup
from txraft.storage.files import sync
from txraft.typed.replica.chunks import has_database

_FREE_PAGES = slice(36, 40)
"""The bytes of the SQLite file header that hold the number of free pages."""
_KEEPS_ROWIDS = (3, 35)
"""From this version of SQLite on, `VACUUM INTO` is known to keep all rowids, unlike `VACUUM`."""


def export(backup: str, path: str) -> int:
    """
    Write the database in a backup to `path`, without deleted content and free pages. Return the file size.

    The file is created atomically, and only its owner can read it.

    :raises FileExistsError: `path` exists, or a `-wal`, `-journal` or `-shm` file for it does.
    :raises StorageError: the backup is damaged.
    :raises WrongVersion: the backup has no database.
    """
    # Open the backup first. If the two names are swapped or equal, the advice to remove `path` would destroy the
    # backup.
    with open_backup(backup) as reader:
        if os.path.exists(path) and os.path.samefile(backup, path):
            raise FileExistsError(f"{path} exists, and is the backup itself; choose another name for the SQLite file")
        _require_unused(path)
        reader.verify()
    with tempfile.TemporaryDirectory(prefix=".export-", dir=os.path.dirname(os.path.abspath(path))) as directory:
        made, compact = os.path.join(directory, "pages"), os.path.join(directory, "compact")
        try:
            has_free_pages = _write(_pages_in(backup, directory), made)
        except ValueError as error:
            raise WrongVersion(f"{backup}: {error}") from None
        if has_free_pages and _compact(made, compact):
            made = compact
        os.chmod(made, 0o600)
        with open(made, "r+b") as file:
            sync(file.fileno())
        _require_unused(path)
        os.rename(made, path)
    return os.path.getsize(path)


def _require_unused(path: str) -> None:
    if os.path.lexists(path):
        raise FileExistsError(f"{path} exists; remove it, or choose another name")
    # These may have the only copy of somebody's last writes, so they aren't deleted here.
    if left := [path + ending for ending in ("-wal", "-journal", "-shm") if os.path.lexists(path + ending)]:
        raise FileExistsError(
            f"an earlier {path} has left behind {' and '.join(left)}, and SQLite would mix that data into the new "
            "file; close the programs that use the old database and remove the leftover files, or choose another name"
        )


def _pages_in(backup: str, directory: str) -> Pages:
    with open_backup(backup) as reader:
        if not has_database(reader.next_chunk() or b""):
            raise WrongVersion(
                f"{backup} is the backup of a state machine without a Database, or from before it had one"
            )
        receiver = ImageReceiver(directory)
        while not receiver.is_done and (chunk := reader.next_chunk()) is not None:
            receiver.add(chunk)
    return receiver.finish().pages


def _write(pages: Pages, path: str) -> bool:
    """
    Write the pages to a file, and return whether any of them are free pages.

    Unused bytes are zeroed here, because backups of release 0.4 still contain them.
    """
    chunks = pages.chunks()
    next(chunks)
    with open(path, "wb") as file:
        file.writelines(chunks)
    return any(pages.read(0)[_FREE_PAGES])


def _compact(path: str, compact: str) -> bool:
    """
    Copy the SQLite file `path` to `compact` without its free pages.

    Return False if Python's `sqlite3` can't do that, for example because it is too old for the schema.
    """
    try:
        import sqlite3
    except ImportError:
        return False
    if sqlite3.sqlite_version_info < _KEEPS_ROWIDS:
        return False
    try:
        with contextlib.closing(sqlite3.connect(path)) as connection:
            connection.execute("VACUUM INTO ?", (compact,))
    except sqlite3.Error:
        return False
    return True
