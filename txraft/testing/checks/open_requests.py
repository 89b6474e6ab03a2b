"""Tracks the pending requests of a run, and checks that each is answered in time."""

from __future__ import annotations

from collections.abc import Iterator

import attrs

from txraft.node import RaftNode
from txraft.testing.checks.invariants import broken
from txraft.testing.world.cluster import Cluster
from txraft.testing.world.server import Server

IDLE_TIMERS = 20
"""An idle process must refuse the requests that it can't execute before it has run this many more timers."""


_Time = tuple[int, float]
"""A point in a process's time: the number of timers that it has run, and the time on its clock."""


@attrs.define
class _Open:
    words: tuple[str, ...]
    asked_at: _Time
    patience_s: float


@attrs.define
class _Process:
    """
    The pending requests of one server process.

    :ivar idle_since: since when the process has had no reason to delay answers. None while it has a reason.
    """

    requests: dict[int, _Open] = attrs.field(factory=dict)
    idle_since: _Time | None = None


class OpenRequests:
    """Tracks the pending requests of all server processes. Requests are numbered from 1."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._processes: dict[RaftNode, _Process] = {}
        self._asked: dict[int, _Process] = {}
        self._count = 0

    def add(self, node: RaftNode, words: tuple[str, ...], patience_s: float = 0.0) -> int:
        """
        Add a request, and return its number.

        :param patience_s: how long it may stay pending on a server that doesn't lead.
        """
        self._count += 1
        process = self._asked[self._count] = self._processes.setdefault(node, _Process())
        clock = self._cluster.servers[node.settings.server_id].clock
        asked_at = (clock.timers, clock.seconds()) if clock is not None else (0, 0.0)
        process.requests[self._count] = _Open(words, asked_at, patience_s)
        return self._count

    def answered(self, number: int) -> None:
        del self._asked.pop(number).requests[number]

    def require_none(self, otherwise: str) -> None:
        """
        Check that no request is pending, except at processes that have crashed.

        :raises InvariantBroken: a request is pending. `otherwise` is the message.
        """
        for _, process in self._running():
            for request in process.requests.values():
                broken(otherwise, *request.words)

    def check(self) -> None:
        """
        Check that followers don't keep requests pending after they have applied everything they can. Call this often.

        :raises InvariantBroken: a follower does.
        """
        for server, process in self._running():
            if process.requests:
                self._check_process(server, process)

    def _running(self) -> Iterator[tuple[Server, _Process]]:
        """Yield the processes that have received requests and haven't crashed."""
        for server in self._cluster.servers.values():
            if server.node in self._processes:
                yield server, self._processes[server.node]

    def _check_process(self, server: Server, process: _Process) -> None:
        now = _idle_time(server)
        if now is None or process.idle_since is None:
            process.idle_since = now
        elif now[0] - process.idle_since[0] > IDLE_TIMERS:
            # One slow command may extend a request's timeout: by its own duration, plus twice that for the leader.
            prolonged_s = 3 * server.longest_busy_s
            for request in process.requests.values():
                since = request.asked_at if request.asked_at > process.idle_since else process.idle_since
                if now[0] - since[0] > IDLE_TIMERS and now[1] - since[1] > request.patience_s + prolonged_s:
                    broken(
                        "a request was still pending after its leadership had ended", server.server_id, *request.words
                    )


def _idle_time(server: Server) -> _Time | None:
    """Return the process's current time, or None if it may delay answers: it is down, paused, leading or applying."""
    raft = server.node.raft if server.node is not None else None
    if raft is None or server.clock is None or server.clock.is_paused:
        return None
    if raft.role.name == "leader" or raft.applied_index < min(raft.commit_index, raft.log.durable_index):
        return None
    return server.clock.timers, server.clock.seconds()
