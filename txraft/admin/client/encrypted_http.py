"""The HTTP client for admin ports that use TLS. It needs pyOpenSSL, so import it only where TLS is configured."""

from __future__ import annotations

import copy
from typing import Any

from OpenSSL import SSL
from treq.client import HTTPClient
from twisted.internet.interfaces import IStreamClientEndpoint
from twisted.web.client import Agent, HTTPConnectionPool, ResponseNeverReceived

from txraft.admin.client.asking import Endpoints
from txraft.admin.client.recipients import with_pool
from txraft.net.tls import Credentials, Tls
from txraft.util.watched import Watched


class EncryptedHttp:
    """
    Sends HTTP requests over TLS, with a client certificate.

    The URLs still start with http, because for https, Twisted would check the URL's host against the certificate. We
    accept any server of the cluster, whatever its address.

    :param credentials: each connection uses the latest version, since a command such as `raftctl lock` may run for
        days.
    :param plain: the fallback client for servers that don't use TLS yet; None if all of them do.
    """

    def __init__(self, credentials: Watched[Credentials], reactor: Any, plain: HTTPClient | None) -> None:
        self._credentials = credentials
        self._used = credentials.current()
        self._tls = Tls(self._used, reactor, accept_plain=plain is not None)
        self._plain = plain
        self._encrypted = HTTPClient(Agent.usingEndpointFactory(reactor, Endpoints(reactor, self._secure)))

    def _secure(self, endpoint: IStreamClientEndpoint) -> IStreamClientEndpoint:
        if (newest := self._credentials.current()) is not self._used:
            self._tls.use(newest)
            self._used = newest
        return self._tls.endpoint(endpoint)

    def with_pool(self, pool: HTTPConnectionPool) -> EncryptedHttp:
        """Return a copy of this client that uses `pool` for both its TLS and its plain connections."""
        http = copy.copy(self)
        http._plain = with_pool(self._plain, pool)
        http._encrypted = with_pool(self._encrypted, pool)
        return http

    async def request(self, *args: Any, **kwargs: Any) -> Any:
        """Send a request. See `treq.client.HTTPClient`."""
        try:
            return await self._encrypted.request(*args, **kwargs)
        except ResponseNeverReceived as error:
            is_of_tls = any(isinstance(reason.value, SSL.Error) for reason in error.reasons)
            if self._plain is None or not is_of_tls:
                raise
        # The server didn't understand the TLS handshake, so it didn't execute the request, and retrying is safe.
        return await self._plain.request(*args, **kwargs)
