"""
Passwords for the telnet manhole: the password file, and login verification.

The file has a line `user:hash` for each user. Blank lines and lines that start with # are ignored. The hash format is
that of `txraft.sessions.passwords`. `raftctl manhole-password` writes these lines.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from typing import Any, NoReturn

from twisted.internet.defer import Deferred, DeferredLock, fail
from twisted.internet.interfaces import IReactorTime
from twisted.logger import Logger
from twisted.python.failure import Failure

from txraft.admin.private_files import read_private, write_private
from txraft.errors import ConfigError, TxraftError
from txraft.sessions.passwords import PasswordHash, check_user

FREE_FAILURES = 3
"""After this many wrong passwords in a row, a user has to wait before the next try."""

MAX_WAIT_S = 600.0
"""The wait doubles after each further wrong password, up to this limit."""

MAX_NAMES = 1000
"""Wrong passwords are tracked for at most this many user names. Beyond that, the oldest name is forgotten."""

RunInThread = Callable[..., Deferred[Any]]
"""Calls a function with arguments in another thread. Returns a Deferred of the result."""


def read_passwords(path: str) -> dict[str, PasswordHash]:
    """
    Return the users in the file at `path`, with their password hashes.

    :raises ConfigError: the file can't be read, other users can read it, it has no user, or a line is invalid.
    """
    text = read_private(path, "manhole_password_file")
    found: dict[str, PasswordHash] = {}
    for number, line in enumerate(text.splitlines(), start=1):
        stripped = line.strip()
        if not stripped or stripped.startswith("#"):
            continue
        user, _, hash_text = stripped.partition(":")
        try:
            check_user(user)
            if user in found:
                raise ValueError(f"{user} already has a line")
            found[user] = PasswordHash.parse(hash_text)
        except ValueError as error:
            # Don't show the line: it may contain a password as plain text.
            problem = f"{error}; write the line with raftctl manhole-password"
            raise ConfigError(f"manhole_password_file: {path}, line {number}: {problem}") from None
    if not found:
        raise ConfigError(f"manhole_password_file: {path} has no users; add one with raftctl manhole-password")
    return found


def write_password(path: str, user: str, password: bytes) -> None:
    """
    Set the password of `user` in the file at `path`, and keep the other lines. Create the file if it doesn't exist.

    :raises ConfigError: the existing file can't be read, or other users can read it.
    :raises OSError: the file can't be written. The old one is unchanged.
    """
    lines: list[str] = []
    if os.path.exists(path):
        text = read_private(path, "manhole_password_file")
        lines = [line for line in text.splitlines() if line.strip().partition(":")[0] != user]
    lines.append(f"{user}:{PasswordHash.of(password)}")
    write_private(path, "".join(f"{line}\n" for line in lines), replace=True)


class LoginRefused(TxraftError):
    """A login was refused. The message says why, but not whether the user exists."""


class Lockout:
    """
    Locks a user out for a while after several wrong passwords in a row.

    During the lockout, even the correct password is refused. Unknown names are locked out, too. Otherwise an attacker
    could find out which users exist.
    """

    def __init__(self, clock: IReactorTime) -> None:
        self._clock = clock
        self._failures: dict[str, int] = {}
        self._until: dict[str, float] = {}

    def wait_s(self, user: str) -> float:
        """Return how many seconds `user` still has to wait, or 0."""
        return max(0.0, self._until.get(user, 0.0) - self._clock.seconds())

    def failed(self, user: str) -> None:
        count = self._failures.pop(user, 0) + 1
        self._failures[user] = count
        if len(self._failures) > MAX_NAMES:
            self.succeeded(next(iter(self._failures)))
        if count >= FREE_FAILURES:
            wait_s = min(MAX_WAIT_S, 2.0 ** (count - FREE_FAILURES + 1))
            self._until[user] = self._clock.seconds() + wait_s

    def succeeded(self, user: str) -> None:
        self._failures.pop(user, None)
        self._until.pop(user, None)


class Gatekeeper:
    """Checks logins. It reads the password file each time, so that a deleted user can't log in any more."""

    _log = Logger()

    def __init__(self, path: str, clock: IReactorTime, run_in_thread: RunInThread) -> None:
        self._path = path
        self._lockout = Lockout(clock)
        self._run_in_thread = run_in_thread
        # Check one password at a time, because scrypt needs a lot of time and memory.
        self._lock = DeferredLock()
        self._decoy: PasswordHash | None = None

    def login(self, name: bytes, password: bytes, peer: str) -> Deferred[str]:
        """
        Check a login. The Deferred fires with the user's name, or fails with `LoginRefused`.

        :param peer: the client's address, for the log.
        """
        return self._lock.run(self._login, name.decode("utf-8", "replace"), password, peer)

    def _login(self, name: str, password: bytes, peer: str) -> Deferred[str]:
        try:
            users = read_passwords(self._path)
        except ConfigError as error:
            self._log.error("manhole: no user can log in: {problem}", problem=str(error))
            return fail(_no_logins())
        # Don't log an unknown name: it may be a password, typed one line too early.
        shown = name if name in users else "an unknown user"
        wait_s = self._lockout.wait_s(name)
        if wait_s > 0:
            self._log.warn(
                "manhole: login of {user} from {peer} refused for {wait_s:.0f} s more, after wrong passwords",
                user=shown,
                peer=peer,
                wait_s=wait_s,
            )
            return fail(LoginRefused(f"Too many wrong passwords. Try again in {wait_s:.0f} s."))
        checked = self._run_in_thread(self._check, users.get(name), password)
        return checked.addErrback(self._fail).addCallback(self._decide, name, shown, peer)

    def _check(self, expected: PasswordHash | None, password: bytes) -> bool:
        """
        Return whether the password is correct. For an unknown user (`expected` is None), the check takes just as long.
        """
        if expected is None:
            self._decoy = self._decoy or PasswordHash.of(b"")
            self._decoy.matches(password)
            return False
        return expected.matches(password)

    def _fail(self, failure: Failure) -> NoReturn:
        self._log.failure("manhole: cannot check a password", failure)
        raise _no_logins()

    def _decide(self, is_right: bool, name: str, shown: str, peer: str) -> str:
        if is_right:
            self._lockout.succeeded(name)
            self._log.info("manhole: {user} has logged in by telnet from {peer}", user=shown, peer=peer)
            return name
        self._lockout.failed(name)
        self._log.warn("manhole: wrong password for {user} from {peer}", user=shown, peer=peer)
        raise LoginRefused("Wrong user or password.")


def _no_logins() -> LoginRefused:
    return LoginRefused("Logins don't work now. See the server's log for the reason.")
