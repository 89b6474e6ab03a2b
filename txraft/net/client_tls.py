"""Locates the files in a `tls_dir`, and provides TLS with Python's `ssl` module for clients that don't use Twisted."""

from __future__ import annotations

import os
import ssl
from collections.abc import Callable
from contextlib import suppress
from enum import Enum, auto
from functools import lru_cache, partial
from typing import Any

from txraft.net.trust import certificates_in, chain_for, trusted_among
from txraft.util.signals import raise_if_from_handler
from txraft.util.watched import Watched, stamp

_PAIRS = (("server.pem", "server.key"), ("client.pem", "client.key"), ("tls.crt", "tls.key"))
"""The accepted file names for a certificate and its key. Kubernetes and cert-manager use the last pair."""

RECORD_BYTES = 1 << 14
"""TLS puts at most this much data into one record."""


class TlsFault(Enum):
    """The kinds of TLS failure that can end a client's connection."""

    UNTRUSTED_SERVER = auto()
    """The client doesn't accept the server's certificate."""
    REFUSED_CLIENT = auto()
    """The server has sent an alert, as it does if it doesn't accept the client's certificate."""
    UNTRUSTED_CLIENT = auto()
    """That alert says that the server doesn't trust the authority of the client's certificate."""
    EXPLAINED = auto()
    """pyOpenSSL has raised an error, for which `txraft.net.tcp.why_lost` provides the explanation and advice."""


def tls_fault(error: BaseException | None) -> TlsFault | None:
    """Classify a connection error as a kind of TLS failure. Return None if it isn't one."""
    if isinstance(error, ssl.SSLCertVerificationError):
        return TlsFault.UNTRUSTED_SERVER
    if isinstance(error, ssl.SSLError):
        # `reason` is the name of OpenSSL's constant, such as TLSV1_ALERT_UNKNOWN_CA.
        reason = getattr(error, "reason", None) or ""
        if reason == "TLSV1_ALERT_UNKNOWN_CA":
            return TlsFault.UNTRUSTED_CLIENT
        return TlsFault.REFUSED_CLIENT if "ALERT" in reason.split("_") else None
    # pyOpenSSL may not be installed. Its errors have a list of (library, function, text).
    is_of_pyopenssl = error is not None and bool(error.args) and isinstance(error.args[0], list)
    return TlsFault.EXPLAINED if is_of_pyopenssl else None


def own_files(directory: str, owner: str = "client") -> tuple[str, str, str]:
    """
    Return the paths of the certificate, private key and CA certificate in a TLS directory.

    A client on a server's host may use the server's directory.

    :param owner: "client" or "server". Selects the default file names, as `raftctl certs` writes them, if the directory
        contains no certificate.
    """
    path = partial(os.path.join, directory)
    present = (pair for pair in _PAIRS if any(os.path.lexists(path(name)) for name in pair))
    certificate, key = next(present, (f"{owner}.pem", f"{owner}.key"))
    is_crt = os.path.lexists(path("ca.crt")) and not os.path.lexists(path("ca.pem"))
    return path(certificate), path(key), path("ca.crt" if is_crt else "ca.pem")


def has_only_authority(directory: str) -> bool:
    """Return True if the directory contains only the CA certificate, as for a client that logs in with a password."""
    certificate, key, authority = map(os.path.lexists, own_files(directory))
    return authority and not certificate and not key


def make_context(directory: str | None) -> ssl.SSLContext | None:
    """
    Return a client `SSLContext` that uses the TLS files in `directory`, or None if `directory` is None.

    Changed files are picked up by each new connection.

    :raises ValueError: a file can't be used. The message names it.
    """
    if directory is None:
        return None
    # The program may change its working directory later.
    directory = os.path.abspath(directory)
    try:
        stamps = stamp(own_files(directory))
    except OSError as error:
        raise_if_from_handler(error)
        stamps = [object()]  # A unique key bypasses the cache, so that `_load` reports the problem.
    return _shared_context(directory, has_only_authority(directory), *stamps)


@lru_cache(8)
def _shared_context(directory: str, *state_of_files: object) -> ssl.SSLContext:
    """
    Return a cached context, shared by all clients that are created with the same versions of the files.

    Creating a context takes half as long as a handshake.
    """
    context = _ReloadingContext(ssl.PROTOCOL_TLS_CLIENT)
    context.watched = Watched(partial(own_files, directory), partial(_load, directory))
    return context


class _ReloadingContext(ssl.SSLContext):
    """
    An `SSLContext` that delegates each new connection to a context loaded from the current files.

    Reloading in place isn't possible, because a CA certificate can't be removed from a context.
    """

    watched: Watched[ssl.SSLContext]

    def wrap_socket(self, *args: Any, **kwargs: Any) -> ssl.SSLSocket:
        context = self.watched.current()
        if context.sslsocket_class is not ssl.SSLSocket:
            # gevent has patched `ssl` after the context was created, as in a gunicorn worker. Don't reload, since the
            # worker's user may be unable to read the files.
            context.__class__ = ssl.SSLContext
        return context.wrap_socket(*args, **kwargs)

    def wrap_bio(self, *args: Any, **kwargs: Any) -> ssl.SSLObject:
        return self.watched.current().wrap_bio(*args, **kwargs)


def _load(directory: str) -> ssl.SSLContext:
    certificate, key, authority = own_files(directory)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    # The CA signs only for this cluster, and any of its servers may answer, at any address.
    context.check_hostname = False
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
    path = authority
    try:
        listed = _certificates(authority)
        context.load_verify_locations(cadata=b"".join(trusted_among(listed)))
        path = certificate
        if not has_only_authority(directory):
            # Passing a password stops OpenSSL from prompting for one at the terminal.
            context.load_cert_chain(certificate, key, password="")
            own = _certificates(certificate)
            if chain := chain_for(own, listed):
                _load_chain(context, [*own, *chain], key)
    except OSError as error:
        raise ValueError(f"tls_dir: {path} or its key can't be used: {error.strerror or error}") from None
    except ValueError:
        raise ValueError(f"tls_dir: {path} has no certificate in PEM format; convert it with `openssl x509`") from None
    return context


def _certificates(path: str) -> list[bytes]:
    with open(path, "rb") as file:
        return certificates_in(file.read())


def _load_chain(context: ssl.SSLContext, chain: list[bytes], key: str) -> None:
    """Replace the context's certificate with a longer chain. `ssl` reads a chain only from a file."""
    import tempfile  # Slow to import, and rarely needed.

    # On a read-only file system, keep the short chain, which every server with the same ca.pem accepts.
    with suppress(OSError), tempfile.TemporaryDirectory() as directory:
        with open(path := os.path.join(directory, "chain.pem"), "w", encoding="ascii") as file:
            file.writelines(map(ssl.DER_cert_to_PEM_cert, chain))
        context.load_cert_chain(path, key, password="")


class Encryption:
    """
    The TLS state of one client connection, without I/O. Its methods raise `ssl.SSLError` on a fatal error.

    :ivar is_ready: whether the handshake is complete.
    :ivar has_ended: whether the server has shut down its side of the TLS connection. It then waits for the client to
        close.
    """

    def __init__(self, context: ssl.SSLContext) -> None:
        self.is_ready = self.has_ended = False
        self._incoming, self._outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        self._tls = context.wrap_bio(self._incoming, self._outgoing)

    def shake_hands(self, received: bytes | memoryview, send: Callable[[bytes], object]) -> None:
        """Advance the handshake with the bytes `received`, which are empty at first. Pass any output to `send`."""
        self._incoming.write(received)
        try:
            self._tls.do_handshake()
            self.is_ready = True
        except ssl.SSLWantReadError:
            pass
        finally:
            # After an error, this is the alert that tells the server why.
            send(self._outgoing.read())

    def encrypt(self, data: bytes) -> bytes:
        """Encrypt `data`, and return the bytes to send."""
        self._tls.write(data)
        return self._outgoing.read()

    def decrypt(self, received: bytes | memoryview) -> bytes:
        """Add the bytes `received`, and return the plaintext of all TLS records that are now complete."""
        self._incoming.write(received)
        pieces = []
        try:
            # OpenSSL consumes only one record at a time, so it never buffers a part of the next record.
            while self._incoming.pending and not self.has_ended:
                pieces.append(self._tls.read(RECORD_BYTES))
                self.has_ended = not pieces[-1]
        except ssl.SSLWantReadError:
            pass
        return b"".join(pieces)
