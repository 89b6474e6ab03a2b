"""A simulated cluster in which each server has a `Monitor`, as it has in a process."""

from __future__ import annotations

from typing import Any

from prometheus_client.parser import text_string_to_metric_families
from twisted.logger import formatEvent

from txraft.admin.operations.operations import Operations
from txraft.monitoring.monitor import Monitor
from txraft.monitoring.verdict import Verdict
from txraft.testing.world.cluster import Cluster


class Watched(Cluster):
    """`leader_id` and `followers` are those after the start."""

    def __init__(self, **options: Any) -> None:
        super().__init__(**{"seed": 1} | options)
        self.segment_bytes = 1 << 18
        self.operations: dict[str, Operations] = {}
        self.monitors: dict[str, Monitor] = {}
        self.start()
        self.leader_id = self.elect().settings.server_id
        self.followers = [server_id for server_id in self.ids if server_id != self.leader_id]
        self.run(2)

    def start(self, *server_ids: str) -> None:
        super().start(*server_ids)
        for server_id in server_ids or self.ids:
            server = self.servers[server_id]
            operations = self.operations[server_id] = Operations(server.node, seconds=server.clock.seconds)
            self.monitors[server_id] = Monitor(operations.health, operations.history, server.clock, self.clock.seconds)
            self.monitors[server_id].startService()

    def verdict(self, server_id: str) -> Verdict:
        return self.operations[server_id].health.look().verdict

    def agreed(self) -> Verdict:
        """Return the verdict, after checking that all running servers have the same."""
        verdicts = [self.verdict(node.settings.server_id) for node in self.running()]
        gists = {
            (each.state, each.failures_survived, *((p.code, p.server_ids) for p in each.problems)) for each in verdicts
        }
        assert len(gists) == 1, verdicts
        return verdicts[0]

    def why_not_ready(self, server_id: str) -> str:
        return self.operations[server_id].health.ready()

    def write(self, server_id: str = "", count: int = 1) -> None:
        done: list[Any] = []
        self.node(server_id or self.leader_id).propose_many([bytes(100)] * count).addBoth(done.append)
        assert self.run_until(lambda: bool(done))


def scrape(cluster: Watched, server_id: str) -> dict[str, float]:
    """Return the values by names such as `txraft_role{leader}`."""
    families = text_string_to_metric_families(cluster.operations[server_id].metrics.render().decode())
    return {
        sample.name + (f"{{{','.join(sample.labels.values())}}}" if sample.labels else ""): sample.value
        for family in families
        for sample in family.samples
    }


def verdicts_in(logged: list[Any]) -> list[tuple[str, str]]:
    """Return the level and the text of each verdict in the log."""
    return [(event["log_level"].name, formatEvent(event)) for event in logged if "verdict" in event]
