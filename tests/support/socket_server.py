"""A stand-in for the bank's server, on a real socket."""

from __future__ import annotations

import contextlib
import socket
import threading
from collections.abc import Iterator
from typing import Any

from tests.support.client_bank import Bank
from txraft.typed.calls.methods import encode_result, signature_of
from txraft.typed.calls.wire import (
    Command,
    Hello,
    Open,
    Opened,
    Reader,
    Request,
    Result,
    Welcome,
    encode,
)

MAX_COMMAND_BYTES = 1000


def _serve(listener: socket.socket, handle: Any) -> None:
    with contextlib.suppress(OSError):
        while True:
            connection, _ = listener.accept()
            threading.Thread(target=handle, args=(connection,), daemon=True).start()


# A client may close its connection before it has read the answer to a `Hello`.
@contextlib.contextmanager
def until_reset() -> Iterator[None]:
    with contextlib.suppress(ConnectionError):
        yield


@until_reset()
def answer(connection: socket.socket, leader: str = "") -> None:
    reader: Reader[Request] = Reader(Request, 1 << 20)
    deposits = 0
    while data := connection.recv(1 << 16):
        for request in reader.feed(data):
            reply: Any = None
            match request:
                case Hello():
                    reply = Welcome(1, (), leader, MAX_COMMAND_BYTES)
                case Open():
                    reply = Opened(request.id, "1-00000000", 100)
                case Command():
                    deposits += 1
                    reply = Result(request.id, encode_result(signature_of(Bank.deposit), deposits))
            connection.sendall(encode(reply))


@contextlib.contextmanager
def listening(handle) -> Iterator[str]:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        threading.Thread(target=_serve, args=(listener, handle), daemon=True).start()
        try:
            yield f"127.0.0.1:{listener.getsockname()[1]}"
        finally:
            # `close` doesn't end the thread's `accept` on Linux. The port would stay open, and a stray connection
            # would fail a later test. macOS refuses this call.
            with contextlib.suppress(OSError):
                listener.shutdown(socket.SHUT_RDWR)
