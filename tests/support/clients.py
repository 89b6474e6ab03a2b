"""A client's protocol object, with a server that the test plays."""

from __future__ import annotations

import random
from typing import Any

from txraft.client.protocol import ClientProtocol, ClientSettings
from txraft.client.scout import Scout
from txraft.formats.framing import Splitter
from txraft.typed.calls.wire import (
    VERSION,
    Command,
    Forget,
    Hello,
    Open,
    Opened,
    Reader,
    Reason,
    Refused,
    Reply,
    Request,
    Result,
    Welcome,
    encode,
)

HELLO = Hello(VERSION, joins=True, packs=True, scouts=True, withdraws=True, rules=frozenset())


def no_probe(data: bytes) -> None:
    """Stand in for the connection of a scout, which only writes after `Hello` if its client has `spread`."""
    raise AssertionError(f"the scout has sent {data!r}")


class Client:
    """
    Drives a `ClientProtocol`.

    `address` is the server it is connected to, or empty. `requests` are those that the server hasn't answered.
    `outcomes` has results and errors by the call's id. `scouts` has each scout with the time of its start. Its server
    welcomes it at once, unless it is `down` or `silent`.
    """

    def __init__(
        self, servers: str = "a:1,b:1,c:1", window: int = 100, timeout_s: float = 30.0, encrypts: bool = False
    ) -> None:
        self.protocol = ClientProtocol(
            ClientSettings(servers, timeout_s, "tls" if encrypts else None), random.Random(1)
        )
        self.now = 0.0
        self.window = window
        self.address = ""
        self.down: set[str] = set()
        self.silent: set[str] = set()
        self.scouts: dict[Scout, float] = {}
        self._servers: tuple[str, ...] = ()
        self.writes = 0
        self.frames = 0
        self.requests: list[Request] = []
        self.outcomes: dict[int, Any] = {}
        self.wake_at = 0.0
        self._reader: Reader[Request] = Reader(Request, 1 << 20)

    def command(self, command: bytes = b"command") -> int:
        return self.protocol.command(command, self.now)

    def query(self, request: bytes = b"query") -> int:
        return self.protocol.query(request, self.now)

    def watch(self, seen: bytes = b"") -> int:
        return self.protocol.watch(b"query", seen, self.now)

    def run(self) -> None:
        """Do what the client wants now. All connections succeed, except to servers that are `down`."""
        ready = self.protocol.ready(self.now)
        if ready.disconnect:
            self.address, self.requests, self._reader = "", [], Reader(Request, 1 << 20)
        self.outcomes |= dict(ready.outcomes)
        if ready.data:
            self.writes += 1
            self.frames += len(Splitter(1 << 20).feed(ready.data))
            self.requests += self._reader.feed(ready.data)
        self.wake_at = ready.wake_at
        if (scout := ready.scout) is not None and scout not in self.scouts:
            self.scouts[scout] = self.now
            if scout.address in self.down:
                scout.is_lost = True
            elif scout.address not in self.silent:
                scout.received(encode(Welcome(VERSION, self._servers, "", 1000)), no_probe)
            self.run()
        if ready.connect is not None:
            host, port = ready.connect
            self.address = f"{host}:{port}"
            if self.address in self.down:
                self.protocol.disconnected("Connection refused", self.now)
            else:
                self.protocol.connected(self.now)
            self.run()

    def sleep(self) -> None:
        """Let time pass until the client wants to do something."""
        self.now = self.wake_at
        self.run()

    def reply(self, *replies: Reply) -> None:
        """Send these replies in one piece."""
        answered = {getattr(reply, "id", 0) for reply in replies}
        self.requests = [each for each in self.requests if getattr(each, "id", 0) not in answered]
        self.protocol.received(b"".join(map(encode, replies)), self.now)
        self.run()

    def welcome(
        self, servers: tuple[str, ...] = (), leader: str = "", version: int = VERSION, joins: bool = True
    ) -> None:
        """Answer `Hello`."""
        assert HELLO in self.requests, self.requests
        self._servers = servers
        self.reply(Welcome(version, servers, leader, 1000, joins))

    def open(self, session: str = "S") -> None:
        """Connect, and open a session."""
        self.run()
        self.welcome()
        self.grant(session)

    def grant(self, session: str) -> None:
        """Answer the request for a session."""
        [request] = [each for each in self.requests if isinstance(each, Open)]
        self.reply(Opened(request.id, session, self.window))

    def refuse(self, reason: Reason, leader: str = "") -> None:
        """Refuse all requests."""
        self.reply(*[Refused(each.id, reason, "why", leader) for each in self._unanswered])

    def answer(self) -> None:
        """Answer all commands and queries with what they ask."""
        self.reply(*[Result(each.id, b"done") for each in self._unanswered])

    @property
    def _unanswered(self) -> list[Any]:
        return [each for each in self.requests if not isinstance(each, Hello | Forget)]

    def lose(self, why: str = "broken", cause: Exception | None = None) -> None:
        """The connection breaks."""
        self.protocol.disconnected(why, self.now, cause)
        self.run()

    @property
    def commands(self) -> list[tuple[str, int, int, bytes]]:
        """Session, sequence, lowest sequence and bytes of the commands without an answer."""
        return [
            (each.session, each.sequence, each.lowest, each.body) for each in self.requests if isinstance(each, Command)
        ]
