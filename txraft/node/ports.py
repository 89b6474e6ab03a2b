"""The interface that a node and the admin API need from the client ports. `txraft.frontend` implements it."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Protocol

from twisted.internet.defer import Deferred

from txraft.sessions.users import User, UserChange


class Authenticator(Protocol):
    """Checks clients' passwords, and changes the cluster's users. See `txraft.frontend.Logins`."""

    is_ready: bool
    on_open: Callable[[], None]

    def present(self, user: User | None = None) -> User | None: ...

    def login(self, address: str, name: str, password: bytes) -> Deferred[User | None]: ...

    def change(self, change: UserChange) -> Deferred[Any]: ...
