"""
Probes admin ports to find a responsive one before a request is sent.

The kernel of a frozen server still accepts connections, and a host that has vanished doesn't refuse them. Once a
request has been sent, neither case can be distinguished from a slow command, which must not be retried. So the client
first sends a cheap status request. A server is never abandoned for being slow; a server that has responded is merely
tried before it.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Sequence

from twisted.python.failure import Failure

from txraft.admin.client.asking import Answer
from txraft.admin.client.race import Race
from txraft.admin.client.recipients import Recipient, Recipients
from txraft.admin.problems import NotSent, Silence, Unreachable, has_timed_out
from txraft.errors import TxraftError
from txraft.formats.sentences import LINKED
from txraft.net.addresses import format_address, is_ip_address, parse_address
from txraft.net.lookups import Lookup, begin_lookup
from txraft.net.tcp import has_system_resolver

LOOK_S = 0.25
"""The interval between checks for additional servers to probe, since a host name's addresses may be resolved late."""


class RollCall:
    """
    The status probes that precede one request. Probes stay pending across the request's attempts, until `close`.

    :param needs_leader: prefer a server that is connected to the leader.
    """

    def __init__(self, asker: Recipients, timeout_s: float, needs_leader: bool) -> None:
        self._asker, self._timeout_s, self._needs_leader = asker, timeout_s, needs_leader
        self._race: Race[str] = Race(asker.clock)
        self._lookups: dict[str, Lookup] = {}

    async def first_to_answer(
        self, server: str, alternatives: Callable[[Sequence[str]], list[str]], head_start_s: float
    ) -> str:
        """
        Probe `server`, and return the server to send the request to.

        That is `server` itself, unless it doesn't respond within `head_start_s` or has no leader, and an alternative
        does better.

        :param alternatives: called with the individual addresses behind host names; returns the alternative servers.
        :raises Unreachable: `server` can't be reached.
        :raises NotSent: neither `server` nor an alternative responded within the timeout.
        """
        (host, port), seconds = parse_address(server, 80), self._asker.clock.seconds
        if has_system_resolver(self._asker.clock) and not is_ip_address(host) and host != "localhost":
            self._lookups[server] = begin_lookup(host, port)
        elif {*alternatives(self._addresses())} <= {server} and server not in self._race.attempts:
            return server
        # A probe that is still pending from an earlier attempt has already had its head start.
        late_at = seconds() + (LOOK_S if server in self._race.attempts else head_start_s)
        self._ask(server)
        while server not in self._race.outcomes:
            is_late = seconds() >= late_at
            if is_late and (answers := self._answers_of(alternatives(self._addresses()))):
                return self._take(max(answers, key=lambda each: _has_leader(answers[each])))
            await self._race.wait(LOOK_S if is_late else late_at - seconds())
        if self._needs_leader and isinstance(status := self._race.outcomes[server], dict) and not _has_leader(status):
            # Do this only once, so that every server is still tried eventually.
            self._needs_leader = False
            server = await self.with_leader(alternatives(self._addresses()), late_at) or server
        return self._take(server)

    async def with_leader(self, servers: list[str], late_at: float) -> str | None:
        """
        Return one of `servers` that is connected to a leader, or None if none is found by the time `late_at`.

        A server that is cut off would hold a request for seconds.
        """
        seconds = self._asker.clock.seconds
        for server in servers:
            # Probe again: the server may have started since its last probe failed.
            if isinstance(self._race.outcomes.get(server), Failure):
                self._race.take(server)
        while not (found := [each for each, status in self._answers_of(servers).items() if _has_leader(status)]):
            if seconds() >= late_at or self._race.outcomes.keys() >= {*servers}:
                return None
            await self._race.wait(late_at - seconds())
        return found[0]

    def _answers_of(self, servers: list[str]) -> dict[str, Answer]:
        """
        Start probing `servers`, and return the statuses received so far.

        An error response doesn't count, because it may come from some other program.
        """
        for server in servers:
            self._ask(server)
        return {each: outcome for each in servers if isinstance(outcome := self._race.outcomes.get(each), dict)}

    def _take(self, server: str) -> str:
        """
        Consume the finished probe of `server`, and return `server`. Raise if it was unreachable or timed out.

        A later attempt probes the server again.
        """
        error = outcome.value if isinstance(outcome := self._race.take(server), Failure) else None
        if isinstance(error, Unreachable):
            raise error
        if isinstance(error, TxraftError) and has_timed_out(error):
            raise NotSent(server, Silence.TIMED_OUT)
        return server

    def close(self) -> None:
        """Cancel the pending probes."""
        self._race.close()

    def _addresses(self) -> list[str]:
        """
        Return the addresses resolved so far for each host name that has several, and so may stand for several servers.
        """
        found = []
        for lookup in self._lookups.values():
            with contextlib.suppress(OSError, UnicodeError):
                addresses = lookup.addresses()
                found += [format_address(*each) for each in addresses if len(addresses) > 1]
        return found

    def _ask(self, server: str) -> None:
        if server not in self._race.attempts:
            self._race.start(server, self._asker.ask(Recipient(server), "GET", "/v1/status", None, self._timeout_s))


def _has_leader(status: Answer) -> bool:
    return any(each.get("is_leader") and each.get("link") in LINKED for each in status.get("members", ()))
