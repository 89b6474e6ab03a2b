"""Reads and writes files that contain secrets (passwords, keys and tokens), and enforces their permissions."""

from __future__ import annotations

import os
import secrets
import stat
from contextlib import suppress

from txraft.errors import ConfigError
from txraft.util.atomic import replacing
from txraft.util.system import IS_WINDOWS
from txraft.util.text import decode

MIN_TOKEN_BYTES = 16
_MAX_BYTES = 1 << 20


def read_private(path: str, key: str, forbidden: int = 0o077) -> str:
    """
    Return the text of a file with a secret.

    :param key: the configuration key or option that names the file, for error messages.
    :param forbidden: the permission bits that the file must not have. See `_ignored_mode_bits` for exceptions.
    :raises ConfigError: the file can't be read, isn't UTF-8 text, is too long, or other users may access it.
    """
    try:
        with open(path, "rb") as file:
            # Check the open file, not the path, which could be replaced in between.
            mode = stat.S_IMODE(os.fstat(file.fileno()).st_mode) & ~_ignored_mode_bits(file.fileno(), path)
            content = file.read(_MAX_BYTES + 1)
    except OSError as error:
        raise ConfigError(f"{key}: {path} cannot be read: {error.strerror}") from None
    if mode & forbidden:
        done = "read or written" if forbidden & 0o044 else "written"
        raise ConfigError(f"{key}: {path} must not be {done} by others: chmod {0o666 & ~forbidden:o} {path}")
    if len(content) > _MAX_BYTES:
        raise ConfigError(f"{key}: {path} has more than {_MAX_BYTES} bytes; is this the right file?")
    try:
        return decode(content)
    except ValueError as error:
        raise ConfigError(f"{key}: {path}: {error}, or as PEM if it is a certificate or a key") from None


def read_token(path: str, key: str = "admin_token_file") -> bytes:
    """
    Return the token in the file at `path`, without surrounding spaces.

    :param key: the configuration key that names the file, for the error message.
    :raises ConfigError: the file can't be read, other users can read it, or its content isn't a token.
    """
    token = read_private(path, key, forbidden=0o027).strip().encode()
    if len(token) < MIN_TOKEN_BYTES or not token.isascii() or len(token.split()) != 1:
        raise ConfigError(f"{key}: {path} must contain one word of {MIN_TOKEN_BYTES} or more ASCII characters")
    return token


def _ignored_mode_bits(descriptor: int, path: str) -> int:
    """
    Return the permission bits to ignore for this open file, because the platform sets them and the user can't clear
    them.
    """
    if IS_WINDOWS or os.fstatvfs(descriptor).f_flag & os.ST_RDONLY:
        # Windows has no such bits. For a read-only Kubernetes or Docker secret, the mount controls who can see it.
        return 0o077
    # Kubernetes runs `chmod -R g+rw` on a volume. A group that may write the directory could replace the file anyway.
    directory = os.stat(os.path.dirname(os.path.realpath(path)))
    is_shared = directory.st_mode & 0o022 == 0o020 and directory.st_gid == os.fstat(descriptor).st_gid
    return 0o070 if is_shared else 0


def _keep_access(descriptor: int, path: str) -> None:
    """
    Copy the owner, group and group read permission of the file at `path` to the open file, if this process is allowed
    to.
    """
    with suppress(FileNotFoundError, PermissionError):
        old = os.stat(path)
        os.fchown(descriptor, old.st_uid, old.st_gid)
        os.fchmod(descriptor, os.fstat(descriptor).st_mode & 0o777 | old.st_mode & stat.S_IRGRP)


def write_private(path: str, content: str, replace: bool = False, mode: int = 0o600) -> None:
    """
    Atomically write a file that only its owner can read, unless `mode` says otherwise.

    After a failure, `path` is unchanged. A replaced file keeps its owner, its group and its group read permission.
    Otherwise, a server that runs as a dedicated user couldn't read a file that root has replaced.

    :raises OSError: the file can't be written, or exists and `replace` is false.
    """
    # Imported here, so that commands that only read a token don't have to load the storage package.
    from txraft.storage.files import sync

    temporary = f"{path}.{secrets.token_hex(4)}.new"
    with replacing(path, temporary, os.replace if replace else _rename_exclusively):
        descriptor = os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode)
        with os.fdopen(descriptor, "w", encoding="utf-8") as file:
            if replace:
                _keep_access(descriptor, path)
            file.write(content)
            file.flush()
            sync(file.fileno())


def _rename_exclusively(old_path: str, new_path: str) -> None:
    os.link(old_path, new_path)
    os.unlink(old_path)
