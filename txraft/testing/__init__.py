"""Test your program with `InMemory`, and your state machine or txraft itself in simulated clusters."""

from typing import TYPE_CHECKING

from txraft.util.exports import export_on_demand

if TYPE_CHECKING:
    from txraft.testing.campaign import Totals
    from txraft.testing.checks.replicas import MachineBroken, StateDiverged
    from txraft.testing.memory import InMemory
    from txraft.testing.running import replay, simulate
    from txraft.testing.workloads.recording import RecordingMachine
    from txraft.testing.world.cluster import Cluster
    from txraft.testing.world.disk import FakeDisk
    from txraft.testing.world.network import NetworkFaults
    from txraft.typed.model.timers import pass_time

__all__ = [
    "Cluster",
    "FakeDisk",
    "InMemory",
    "MachineBroken",
    "NetworkFaults",
    "RecordingMachine",
    "StateDiverged",
    "Totals",
    "pass_time",
    "replay",
    "simulate",
]

# On demand, because `InMemory` doesn't need the simulator.
export_on_demand(
    __name__,
    {
        "txraft.testing.campaign": "Totals",
        "txraft.testing.checks.replicas": "MachineBroken StateDiverged",
        "txraft.testing.memory": "InMemory",
        "txraft.testing.running": "replay simulate",
        "txraft.testing.workloads.recording": "RecordingMachine",
        "txraft.testing.world.cluster": "Cluster",
        "txraft.testing.world.disk": "FakeDisk",
        "txraft.testing.world.network": "NetworkFaults",
        "txraft.typed.model.timers": "pass_time",
    },
)
