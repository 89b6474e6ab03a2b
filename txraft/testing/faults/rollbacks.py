"""
Disks that go back to an older copy, as with a restored virtual machine, and the ending of such a run.

No condition protects the cluster from these faults. `txraft.testing.checks.history_truth` says what must still hold.
"""

from __future__ import annotations

import random

from txraft.errors import HistoryDiffers, OutdatedData, StorageError
from txraft.testing.checks.invariants import require
from txraft.testing.faults.schedule import NETWORKS
from txraft.testing.faults.snapshots import SnapshotFaults
from txraft.testing.world.cluster import Cluster
from txraft.testing.world.disk import FakeDisk

NOTICED_WITHIN = 20
"""In units of the longest election timeout."""


class RollbackFaults(SnapshotFaults):
    """All faults, including older copies of disks."""

    def __init__(self, cluster: Cluster, rng: random.Random) -> None:
        super().__init__(cluster, rng)
        self._copies: dict[str, list[FakeDisk]] = {server_id: [] for server_id in cluster.ids}
        self._barred: set[str] = set()
        """The servers that have stopped because of another history."""

    def do_copy_disks(self) -> None:
        for server_id, server in self._servers.items():
            self._copies[server_id].append(server.disk.copy())

    def do_roll_back(self, server_id: str) -> None:
        """Restart a server from one of the last copies of its disk."""
        copies = self._copies[server_id]
        if copies:
            self.do_crash(server_id, "all")
            if self._cluster.roll_back(server_id, self._rng.choice(copies[-2:]).copy()):
                self.counts["rolled back"] += 1
                self._barred.discard(server_id)
            self._start(server_id)

    def do_fork(self, server_id: str, milliseconds: str) -> None:
        """Disconnect a server, and roll back all others. It goes on running, and knows what was committed."""
        self.do_blip(server_id, "both", str(3 * int(milliseconds)))
        for other_id in self._cluster.ids:
            if other_id != server_id:
                self.do_roll_back(other_id)

    def do_crash(self, server_id: str, keep: str) -> None:
        server = self._servers[server_id]
        if server.node is not None and isinstance(server.node.failure, HistoryDiffers):
            self.counts["other history noticed"] += 1
            if server.writer is not None and not server.writer.busy_seconds:
                self._barred.add(server_id)
        super().do_crash(server_id, keep)

    def restart_failed(self) -> None:
        """After a rollback, servers also stop because they are an old copy, or have another history."""
        if not self._cluster.record.histories.is_forked:
            super().restart_failed()
            return
        for server_id, server in sorted(self._servers.items()):
            failure = server.node.failure if server.node is not None else None
            if failure is not None and server.writer is not None and not server.writer.busy_seconds:
                is_explained = isinstance(failure, OutdatedData | HistoryDiffers)
                require(is_explained, "a server stopped without saying that data was lost", server_id, failure)
                self.do_crash(server_id, "all")
                self._start(server_id)

    def _start(self, server_id: str) -> None:
        try:
            super()._start(server_id)
        except StorageError as error:
            if not self._cluster.record.histories.is_forked or "DO_NOT_START" not in str(error):
                raise
        else:
            require(server_id not in self._barred, "a server with another history started again", server_id)

    def require_noticed(self, election_s: float) -> None:
        """
        Connect all servers. Each one that has applied another history than the leader must stop soon.

        :raises InvariantBroken: one goes on.
        """
        cluster = self._cluster
        cluster.network.heal()
        cluster.network.faults = NETWORKS["good"]
        for server_id in cluster.ids:
            self.do_disk(server_id, "fast")
            self.do_resume(server_id)
            self.do_start(server_id)
        for _ in range(NOTICED_WITHIN):
            cluster.run(election_s)
            self.restart_failed()
        is_noticed = cluster.run_until(lambda: not self._unnoticed(), NOTICED_WITHIN * election_s)
        require(is_noticed, "a server with another history than the leader goes on", self._unnoticed())

    def _unnoticed(self) -> list[str]:
        digests = {
            server_id: server.witness.history
            for server_id, server in sorted(self._servers.items())
            if server.node is not None and server.node.failure is None and server.witness is not None
        }
        leader, histories = self._cluster.leader(), self._cluster.record.histories
        leaders = digests.get(leader.settings.server_id, b"") if leader is not None else b""
        return [server_id for server_id, digest in digests.items() if not histories.are_one(digest, leaders)]
