"""Disks go back to older copies while one server keeps running, in simulated clusters. Pitfalls D22."""

from __future__ import annotations

import pytest

from txraft.errors import HistoryDiffers, StorageError
from txraft.testing.world.cluster import Cluster


def write(cluster: Cluster, *commands: bytes) -> None:
    for command in commands:
        cluster.elect().propose(command)
        cluster.run(0.2)


@pytest.mark.gate
@pytest.mark.parametrize("size", [3, 5])
@pytest.mark.parametrize("compacting", ["nobody", "the lone server", "the others"])
def test_a_running_server_with_another_history_stops_and_stays_stopped(size, compacting):
    cluster = Cluster(seed=3, size=size)
    cluster.start()
    write(cluster, b"common")
    lone_id, *others = sorted(cluster.ids, key=lambda each: cluster.node(each) is cluster.leader())
    copies = {server_id: cluster.servers[server_id].disk.copy() for server_id in others}
    write(cluster, b"lost", b"lost, too", b"also lost")
    lone = cluster.node(lone_id)
    if compacting == "the lone server":
        lone.take_snapshot()
    cluster.network.partition([lone_id], others)
    for server_id in others:
        cluster.crash(server_id)
        assert cluster.roll_back(server_id, copies[server_id])
    cluster.start(*others)
    # In later terms, the lone server doesn't take the former leader for an old copy.
    write(cluster, b"other")
    for server_id in others:
        cluster.crash(server_id)
    cluster.start(*others)
    if compacting == "the others":
        write(cluster, *[b"more"] * 5)
        for server_id in others:
            cluster.node(server_id).take_snapshot()
    cluster.run(1)
    files = cluster.servers[lone_id].disk.file_names("/data/snapshots")
    cluster.network.heal()
    assert cluster.run_until(lambda: lone.failure is not None, 5)
    assert isinstance(lone.failure, HistoryDiffers)
    assert "differs from that of the leader" in lone.status().waiting_for[0]
    write(cluster, b"the others go on")
    assert cluster.servers[others[0]].machine.commands[-1] == b"the others go on"
    assert cluster.servers[lone_id].disk.file_names("/data/snapshots") == files
    cluster.crash(lone_id, keep="none")
    with pytest.raises(StorageError, match=r"DO_NOT_START\.txt.*differs from that of the leader"):
        cluster.start(lone_id)
