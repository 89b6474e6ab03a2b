"""
A client that speaks the protocol between servers and can say anything, like a stranger who reaches the peer port.

    with Forger(port, hello(sender, receiver, cluster_id=stolen_id)) as forger:
        forger.say(RequestVote(term=2**64 - 1, last_log_index=0, last_log_term=0))
"""

from __future__ import annotations

import contextlib
import socket
from collections.abc import Callable
from typing import Any

from txraft.core.levels import Level
from txraft.core.messages import Message
from txraft.formats.codec import PROTOCOL_VERSION, Hello, decode_hello, encode_hello, encode_message
from txraft.formats.framing import Splitter, frame

TIMEOUT_S = 30.0


def hello(sender: str, receiver: str, cluster_id: str = "", incarnation: int = 1, **fields: Any) -> Hello:
    """Return what a server of this version says first, with any field changed."""
    return Hello(
        **{
            "protocol_version": PROTOCOL_VERSION,
            "cluster_id": cluster_id,
            "server_id": sender,
            "receiver_id": receiver,
            "incarnation": incarnation,
            "level": max(Level),
            **fields,
        }
    )


class Forger:
    """
    One connection to a server's peer port, after the handshake.

    :param wrap: makes another connection of the socket, such as one with TLS.
    :ivar answer: the server's `Hello`, with a `refusal` if it refuses; None if it has closed the connection.
    """

    def __init__(
        self,
        port: int,
        first: Hello,
        host: str = "127.0.0.1",
        wrap: Callable[[socket.socket], socket.socket] = lambda connection: connection,
    ) -> None:
        self._connection = wrap(socket.create_connection((host, port), timeout=TIMEOUT_S))
        self._splitter = Splitter(1 << 20)
        self.send(encode_hello(first))
        answers = self.receive()
        self.answer = decode_hello(answers[0]) if answers else None

    def __enter__(self) -> Forger:
        return self

    def __exit__(self, *_: object) -> None:
        self._connection.close()

    def say(self, *messages: Message) -> None:
        """Send messages."""
        for message in messages:
            self.send(encode_message(message))

    def send(self, payload: bytes) -> None:
        """Send any bytes as a frame."""
        self.write(frame(payload))

    def write(self, data: bytes) -> None:
        """Send bytes as they are. The server may have closed the connection."""
        with contextlib.suppress(ConnectionError):
            self._connection.sendall(data)

    def receive(self) -> list[bytes]:
        """Wait for frames, and return their payloads; nothing if the server has closed the connection."""
        payloads: list[bytes] = []
        while not payloads:
            try:
                data = self._connection.recv(1 << 16)
            except ConnectionError:
                return []
            if not data:
                return []
            payloads = self._splitter.feed(data)
        return payloads
