"""
Opens a user's SQLite file for `raftctl import`, without ever changing the file or its directory.

Even a read-only connection would create a `-shm` file, or fail on a journal left by a crash. So a file that has a
`-wal` or a `-journal` is copied along with them, and SQLite recovers the copy. Any other file is opened as immutable.
Neither way takes a lock, so the import fails if the file changes while it is being read.
"""

from __future__ import annotations

import contextlib
import os
import shutil
import stat
from collections.abc import Iterator
from urllib.parse import quote

from txraft.errors import DatabaseError
from txraft.parts.database.engine import apsw, connect

_MAGIC = b"SQLite format 3\0"
_COMPANIONS = ("-wal", "-journal")


@contextlib.contextmanager
def opened(path: str, scratch: str) -> Iterator[apsw.Connection]:
    """
    Open an SQLite file for reading, as a context manager. The connection sees all committed rows.

    :param scratch: a directory for the copy of the file, if one is needed.
    :raises DatabaseError: the file isn't an intact SQLite file, or it has changed by the end of the block.
    """
    real = os.path.realpath(path)
    _require_database(path)
    before = _versions(real)
    try:
        with contextlib.closing(_connect(real, scratch, [*filter(before.get, _COMPANIONS)])) as connection:
            connection.execute("PRAGMA trusted_schema=OFF; PRAGMA cell_size_check=ON").fetchall()
            yield connection
    except apsw.Error as error:
        raise DatabaseError(f"{path} can't be read: {error}. Check it with `PRAGMA integrity_check`") from None
    finally:
        # A concurrent change to the file may be the cause of any other error, so this error takes precedence.
        if _versions(real) != before:
            raise DatabaseError(f"{path} has changed during the import; stop the programs that write to it")


def _require_database(path: str) -> None:
    try:
        found = os.stat(path)
        if not stat.S_ISREG(found.st_mode):
            raise DatabaseError(f"{path} is not a regular file; name an SQLite file")
        with open(path, "rb") as file:
            start = file.read(len(_MAGIC) + 2)
    except OSError as error:
        raise DatabaseError(f"{path} can't be read: {error.strerror}") from None
    if b"txraftSN" in start:
        raise DatabaseError(
            f"{path} is a backup, not an SQLite file; name the SQLite file first, or make one with `raftctl export`"
        )
    if not start.startswith(_MAGIC):
        raise DatabaseError(
            f"{path} is {'not an SQLite file' if start else 'empty'}; "
            "to make one from CSV or a dump, see docs/import.md"
        )
    # SQLite would read zeros for the missing end of a page. The header encodes the page size 65,536 as 1.
    page_bytes = int.from_bytes(start[len(_MAGIC) :])
    if found.st_size % (page_bytes if page_bytes > 1 else 1 << 16):
        raise DatabaseError(f"{path} is cut off in the middle of a page; copy it again")


def _versions(path: str) -> dict[str, tuple[int, int, int]]:
    """Return (inode, size, mtime) of the file and of its `-wal` and `-journal`, by suffix. Empty files are omitted."""
    versions = {}
    for ending in ("", *_COMPANIONS):
        with contextlib.suppress(FileNotFoundError):
            if (found := os.stat(path + ending)).st_size:
                versions[ending] = found.st_ino, found.st_size, found.st_mtime_ns
    return versions


def _connect(path: str, scratch: str, companions: list[str]) -> apsw.Connection:
    if not companions:
        flags = apsw.SQLITE_OPEN_READONLY | apsw.SQLITE_OPEN_URI
        return connect(f"file:{quote(os.fsencode(path))}?immutable=1", flags=flags)
    copy = os.path.join(scratch, "source")
    for ending in ("", *companions):
        shutil.copyfile(path + ending, copy + ending)
    return connect(copy)
