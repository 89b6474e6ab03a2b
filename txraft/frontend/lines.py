"""A connection for requests and replies of one line each."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import Any

from twisted.internet.defer import CancelledError, Deferred
from twisted.internet.interfaces import IHalfCloseableProtocol
from twisted.internet.protocol import connectionDone
from twisted.internet.task import deferLater
from twisted.python.failure import Failure
from zope.interface import implementer

from txraft.errors import FatalError, NotAllowed, Refusal, Stopped
from txraft.frontend.connection import Connection, ConnectionFactory


@implementer(IHalfCloseableProtocol)
class LineConnection(Connection):
    """
    Answers each line from a client with one line. A subclass implements `answer`.

    Lines are answered one at a time, in order, so a read never overtakes a write from the same client.

    `propose`, `read` and `watch` work like those of `Host`, but raise `NotAllowed` if the client's user doesn't have
    permission.
    """

    def __init__(self, factory: ConnectionFactory, address: str) -> None:
        super().__init__(factory, address)
        self._rest = b""
        self._lines: deque[bytes] = deque()
        self._is_answering = False
        self._is_finishing = False
        self._watch: Deferred[Any] | None = None

    async def answer(self, line: bytes) -> bytes:
        """
        Return the reply to a request. Both are single lines without a line ending. Twisted runs this, even under
        asyncio.

        :raises Refusal: the client gets `ERROR` and the message. Any other exception closes the connection.
        """
        raise NotImplementedError(f"{type(self).__name__} needs a method `async def answer(self, line)`")

    @staticmethod
    def txraft_error_line(error: object) -> bytes:
        """Return the reply that reports an error, with its line ending."""
        return _error(error) + b"\r\n"

    def propose(self, command: bytes, *, timeout: float | None = None) -> Deferred[Any]:
        """Replicate a command, and fire with its result. See `RaftNode.propose` for `timeout`."""
        self.require(is_write=True)
        return self.host.propose(command) if timeout is None else self.host.propose(command, timeout=timeout)

    def read(self, request: bytes, *, timeout: float | None = None) -> Deferred[Any]:
        """Fire with the answer to a query. See `RaftNode.read` for `timeout`."""
        self.require(is_write=False)
        return self.host.read(request) if timeout is None else self.host.read(request, timeout=timeout)

    async def watch(self, request: bytes, is_news: Callable[[Any], bool]) -> Any:
        """Return the first answer to a query that `is_news` accepts."""
        self.require(is_write=False)
        self._watch = self.host.watch(request, is_news)
        if self._is_finishing:
            self._watch.cancel()
        try:
            return await self._watch
        except CancelledError:
            raise Stopped("the watch has ended, because the connection is closing") from None

    def require(self, is_write: bool) -> None:
        """
        Raise `NotAllowed` unless the client may write (if `is_write`) or read. Call this before using `host` for a
        client.
        """
        if why := self.why_not_allowed(is_write):
            raise NotAllowed(why)

    def dataReceived(self, data: bytes) -> None:
        """Queue the complete lines."""
        if self._is_finishing or not self.is_connected:
            return
        self.resetTimeout()
        *lines, self._rest = (self._rest + data).split(b"\n")
        if max(map(len, [*lines, self._rest])) > self.limits.request_bytes:
            self.drop(f"it has sent a line of more than {self.limits.request_bytes} bytes")
            return
        self._lines += lines
        self.pending += len(lines)
        self.pending_bytes += sum(map(len, lines))
        self._go_on()

    def users_changed(self) -> None:
        """Answer the lines that were held back until this server had loaded the users at startup."""
        if self.host.logins.problem is not None:
            self.send(self.txraft_error_line(self.host.logins.problem) * len(self._lines))
            self._lines.clear()
            self.pending = self.pending_bytes = 0
        self._go_on()

    def caught_up(self) -> None:
        """Answer the lines that were held back until the client had read its earlier replies."""
        self.unread_bytes = 0
        self._go_on()

    def _go_on(self) -> None:
        if not self._is_answering:
            self._is_answering = True
            Deferred.fromCoroutine(self._answer_all()).addErrback(self.abort)
        self.regulate()

    async def _answer_all(self) -> None:
        while self._lines and self.is_connected and self.knows_users and not self.is_behind:
            try:
                if denial := self.txraft_denial():
                    raise NotAllowed(denial)
                self._reply(await self.answer(self._lines[0].removesuffix(b"\r")))
            except (Refusal, FatalError) as error:
                self._reply(_error(error))
            if self._lines:
                # Yield to the reactor, since thousands of lines answered synchronously would delay heartbeats.
                await deferLater(self.host.reactor, 0)
        self._is_answering = False
        if self._is_finishing and not self._lines:
            self.close()

    def _reply(self, reply: bytes) -> None:
        """Send the reply to the oldest queued line, and remove that line from the queue."""
        if not isinstance(reply, bytes) or b"\n" in reply:
            # The client would mistake a second line for the reply to its next request.
            raise TypeError(f"{type(self).__name__}.answer must return one line as bytes, not {reply!r:.60}")
        self.pending -= 1
        self.pending_bytes -= len(self._lines.popleft())
        self.send(reply + b"\r\n")
        self.regulate()

    def finish(self) -> None:
        """
        Stop accepting lines, and close after the last reply. A client that isn't reading is disconnected immediately.
        """
        if self.is_behind:
            super().finish()
        self.readConnectionLost()

    def readConnectionLost(self) -> None:
        """
        Handle a half-close: answer the remaining lines, but cancel any watch, since the client may be gone entirely.
        """
        self._is_finishing = True
        if self._watch is not None:
            self._watch.cancel()
        self._go_on()

    def writeConnectionLost(self) -> None:
        """Nothing to do: the server never closes only this direction."""

    def connectionLost(self, reason: Failure = connectionDone) -> None:
        """End the client's watch."""
        super().connectionLost(reason)
        self.readConnectionLost()


def _error(error: object) -> bytes:
    return b"ERROR " + " ".join(str(error).split()).encode()
