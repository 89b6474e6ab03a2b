"""What a node and its operators may ask of the ports for clients. `txraft.frontend` implements these protocols."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Protocol

from twisted.internet.defer import Deferred

from txraft.errors import Refusal
from txraft.sessions.users import User, UserChange


class RequestQueue(Protocol):
    """
    The queue in which clients' requests wait while the state machine is busy. See `txraft.frontend.admission`.

    :ivar given_up: how many requests their callers have given up in the queue, the last one at `given_up_at`.
    """

    given_up: int
    given_up_at: float

    @property
    def waiting(self) -> int: ...

    def busiest(self) -> str: ...

    def drain(self, timeout_s: float, then: Callable[[], None]) -> None: ...

    def refuse_all(self, refusal: Refusal) -> None: ...


class Authenticator(Protocol):
    """Checks clients' passwords, and changes the cluster's users. See `txraft.frontend.Logins`."""

    is_ready: bool
    on_open: Callable[[], None]

    def present(self, user: User | None = None) -> User | None: ...

    def login(self, address: str, name: str, password: bytes) -> Deferred[User | None]: ...

    def change(self, change: UserChange) -> Deferred[Any]: ...
