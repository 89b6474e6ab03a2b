"""
Lets a command that runs as root write files as the owner of the target directory.

A server runs as a dedicated user, and only that user may open its files. If root created them, the server couldn't
start. Calling `chown` afterwards would leave root-owned files after a crash, and root would follow any symlink that
this user has planted.

Only the writes are done as the owner, because the backup, the configuration and Python's modules may be readable only
by root.
"""

from __future__ import annotations

import contextlib
import functools
import os
import sys
from collections.abc import Iterator

import attrs
from zope.interface import implementer

from txraft.errors import TxraftError
from txraft.storage.files import FileSystem, IFileSystem, OpenFile
from txraft.util.system import IS_WINDOWS, pwd


@attrs.frozen
class User:
    """An operating system user, with its primary and supplementary groups."""

    uid: int
    gid: int
    groups: tuple[int, ...] = ()


def owner_of(path: str) -> User | None:
    """
    Return the user whose identity to assume when writing to `path`: the owner of `path`, or of its nearest existing
    parent.

    Return None if the user shouldn't be switched: this process isn't root, the owner is root, or acting as the owner
    fails.
    """
    if IS_WINDOWS or os.geteuid() != 0:
        return None
    path = os.path.abspath(path)
    while not os.path.exists(path):
        path = os.path.dirname(path)
    found = os.stat(path)
    if found.st_uid == 0:
        return None
    try:
        with acting_as(owner := _user_of(found)):
            os.stat(path)
    except OSError as error:
        # For example, a Docker volume, whose parent directories only root can access.
        _warn(
            f"new files belong to root, because user {owner.uid} can't write them from here ({error.strerror}). If a "
            "server of that user needs them, make that user their owner"
        )
        return None
    return owner


def _user_of(file: os.stat_result) -> User:
    try:
        entry = pwd.getpwuid(file.st_uid)
        return User(entry.pw_uid, entry.pw_gid, tuple(os.getgrouplist(entry.pw_name, entry.pw_gid)))
    except KeyError:
        # A container's user often has no passwd entry.
        return User(file.st_uid, file.st_gid)


def become_owner(data_dir: str, core_map_file: str) -> None:
    """
    Make this process and its children run as the owner of a data directory, for good, before they run code from it.

    :raises TxraftError: this process belongs to neither that user nor root.
    """
    # A volume may belong to root, and only its files to the server's user.
    found = next((each for each in map(os.lstat, (os.path.realpath(data_dir), core_map_file)) if each.st_uid), None)
    if (uid := found.st_uid if found else 0) == os.geteuid():
        return
    if found is None or os.geteuid() != 0:
        raise TxraftError(f"{data_dir} belongs to user {uid}, and its code may run only as that user; use sudo")
    owner = _user_of(found)
    os.setgroups(owner.groups)
    os.setgid(owner.gid)
    os.setuid(owner.uid)
    # The code may need the other variables, which the operator has chosen.
    for name in ("HOME", "USER", "LOGNAME"):
        os.environ.pop(name, None)
    with contextlib.suppress(KeyError):
        entry = pwd.getpwuid(owner.uid)
        os.environ.update(HOME=entry.pw_dir, USER=entry.pw_name, LOGNAME=entry.pw_name)


@functools.cache
def _warn(sentence: str) -> None:
    print(f"warning: {sentence}", file=sys.stderr)


@contextlib.contextmanager
def acting_as(user: User | None) -> Iterator[None]:
    """
    Temporarily switch the effective user and groups from root to `user`, in all threads. Does nothing for None.

    :raises OSError: this process isn't permitted to change its user.
    """
    with contextlib.ExitStack() as back:
        if user is not None:
            groups, gid = os.getgroups(), os.getegid()
            os.setgroups(user.groups)
            back.callback(os.setgroups, groups)
            os.setegid(user.gid)
            back.callback(os.setegid, gid)
            os.seteuid(user.uid)
            back.callback(os.seteuid, 0)
        yield


def creating(path: str) -> contextlib.AbstractContextManager[None]:
    """
    Return a context manager that acts as the owner of the directory in which `path` will be created.

    It does nothing if `path` already exists.
    """
    return acting_as(None if os.path.lexists(path) else owner_of(path))


def files_of_server(data_dir: str, core_map_file: str) -> FileSystem:
    """
    Return a `FileSystem` for a server's data directory (which may not exist yet). As root, it writes as the server's
    user.
    """
    if os.path.isfile(core_map_file) and not os.path.islink(core_map_file):
        # Go by the state file, because the server's user may not own the directory, as with a Kubernetes volume. That
        # user may also be root.
        owner = owner_of(core_map_file)
    else:
        owner = owner_of(data_dir) or owner_of(core_map_file)
    return FileSystem() if owner is None else _OwnersFiles(owner)


@implementer(IFileSystem)
class _OwnersFiles(FileSystem):
    """A `FileSystem` that opens, creates, renames and removes files as the user `owner` instead of as root."""

    def __init__(self, owner: User) -> None:
        self._owner = owner

    def create(self, path: str) -> OpenFile:
        with acting_as(self._owner):
            return super().create(path)

    def open(self, path: str) -> OpenFile:
        with acting_as(self._owner):
            return super().open(path)

    def lock(self, path: str) -> OpenFile:
        with acting_as(self._owner):
            return super().lock(path)

    def rename(self, old_path: str, new_path: str) -> None:
        with acting_as(self._owner):
            super().rename(old_path, new_path)

    def unlink(self, path: str) -> None:
        with acting_as(self._owner):
            super().unlink(path)

    def mkdir(self, path: str) -> None:
        with acting_as(self._owner):
            super().mkdir(path)
