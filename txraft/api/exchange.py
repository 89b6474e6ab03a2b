"""A request and the way to its response, whether it has come on a connection or from a standby."""

from __future__ import annotations

from collections.abc import Callable, Mapping

from twisted.logger import Logger
from twisted.python.failure import Failure

from txraft.api.problems import MEDIA_TYPE, Kind, Problem, problem_of
from txraft.frontend import Host, User
from txraft.frontend.admission import Line
from txraft.util.presence import Presence

_log = Logger()


class BaseExchange:
    """
    A request, and the way to its response. Only the first response counts.

    :ivar headers: the values of each header, by its name as in `Content-Type`.
    :ivar parts: `api_parts` of the server that the client has called.
    :ivar needs_login: whether the request must not get the rights of a cluster without users.
    :ivar is_over: whether it has its response, or the client has left.
    :ivar is_submitted: whether a node may have a command for it. Then no timeout may say that nothing was done.
    :ivar may_wait: whether it may wait in the server's queue.
    :ivar queued_in: the line in which it waits or has waited, and when it began to; else None.
    :ivar on_over: called when it is over.
    :ivar on_caught_up: called when the client of a stream has read what was sent.
    :ivar on_users: called when the users may have changed.
    """

    server: Host
    method: bytes
    uri: bytes
    headers: dict[bytes, list[bytes]]
    body = b""
    parts: frozenset[str] = frozenset()
    is_over = is_submitted = needs_login = may_wait = False
    queued_in: tuple[Line, float] | None = None
    on_over: Callable[[], object] | None = None
    on_caught_up: Callable[[], object] | None = None
    on_users: Callable[[], object] | None = None

    def header(self, name: bytes) -> bytes | None:
        """:raises Problem: the request has this header twice."""
        values = self.headers.get(name)
        if values is not None and len(values) > 1:
            raise Problem(Kind.BAD_REQUEST, f"the header {name.decode()} is there twice")
        return values[0] if values else None

    def attempt(self, step: Callable[..., object], *arguments: object) -> None:
        """Call a function, unless this exchange is over. What it raises becomes the response."""
        if not self.is_over:
            try:
                step(*arguments)
            except Exception as error:
                self.fail(error)

    def fail(self, error: BaseException | None) -> None:
        """Respond with the problem for an exception."""
        if self.is_over:
            return
        problem = problem_of(error)
        if problem.kind is Kind.INTERNAL_ERROR:
            _log.failure("unexpected error for a request on api_port", Failure(error))
        self.respond(problem.encode(), problem.kind.status, MEDIA_TYPE, problem.headers)

    def known_user(self, credentials: bytes) -> User | None:
        """Return the user that this client has become earlier with the same Authorization header, or None."""
        return None

    def presence(self) -> Presence:
        """Return whether the client still waits for the response."""
        return Presence.GONE if self.is_over else Presence.WAITING

    # -- for subclasses

    @property
    def is_behind(self) -> bool:
        """Whether the client has yet to read what was sent."""
        raise NotImplementedError

    def log_in(self, credentials: bytes, name: str, password: bytes, then: Callable[[User | None], None]) -> None:
        """Check the login in an Authorization header. Then attempt `then` with the user, or with None."""
        raise NotImplementedError

    def respond(
        self, body: bytes, status: int = 200, media_type: str = "application/json", headers: Mapping[str, str] = {}
    ) -> None:
        """Send the response. A stream only takes a problem, as its last event."""
        raise NotImplementedError

    def send_result(self, result: bytes) -> None:
        """Send a result of a watch."""
        raise NotImplementedError
