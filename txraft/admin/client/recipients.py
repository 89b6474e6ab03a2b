"""
Gets a request to the server that it is meant for.

An address proves nothing: behind a balancer, the next connection may reach another server, or a frozen one. So:

- A request for one server or one cluster names it, and any other receiver refuses it.
- At a configured address that is no member's own, the client first asks for the status on the connection that will
  carry the request. If the server there is silent or the wrong one, the client opens another connection.
"""

from __future__ import annotations

import contextlib
import copy
from collections import Counter
from collections.abc import Collection
from typing import Any
from urllib.parse import urlencode

import attrs
from treq.client import HTTPClient
from twisted.internet.defer import Deferred, fail
from twisted.internet.error import ConnectError
from twisted.internet.interfaces import IStreamClientEndpoint
from twisted.web.client import Agent, HTTPConnectionPool
from zope.interface import implementer

from txraft.admin.client.asking import Answer, Asker, Download, ErrorResponse, read_address
from txraft.admin.client.race import Race
from txraft.admin.problems import BadAnswer, NoAnswer, NotSent, Unreachable, has_timed_out

NEXT_CONNECTION_S = 0.5
"""For each connection that is silent, the client waits this long before it opens another one."""

TRIES = 15
"""Connections for each server that an address has led to. A random balancer misses a server once in 100,000 times."""

BROKEN_TRIES = 3
"""So many connections in a row may be closed without an answer. A balancer does that if its server is down."""


@attrs.frozen
class Recipient:
    """An admin port, and the cluster and the server that must answer there. An empty id means any."""

    address: str
    cluster_id: str = ""
    server_id: str = ""

    @property
    def names(self) -> dict[str, str]:
        return {name: value for name in ("cluster_id", "server_id") if (value := getattr(self, name))}

    def has_sent(self, status: Answer) -> bool:
        return all(status.get(name) == value for name, value in self.names.items())


class NotThere(Unreachable):
    """Other servers answer at the recipient's address. Nothing was done."""

    def __init__(self, to: Recipient) -> None:
        super().__init__(to.address, f"{to.server_id or f'the cluster {to.cluster_id}'} doesn't answer there")


@implementer(IStreamClientEndpoint)
class _Pool(HTTPConnectionPool):
    """Keeps a connection between requests. Once `is_sealed`, it opens no other."""

    retryAutomatically = False
    is_sealed = False

    def getConnection(self, key: Any, endpoint: Any) -> Any:
        return super().getConnection(key, self if self.is_sealed else endpoint)

    def connect(self, protocolFactory: Any) -> Deferred[Any]:
        """Be the endpoint of a sealed pool."""
        return fail(ConnectError(string="the connection was closed between two requests"))


def with_pool(http: Any, pool: HTTPConnectionPool) -> Any:
    """Return a copy of an `Asker`'s HTTP client that uses this pool, or None if its kind doesn't allow that."""
    if hasattr(type(http), "with_pool"):
        return http.with_pool(pool)
    if not (isinstance(http, HTTPClient) and isinstance(getattr(http, "_agent", None), Agent)):
        return None
    http = copy.copy(http)
    http._agent = copy.copy(http._agent)
    http._agent._pool = pool
    return http


class Channel:
    """
    Requests to one recipient. From `ask_status` on, they use one connection while that lasts. Always call `close`.

    :ivar status: the answer to `ask_status`. Empty if there was none.
    """

    def __init__(self, asker: Asker, to: Recipient) -> None:
        self.to = to
        self.status: Answer = {}
        self._connections = _Pool(asker.clock)
        self._asker = copy.copy(asker)
        self.pooled_http = with_pool(asker._http, self._connections)
        if to.server_id:
            # The next member of a purge must not be looked for in another cluster that has answered here.
            self._asker._cluster_ids = {}

    async def ask_status(self, timeout_s: float | None) -> bool:
        """Return whether the recipient is at the other end."""
        self._asker._http = self.pooled_http or self._asker._http
        self.status = await self._asker.ask(self.to.address, "GET", "/v1/status", timeout_s=timeout_s)
        return self.to.has_sent(self.status)

    async def ask(
        self, method: str, path: str, body: Answer | None, timeout_s: float | None, download: Download | None = None
    ) -> Answer:
        """Do the same as `Asker.ask`. :raises NotThere: only other servers have got the request, and refused it."""
        address, names = self.to.address, self.to.names
        named = f"{path}{'&' if '?' in path else '?'}{urlencode(names)}" if names else path
        # A proxy for HTTP may choose another server for each request of a connection.
        for _ in range(TRIES if self.to.server_id else 1):
            try:
                return await self._asker.ask(address, method, named, body, timeout_s, download)
            except ErrorResponse as error:
                is_old = any(str(error).startswith(f"{name}: unknown parameter") for name in names)
                if not is_old and error.code != "wrong_server":
                    raise
            # Before release 0.9, a server can't check the names. The second question exposes such a proxy.
            if is_old and await self.ask_status(timeout_s):
                self._connections.is_sealed = True
                if not await self.ask_status(timeout_s):
                    break
                return await self._asker.ask(address, method, path, body, timeout_s, download)
        raise NotThere(self.to)

    def close(self) -> None:
        self._connections.closeCachedConnections()


class Recipients:
    """
    Opens channels to the admin ports of one cluster.

    :ivar gateways: the configured addresses that have answered and are no member's own, such as a balancer or a tunnel.
        Each counts its connections by the id of the server that has answered.
    """

    def __init__(self, asker: Asker, given: Collection[str]) -> None:
        self.clock = asker.clock
        self.gateways: dict[str, Counter[str]] = {}
        self._asker = asker
        self._indirect = {*given}
        """The configured addresses, except those that a member has turned out to advertise."""

    def is_balancer(self, address: str) -> bool:
        return len(self.gateways.get(address, ())) > 1

    async def ask(self, to: Recipient, method: str, path: str, body: Answer | None, timeout_s: float) -> Answer:
        """Send one request. Fails like `open` and `Channel.ask`."""
        with contextlib.closing(await self.open(to, timeout_s)) as channel:
            if path == "/v1/status" and channel.status:
                return channel.status
            return await channel.ask(method, path, body, timeout_s)

    async def open(self, to: Recipient, timeout_s: float) -> Channel:
        """:raises TxraftError: no connection has led to the recipient. It hasn't got a request."""
        channel = Channel(self._asker, to)
        if to.address not in self._indirect or channel.pooled_http is None:
            return channel
        race: Race[Channel] = Race(self.clock)
        opened: set[Channel] = set()
        found = None
        try:
            found = await self._search(to, timeout_s, race, opened)
        except NoAnswer as error:
            raise NotSent(error.server, error.why) from None
        finally:
            # Only now, so that a balancer that counts connections has turned to its other servers.
            race.close()
            for each in opened - {found}:
                each.close()
        return found

    async def _search(self, to: Recipient, timeout_s: float, race: Race[Channel], opened: set[Channel]) -> Channel:
        """Return the first channel on which the recipient answers. Add each new channel to `opened`."""
        broken = 0
        outcome = None
        while True:
            seen = self.gateways.get(to.address, Counter())
            # So many connections have led to the same server that the next one will, too.
            is_tunnel = len(seen) == 1 and seen.total() >= TRIES and outcome is False
            if len(opened) < TRIES * max(1, len(seen)) and not is_tunnel:
                new = Channel(self._asker, to)
                opened.add(new)
                race.start(new, new.ask_status(timeout_s))
            elif not race.attempts:
                raise NotThere(to)
            channel = await race.first_ended(NEXT_CONNECTION_S * len(race.attempts))
            if channel is None:
                continue
            outcome = race.take(channel)
            if channel.status:
                self._classify(to.address, channel.status)
            error: Any = getattr(outcome, "value", None)
            broken = broken + 1 if error else 0
            # A server may refuse the token, and a proxy this path. The request itself then gets its own answer.
            is_refused = isinstance(error, ErrorResponse) or (isinstance(error, BadAnswer) and broken == BROKEN_TRIES)
            if outcome is True or is_refused:
                return channel
            if isinstance(error, Unreachable) or broken == BROKEN_TRIES or (error and has_timed_out(error)):
                raise error

    def _classify(self, address: str, status: Answer) -> None:
        own = [each.get("admin_address") for each in status.get("members", ()) if each.get("link") == "this server"]
        if address in map(read_address, own) and address not in self.gateways:
            self._indirect.discard(address)
        else:
            self.gateways.setdefault(address, Counter())[status.get("server_id", "")] += 1
