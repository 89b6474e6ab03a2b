"""The HTTP client for admin ports that encrypt. It needs pyOpenSSL, so import it only where TLS is configured."""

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
    Sends requests with TLS, and shows a certificate.

    Their URLs begin with http, because Twisted would compare the address in an https URL with the certificate. But each
    server of the cluster may answer, whatever its address is.

    :param credentials: each connection uses the newest ones, since a command such as `raftctl lock` may run for days.
    :param plain: for servers that don't encrypt yet; None if all of them do.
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
        """Return a copy that keeps its connections in this pool, with or without TLS."""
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
        # The server hasn't understood the request, so it hasn't executed it.
        return await self._plain.request(*args, **kwargs)
