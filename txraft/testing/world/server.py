"""One server of a simulated cluster."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import attrs

from txraft.node import RaftNode
from txraft.testing.checks.machine_truth import Witness
from txraft.testing.world.clock import ProcessClock
from txraft.testing.world.disk import FakeDisk
from txraft.testing.world.network import SimulatedTransport
from txraft.testing.world.writer import FakeWriter

CLUSTER_ID = "simulated"
MACHINE_ID = "simulated/1"


@attrs.define
class Server:
    """
    One server with its disk, its simulated speed, and the objects of its current process.

    :ivar disk_seconds: returns the duration of the next write.
    :ivar snapshot_seconds: returns the additional duration of a write to a snapshot.
    :ivar chunk_seconds: time to make one chunk of a snapshot.
    :ivar clock_rate: speed of the server's clock, from its next start on. 1.0 is normal.
    :ivar wall_shift_ms: how wrong the server's time of day is.
    :ivar apply_seconds: duration of each call of the state machine's `apply`.
    :ivar own_disk: the server's own disk while it runs with another one, else None. See `Cluster.put_in`.
    :ivar is_renewed: whether the server got an empty disk for good, and its raft.conf has no `servers` any more.
    :ivar listed: `servers` in its raft.conf, if that was edited. None: the cluster's `founders`, if it is one of them.
    :ivar hides_history: see `SimulatedTransport`. Set for a server that goes on although its disk has lost data.
    :ivar is_old: whether its processes are of a version that doesn't forward requests.
    :ivar node: the running node, or None while the server is stopped.
    """

    server_id: str
    disk: FakeDisk
    disk_seconds: Callable[[], float]
    snapshot_seconds: Callable[[], float] = lambda: 0.0
    chunk_seconds: float = 0.0
    clock_rate: float = 1.0
    wall_shift_ms: int = 0
    apply_seconds: float = 0.0
    own_disk: FakeDisk | None = None
    cluster_id: str = CLUSTER_ID
    machine_id: str = MACHINE_ID
    is_renewed: bool = False
    listed: tuple[str, ...] | None = None
    hides_history: bool = False
    is_old: bool = False
    node: RaftNode | None = None
    machine: Any = None
    witness: Witness | None = None
    transport: SimulatedTransport | None = None
    writer: FakeWriter | None = None
    snapshot_writer: FakeWriter | None = None
    clock: ProcessClock | None = None

    def seconds_for_snapshot(self) -> float:
        """Return the duration of the next write to a snapshot."""
        return self.disk_seconds() + self.snapshot_seconds()

    def be_busy(self, seconds: float) -> None:
        """Keep the server's process busy for this time. See `ProcessClock.be_busy`."""
        if seconds and self.clock is not None:
            self.clock.be_busy(seconds)
