"""Sends this server's `Standing` to the other members, and keeps theirs."""

from __future__ import annotations

import msgspec

from txraft.core.leader import Leader
from txraft.core.levels import Level
from txraft.core.messages import Report
from txraft.core.raft import Raft
from txraft.node.deployments.rules import STANDING, Standing
from txraft.node.diagnosis.why import silent_voters
from txraft.node.local_server import LocalServer

REPEAT_S = 1.0
"""A server repeats its standing after this time, since a message may get lost."""

FRESH_S = 3.0
"""A received standing is valid for this long."""

_standings = msgspec.msgpack.Decoder(Standing)


class Standings:
    """What one server has heard from the others, and has told them."""

    def __init__(self, server: LocalServer) -> None:
        self._clock, self._transport = server.clock, server.transport
        self._heard: dict[str, tuple[float, Standing]] = {}
        self._sent: tuple[float, object] = 0.0, None

    def receive(self, sender: str, payload: bytes) -> bool:
        """Take the payload of a `Report` if it is a standing, and return whether it is one."""
        if not payload.startswith(STANDING):
            return False
        try:
            self._heard[sender] = self._clock.seconds(), _standings.decode(payload[1:])
        except (ValueError, RecursionError, msgspec.DecodeError):
            self._heard.pop(sender, None)
        return True

    def others(self, raft: Raft) -> dict[str, Standing]:
        """Return the standings of the other members that are up."""
        oldest, members, role = self._clock.seconds() - FRESH_S, raft.membership.members, raft.role
        # An open link doesn't prove that a server is up: the link to a paused server stays open.
        silent = [*filter(role.is_silent, role.progress)] if isinstance(role, Leader) else silent_voters(raft)
        return {
            server_id: standing
            for server_id, (at, standing) in sorted(self._heard.items())
            if at > oldest and server_id in members and server_id not in silent
            if self._transport.link_status(server_id) == "connected"
        }

    def tell(self, raft: Raft, standing: Standing) -> None:
        """Send this server's standing, if it is news to a member or is due again."""
        transport, known, now = self._transport, self._transport.identities(), self._clock.seconds()
        peers = [each for each in raft.membership.members if each in known and known[each].level >= Level.V0_4]
        peers = [each for each in peers if each != raft.server_id and transport.link_status(each) == "connected"]
        if (standing, peers, raft.term) == self._sent[1] and now < self._sent[0] + REPEAT_S:
            return
        self._sent = now, (standing, peers, raft.term)
        for server_id in peers:
            transport.send(server_id, Report(STANDING + msgspec.msgpack.encode(standing)))
        transport.flush()
