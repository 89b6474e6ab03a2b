"""
The Twisted protocol for a client of the kv machine. It reads requests, and holds them back during a login.

Clients may send requests without waiting for replies. `requests` interprets each one, and `pipeline` executes it.
"""

from __future__ import annotations

from collections.abc import Sequence

from twisted.internet.interfaces import IHalfCloseableProtocol
from twisted.internet.protocol import connectionDone
from twisted.python.failure import Failure
from zope.interface import implementer

from txraft.frontend import ANYBODY, Connection, ConnectionFactory, User
from txraft.kv.server.auth import (
    NO_LOGIN_NOW,
    WRONG_PASSWORD,
    check,
    is_allowed_before_users,
    login_of,
    may_change_user,
    without_login,
)
from txraft.kv.server.connection import Context, Session
from txraft.kv.server.lines import LINES
from txraft.kv.server.parser import BrokenStream, Request, RequestSplitter
from txraft.kv.server.pipeline import Pipeline
from txraft.kv.server.requests import arguments_of, is_plain, take
from txraft.kv.store.commands import Kind
from txraft.kv.store.values import Refused
from txraft.net.tcp import allow_long_reads

LARGE_READ = 4096
"""Parsing of a socket read of at least this many bytes is postponed if the reactor turn's time slice is used up."""

MAX_LINES = 4096
"""
The most lines allowed in an extra-long socket read, which is meant for large values.

A read with more lines would take too long to parse, and would exceed the limits on pending requests.
"""


def _has_few_lines(data: bytes) -> bool:
    # `count` looks at each byte in turn. `replace` searches with memchr, and is many times quicker despite its copy.
    return len(data) - len(data.replace(b"\n", b"", MAX_LINES + 1)) <= MAX_LINES


@implementer(IHalfCloseableProtocol)
class KeyValueProtocol(Connection):
    """One client connection on the Redis port. Clients beyond `kv_max_connections` get an error and are dropped."""

    _has_log_prefix = False

    def __init__(self, factory: ConnectionFactory, address: str, context: Context) -> None:
        super().__init__(factory, address)
        context.connections += 1
        self._context = context
        self._session = Session(context.connections, address, context)
        self._session.become(self.user)
        self._splitter = RequestSplitter(self.limits.request_bytes)
        self._pipeline = Pipeline(self, self._session)
        self.push = self._pipeline.push
        # Received data that will be parsed in a later reactor turn, or after a login.
        self._unparsed = b""
        # Requests that are held back while a login is being checked, or until this server has loaded the users.
        self._held: list[Request] | None = None
        self._held_problem: BrokenStream | None = None
        self._is_read_closed = False

    # -- the life of the connection

    def connectionMade(self) -> None:
        self._context.sessions[self._session.id] = self._session
        self._context.subscribers[self._session.id] = self
        allow_long_reads(self.transport, _has_few_lines)
        super().connectionMade()

    def refuse(self) -> None:
        del self._context.sessions[self._session.id]
        self._pipeline.end_with(ValueError("max number of clients reached"))
        self._pipeline.advance()

    def connectionLost(self, reason: Failure = connectionDone) -> None:
        self._pipeline.clear()
        self._context.notifier.leave(self._session)
        self._context.sessions.pop(self._session.id, None)
        del self._context.subscribers[self._session.id]
        super().connectionLost(reason)

    def readConnectionLost(self) -> None:
        """Handle a half-close: the client has stopped sending, so close after the remaining replies."""
        if self._held is not None:
            self._is_read_closed = True
            return
        self._session.is_closing = True
        self._pipeline.deliver()

    def writeConnectionLost(self) -> None:
        """Do nothing, because the server never closes only its sending direction."""

    def finish(self) -> None:
        """Stop accepting requests. Close after the last reply, or immediately if the client isn't reading."""
        self._session.is_closing = True
        if self.is_behind:
            super().finish()
        else:
            self._pipeline.deliver()

    def idle(self) -> None:
        if self._pipeline.is_empty and not self._session.subscriptions:
            self.finish()
        else:
            self.setTimeout(self.limits.idle_s)

    def too_slow(self) -> None:
        self.drop(f"it leaves {self.unread_bytes} bytes unread, and kv_max_unread_bytes={self.limits.unread_bytes}")

    def caught_up(self) -> None:
        self._pipeline.deliver()

    def is_busy(self) -> bool:
        """
        Return whether to stop reading requests for now.

        Unread replies alone aren't a reason, because some clients send all of their requests before reading any reply.
        """
        return bool(self._unparsed) or self._pipeline.is_waiting or self._session.is_closing

    # -- requests

    def dataReceived(self, data: bytes) -> None:
        if self._session.is_closing or not self.is_connected:
            return
        if self.timeOut is not None:
            self.resetTimeout()
        if self._unparsed or self._held is not None:
            # TLS may deliver data after `pauseProducing`.
            self._unparsed += data
            self.regulate()
            return
        if len(data) >= LARGE_READ and self._context.turn.is_over():
            self._unparsed = data
            self._context.turn.wait(self._parse_later)
            self.regulate()
            return
        requests: list[Request] = []
        problem: BrokenStream | None = None
        try:
            self._splitter.split(data, requests)
        except BrokenStream as error:
            problem = error
        self._take_all(requests, problem)
        self._pipeline.advance(len(data))

    def _parse_later(self) -> None:
        data, self._unparsed = self._unparsed, b""
        self.dataReceived(data)

    def _take_all(self, requests: Sequence[Request], problem: BrokenStream | None) -> None:
        """Add `requests` to the pipeline. If a parse error, `problem`, followed them, report it and then close."""
        user = self.user
        if user is ANYBODY or (user is not None and not user.is_limited and not any(map(may_change_user, requests))):
            take(self._session, self._pipeline, requests)
        else:
            self._take_checked(requests)
        if self._held is not None:
            self._held_problem = problem
        elif problem is not None and not self._session.is_closing:
            self._pipeline.end_with(problem)

    # -- users

    def become(self, user: User | None) -> None:
        super().become(user)
        self._session.become(user)

    def users_changed(self) -> None:
        if self._held is not None:
            self._release()

    def _take_checked(self, requests: Sequence[Request]) -> None:
        """Add requests to the pipeline like `take`, but handle logins and check the user's permissions first."""
        session, pipeline, logins = self._session, self._pipeline, self.host.logins
        for place, request in enumerate(requests):
            is_line = not isinstance(request, list) and is_plain(session, request)
            try:
                arguments = arguments_of(session, request)
            except BrokenStream as error:
                pipeline.end_with(error)
                return
            if not arguments:
                continue
            login = login_of(arguments)
            formats = LINES if is_line else session.formats
            if not logins.is_ready and (login or self.txraft_refusal or not is_allowed_before_users(arguments)):
                if logins.problem is not None:
                    pipeline.add(Kind.LOCAL, formats, logins.problem)
                    continue
                self._held = list(requests[place:])
                return
            if denial := self.txraft_denial():
                # Redis's protected mode uses the same code.
                pipeline.add(Kind.LOCAL, formats, Refused(b"DENIED " + denial.encode()))
                continue
            refused = check(session, arguments) if logins.is_ready else None
            if login and not (session.transaction or session.subscriptions):
                self._held = list(requests[place + 1 :])
                self.log_in(*login).addCallback(self._logged_in, arguments).addErrback(self.abort)
                return
            if refused or login:
                if session.transaction is not None:
                    session.transaction.is_broken = True
                pipeline.add(Kind.LOCAL, formats, refused or NO_LOGIN_NOW)
                continue
            take(session, pipeline, (request if is_line else arguments,))
            if session.is_closing:
                return
            if arguments[0].upper() == b"RESET":
                self.become(logins.present())

    def _logged_in(self, is_right: bool, arguments: list[bytes]) -> None:
        if is_right and len(arguments) > 3:
            take(self._session, self._pipeline, (without_login(arguments),))
        else:
            self._pipeline.reply(is_right or WRONG_PASSWORD)
        # Continue in a later reactor turn, because the client may have pipelined thousands of logins.
        self.callLater(0, self._release)

    def _release(self) -> None:
        """Process the requests that were held back, unless another login is in progress."""
        if self.is_logging_in:
            return
        (held, problem), self._held, self._held_problem = (self._held or [], self._held_problem), None, None
        if not self.is_connected:
            return
        if not self._session.is_closing:
            self._take_all(held, problem)
        # Do this even if `finish` has been called in the meantime, because the login's reply still has to be sent.
        self._pipeline.advance()
        if self._held is None and self._unparsed:
            self._parse_later()
        if self._held is None and self._is_read_closed:
            self.readConnectionLost()
