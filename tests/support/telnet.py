"""A telnet client, for the manholes of real servers."""

import re
import socket
import time

from tests.support.manhole import seen
from tests.support.processes import DEADLINE_S

IAC, DONT, DO, WONT, WILL, SB, SE = (bytes([code]) for code in (255, 254, 253, 252, 251, 250, 240))
ECHO, SGA, NAWS = b"\x01", b"\x03", b"\x1f"


class TelnetClient:
    """A client that negotiates options like telnet(1)."""

    def __init__(self, port: int) -> None:
        self._socket = socket.create_connection(("127.0.0.1", port), timeout=DEADLINE_S)
        self._answered: set[bytes] = set()
        self._data = b""
        self._read = 0

    def close(self) -> None:
        self._socket.close()

    def send(self, line: str) -> None:
        self._socket.sendall(line.encode() + b"\r\0")

    def expect(self, text: str, deadline_s: float = DEADLINE_S) -> str:
        """Wait for `text`. Return everything that appeared since the last call. Fail if the server disconnects."""
        deadline = time.monotonic() + deadline_s
        while text not in (shown := seen(self._data)[self._read :]):
            self._socket.settimeout(max(0.1, deadline - time.monotonic()))
            data = self._socket.recv(4096)
            assert data, f"closed before {text!r}: {shown}"
            self._data += data
            self._negotiate()
        end = shown.index(text) + len(text)
        self._read += end
        return shown[:end]

    def expect_end(self) -> None:
        self._socket.settimeout(DEADLINE_S)
        while self._socket.recv(4096):
            pass

    def _negotiate(self) -> None:
        for question in re.findall(rb"\xff[\xfb-\xfe].", self._data, re.DOTALL):
            if question in self._answered:
                continue
            self._answered.add(question)
            verb, option = question[1:2], question[2:]
            if verb == WILL:
                self._socket.sendall(IAC + (DO if option in (ECHO, SGA) else DONT) + option)
            elif verb == DO and option == NAWS:
                self._socket.sendall(IAC + WILL + NAWS + IAC + SB + NAWS + b"\0\x50\0\x18" + IAC + SE)
            elif verb == DO:
                self._socket.sendall(IAC + WONT + option)
