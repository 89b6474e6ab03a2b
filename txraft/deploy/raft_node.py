"""`RaftNode`, the class that servers run and programs embed. Its public path is `txraft.node.RaftNode`."""

from __future__ import annotations

from txraft.deploy.protection import Protection
from txraft.deploy.replay_job import ISourceArchive
from txraft.deploy.tracked_state import TrackedState
from txraft.node.cluster_identity import ClusterIdentity
from txraft.node.forking import IForker
from txraft.node.node import Node
from txraft.user_code.fingerprint import code_of


class RaftNode(Node):
    """
    One server of a cluster: Raft, with the comparison of replicas and with safe deployments of changed code.

    `Node` explains the arguments and the methods.
    """

    _state: TrackedState

    def _make_state(self) -> TrackedState:
        return TrackedState(self.machine, self.sessions, code_of(type(self.machine)))

    def _make_extension(self, forker: IForker | None) -> Protection:
        self._protection = made = Protection(
            self._server, self._state, self._store, self.snapshots, self.upgrades, self._proposals, forker,
            self.propose_check_entry, self.end_reads,
        )  # fmt: skip
        # These attributes keep the names that earlier releases gave them.
        self.replicas, self.deployments, self.migrations = made.replicas, made.deployments, made.migrations
        self.evidence, self.rollout = made.verifier, made.reporter
        self.kept_code: ISourceArchive | None = None  # Set it before the start.
        self.belonging: ClusterIdentity | None = None
        return made

    def startService(self) -> None:
        self._protection.replays.archive = self.kept_code
        super().startService()
        self.belonging = self._cluster_identity
