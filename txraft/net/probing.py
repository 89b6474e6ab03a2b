"""Finds out whether a server would accept this one, without making it a peer."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from twisted.internet.defer import Deferred
from twisted.internet.interfaces import IStreamClientEndpoint
from twisted.python.failure import Failure

from txraft.formats.codec import Hello
from txraft.net.connections import Link, cannot_connect, dial
from txraft.net.handshake import Registry, refusal_in, refusal_of, wrong_server
from txraft.net.lookups import NameServerSilent

REACHABLE = "reachable"
"""What `PeerTransport.probe` returns for a server that this one could work with."""

LOOKUP_ATTEMPTS = 3
"""How many times a probe dials if DNS times out. A dead first name server alone takes longer than one attempt."""


def probe(
    reactor: Any, endpoint: Callable[[], IStreamClientEndpoint], registry: Registry, server_id: str
) -> Deferred[str]:
    """Check whether `server_id` answers at `endpoint` and would accept this server. See `PeerTransport.probe`."""
    verdict: Deferred[str] = Deferred()

    def attempt(number: int) -> None:
        dial(reactor, endpoint, lambda: ProbingLink(reactor, registry, server_id, verdict)).addErrback(failed, number)

    def failed(failure: Failure, number: int) -> None:
        if failure.check(NameServerSilent) and number < LOOKUP_ATTEMPTS:
            attempt(number + 1)
        else:
            verdict.callback(cannot_connect(failure))

    attempt(1)
    return verdict


class ProbingLink(Link):
    """A connection that ends after the handshake. `verdict` fires with "reachable" or with the reason why not."""

    def __init__(self, reactor: Any, registry: Registry, server_id: str, verdict: Deferred[str]) -> None:
        super().__init__(reactor)
        self._registry = registry
        self._server_id = server_id
        self._verdict = verdict
        self._found: str | None = None

    def opened(self) -> None:
        self.transport.write(self._registry.hello_to(self._server_id))

    def hello_received(self, hello: Hello) -> None:
        # Judge the server as if it were a peer already.
        registry = self._registry
        refusal = refusal_in(hello) or refusal_of(hello, registry.us, (self._server_id,), {}, registry.required_level)
        if hello.server_id == self._server_id == registry.us.server_id:
            # A leader that is changing its address has probed itself. Ignore the refusal, since every server refuses
            # its own id.
            refusal = None
        self._found = refusal or wrong_server(hello, self._server_id) or REACHABLE
        self.close("the probe is complete")

    def ended(self, reason: str) -> None:
        self._verdict.callback(self._found or reason)
