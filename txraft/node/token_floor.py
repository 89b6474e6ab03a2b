"""
The *token floor* is the first entry of a restored or recovered cluster. It raises the counters for fencing tokens and
job ids above any value that the lost history may have used.

`txraft.typed.versions.token_floor` defines what the entry does. No token may be issued before it. So until the entry is
in the log, the leader appends no commands. It also pauses the replicated clock, since a timer may grant a lock or add a
job, and it promotes no other server to voter. So only the server that `raftctl` has prepared can lead, no leadership
transfer can be in progress (`Leader.may_append`), and no other server has to know these rules.

Reads wait for the entry, too. Otherwise a query could confirm a token whose holder has lost the lock since the backup.
"""

from __future__ import annotations

from twisted.logger import Logger

from txraft.core import cluster_id as ids
from txraft.core.leader import Leader
from txraft.core.log import EntryKind
from txraft.core.raft import Raft
from txraft.machine_extras import MachineExtras
from txraft.node.local_server import LocalServer


class TokenFloor:
    """
    Keeps a restored or recovered cluster from issuing fencing tokens and job ids a second time.

    It appends the entry that raises their counters, and pauses the cluster until then. See `LocalServer.is_recovering`.
    """

    _log = Logger()

    def __init__(self, server: LocalServer, machine: MachineExtras) -> None:
        self._server = server
        self._machine = machine

    def start(self, raft: Raft) -> None:
        """
        After a restore or a recovery, pause commands, reads and timers, so that no fencing token is issued twice.

        The token counters may already have been raised before a restart. Only the state shows that, so `propose` checks
        it.
        """
        identity = self._server.identity
        is_reborn = ids.recoveries(identity.cluster_id) or ids.is_restored_to(identity.cluster_id, identity.incarnation)
        is_alone = raft.membership.halves == ((raft.server_id,),)
        if is_reborn and is_alone and self._machine.floor_entry(identity.cluster_id) is not None:
            self._server.is_recovering = True
            raft.begin_recovery()
            self._server.hold_time(raft, self, True)

    def propose(self, leader: Leader) -> None:
        """
        Append the entry that raises fencing tokens and job ids after a restore, if needed, and resume service.

        Call this before each flush of a leader.
        """
        raft = leader.raft
        server = self._server
        # Don't hold reads on a server that refuses clients. It answers no queries anyway, and may be waiting for an
        # operator, whose login needs a read.
        raft.hold_reads(not server.refuses_clients)
        if not (server.may_append_own_entries and raft.is_restored and raft.has_applied_own_term):
            return
        if (entry := self._machine.floor_entry(server.identity.cluster_id)) is not None:
            leader.append_unreserved(EntryKind.COMMAND, entry)
            leader.fence_reads()
            self._log.info("this cluster was restored or recovered: tokens and job ids continue from the current time")
        server.is_recovering = False
        raft.end_recovery()
        server.hold_time(raft, self, False)
