"""The simulation's checks of snapshots that are being received. S06."""

from __future__ import annotations

from typing import Any

import pytest

from txraft.core.errors import InvariantBroken
from txraft.interfaces import Snapshot
from txraft.node.snapshots.transfer import Incoming
from txraft.testing.faults.kinds import SNAPSHOTS
from txraft.testing.world.cluster import Cluster
from txraft.testing.world.disk import FakeDisk
from txraft.testing.world.network import Network

DATA = b"x" * 100


def offered() -> tuple[Cluster, Snapshot, Any]:
    """A cluster whose leader has a snapshot, and another server's snapshot store."""
    cluster = Cluster()
    cluster.start()
    leader = cluster.elect()
    for number in range(100):
        leader.propose(b"%d" % number)
    taken: list[Any] = []
    cluster.run(0.5)
    leader.take_snapshot().addBoth(taken.append)
    assert cluster.run_until(lambda: bool(taken))
    other = next(node for node in cluster.running() if node is not leader)
    return cluster, taken[0], other.snapshots._store


def receive(cluster: Cluster, store: Any, offer: Snapshot) -> Any:
    received: list[Any] = []
    store.receive(offer).addBoth(received.append)
    assert cluster.run_until(lambda: bool(received))
    return received[0]


def part(offer: Snapshot) -> str:
    """Return the path of a partly received snapshot."""
    meta = offer.meta
    return f"{SNAPSHOTS}/{meta.last_index:020d}-{meta.last_term:020d}-{offer.size}-{offer.digest.hex()}.part"


def test_a_partly_received_snapshot_is_continued():
    cluster, offer, store = offered()
    first = receive(cluster, store, offer)
    first.append(0, DATA)
    first.close()
    assert receive(cluster, store, offer).offset == len(DATA)


def test_data_of_another_snapshot_is_found():
    cluster, offer, store = offered()
    store._disk.write_file(part(offer), DATA)
    with pytest.raises(InvariantBroken, match="a server claims more of a snapshot than it received"):
        receive(cluster, store, offer)


def test_a_needless_restart_of_a_transfer_is_found(monkeypatch):
    cluster, offer, store = offered()
    first = receive(cluster, store, offer)
    first.append(0, DATA)
    first.close()
    cluster.run(0.1)
    monkeypatch.setattr(FakeDisk, "size", lambda self, handle: 0)
    with pytest.raises(InvariantBroken, match="a server asks again for part of a snapshot that it has"):
        receive(cluster, store, offer)


def test_a_transfer_may_restart_after_a_failed_sync_although_its_file_is_still_there():
    cluster, offer, store = offered()
    first = receive(cluster, store, offer)
    first.append(0, bytes(offer.size))
    for call in ("fsync", "unlink"):
        store._disk.fail(call, under=SNAPSHOTS)
    outcome: list[Any] = []
    first.commit().addBoth(outcome.append)
    assert cluster.run_until(lambda: bool(outcome))
    assert part(offer) in store._disk.file_names()
    assert receive(cluster, store, offer).offset == 0


def test_data_for_a_replaced_snapshot_is_found():
    cluster, offer, store = offered()
    first = receive(cluster, store, offer)
    receive(cluster, store, offer)
    with pytest.raises(InvariantBroken, match="data was added to a snapshot that another one had replaced"):
        first.append(0, DATA)


@pytest.mark.gate
def test_data_of_a_lost_connection_arrives_after_the_next_one_has_begun(monkeypatch):
    """The receiver refuses the late data, and soon has the whole snapshot."""
    monkeypatch.setattr(Network, "unnoticed", lambda self: 0.3)
    cluster = Cluster()
    cluster.start()
    leader = cluster.elect()
    away = next(node for node in cluster.running() if node is not leader)
    cluster.network.partition(
        [away.settings.server_id], [other for other in cluster.ids if other != away.settings.server_id]
    )
    for number in range(1000):
        leader.propose(b"%d" % number)
    cluster.run(0.5)
    taken = leader.take_snapshot()
    assert cluster.run_until(lambda: bool(taken.called))
    cluster.run(0.1)
    seen: list[bool] = []
    require_open = Incoming._require_open

    def note(incoming: Incoming) -> None:
        seen.append(incoming._is_open)
        if len(seen) == 3:
            # The answer takes 20 ms, and then the next bytes as long.
            cluster.clock.callLater(0.035, cluster.network.reset)
        require_open(incoming)

    monkeypatch.setattr(Incoming, "_require_open", note)
    reach = cluster.network.delay
    monkeypatch.setattr(cluster.network, "delay", lambda: 0.02 + reach())
    cluster.network.heal()
    assert cluster.run_until(lambda: away.raft.applied_index == leader.raft.applied_index, 20)
    assert away.status().snapshots.received == 1
    assert False in seen
