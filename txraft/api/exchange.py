"""The base class for an HTTP request and its response, whether received directly or forwarded by a standby."""

from __future__ import annotations

from collections.abc import Callable, Mapping

from twisted.logger import Logger
from twisted.python.failure import Failure

from txraft.api.problems import MEDIA_TYPE, Kind, Problem, problem_of
from txraft.frontend import Host, User
from txraft.frontend.admission import Line
from txraft.util.presence import Presence

FEEDS = b"/feeds/"
LAST_EVENT_ID = b"Last-Event-Id"

_log = Logger()


class BaseExchange:
    """
    An HTTP request, with the methods for responding to it. Only the first response is sent.

    :ivar headers: the values of each header, by name, capitalized as in `Content-Type`.
    :ivar parts: the `api_parts` setting of the server that the client connected to.
    :ivar needs_login: whether a login is required, even if this server believes that the cluster has no users.
    :ivar is_over: whether the response has been sent, or the client has disconnected.
    :ivar is_submitted: whether the command may have reached a node. If so, a timeout must not report that nothing was
        done.
    :ivar may_wait: whether the request may wait in the server's admission queue.
    :ivar queued_in: the queue in which the request waits or has waited, and the time at which it was queued; else None.
    :ivar on_over: called when the exchange has finished.
    :ivar on_caught_up: called when the client of a stream has read everything that was sent.
    :ivar on_users: called when the cluster's users may have changed.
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
        """
        Return the value of a request header, or None if it is absent.

        :raises Problem: the header occurs more than once.
        """
        values = self.headers.get(name)
        if values is not None and len(values) > 1:
            raise Problem(Kind.BAD_REQUEST, f"the header {name.decode()} is given twice")
        return values[0] if values else None

    def attempt(self, step: Callable[..., object], *arguments: object) -> None:
        """Call `step(*arguments)`, unless this exchange has finished. Any exception becomes the error response."""
        if not self.is_over:
            try:
                step(*arguments)
            except Exception as error:
                self.fail(error)

    def fail(self, error: BaseException | None) -> None:
        """Respond with the RFC 9457 problem that corresponds to an exception."""
        if self.is_over:
            return
        problem = problem_of(error)
        if problem.kind is Kind.INTERNAL_ERROR:
            _log.failure("unexpected error for a request on api_port", Failure(error))
        self.respond(problem.encode(), problem.kind.status, MEDIA_TYPE, problem.headers)

    def denial(self) -> str:
        """Return why this client can't be served, whatever it sends, or else an empty string."""
        return ""

    def known_user(self, credentials: bytes) -> User | None:
        """Return the user as which this client has already logged in with the same Authorization header, or None."""
        return None

    def presence(self) -> Presence:
        """Return whether the client still waits for the response."""
        return Presence.GONE if self.is_over else Presence.WAITING

    # -- for subclasses

    @property
    def is_behind(self) -> bool:
        """Whether the client hasn't yet read what was sent, so that further output should wait."""
        raise NotImplementedError

    def log_in(self, credentials: bytes, name: str, password: bytes, then: Callable[[User | None], None]) -> None:
        """
        Verify the login from an Authorization header. Then call `then`, via `attempt`, with the user or None on
        failure.
        """
        raise NotImplementedError

    def respond(
        self, body: bytes, status: int = 200, media_type: str = "application/json", headers: Mapping[str, str] = {}
    ) -> None:
        """Send the response. Once an event stream has started, this may only send an error, as the final event."""
        raise NotImplementedError

    def send_result(self, result: bytes) -> None:
        """Send a result of a watch. For a feed, `result` is any number of complete server-sent events."""
        raise NotImplementedError
