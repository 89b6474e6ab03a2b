"""Servers whose raft.conf have other times: the log and `raftctl why` name the servers and their values."""

from __future__ import annotations

import attrs
from twisted.logger import capturedLogs, formatEvent

from txraft.node.settings import NodeSettings
from txraft.testing.world.cluster import Cluster, Server

SENTENCE = (
    "s1 sends a heartbeat every 1000 ms, but s2 waits only 150 ms for one and s3 waits only 150 ms for one. So the "
    "cluster can lose its leader over and over when s1 leads. Use the same heartbeat_rate and min_election_timeout in "
    "raft.conf on all servers, and restart them."
)


class MixedCluster(Cluster):
    """The heartbeats of s1 come too seldom for the others."""

    is_mixed = True

    def _node_settings(self, server: Server) -> NodeSettings:
        settings = super()._node_settings(server)
        if server.server_id != "s1" or not self.is_mixed:
            return settings
        return attrs.evolve(settings, heartbeat_rate=1000, min_election_timeout=1500, max_election_timeout=3000)


def test_heartbeats_that_come_too_seldom_for_other_servers_are_named_everywhere() -> None:
    cluster = MixedCluster()
    with capturedLogs() as events:
        cluster.start()
        cluster.elect()
        cluster.run(5)
    assert [node.status().waiting_for for node in cluster.running()] == [(SENTENCE,)] * 3
    logged = [line for line in map(formatEvent, events) if line and "sends a heartbeat every 1000 ms" in line]
    assert len(logged) == 3, "once on each server"


def test_nothing_is_said_after_the_correction() -> None:
    cluster = MixedCluster()
    cluster.start()
    cluster.elect()
    cluster.crash("s1")
    cluster.is_mixed = False
    cluster.start("s1")
    cluster.elect()
    cluster.run(1)
    assert [node.status().waiting_for for node in cluster.running()] == [()] * 3
