"""
The manhole over telnet: a login with user name and password, and then the prompt. RFC 854, 857, 858, 1073.

Telnet isn't encrypted, so the configuration allows only loopback addresses.
"""

from __future__ import annotations

import struct
from typing import Any

from twisted.conch.telnet import ECHO, IAC, NAWS, SGA, Telnet
from twisted.internet.interfaces import IDelayedCall, IReactorTime
from twisted.internet.protocol import Factory, connectionDone
from twisted.logger import Logger
from twisted.python.failure import Failure

from txraft.admin.connections import peer_name
from txraft.admin.manhole.commands import User
from txraft.admin.manhole.passwords import Gatekeeper, LoginRefused
from txraft.admin.manhole.terminal import MakeTerminal, Screen
from txraft.sessions.passwords import MAX_PASSWORD_BYTES

LOGIN_S = 60.0
"""The server disconnects a client that hasn't logged in within this time."""

FAILURE_DELAY_S = 1.0
"""The server waits this long before it answers a wrong password."""

MAX_FAILURES = 3
"""The server closes the connection after this many wrong passwords."""

MAX_AHEAD_BYTES = 4096
"""The limit for text that is typed ahead while the server checks a password."""

_LEAVE_KEYS = (b"\x03", b"\x04")
_ERASE_KEYS = (b"\x08", b"\x7f")
_UTF8_CONTINUATIONS = bytes(range(0x80, 0xC0))


class TelnetConsole(Telnet):
    """
    One telnet connection. It asks for user and password, and then passes all bytes to a terminal.

    It is also the transport of the terminal's `Screen`.
    """

    transport: Any
    disconnecting = False

    _logger = Logger()

    def __init__(self, gatekeeper: Gatekeeper, make_terminal: MakeTerminal, clock: IReactorTime) -> None:
        super().__init__()
        self.negotiationMap[NAWS] = self._window_size
        self._gatekeeper = gatekeeper
        self._make_terminal = make_terminal
        self._clock = clock
        self._screen: Screen | None = None
        self._size = 0, 0
        # Whether the client wants us to echo its input. None if it has never agreed to that. Scripts never do, but
        # still expect the echo at the prompt.
        self._echoes: bool | None = None
        self._name: bytes | None = None
        self._line = b""
        self._typed_ahead = b""
        self._failures = 0
        self._is_checking = False
        self._is_login_over = False
        self._retry: IDelayedCall | None = None
        self._time_limit: IDelayedCall | None = None

    @property
    def is_logged_in(self) -> bool:
        """Whether the client has logged in with a correct password."""
        return self._screen is not None

    @property
    def _peer(self) -> str:
        return peer_name(self.transport.getPeer())

    # -- from the network

    def connectionMade(self) -> None:
        # With these two options, the client sends each key as it is typed, and doesn't show a password.
        for option in (ECHO, SGA):
            self.will(option).addErrback(lambda failure: None)
        self.do(NAWS).addErrback(lambda failure: None)
        self._time_limit = self._clock.callLater(LOGIN_S, self._too_slow)
        self.write(b"user: ")

    def dataReceived(self, data: bytes) -> None:
        try:
            super().dataReceived(data)
        except (ValueError, IndexError, AssertionError) as error:
            # conch raises these for bytes that aren't telnet.
            self._logger.info("manhole: {peer} does not speak telnet: {error!r}", peer=self._peer, error=error)
            self.loseConnection()

    def applicationDataReceived(self, data: bytes) -> None:
        try:
            if self._screen is None:
                self._receive_login(data)
            else:
                self._screen.echoes = self._echoes is not False
                self._screen.dataReceived(data)
        except Exception:
            self._logger.failure("manhole: internal error")
            self.loseConnection()

    def connectionLost(self, reason: Failure = connectionDone) -> None:
        super().connectionLost(reason)
        self._stop_login()
        if self._screen is not None:
            self._screen.connectionLost(reason)

    def enableLocal(self, option: bytes) -> bool:
        self._echoes = option == ECHO or self._echoes
        return option in (ECHO, SGA)

    def enableRemote(self, option: bytes) -> bool:
        return option in (NAWS, SGA)

    def disableLocal(self, option: bytes) -> None:
        self._echoes = option != ECHO and self._echoes

    def disableRemote(self, option: bytes) -> None:
        """Telnet requires this method; there is nothing to undo."""

    def _window_size(self, data: list[bytes]) -> None:
        if len(data) == 4:
            self._size = struct.unpack("!HH", b"".join(data))
            if self._screen is not None:
                self._screen.resize(*self._size)

    # -- to the network

    def write(self, data: bytes) -> None:
        self.transport.write(data.replace(IAC, IAC + IAC))

    def loseConnection(self) -> None:
        self.disconnecting = True
        self._stop_login()
        self.transport.loseConnection()

    # -- the login

    def _receive_login(self, data: bytes) -> None:
        """Process keystrokes that arrive during the login. A line ends with CR or LF."""
        self._typed_ahead += data
        if len(self._typed_ahead) > MAX_AHEAD_BYTES:
            self.loseConnection()
            return
        while self._typed_ahead and not self._is_checking and not self._is_login_over:
            key, self._typed_ahead = self._typed_ahead[:1], self._typed_ahead[1:]
            self._type(key)

    def _type(self, key: bytes) -> None:
        is_shown = self._name is None and self._echoes
        if key in (b"\r", b"\n"):
            line, self._line = self._line, b""
            self._enter(line)
        elif key in _LEAVE_KEYS:
            self.loseConnection()
        elif key in _ERASE_KEYS:
            if self._line and is_shown:
                self.write(b"\b \b")
            self._line = self._line.rstrip(_UTF8_CONTINUATIONS)[:-1]
        elif len(self._line) >= MAX_PASSWORD_BYTES:
            self.loseConnection()
        else:
            self._line += key
            if is_shown and key > b" ":
                self.write(key)

    def _enter(self, line: bytes) -> None:
        if self._name is None:
            self._name = line
            self.write(b"\r\npassword: " if self._echoes else b"password: ")
            return
        name, self._name = self._name, None
        self._is_checking = True
        self.write(b"\r\n")
        self._gatekeeper.login(name, line, self._peer).addCallbacks(self._accepted, self._refused)

    def _accepted(self, user: str) -> None:
        if self._is_login_over:
            return
        typed_ahead = self._typed_ahead
        self._stop_login()
        self._screen = Screen(self._make_terminal, User(user, "telnet", self._peer), self._size)
        self._screen.makeConnection(self)
        if typed_ahead:
            self.applicationDataReceived(typed_ahead)

    def _refused(self, failure: Failure) -> None:
        failure.trap(LoginRefused)
        if not self._is_login_over:
            self._retry = self._clock.callLater(FAILURE_DELAY_S, self._ask_again, str(failure.value))

    def _ask_again(self, why: str) -> None:
        self.write(why.encode() + b"\r\n")
        self._failures += 1
        if self._failures >= MAX_FAILURES:
            self.loseConnection()
            return
        # Text typed ahead was meant for the prompt. Don't take it for a user name.
        self._typed_ahead = b""
        self._is_checking = False
        self.write(b"user: ")

    def _too_slow(self) -> None:
        self.write(b"\r\nThe login took too long. Connect again.\r\n")
        self.loseConnection()

    def _stop_login(self) -> None:
        self._is_login_over = True
        self._line = self._typed_ahead = b""
        for call in (self._retry, self._time_limit):
            if call is not None and call.active():
                call.cancel()


class TelnetFactory(Factory):
    """Makes a `TelnetConsole` for each connection."""

    noisy = False

    def __init__(self, gatekeeper: Gatekeeper, make_terminal: MakeTerminal, clock: IReactorTime) -> None:
        self.protocol = lambda: TelnetConsole(gatekeeper, make_terminal, clock)
