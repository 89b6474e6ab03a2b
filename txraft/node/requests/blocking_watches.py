"""
Watched queries that have blocked this server for long enough to cause an election.

A watch runs its query after each write, and its client follows the leader. So one slow query could depose each leader
in turn, without end. A leader therefore remembers a watched query that blocked it just before it was deposed, and bans
that query from its process for a time that grows with each such election:

- A typed class's query runs in a forked child instead. After the ban, it stays there until a run is quick.
- A plugin's query can't, because it may use open files and return any object. Nor can any query without `fork`. Such a
  query is *held*: it doesn't run while this server leads.

A watch may pass a new argument each time, such as a cursor, and each client may watch its own account. So a ban also
covers the query's *family*: the other queries with its name. Those may be quick and numerous, so they take turns at the
children, and one quick run clears the family. A family can't be tried without a child, so it is held only after two
different members have been blamed.

The server decides, because only it knows which query was slow. A client would have to delay all its watches after any
silence, including those that wait for locks and jobs.
"""

from __future__ import annotations

from collections import deque
from string import digits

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
FORGET_S = 600
"""A query that is quick this long after its ban starts again with the shortest ban."""
MAX_QUERIES = 1000
MAX_BACKLOG = 4
"""A query that needs a child is held while this many slow queries are waiting for a child."""

_log = Logger()


@attrs.define
class _Culprit:
    """A query or a family. `request` is the first query that was blamed."""

    request: bytes
    elections: int = 0
    banned_until: float = 0.0
    is_slow: bool = False

    def ban(self, now: float) -> None:
        self.banned_until, self.is_slow = now + BANS_S[min(self.elections, len(BANS_S) - 1)], True
        self.elections += 1


class BlockingWatches:
    """Remembers the watched queries that have cost an election, and decides where and when they may run again."""

    def __init__(self, server: LocalServer, extras: MachineExtras, slow_queries: SlowQueries) -> None:
        self._server = server
        self._finisher = extras.finisher
        self._slow_queries = slow_queries
        # The last heartbeat may already be half a timeout old when the query starts.
        self._slow_s = server.settings.min_election_timeout / 2 / 1000
        self._suspects: deque[tuple[bytes, float, float]] = deque(maxlen=MAX_QUERIES)
        self._culprits: dict[bytes | str, _Culprit] = {}  # By request, and by the name of a family.

    @property
    def _can_fork(self) -> bool:
        return self._finisher is not None and self._slow_queries.can_fork

    @property
    def _leads(self) -> bool:
        return self._server.raft is not None and isinstance(self._server.raft.role, Leader)

    def record_run(self, request: bytes, began: float, ended: float) -> None:
        """Record that a watched query has run in this process."""
        if ended - began > self._slow_s:
            if self._leads:
                self._suspects.append((request, began, ended))
        elif self._culprits:
            for key in request, self._family_of(request):
                if key in self._culprits and ended > self._culprits[key].banned_until + FORGET_S:
                    del self._culprits[key]

    def record_child_run(self, request: bytes, seconds: float) -> None:
        """Record that a watched query has run in a child."""
        if (culprit := self._culprits.get(request)) is not None:
            culprit.is_slow = seconds > self._slow_s or self._server.clock.seconds() < culprit.banned_until
        if seconds <= self._slow_s and (family := self._culprits.get(self._family_of(request))) is not None:
            family.is_slow = False

    def on_deposed(self) -> None:
        """Blame the queries that have just blocked this server."""
        now = self._server.clock.seconds()
        blamed = {request: ended - began for request, began, ended in self._suspects if now - ended <= BLAME_S}
        self._suspects.clear()
        for request, seconds in blamed.items():
            if (name := self._name_of(request)) is None:
                continue  # This isn't a call, so something else has blocked the server.
            culprit, family = self._remember(request, request), self._remember(self._family_of(request), request)
            culprit.ban(now)
            if self._can_fork or family.request != request:
                family.ban(now)
            ban_s = max(culprit.banned_until, family.banned_until) - now
            held = f"For {ban_s:.0f} s, this server runs it only as a follower"
            _log.warn(
                "the watched query {name!r} blocked this server for {seconds:.2f} s, and it lost its leadership. "
                "{remedy}. Make the query faster",
                name=name,
                seconds=seconds,
                remedy="The query now runs in a child process" if self._can_fork else held,
            )
        while len(self._culprits) > MAX_QUERIES:
            del self._culprits[next(iter(self._culprits))]

    def _remember(self, key: bytes | str, request: bytes) -> _Culprit:
        """Return the record of a query or family, and make it the newest."""
        culprit = self._culprits[key] = self._culprits.pop(key, _Culprit(request))
        return culprit

    def _records_of(self, request: bytes) -> list[_Culprit]:
        keys = (request, self._family_of(request)) if self._culprits else ()
        return [self._culprits[key] for key in keys if key in self._culprits]

    def needs_child(self, request: bytes) -> bool:
        """Return whether a query must run in a forked child."""
        return any(each.is_slow for each in self._records_of(request)) and self._can_fork

    def for_child(self, request: bytes) -> Unfinished | None:
        """Return the answer that sends a query to a forked child, or None if the query may run in this process."""
        if self._finisher is None or not self._culprits or not self.needs_child(request):
            return None
        unfinished = Unfinished()
        unfinished.machine, unfinished.statement = self._finisher, self._name_of(request) or ""
        return unfinished

    def is_held(self, request: bytes) -> bool:
        """Return whether a query must not run now."""
        if not self._culprits:
            return False
        if self._can_fork:
            return self._slow_queries.backlog >= MAX_BACKLOG and self.needs_child(request)
        now = self._server.clock.seconds()
        return self._leads and any(now < each.banned_until for each in self._records_of(request))

    def _family_of(self, request: bytes) -> str:
        name = self._name_of(request) or ""
        return name if self._finisher else name.rstrip(digits)  # As in `since:17`.

    def _name_of(self, request: bytes) -> str | None:
        """Return a query's name without its arguments, which may be secret. Return None if it isn't a typed call."""
        if self._finisher is None:
            return request[:40].partition(b" ")[0].decode(errors="backslashreplace")
        try:
            return self._finisher.name_of_query(request)
        except (ValueError, RecursionError):
            return None
