"""A real Redis, to compare the replies with."""

from __future__ import annotations

import contextlib
import pathlib
import socket
import subprocess
from collections.abc import Iterator

from tests.support.kv import resp
from tests.support.processes import free_ports, wait_until

MARKER = b"the-end"


@contextlib.contextmanager
def redis_server(directory: pathlib.Path) -> Iterator[int]:
    (port,) = free_ports(1)
    command = ["redis-server", "--port", str(port), "--bind", "127.0.0.1", "--save", "", "--dir", str(directory)]
    with subprocess.Popen(command, stdout=subprocess.DEVNULL) as process:
        try:
            wait_until(lambda: ask(port, b""), "Redis answers")
            yield port
        finally:
            process.kill()


def ask(port: int, data: bytes) -> bytes:
    """Return all replies to `data`, with that to a last PING if the connection is still open."""
    replies = b""
    with contextlib.suppress(ConnectionError), socket.create_connection(("127.0.0.1", port), timeout=30) as client:
        client.sendall(data + resp("PING", MARKER))
        while not replies.endswith(MARKER + b"\r\n") and (received := client.recv(65536)):
            replies += received
    return replies
