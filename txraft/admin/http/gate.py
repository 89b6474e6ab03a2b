"""
Access control for the admin port: certificates, tokens, and protection against other sites in an operator's browser.

`txraft.net.origins` explains the browser protection. On this port, cross-origin requests are allowed if they change
nothing.
"""

from __future__ import annotations

import base64
import binascii
import hashlib
import hmac
from collections.abc import Callable
from typing import Any

import attrs
from twisted.web.http import Request

from txraft.admin.problems import Forbidden, Unauthorized
from txraft.net.accounts import refusal_for
from txraft.net.origins import is_our_name, is_same_origin
from txraft.net.tcp import certificate_of

SAFE_METHODS = (b"GET", b"HEAD")
"""Requests with these methods change nothing."""


@attrs.define
class Gate:
    """
    Decides which requests to the admin port are allowed.

    `host_names` are the names accepted in the Host header. `localhost` and IP addresses are always accepted.

    A client with an operator's certificate needs no token. Neither does one with a server's certificate, if `is_member`
    returns True for its id, because a member could change the cluster anyway. If `token` is None, every client that
    connects without TLS is allowed, but a foreign account of this host only gets the metrics. `monitor_token` grants
    read-only access, without user data or backups.
    """

    host_names: frozenset[str]
    is_member: Callable[[str], bool]
    token: bytes | None = attrs.field(repr=False)
    monitor_token: bytes | None = attrs.field(default=None, repr=False)

    def check(self, request: Request) -> None:
        """
        Authorize `request`, and raise if it isn't allowed.

        :raises Forbidden: the Host header is unknown, the request comes from a page of a different origin, the
            monitoring token is insufficient for it, the certificate belongs to a server that isn't a member, or the
            client's account is foreign.
        :raises Unauthorized: there is no operator's certificate, and the token is missing or wrong.
        """
        host = request.getHeader(b"host")
        if host is not None and not is_our_name(host, self.host_names):
            name = host.decode("latin-1")[:80]
            advice = "use this server's IP address, or add the name to http_host_names"
            raise Forbidden(f"unknown name {name!r} in the Host header; {advice}")
        if self.token is None and (refuse := refusal_for(request.channel.transport)):
            if request.path != b"/metrics":
                raise Forbidden(refuse())
        elif not self.is_operator(request):
            self._check_monitor(request)
        origin, site = request.getHeader(b"origin"), request.getHeader(b"sec-fetch-site")
        if request.method not in SAFE_METHODS and not is_same_origin(host, origin, site):
            raise Forbidden("the request comes from a web page of another origin; use this server's own page")

    def is_operator(self, request: Request) -> bool:
        """Return whether the client has full access. This can be called before the request's body has arrived."""
        certificate = certificate_of(request.channel.transport)
        if certificate is not None:
            operator, server_ids = _names_in(certificate)
            if operator or any(map(self.is_member, server_ids)):
                return True
        if self.token is None:
            return certificate is None and not refusal_for(request.channel.transport)
        return is_same(self.token, _credential(request.getHeader(b"authorization")))

    def _check_monitor(self, request: Request) -> None:
        """
        Authorize a non-operator's request with the monitoring token, and mark it so that `read_query` refuses user
        data.
        """
        claimed = _credential(request.getHeader(b"authorization"))
        if self.monitor_token is None or not is_same(self.monitor_token, claimed):
            raise _refusal(certificate_of(request.channel.transport))
        if request.method not in SAFE_METHODS:
            raise Forbidden("the token is for monitoring only; use the one in admin_token_file")
        request.is_monitor = True  # type: ignore[attr-defined]


def _names_in(certificate: Any) -> tuple[str, list[str]]:
    """Return the operator's name and the server ids in a certificate. Each is empty if there is none."""
    # Imported here, because a server without TLS may not have the required packages.
    from txraft.net.certificates import operator_in, server_ids_in

    return operator_in(certificate), server_ids_in(certificate)


def _refusal(certificate: Any) -> Forbidden | Unauthorized:
    """Return the error for an unauthorized client. `certificate` is its certificate, or None."""
    if certificate is None:
        return Unauthorized("the token is missing or wrong")
    _, server_ids = _names_in(certificate)
    if server_ids:
        advice = "use an operator's certificate: `raftctl certs --operator NAME`"
        return Forbidden(f"{server_ids[0]} isn't a member of this cluster; {advice}")
    return Unauthorized("the certificate isn't an operator's, and the token is missing or wrong")


def is_same(secret: bytes, claimed: bytes) -> bool:
    """Compare a secret with a claimed value in constant time."""
    return hmac.compare_digest(hashlib.sha256(secret).digest(), hashlib.sha256(claimed).digest())


def _credential(header: bytes | None) -> bytes:
    """
    Return the `Bearer` token or the `Basic` password (used by browsers) in an Authorization header, or else empty
    bytes.
    """
    scheme, _, value = (header or b"").partition(b" ")
    if scheme.lower() == b"bearer":
        return value.strip()
    if scheme.lower() == b"basic":
        try:
            return base64.b64decode(value.strip(), validate=True).partition(b":")[2]
        except binascii.Error:
            return b""
    return b""
