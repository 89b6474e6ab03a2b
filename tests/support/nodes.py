"""A started node, and the outcome of a request to it."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from twisted.internet.defer import Deferred

from txraft.node import RaftNode
from txraft.node.local_server import Restriction
from txraft.testing.workloads.recording import RecordingMachine
from txraft.testing.world.cluster import Cluster


class Outcome:
    """Records the result or the error of a Deferred, which must fire once."""

    def __init__(self, deferred: Deferred[Any]) -> None:
        self.fired: list[Any] = []
        deferred.addCallbacks(self.fired.append, lambda failure: self.fired.append(failure.value))

    @property
    def value(self) -> Any:
        (value,) = self.fired
        return value


def started(size: int = 1, machine: Callable[[], Any] = RecordingMachine, **settings: Any) -> tuple[Cluster, RaftNode]:
    cluster = Cluster(seed=1, size=size, machine=machine, **settings)
    cluster.start()
    return cluster, cluster.elect()


def stop_serving(node, cause):
    """Let a node refuse its clients, by a "restriction" such as a quarantine, or by `refuses_clients`."""
    if cause == "restriction":
        node._server.restrict(node.raft, Restriction(node.replicas.quarantine.refusal, "a test says so", None))
    else:
        node._server.refuses_clients = True
