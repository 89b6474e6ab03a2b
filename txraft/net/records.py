"""
A fast path for encrypting and decrypting data on an established TLS connection.

For a short message, the Python layers around OpenSSL cost three times as much as OpenSSL itself: they allocate a buffer
for each call, and signal the end of the data with exceptions. So `QuickConnection` calls the same OpenSSL functions
directly. Whenever such a call doesn't succeed, Twisted and pyOpenSSL take over.

This module needs pyOpenSSL, so import it only where TLS is configured.

Twisted and pyOpenSSL still handle handshakes, alerts and shutdowns. The fast path needs private names of pyOpenSSL; if
one is missing, the data takes the slow path, and a test fails.
"""

from __future__ import annotations

from contextlib import suppress
from io import BytesIO
from typing import Any

from OpenSSL import SSL

from txraft.net.client_tls import RECORD_BYTES

_BUFFER_BYTES = 2 * RECORD_BYTES
"""Enough for an encrypted record, and for a key update before it."""

# These names aren't public. If pyOpenSSL removes one, `new_connection` returns ordinary connections.
_lib: Any = getattr(SSL, "_lib", None)
_ffi: Any = getattr(SSL, "_ffi", None)
_FUNCTIONS = ("BIO_get_mem_data", "BIO_read", "BIO_write", "SSL_read", "SSL_write")
_ATTRIBUTES = ("_ssl", "_into_ssl", "_from_ssl", "_raise_ssl_error")

_free_buffers: list[Any] = []
"""A pool of output buffers for OpenSSL. Each call borrows its own, since a thread or a finalizer may interrupt it."""


def new_connection(context: SSL.Context) -> SSL.Connection:
    """Return an in-memory TLS connection: a `QuickConnection` if pyOpenSSL has the required internals."""
    if _ffi is not None and all(hasattr(_lib, name) for name in _FUNCTIONS):
        connection = QuickConnection(context, None)
        if all(hasattr(connection, name) for name in _ATTRIBUTES):
            return connection
    return SSL.Connection(context, None)


def _take_buffer() -> Any:
    try:
        return _free_buffers.pop()
    except IndexError:
        return _ffi.new("char[]", _BUFFER_BYTES)


class QuickConnection(SSL.Connection):
    """A pyOpenSSL connection with fast `encrypt` and `decrypt` methods, for use only after the handshake."""

    _held_error: SSL.Error | None = None

    def encrypt(self, data: bytes | bytearray | str) -> tuple[bytes, bytes]:
        """Return the encrypted bytes, and any remainder of `data` that couldn't be encrypted. Pass that to `send`."""
        if not isinstance(data, bytes):
            data = data.encode() if isinstance(data, str) else bytes(data)  # pyOpenSSL accepts these types, too.
        buffer = _take_buffer()
        records = BytesIO()  # Unlike joining a list, `getvalue` doesn't copy the data again.
        done = 0
        while done < len(data):
            piece = data[done : done + RECORD_BYTES]
            if (size := _lib.SSL_write(self._ssl, piece, len(piece))) <= 0:
                self._hold_error(size)
                break
            done += size
            records.write(_ffi.unpack(buffer, _lib.BIO_read(self._from_ssl, buffer, _BUFFER_BYTES)))
        _free_buffers.append(buffer)
        return records.getvalue(), data[done:]

    def decrypt(self, received: bytes) -> tuple[bytes, bool]:
        """Return the plaintext of all complete records, and whether nothing is left for `recv` and `bio_read`."""
        if _lib.BIO_write(self._into_ssl, received, len(received)) != len(received):
            raise MemoryError
        buffer = _take_buffer()
        pieces = []
        is_all = False
        while (size := _lib.SSL_read(self._ssl, buffer, _BUFFER_BYTES)) > 0:
            pieces.append(_ffi.unpack(buffer, size))
            # OpenSSL consumes only one record at a time, so it never buffers a part of the next record.
            if not _lib.BIO_get_mem_data(self._into_ssl, _ffi.NULL):
                # OpenSSL may have produced a reply to a key update, which must be sent.
                is_all = not _lib.BIO_get_mem_data(self._from_ssl, _ffi.NULL)
                break
        else:
            self._hold_error(size)
        _free_buffers.append(buffer)
        return b"".join(pieces), is_all

    def _hold_error(self, result: int) -> None:
        """
        Save OpenSSL's pending error for `recv` to raise. If left queued, it would be blamed on any connection's next
        call.
        """
        try:
            with suppress(SSL.WantReadError):
                self._raise_ssl_error(self._ssl, result)
        except SSL.Error as error:
            self._held_error = self._held_error or error

    def recv(self, bufsiz: int, flags: int | None = None) -> bytes:
        if self._held_error is not None:
            raise self._held_error
        return super().recv(bufsiz, flags)

    def bio_write(self, buf: Any) -> int:
        """Also accept empty input, so that Twisted can be prompted to process whatever `decrypt` has left."""
        return super().bio_write(buf) if buf else 0
