"""Answers a program's stale queries directly from its embedded server, without a connection."""

from __future__ import annotations

from math import inf
from time import monotonic
from typing import Any

from txraft.frontend import ANYBODY, User
from txraft.machine_extras import extras_of
from txraft.node import RaftNode
from txraft.node.ports import Authenticator
from txraft.typed.calls.library_errors import for_caller
from txraft.typed.calls.wire import MAX_RESULT_BYTES

MAX_IN_A_ROW = 32
"""
After this many direct answers, the caller must yield to the event loop.

Otherwise writes would be starved, and callbacks that query again would nest too deeply.
"""


class OwnReads:
    """
    A fast path for stale queries, valid until the server stops. Use it on the reactor's thread.

    It handles only queries that succeed immediately. All others go through the program's client, which reports a
    missing permission, tries the other servers, and retries the call for an older class. That client may be connected
    to a different server, so the fast path does its own login.

    :param login: the program's user and password.
    """

    def __init__(self, node: RaftNode, login: tuple[str, str]) -> None:
        self._node = node
        self._machine: Any = node.machine
        self._switching = extras_of(node.machine).switching
        self._name, self._password = login
        # The user record against which the password was verified, and the one against which it was last checked.
        self._user: User | None = None
        self._checked: User | None = None
        self._answers = 0
        self._yield_at = inf  # The time at which direct answers will have delayed the server's tick for too long.

    @property
    def must_yield(self) -> bool:
        """Whether the caller must yield to the event loop. Otherwise a polling loop would block its own server."""
        return self._answers % MAX_IN_A_ROW == 0 or self._node.stale_reads.is_tick_due

    def outcome(self, request: bytes, max_age_ms: int) -> bytes | None:
        """Return the outcome of a stale query, or None if the query has to go through the client."""
        if not self._may_read(self._node.logins) or self._is_time_slice_used():
            return None
        if self._switching is not None and self._switching.is_old:
            return None  # Only the client compares the program's types with those of the class before its migration.
        outcome = self._node.stale_reads.answer(request, max_age_ms)
        # A slow query returns `Unfinished`, and so goes through the client.
        if type(outcome) is bytes and outcome[:1] != b"?" and len(outcome) <= MAX_RESULT_BYTES:
            self._answers += 1
            return outcome if outcome[:1] != b"!" else for_caller(outcome, self._machine.user_modules)
        return None

    def _is_time_slice_used(self) -> bool:
        """
        Return whether direct queries have delayed the server's tick for `apply_slice_ms`.

        A hundred tasks may each query once in the same event loop turn. The client port then answers the rest,
        interleaved with the server's other work.
        """
        if not self._node.stale_reads.is_tick_due:
            self._yield_at = inf
            return False
        self._yield_at = min(self._yield_at, monotonic() + self._node.settings.apply_slice_ms / 1000)
        return monotonic() >= self._yield_at

    def _may_read(self, logins: Authenticator | None) -> bool:
        """Return whether the program may read now. The password is checked again whenever the user's record changes."""
        if logins is None or not logins.is_ready:
            return False
        if (anonymous := logins.present()) is ANYBODY or not self._name:
            return anonymous is not None
        user = self._node.sessions.users.get(self._name)
        if user is not None and user is not self._checked:
            self._checked = user
            logins.login("this program", self._name, self._password.encode()).addCallback(self._logged_in)
        return user is not None and user is self._user

    def _logged_in(self, user: User | None) -> None:
        self._user = user
