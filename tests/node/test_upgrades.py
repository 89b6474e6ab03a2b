"""When a leader activates a new version of the state machine."""

from __future__ import annotations

import attrs

from txraft.core.change import Change
from txraft.core.levels import Level
from txraft.formats.codec import decode_hello, encode_hello
from txraft.kv.store.entries import pack_set
from txraft.kv.store.machine import KeyValueMachine
from txraft.kv.store.versions import VERSION
from txraft.storage.snapshots import snapshot_paths
from txraft.testing.world.cluster import Cluster
from txraft.testing.world.network import SimulatedTransport


class OldMachine(KeyValueMachine):
    upgrade = None  # type: ignore[assignment]


def test_a_leader_that_has_yet_to_apply_its_log_waits_for_old_servers():
    """Else a server of an earlier version would skip later commands, and its state would differ."""
    new: list[str] = []
    cluster = Cluster(machine_of=lambda server_id: KeyValueMachine() if server_id in new else OldMachine())

    def install(version: int, *server_ids: str) -> None:
        for server_id in server_ids:
            cluster.servers[server_id].machine_id = f"kv/{version}"

    install(1, *cluster.ids)
    cluster.start()
    cluster.elect().propose(pack_set(b"a", b"1"))
    cluster.run(1)
    for server_id in cluster.ids:
        cluster.crash(server_id)
    new += ["s1", "s2"]
    install(2, *new)
    cluster.start(*new)
    cluster.elect()
    cluster.run(2)
    assert [cluster.servers[server_id].machine.version_in_force for server_id in new] == [1, 1]
    new.append("s3")
    install(2, "s3")
    cluster.start("s3")
    cluster.run(2)
    assert [server.machine.version_in_force for server in cluster.servers.values()] == [VERSION] * 3


def versions(cluster: Cluster) -> set[int]:
    return {server.machine.version_in_force for server in cluster.servers.values()}


def test_an_upgrade_waits_for_learners():
    """A learner applies the log, too."""
    new: list[str] = []
    cluster = Cluster(passive=1, machine_of=lambda server_id: KeyValueMachine() if server_id in new else OldMachine())

    def install(server_id: str) -> None:
        new.append(server_id)
        cluster.crash(server_id)
        cluster.servers[server_id].machine_id = "kv/2"
        cluster.start(server_id)
        cluster.run(1)

    for server in cluster.servers.values():
        server.machine_id = "kv/1"
    cluster.start()
    cluster.elect().propose(pack_set(b"a", b"1"))
    cluster.elect().change_membership(Change(learners=("s4",)))
    cluster.run(1)
    for server_id in ("s1", "s2", "s3"):
        install(server_id)
    assert versions(cluster) == {1}
    install("s4")
    assert versions(cluster) == {VERSION}


def test_an_upgrade_that_was_lost_is_proposed_again():
    cluster = Cluster(machine=OldMachine)
    cluster.start()
    leader = cluster.elect()
    leader_id = leader.settings.server_id
    leader.propose(pack_set(b"a", b"1"))
    cluster.run(1)
    cluster.network.partition([leader_id], [other for other in cluster.ids if other != leader_id])
    last_index = leader.raft.log.last_index
    # Only this server ever proposes the upgrade.
    cluster.servers[leader_id].machine.__class__ = KeyValueMachine
    cluster.run(1)
    assert leader.raft.log.last_index == last_index + 1
    cluster.network.heal()
    cluster.run(1)
    assert versions(cluster) == {1}
    cluster.elect().transfer_leadership(leader_id)
    cluster.run(1)
    assert versions(cluster) == {VERSION}


def test_checksums_wait_for_a_member_that_runs_0_2(monkeypatch):
    """`is_old` alone is release 0.1, which is behind at every level."""
    hello_to = SimulatedTransport.hello_to

    def hello_of_0_2(transport, receiver_id):
        return encode_hello(attrs.evolve(decode_hello(hello_to(transport, receiver_id)), knows_users=True))

    monkeypatch.setattr(SimulatedTransport, "hello_to", hello_of_0_2)
    cluster = Cluster()
    cluster.servers["s3"].is_old = True
    cluster.start()
    cluster.elect()
    # So that a server of this release leads.
    cluster.crash("s3")
    cluster.run(1)
    leader = cluster.elect()
    cluster.start("s3")
    leader.propose(b"x")
    cluster.run(1)
    assert (leader.upgrades.behind(Level.V0_2), leader.upgrades.behind(Level.V0_3)) == ([], ["s3"])
    assert [node.upgrades.active_level for node in cluster.running()] == [Level.V0_2] * 3
    assert not any(node.raft.log.chain.last for node in cluster.running())


def test_checksums_begin_when_the_last_member_is_upgraded_and_then_stay():
    cluster = Cluster()
    cluster.servers["s3"].is_old = True
    cluster.start()
    cluster.elect()
    cluster.run(1)
    assert [node.raft.snapshot_meta().chain for node in cluster.running()] == [b""] * 3, "release 0.2 can read it"
    assert not any(node.upgrades.all_know(Level.V0_3) for node in cluster.running())
    cluster.crash("s3")
    cluster.servers["s3"].is_old = False
    cluster.start("s3")
    cluster.run(1)
    [checksum] = {node.raft.log.chain.last for node in cluster.running()}
    assert checksum
    cluster.node("s1").take_snapshot()
    cluster.run(1)
    for server_id in cluster.ids:
        cluster.crash(server_id)
    for server_id in ("s1", "s2"):
        cluster.start(server_id)
        assert cluster.node(server_id).upgrades.all_know(Level.V0_3), "from the snapshot, or from the log"
        assert cluster.node(server_id).raft.log.chain.last == checksum


def new_snapshot_formats(cluster: Cluster) -> set[int]:
    """Let each server take a snapshot, and return the versions in the headers of these files."""
    for node in cluster.running():
        node.take_snapshot()
    cluster.run(1)
    disks = [server.disk for server in cluster.servers.values()]
    return {int.from_bytes(disk.read_file(snapshot_paths(disk, "/data/snapshots")[-1])[16:20]) for disk in disks}


def test_snapshots_get_format_4_when_the_last_member_is_upgraded():
    """An earlier release can't read it, and may need any server's snapshot."""
    cluster = Cluster(machine=KeyValueMachine)
    for server in cluster.servers.values():
        server.machine_id = "kv/4"
    cluster.servers["s3"].is_old, cluster.servers["s3"].machine_id = True, "kv/3"
    cluster.start()
    cluster.elect().propose(pack_set(b"a", b"1"))
    cluster.run(1)
    assert max(new_snapshot_formats(cluster)) < 4
    cluster.crash("s3")
    cluster.servers["s3"].is_old, cluster.servers["s3"].machine_id = False, "kv/4"
    cluster.start("s3")
    cluster.run(2)
    assert new_snapshot_formats(cluster) == {4}
