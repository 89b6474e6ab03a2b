"""When a leader activates a new version of the state machine."""

from __future__ import annotations

import attrs
import pytest

from tests.support.nodes import Outcome
from txraft import Machine
from txraft.core.change import Change
from txraft.core.levels import CURRENT, OLDEST_PEER, Feature
from txraft.formats.codec import decode_hello, encode_hello
from txraft.kv.store.entries import pack_set
from txraft.kv.store.machine import KeyValueMachine
from txraft.kv.store.versions import VERSION
from txraft.parts import Jobs
from txraft.storage.snapshots import snapshot_paths
from txraft.testing.world.cluster import Cluster
from txraft.testing.world.network import SimulatedTransport
from txraft.typed.state_machine import TypedStateMachine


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


@pytest.fixture
def previous(monkeypatch):
    """The ids of the servers whose handshake states the previous release's level."""
    server_ids: set[str] = set()
    hello_to = SimulatedTransport.hello_to

    def hello(transport, receiver_id):
        found = decode_hello(hello_to(transport, receiver_id))
        return encode_hello(attrs.evolve(found, level=OLDEST_PEER) if found.server_id in server_ids else found)

    monkeypatch.setattr(SimulatedTransport, "hello_to", hello)
    return server_ids


@pytest.mark.parametrize("timeout", [None, 2])
def test_a_plugins_key_works_beside_the_previous_release(previous, timeout):
    def propose(name):
        outcome = Outcome(cluster.node(name).propose(b"x", key="one", timeout=timeout))
        assert cluster.run_until(lambda: bool(outcome.fired))
        return outcome.value

    previous.add("s3")
    cluster = Cluster()
    cluster.start()
    cluster.elect()
    # After its restart, s1 doesn't know the release of s3.
    cluster.crash("s3"), cluster.crash("s1")
    cluster.start("s1")
    cluster.elect()
    first = propose("s1")
    assert not isinstance(first, Exception)
    cluster.start("s3")
    cluster.run(2)
    assert propose("s2") == propose("s3") == first


def test_only_the_leader_knows_when_the_last_member_has_this_release(previous):
    previous.add("s3")
    cluster = Cluster()
    cluster.start()
    cluster.elect().transfer_leadership("s1")
    cluster.run(1)
    assert all(node.upgrades.all_know(OLDEST_PEER) for node in cluster.running())
    assert (cluster.node("s1").upgrades.behind(CURRENT), cluster.node("s1").upgrades.all_know(CURRENT)) == (
        ["s3"],
        False,
    )
    cluster.crash("s3")
    previous.clear()
    cluster.start("s3")
    cluster.run(1)
    assert [node.upgrades.all_know(CURRENT) for node in cluster.running()] == [True, False, False]


def test_a_state_that_records_this_level_keeps_the_previous_release_out(previous, monkeypatch):
    cluster = Cluster(machine=KeyValueMachine)
    cluster.start()
    cluster.elect()
    cluster.crash("s3")
    monkeypatch.setattr(KeyValueMachine, "txraft_level", CURRENT)
    cluster.run(1)
    previous.add("s3")
    cluster.start("s3")
    cluster.run(1)
    assert f"'s3' runs a release of txraft before {CURRENT.release}" in cluster.servers["s3"].transport.refusal


class Mailer(Machine):
    mails: Jobs[dict]


@pytest.mark.gate
@pytest.mark.parametrize(
    ("older", "absent", "revision"), [([], [], 13), (["s3"], [], 12), ([], ["s3"], 13), (["s3"], ["s3"], 13)]
)
def test_a_new_cluster_begins_with_a_revision_that_its_connected_members_have(
    previous, monkeypatch, older, absent, revision
):
    # Pretend that this release has added the newest revision.
    monkeypatch.setattr(Feature, "PARTS_REVISION_13", CURRENT)
    previous.update(older)
    cluster = Cluster(machine=lambda: TypedStateMachine(Mailer))
    cluster.start()
    assert cluster.run_until(lambda: all(node.raft.log.last_index for node in cluster.running()))
    # After a restart, a server has forgotten the handshakes.
    for server_id in cluster.ids:
        cluster.crash(server_id)
    cluster.start(*(each for each in cluster.ids if each not in absent))
    # The fixture only fakes the handshake, so an older leader would act like this release.
    assert cluster.elect() in (cluster.node(each) for each in cluster.ids if each not in older + absent)
    cluster.run(1)
    assert {cluster.servers[each].machine.parts_in_force["txraft-parts"] for each in ("s1", "s2")} == {revision}
    # So do transactions, even if a founder is down.
    assert {cluster.servers[each].machine.is_atomic for each in ("s1", "s2")} == {revision == 13}


def test_checksums_and_elapsed_time_begin_without_a_member_and_then_stay():
    cluster = Cluster()
    cluster.start()
    assert cluster.run_until(lambda: all(node.raft.log.last_index for node in cluster.running()))
    cluster.crash("s3")
    cluster.elect().propose(b"x")
    cluster.run(1)
    [checksum] = {node.raft.log.chain.last for node in cluster.running()}
    assert checksum and all(node.raft.log.last_elapsed_ms for node in cluster.running())
    cluster.node("s1").take_snapshot()
    cluster.run(1)
    for server_id in ("s1", "s2"):
        cluster.crash(server_id)
    for server_id in ("s1", "s2"):
        cluster.start(server_id)
        assert cluster.node(server_id).raft.log.chain.last == checksum, "from the snapshot, or from the log"


def new_snapshot_formats(cluster: Cluster) -> set[int]:
    """Let each server take a snapshot, and return the versions in the headers of these files."""
    for node in cluster.running():
        node.take_snapshot()
    cluster.run(1)
    disks = [server.disk for server in cluster.servers.values()]
    return {int.from_bytes(disk.read_file(snapshot_paths(disk, "/data/snapshots")[-1])[16:20]) for disk in disks}


def test_snapshots_have_the_newest_format_whatever_the_machine_is():
    cluster = Cluster()
    cluster.start()
    cluster.elect().propose(b"x")
    cluster.run(1)
    assert new_snapshot_formats(cluster) == {4}
