"""Finds servers whose heartbeats come too seldom for the election timeouts of the others."""

from __future__ import annotations

from twisted.logger import Logger

from txraft.core.raft import Raft
from txraft.node.settings import NodeSettings
from txraft.seams import ITransport, Timing


def late_heartbeats(raft: Raft, settings: NodeSettings, transport: ITransport) -> dict[str, str]:
    """Return a sentence for each voter whose heartbeats are too late for others, by server id."""
    known = {**transport.timings(), raft.server_id: _timing(settings)}
    voters = [(server_id, known[server_id]) for server_id in raft.membership.members if server_id in known]
    voters = [(server_id, timing) for server_id, timing in voters if raft.membership.is_voter(server_id)]
    sentences = {}
    for leader_id, leader in voters:
        hasty = [
            f"{server_id} waits only {timing.election_ms} ms for one"
            for server_id, timing in voters
            if server_id != leader_id and 0 < timing.election_ms <= leader.heartbeat_ms
        ]
        if hasty:
            sentences[leader_id] = (
                f"{leader_id} sends a heartbeat every {leader.heartbeat_ms} ms, but {' and '.join(hasty)}. So the "
                f"cluster can lose its leader over and over when {leader_id} leads. Use the same heartbeat_rate and "
                "min_election_timeout in raft.conf on all servers, and restart them."
            )
    return sentences


def _timing(settings: NodeSettings) -> Timing:
    return Timing(settings.heartbeat_rate, settings.min_election_timeout)


class TimingLog:
    """Tells the other servers this one's times, and logs the sentences of `late_heartbeats`, once for each server."""

    _log = Logger()

    def __init__(self, settings: NodeSettings, transport: ITransport) -> None:
        self._settings = settings
        self._transport = transport
        self._logged: dict[str, str] = {}
        transport.set_timing(_timing(settings))

    def check(self, raft: Raft) -> None:
        """Log what is new. Call this after a handshake, and when the membership has changed."""
        sentences = late_heartbeats(raft, self._settings, self._transport)
        for server_id, sentence in sentences.items():
            if server_id not in self._logged:
                self._log.warn("{sentence}", sentence=sentence)
        self._logged = sentences
