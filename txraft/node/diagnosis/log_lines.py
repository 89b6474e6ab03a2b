"""Log messages about a server's role, its membership and its peers' timeouts."""

from __future__ import annotations

from twisted.logger import Logger

from txraft.core.leader import Leader
from txraft.core.membership import Membership
from txraft.core.raft import Raft
from txraft.formats.sentences import ROLE_IN_TERM
from txraft.node.diagnosis.why import late_heartbeats
from txraft.node.local_server import LocalServer


class LogLines:
    """Logs changes of this server's role and membership, and peers' unsuitable timeouts, each only once."""

    def __init__(self, server: LocalServer, log: Logger) -> None:
        self._server = server
        self._log = log
        self._membership_index = -1
        self._leader: tuple[object, ...] = ()
        self._roles: set[str] = set()
        self._late: dict[str, str] = {}

    def update(self, raft: Raft) -> None:
        """Log a new membership, and a new role, term or leader."""
        index = raft.memberships.current_index
        if index != self._membership_index:
            self._membership_index = index
            self._log.info("entry {index}: {membership}", index=index, membership=sentence(raft.membership))
            self.check_timing(raft)
            if isinstance(raft.role, Leader) and raft.role.reconfiguration.failure:
                self._log.warn("the members stay as they were: {why}", why=raft.role.reconfiguration.failure)
        role = raft.role.name
        leader = (raft.term, raft.role.leader_id)
        if leader != self._leader:
            self._leader = leader
            self._roles = set()
        # Log each role only once per term and leader, because a server that the others refuse to elect campaigns
        # several times a second.
        if role not in self._roles:
            self._roles.add(role)
            leader_id = raft.leader_id or "none"
            self._log.info(ROLE_IN_TERM + ", leader {leader}", role=role, term=raft.term, leader=leader_id)

    def check_timing(self, raft: Raft) -> None:
        """
        Log one warning per voter whose heartbeat interval is too long for a peer's election timeout.

        Call this after each handshake.
        """
        before, self._late = self._late, late_heartbeats(raft, self._server)
        for server_id, text in self._late.items():
            if server_id not in before:
                self._log.warn("{sentence}", sentence=text)


def sentence(membership: Membership) -> str:
    """Describe a membership in words, for the log."""
    parts = [f"voters {', '.join(membership.voters) or 'none'}"]
    if membership.outgoing:
        parts.append(f"joint with the previous voters {', '.join(membership.outgoing)}")
    if membership.learners:
        parts.append(f"learners {', '.join(membership.learners)}")
    if membership.next_voters:
        parts.append(f"to become voters {', '.join(membership.next_voters)}")
    if membership.read_lease_ms:
        parts.append(f"read lease {membership.read_lease_ms} ms")
    return "; ".join(parts)
