"""
Watched queries that have blocked this server for long enough to cause an election.

A watch runs its query after each write, and its client follows the leader. So one slow query could depose each leader
in turn, without end. A leader therefore remembers a watched query that blocked it just before it was deposed, and bans
that query from its process for a time that grows with each such election:

- A typed class's query runs in a forked child instead. After the ban, it stays there until a run is quick.
- A plugin's query can't, because it may use open files and return any object. Nor can any query without `fork`. Such a
  query is *held*: it doesn't run while this server leads.

The server decides, because only it knows which query was slow. A client would have to delay all its watches after any
silence, including those that wait for locks and jobs.
"""

from __future__ import annotations

from collections import deque

import attrs
from twisted.logger import Logger

from txraft.core.leader import Leader
from txraft.machine_extras import MachineExtras, Unfinished
from txraft.node.local_server import LocalServer
from txraft.node.requests.slow_queries import SlowQueries

BLAME_S = 1.0
"""A slow query counts as the cause if this server loses its leadership within this time after the query."""
BANS_S = (10, 40, 160, 600)
"""How long a query is banned after its first, second, third and each later election."""
MAX_QUERIES = 1000

_log = Logger()


@attrs.define
class _Culprit:
    elections: int = 0
    banned_until: float = 0.0
    is_slow: bool = True


class BlockingWatches:
    """Remembers the watched queries that have cost an election, and decides where and when they may run again."""

    def __init__(self, server: LocalServer, extras: MachineExtras, slow_queries: SlowQueries) -> None:
        self._server = server
        self._finisher = extras.finisher
        self._slow_queries = slow_queries
        # The last heartbeat may already be half a timeout old when the query starts.
        self._slow_s = server.settings.min_election_timeout / 2 / 1000
        self._suspects: deque[tuple[bytes, float, float]] = deque(maxlen=MAX_QUERIES)
        self._culprits: dict[bytes, _Culprit] = {}

    @property
    def _can_fork(self) -> bool:
        return self._finisher is not None and self._slow_queries.can_fork

    @property
    def _leads(self) -> bool:
        return self._server.raft is not None and isinstance(self._server.raft.role, Leader)

    def record_run(self, request: bytes, began: float, ended: float) -> None:
        """Record that a watched query has run in this process."""
        if ended - began > self._slow_s and self._leads:
            self._suspects.append((request, began, ended))

    def record_child_run(self, request: bytes, seconds: float) -> None:
        """Record that a watched query has run in a child."""
        if (culprit := self._culprits.get(request)) is not None:
            culprit.is_slow = seconds > self._slow_s or self._server.clock.seconds() < culprit.banned_until

    def on_deposed(self) -> None:
        """Blame the queries that have just blocked this server."""
        now = self._server.clock.seconds()
        blamed = {request: ended - began for request, began, ended in self._suspects if now - ended <= BLAME_S}
        self._suspects.clear()
        for request, seconds in blamed.items():
            try:
                name = self._name_of(request)
            except (ValueError, RecursionError):
                continue  # This isn't a call, so something else has blocked the server.
            culprit = self._culprits[request] = self._culprits.pop(request, _Culprit())
            ban_s = BANS_S[min(culprit.elections, len(BANS_S) - 1)]
            culprit.elections += 1
            culprit.banned_until, culprit.is_slow = now + ban_s, True
            held = f"For {ban_s} s, this server runs it only as a follower"
            _log.warn(
                "the watched query {name!r} blocked this server for {seconds:.2f} s, and it lost its leadership. "
                "{remedy}. Make the query faster",
                name=name,
                seconds=seconds,
                remedy="The query now runs in a child process" if self._can_fork else held,
            )
        while len(self._culprits) > MAX_QUERIES:
            del self._culprits[next(iter(self._culprits))]

    def for_child(self, request: bytes) -> Unfinished | None:
        """Return the answer that sends a query to a forked child, or None if the query may run in this process."""
        culprit = self._culprits.get(request)
        if not (culprit and culprit.is_slow and self._finisher and self._can_fork):
            return None
        unfinished = Unfinished()
        unfinished.machine, unfinished.statement = self._finisher, self._name_of(request)
        return unfinished

    def is_held(self, request: bytes) -> bool:
        """Return whether a query must not run now."""
        if (culprit := self._culprits.get(request)) is None or self._can_fork:
            return False
        return self._leads and self._server.clock.seconds() < culprit.banned_until

    def _name_of(self, request: bytes) -> str:
        # Without the arguments, which may be secret.
        if self._finisher is not None:
            return self._finisher.name_of_query(request)
        return request.partition(b" ")[0][:40].decode(errors="backslashreplace")
