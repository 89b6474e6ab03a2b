"""
The users of a cluster, and what each of them may do.

They are part of the replicated state. They are stored in the session table, so they are in each snapshot and backup.
While there are no users, every client can do everything.

**Log entries** of the kind SESSION. Numbers are big-endian:

    "u"  1 byte `ChangeKind`, 1 byte `_Part`, then 2 bytes each for the length of name, password hash and key prefix,
         and these three

A snapshot stores each user as the entry that would add that user. If all users were removed, it has a single entry that
removes a nameless user, so that an earlier version without support for users still refuses the snapshot.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Iterator
from enum import IntEnum, IntFlag

import attrs
from twisted.python.failure import Failure

from txraft.errors import UserRefused

LETTER = b"u"
DEFAULT = "default"
"""The name of the user that applies to clients which don't log in, provided that this user has no password."""

_HEAD = struct.Struct(">BBHHH")


@attrs.frozen
class User:
    """
    A user of the cluster, with the permissions of the clients that log in as this user.

    :ivar password: the hash of the password, see `txraft.sessions.passwords`. Empty if no password is needed.
    :ivar may_write: if False, this user may only read. A user that may write may also read, because most writes return
        something.
    :ivar prefix: this user may only use keys that start with this prefix.
    :ivar may_run_scripts: if False, this user may not use EVAL or the other commands for Lua scripts.
    """

    name: str
    password: str = attrs.field(default="", repr=False)
    may_write: bool = True
    prefix: bytes = b""
    may_run_scripts: bool = True

    @property
    def is_limited(self) -> bool:
        """Whether there is something that this user may not do."""
        return not self.may_write or bool(self.prefix) or not self.may_run_scripts

    def has_rights_of(self, other: User) -> bool:
        """Return whether both users have exactly the same permissions."""
        return attrs.evolve(self, name=other.name, password=other.password) == other


ANYBODY = User("")
"""The user of all clients while the cluster has no users."""


class ChangeKind(IntEnum):
    """Whether a `UserChange` adds, changes or removes a user. These numbers are stored in the log on disk."""

    ADD = 1
    CHANGE = 2
    REMOVE = 3


class _Part(IntFlag):
    """Flags for the user attributes that an entry sets. These numbers are in the log on disk."""

    PASSWORD = 1
    MAY_WRITE = 2
    MAY_NOT_WRITE = 4
    PREFIX = 8
    # Since 0.3.
    MAY_RUN_SCRIPTS = 16
    MAY_NOT_RUN_SCRIPTS = 32


@attrs.frozen
class UserChange:
    """An entry that adds, changes or removes a user. An attribute that is None changes nothing."""

    kind: ChangeKind
    name: str
    password: str | None = attrs.field(default=None, repr=False)
    may_write: bool | None = None
    prefix: bytes | None = None
    may_run_scripts: bool | None = None

    @classmethod
    def adding(cls, user: User) -> UserChange:
        # A new user may run scripts unless a flag says otherwise.
        may_run_scripts = None if user.may_run_scripts else False
        return cls(ChangeKind.ADD, user.name, user.password, user.may_write, user.prefix, may_run_scripts)

    def encode(self) -> bytes:
        parts = _Part.PASSWORD if self.password is not None else _Part(0)
        if self.may_write is not None:
            parts |= _Part.MAY_WRITE if self.may_write else _Part.MAY_NOT_WRITE
        if self.prefix is not None:
            parts |= _Part.PREFIX
        if self.may_run_scripts is not None:
            parts |= _Part.MAY_RUN_SCRIPTS if self.may_run_scripts else _Part.MAY_NOT_RUN_SCRIPTS
        name, password, prefix = self.name.encode(), (self.password or "").encode(), self.prefix or b""
        head = _HEAD.pack(self.kind, parts, len(name), len(password), len(prefix))
        return LETTER + head + name + password + prefix

    @classmethod
    def read(cls, data: bytes, at: int = 0) -> tuple[UserChange, int]:
        """
        Decode the entry that starts at offset `at`. Return it, and the offset of its end.

        :raises ValueError: the entry is damaged, or was written by a later version of txraft.
        """
        try:
            kind, flags, *lengths = _HEAD.unpack_from(data, at + 1)
        except struct.error as error:
            raise ValueError(f"a change of users is incomplete: {error}") from None
        texts: list[bytes] = []
        at += 1 + _HEAD.size
        for length in lengths:
            texts.append(data[at : at + length])
            at += length
        if at > len(data) or flags >= 64:
            raise ValueError("a change of users is damaged, or this version doesn't know it")
        parts = _Part(flags)
        may_write = bool(parts & _Part.MAY_WRITE) if parts & (_Part.MAY_WRITE | _Part.MAY_NOT_WRITE) else None
        about_scripts = parts & (_Part.MAY_RUN_SCRIPTS | _Part.MAY_NOT_RUN_SCRIPTS)
        name, password, prefix = texts
        return cls(
            ChangeKind(kind),
            name.decode(),
            password.decode() if parts & _Part.PASSWORD else None,
            may_write,
            prefix if parts & _Part.PREFIX else None,
            about_scripts == _Part.MAY_RUN_SCRIPTS if about_scripts else None,
        ), at

    def of(self, user: User) -> User:
        """Return a copy of `user` with this change applied."""
        return User(
            user.name,
            user.password if self.password is None else self.password,
            user.may_write if self.may_write is None else self.may_write,
            user.prefix if self.prefix is None else self.prefix,
            user.may_run_scripts if self.may_run_scripts is None else self.may_run_scripts,
        )


class UserTable:
    """
    All users at one index of the log. `len()` returns their number.

    :ivar is_used: whether the cluster has ever had a user. If so, releases without support for users can't read its
        log.
    :ivar listeners: each is called after a change, with the name of the removed user, or an empty string if none was
        removed. It is a list because a server may have several `Host` objects.
    """

    def __init__(self) -> None:
        self._users: dict[str, User] = {}
        self.is_used = False
        self.listeners: list[Callable[[str], None]] = []

    def __len__(self) -> int:
        return len(self._users)

    def __iter__(self) -> Iterator[User]:
        """Yield the users, sorted by name."""
        return iter(sorted(self._users.values(), key=lambda user: user.name))

    def get(self, name: str) -> User | None:
        return self._users.get(name)

    @property
    def stranger(self) -> User | None:
        """The user that applies to clients which don't log in; None if a login is required."""
        if not self._users:
            return ANYBODY
        user = self._users.get(DEFAULT)
        return user if user is not None and not user.password else None

    def apply(self, change: UserChange) -> object:
        """Apply a log entry. Return None, or a `Failure` with `UserRefused` if nothing was changed."""
        self.is_used = True
        user = self._users.get(change.name)
        if change.kind is ChangeKind.ADD:
            new = change.of(User(change.name))
            # Adding an identical user succeeds, because a request may be retried if the leader fails before it answers.
            if user not in (None, new):
                return Failure(UserRefused(f"there already is a user {change.name}; use `raftctl user change`"))
            self._users[change.name] = new
        elif user is None:
            return Failure(UserRefused(f"there is no user {change.name}"))
        elif change.kind is ChangeKind.CHANGE:
            self._users[change.name] = change.of(user)
        else:
            del self._users[change.name]
        self._tell(change.name if change.kind is ChangeKind.REMOVE else "")
        return None

    def records(self) -> Iterator[bytes]:
        """Return the encoded entries that recreate this table, for a snapshot. Later changes don't affect them."""
        users = list(self)
        if not users and self.is_used:
            return iter([UserChange(ChangeKind.REMOVE, "").encode()])
        return (UserChange.adding(user).encode() for user in users)

    def become(self, other: UserTable) -> None:
        """
        Replace the users with those of `other`, which must not be used afterwards.

        A user whose password differs is reported as removed, because it may have been removed and added again.
        """
        before, self._users, self.is_used = self._users, other._users, other.is_used
        for user in before.values():
            now = self._users.get(user.name)
            if now is not None and now.password != user.password:
                self._tell(user.name)
        self._tell("")

    def _tell(self, removed: str) -> None:
        for listener in self.listeners:
            listener(removed)
