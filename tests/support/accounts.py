"""Sockets and programs that belong to the account `nobody`."""

import contextlib
import ctypes
import os
import socket
from collections.abc import Iterator

import pytest

from tests.support.systems import IS_LINUX

NOBODY = 65534
AS_NOBODY = (
    *("setpriv", f"--reuid={NOBODY}", f"--regid={NOBODY}", "--clear-groups"),
    # The checkout and its environment may be private.
    *("--inh-caps=+dac_override", "--ambient-caps=+dac_override"),
)
"""The start of a command that runs as nobody."""

needs_second_account = pytest.mark.skipif(not IS_LINUX or os.geteuid() != 0, reason="needs root, on Linux")


@contextlib.contextmanager
def as_account(uid: int) -> Iterator[None]:
    """Make new sockets belong to `uid`. Unlike `seteuid`, `setfsuid` doesn't affect other threads."""
    libc = ctypes.CDLL(None)
    before = libc.setfsuid(uid)
    try:
        yield
    finally:
        libc.setfsuid(before)


def socket_of(uid: int, family: int = socket.AF_INET) -> socket.socket:
    """Return a new TCP socket that belongs to `uid`."""
    with as_account(uid):
        made = socket.socket(family)
    made.settimeout(30)
    return made


def exchange(uid: int, port: int, request: bytes) -> str:
    """Send a request under this account and half-close. Return all that the server sends."""
    received = b""
    with socket_of(uid) as connection:
        connection.connect(("127.0.0.1", port))
        # The server may close first.
        with contextlib.suppress(OSError):
            connection.sendall(request)
            connection.shutdown(socket.SHUT_WR)
        with contextlib.suppress(ConnectionError):
            while data := connection.recv(65536):
                received += data
    return received.decode()
