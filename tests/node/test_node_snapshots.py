"""Snapshots in a simulated cluster: taking, starting from one, and sending. See tests/pitfalls.md, chapter 4."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import Any
from unittest import mock

import pytest
from twisted.logger import formatEvent, globalLogPublisher
from twisted.trial.unittest import SynchronousTestCase

from txraft.core import snapshot as core_snapshot
from txraft.core.change import Change
from txraft.core.raft import Raft
from txraft.errors import OutcomeUnknown, SnapshotRefused
from txraft.interfaces import SnapshotWay
from txraft.node import RaftNode
from txraft.node.snapshots.transfer import LOG_INTERVAL_S
from txraft.testing.workloads.recording import RecordingMachine
from txraft.testing.world.cluster import Cluster


def write(cluster: Cluster, leader: RaftNode, count: int, name: bytes = b"c") -> None:
    done = leader.propose_many([b"%b%d" % (name, number) for number in range(count)])
    results: list[Any] = []
    done.addBoth(results.append)
    assert cluster.run_until(lambda: bool(results)) and len(results[0]) == count, results


def take(cluster: Cluster, *server_ids: str) -> list[int]:
    """Take a snapshot on each of these servers. Return their last indexes."""
    taken: list[Any] = []
    for server_id in server_ids:
        cluster.node(server_id).take_snapshot().addBoth(taken.append)
    assert cluster.run_until(lambda: len(taken) == len(server_ids))
    cluster.run(0.01)
    return [snapshot.meta.last_index for snapshot in taken]


def everybody_has(cluster: Cluster, count: int) -> bool:
    return all(len(server.machine.commands) == count for server in cluster.servers.values() if server.node)


def behind(cluster: Cluster) -> tuple[RaftNode, str]:
    """A cluster in which one server is cut off and lacks ten entries that the leader has compacted."""
    cluster.start()
    leader = cluster.elect()
    away = next(server_id for server_id in cluster.ids if server_id != leader.settings.server_id)
    cluster.network.partition([away], [other for other in cluster.ids if other != away])
    write(cluster, leader, 10)
    take(cluster, leader.settings.server_id)
    assert leader.raft is not None and leader.raft.log.first_index > 10
    return leader, away


def adding() -> tuple[Cluster, Raft]:
    """A cluster and its leader, which is adding `s4`. This server has a snapshot, and restores it in about 6 s."""
    cluster = Cluster(passive=1)
    cluster.start()
    leader = cluster.elect()
    write(cluster, leader, 40)
    cluster.run(0.1)
    take(cluster, *cluster.founders)
    leader.change_membership(Change(voters=("s4",))).addErrback(lambda _: None)
    store = cluster.node("s4").snapshots._store
    assert cluster.run_until(lambda: bool(store.kept()))
    # One chunk for each command.
    cluster.servers["s4"].snapshot_seconds = lambda: 0.15
    assert leader.raft is not None
    return cluster, leader.raft


class TakingTests(SynchronousTestCase):
    def test_a_snapshot_shortens_the_log_in_memory(self) -> None:
        """S01."""
        cluster = Cluster()
        cluster.start()
        leader = cluster.elect()
        write(cluster, leader, 10)
        [index] = take(cluster, leader.settings.server_id)
        status = leader.status()
        self.assertEqual((status.first_index, status.snapshots.index), (index + 1, index))
        write(cluster, leader, 1)
        self.assertTrue(cluster.run_until(lambda: everybody_has(cluster, 11)))

    def test_a_long_log_is_dropped_a_part_at_a_time(self) -> None:
        """S12: to free the memory of millions of entries would delay heartbeats."""
        cluster = Cluster(size=1)
        cluster.start()
        leader = cluster.elect()
        write(cluster, leader, 20)
        raft, seen = leader.raft, []
        assert raft is not None
        raft.settings = replace(raft.settings, max_dropped_entries=7)
        compact = raft.log.compact
        self.patch(raft.log, "compact", lambda index: (seen.append(index - raft.log.base_index), compact(index)))
        [index] = take(cluster, "s1")
        self.assertEqual((sum(seen), max(seen), raft.log.base_index), (index, 7, index))

    def test_the_same_state_gives_one_snapshot(self) -> None:
        """S13."""
        cluster = Cluster()
        cluster.start()
        leader = cluster.elect()
        one, other = take(cluster, leader.settings.server_id, leader.settings.server_id)
        [third] = take(cluster, leader.settings.server_id)
        self.assertEqual((one, one), (other, third))

    def test_without_a_state_there_is_no_snapshot(self) -> None:
        cluster = Cluster()
        cluster.start("s1")
        failures: list[Any] = []
        cluster.node("s1").take_snapshot().addErrback(failures.append)
        self.assertIsInstance(failures[0].value, SnapshotRefused)

    def test_a_server_that_is_still_restoring_takes_no_snapshot(self) -> None:
        """S08: its machine is still empty, and the disk damages the snapshot that it starts from."""
        cluster = Cluster(size=1)
        cluster.start()
        write(cluster, cluster.elect(), 10)
        take(cluster, "s1")
        cluster.crash("s1", keep="all")
        server = cluster.servers["s1"]
        server.snapshot_seconds = lambda: 0.02
        cluster.start("s1")
        cluster.run(0.01)
        node = cluster.node("s1")
        [path] = [path for path in server.disk.file_names() if path.endswith(".snapshot")]
        data = server.disk.read_file(path)
        server.disk.write_file(path, data[:100] + b"?" + data[101:])
        failures: list[Any] = []
        node.snapshots.hold(0).addErrback(failures.append)
        node.take_snapshot().addErrback(failures.append)
        cluster.run(0.01)
        self.assertEqual([failure.type for failure in failures], [SnapshotRefused] * 2)
        self.assertIn("not restored its own state yet", failures[0].getErrorMessage())

    def test_a_failed_snapshot_does_no_harm(self) -> None:
        """S11: the status says why it failed."""
        cluster = Cluster()
        cluster.start()
        leader = cluster.elect()
        write(cluster, leader, 5)
        server = cluster.servers[leader.settings.server_id]
        server.disk.fail("create")
        failures: list[Any] = []
        leader.take_snapshot().addErrback(failures.append)
        self.assertTrue(cluster.run_until(lambda: bool(failures)))
        problem = leader.status().snapshots.taking.failure
        self.assertIn("create", problem)
        sentence = f"The log grows until a snapshot succeeds. The last one failed: {problem}."
        self.assertIn(sentence, leader.status().waiting_for)
        server.disk.work()
        take(cluster, leader.settings.server_id)
        self.assertEqual(leader.status().snapshots.taking.failure, "")

    @pytest.mark.gate
    def test_the_age_of_the_newest_snapshot_is_known_after_a_restart(self) -> None:
        cluster = Cluster(size=1)
        cluster.start()
        leader = cluster.elect()
        self.assertIsNone(leader.status().snapshots.age_s)
        write(cluster, leader, 1)
        take(cluster, "s1")
        cluster.run(100)
        cluster.crash("s1", keep="none")
        cluster.start()
        cluster.run(100)
        self.assertEqual(round(cluster.node("s1").status().snapshots.age_s or 0), 200)

    def test_a_server_starts_from_its_snapshot_and_the_log_after_it(self) -> None:
        """S01, S05, S08: the witness compares the digests of all states."""
        cluster = Cluster()
        cluster.start()
        leader = cluster.elect()
        write(cluster, leader, 10)
        take(cluster, *cluster.ids)
        write(cluster, leader, 3, b"d")
        cluster.run(1)
        for server_id in cluster.ids:
            cluster.crash(server_id, keep="none")
        cluster.start()
        write(cluster, cluster.elect(), 1, b"e")
        self.assertTrue(cluster.run_until(lambda: everybody_has(cluster, 14)))
        cluster.check_replay()


class SendingTests(SynchronousTestCase):
    def test_a_follower_that_lacks_compacted_entries_gets_a_snapshot(self) -> None:
        cluster = Cluster()
        leader, away = behind(cluster)
        cluster.network.heal()
        self.assertTrue(cluster.run_until(lambda: everybody_has(cluster, 10)))
        self.assertTrue(cluster.run_until(lambda: leader.status().snapshots.sent == 1))
        status = cluster.node(away).status()
        self.assertEqual((status.snapshots.received, status.snapshots.transfers), (1, ()))
        write(cluster, leader, 2, b"d")
        self.assertTrue(cluster.run_until(lambda: everybody_has(cluster, 12)))
        cluster.crash(away, keep="none")
        cluster.start(away)
        self.assertTrue(cluster.run_until(lambda: everybody_has(cluster, 12)))
        cluster.check_replay()

    def test_a_server_that_no_longer_needs_a_snapshot_gets_none(self) -> None:
        """A flush inside of a flush may change which servers need a snapshot."""
        cluster = Cluster()
        leader, away = behind(cluster)
        assert leader.raft is not None
        leader.snapshots.update(leader.raft, (away,))
        self.assertEqual(leader.status().snapshots.transfers, ())
        cluster.network.heal()
        self.assertTrue(cluster.run_until(lambda: everybody_has(cluster, 10)))

    def test_a_received_snapshot_that_cannot_be_read_becomes_the_state_later(self) -> None:
        """S11: it is read again at the next attempt, or sent again if the disk has damaged it."""
        for is_damaged in (False, True):
            cluster = Cluster()
            _, away = behind(cluster)
            server = cluster.servers[away]
            store, disk = cluster.node(away).snapshots._store, server.disk
            cluster.network.heal()
            self.assertTrue(cluster.run_until(lambda: bool(store.kept())))  # noqa: B023
            disk.fail("pread", under="/data/snapshots")
            if is_damaged:
                [path] = [name for name in disk.file_names() if name.endswith(".snapshot")]
                damaged = bytearray(disk.read_file(path))
                damaged[len(damaged) // 2] ^= 1
                disk.write_file(path, bytes(damaged))
            self.assertTrue(cluster.run_until(lambda: everybody_has(cluster, 10)), is_damaged)  # noqa: B023
            self.assertEqual(cluster.node(away).status().snapshots.received, 1 + is_damaged)
            self.assertEqual(disk.failed["pread"], 1)

    def test_a_new_server_can_be_added_that_restores_a_snapshot_for_long(self) -> None:
        """M13, S09: nobody sees how far it is."""
        self.patch(core_snapshot, "MAX_STALL_TIMEOUTS", 10)
        cluster, leader = adding()
        self.assertTrue(cluster.run_until(lambda: "s4" in leader.membership.voters))

    def test_a_new_server_can_be_added_although_the_leader_changes_while_it_restores_a_snapshot(self) -> None:
        """M18, S09: the next leader offers the same snapshot, and has to wait for the end."""
        cluster, _ = adding()
        before = cluster.elect()
        before.transfer_leadership(next(node.settings.server_id for node in cluster.running() if node is not before))
        self.assertTrue(cluster.run_until(lambda: cluster.leader() is not before))
        raft = cluster.elect().raft
        assert raft is not None
        self.assertTrue(cluster.run_until(lambda: "s4" in raft.membership.voters))

    def test_the_log_is_compacted_once_the_snapshots_entries_are_applied(self) -> None:
        """S10: a snapshot arrives whose entries are here, but not applied yet because of a slow disk."""
        cluster = Cluster()
        leader, away = behind(cluster)
        cluster.network.heal()
        self.assertTrue(cluster.run_until(lambda: everybody_has(cluster, 10)))
        cluster.run(0.1)
        raft = cluster.node(away).raft
        assert raft is not None
        cluster.servers[away].disk_seconds = lambda: 3.0
        # The snapshot may take longer than the disk, if its child hangs.
        cluster.servers[leader.settings.server_id].witness.snapshot_way = SnapshotWay.INLINE
        write(cluster, leader, 1, b"d")
        self.assertTrue(cluster.run_until(lambda: raft.log.last_index > raft.applied_index))
        cluster.servers[away].disk_seconds = lambda: 0.001
        [index] = take(cluster, leader.settings.server_id)
        offer = leader.snapshots._store.kept()[0]
        data = cluster.servers[leader.settings.server_id].disk.read_file(
            f"/data/snapshots/{index:020d}-{2:020d}.snapshot"
        )
        partials: list[Any] = []
        receiving = cluster.node(away).snapshots.receiver
        receiving.accept(leader.settings.server_id, offer).addCallback(partials.append)
        self.assertTrue(cluster.run_until(lambda: bool(partials)))
        partials[0].append(0, data)
        partials[0].commit()
        self.assertTrue(cluster.run_until(lambda: receiving.received_count == 2))
        self.assertEqual((raft.commit_index, raft.applied_index), (index, index - 1))
        self.assertTrue(cluster.run_until(lambda: raft.applied_index == index))
        cluster.run(1)
        self.assertEqual(raft.log.base_index, index)

    @pytest.mark.gate
    def test_a_receiver_that_crashes_has_the_old_state_or_the_new_one(self) -> None:
        """S06, S07, S14: it crashes in each call of its disk in turn."""
        found = {self._die_in_call(number) for number in range(1, 40)}
        self.assertEqual(len(found), 2)

    def _die_in_call(self, number: int) -> int:
        """Return the index of the snapshot that the receiver found on its disk, or 0."""
        cluster = Cluster(seed=number)
        _, away = behind(cluster)
        halted: list[bool] = []
        cluster.servers[away].disk.halt_at(number, lambda: halted.append(True))
        cluster.network.heal()
        cluster.run_until(lambda: bool(halted) or everybody_has(cluster, 10), 5)
        cluster.crash(away, keep=("some", "none", "all")[number % 3])
        cluster.start(away)
        index = cluster.node(away).status().snapshots.index
        self.assertTrue(cluster.run_until(lambda: everybody_has(cluster, 10)), number)
        write(cluster, cluster.elect(), 1)
        self.assertTrue(cluster.run_until(lambda: everybody_has(cluster, 11)), number)
        cluster.check_replay()
        return index

    def test_a_transfer_goes_on_after_lost_connections(self) -> None:
        """S06: each connection loses other chunks."""
        cluster = Cluster()
        behind(cluster)
        cluster.network.faults.drop = 0.5
        cluster.network.heal()
        self.assertTrue(cluster.run_until(lambda: everybody_has(cluster, 10), 60))

    @pytest.mark.gate
    def test_a_partial_snapshot_goes_once_a_new_leader_has_sent_its_entries(self) -> None:
        cluster = Cluster()
        leader, away = behind(cluster)

        def has_partial() -> bool:
            return any(name.endswith(".part") for name in cluster.servers[away].disk.file_names())

        cluster.network.heal()
        self.assertTrue(cluster.run_until(has_partial))
        cluster.network.partition(*([each] for each in cluster.ids))
        cluster.run(60)
        self.assertTrue(has_partial(), "the transfer could still be resumed")
        old_id = leader.settings.server_id
        cluster.network.heal()
        cluster.network.partition([old_id], [each for each in cluster.ids if each != old_id])
        self.assertTrue(cluster.run_until(lambda: everybody_has(cluster, 10) and not has_partial(), 60))
        self.assertEqual(cluster.node(away).status().snapshots.index, 0)

    def test_the_log_is_compacted_as_soon_as_entries_overtake_a_received_snapshot(self) -> None:
        cluster = Cluster()
        leader, away = behind(cluster)
        node, old_id = cluster.node(away), leader.settings.server_id
        cluster.network.heal()
        self.assertTrue(cluster.run_until(lambda: bool(node.snapshots.newest_index)))
        cluster.servers[away].snapshot_seconds = lambda: 100
        cluster.network.partition([old_id], [each for each in cluster.ids if each != old_id])
        self.assertTrue(cluster.run_until(lambda: everybody_has(cluster, 10)))
        self.assertGreater(node.status().first_index, 10)

    def test_the_reserve_is_renewed_when_the_compaction_has_freed_space(self) -> None:
        cluster = Cluster(1)
        cluster.start()
        leader, disk = cluster.elect(), cluster.servers["s1"].disk
        write(cluster, leader, 10)
        disk.free = 500_000
        leader.take_snapshot()
        self.assertTrue(cluster.run_until(lambda: bool(leader.snapshots.newest_index)))
        self.assertNotIn("/data/snapshots/.reserve", disk.file_names())
        disk.free = 8 << 20
        self.assertTrue(cluster.run_until(lambda: "/data/snapshots/.reserve" in disk.file_names()))

    @pytest.mark.gate
    def test_a_full_disk_causes_one_quiet_attempt_at_a_snapshot(self) -> None:
        cluster = Cluster(1)
        cluster.start()
        leader = cluster.elect()
        take(cluster, "s1")
        write(cluster, leader, 1)
        begin = self.enterContext(
            mock.patch.object(leader.snapshots.taker, "begin", wraps=leader.snapshots.taker.begin)
        )
        cluster.servers["s1"].disk.fill()
        for _ in range(100):
            leader.propose(bytes(200)).addErrback(lambda _: None)
            cluster.run(0.1)
        self.assertEqual((begin.call_count, leader.status().snapshots.taking.failure), (1, ""))

    @pytest.mark.gate
    def test_a_receiver_with_a_full_disk_says_so_and_gets_the_snapshot_later(self) -> None:
        """S10, D08."""
        cluster = Cluster()
        leader, away = behind(cluster)
        receiver, disk = cluster.node(away), cluster.servers[away].disk
        disk.free = 100
        logged: list[str] = []
        globalLogPublisher.addObserver(observer := lambda event: logged.append(str(formatEvent(event))))
        self.addCleanup(globalLogPublisher.removeObserver, observer)
        cluster.network.heal()
        cluster.run(5)
        problem = receiver.status().snapshots.failure
        self.assertIn("bytes, but only 100 are free", problem)
        self.assertIn(f"This server needs a snapshot and can't receive it: {problem}.", receiver.status().waiting_for)
        self.assertIn(f"{away} is far behind and needs a snapshot", " ".join(leader.status().waiting_for))
        self.assertEqual(
            [text for text in logged if "no snapshot can be received" in text],
            [f"no snapshot can be received: {problem}"],
        )
        attempts = [text for text in logged if f"is being sent to {away}" in text or f"did not reach {away}" in text]
        self.assertEqual(len(attempts), 2, "later attempts are not logged")
        cluster.run(LOG_INTERVAL_S)
        self.assertEqual(len([text for text in logged if f"did not reach {away}" in text]), 2)
        write(cluster, leader, 1)
        disk.free = 1 << 20
        self.assertTrue(cluster.run_until(lambda: everybody_has(cluster, 11), 60))
        self.assertEqual(receiver.status().snapshots.failure, "")

    @pytest.mark.gate
    def test_a_receiver_whose_quota_is_used_up_does_not_log_each_attempt(self) -> None:
        """D08: the disk itself has room. So the server begins to receive, several times a second."""
        cluster = Cluster()
        _, away = behind(cluster)
        disk = cluster.servers[away].disk
        disk.fill(but_for=100)
        self.patch(disk, "free_bytes", lambda path: 1 << 40)
        logged: list[str] = []
        globalLogPublisher.addObserver(observer := lambda event: logged.append(str(formatEvent(event))))
        self.addCleanup(globalLogPublisher.removeObserver, observer)
        cluster.network.heal()
        cluster.run(LOG_INTERVAL_S / 2)
        for text in ("sends the snapshot", "no snapshot can be received"):
            self.assertEqual(len([line for line in logged if text in line]), 1, text)
        disk.fill(False)
        self.assertTrue(cluster.run_until(lambda: everybody_has(cluster, 10)))

    def test_a_damaged_snapshot_is_replaced_by_a_new_one(self) -> None:
        """S11, D18: no server could accept the damaged one."""
        cluster = Cluster()
        leader, away = behind(cluster)
        disk = cluster.servers[leader.settings.server_id].disk
        [path] = [path for path in disk.file_names() if path.endswith(".snapshot")]
        data = disk.read_file(path)
        disk.write_file(path, data[:-100] + bytes([data[-100] ^ 4]) + data[-99:])
        cluster.network.heal()
        self.assertTrue(cluster.run_until(lambda: everybody_has(cluster, 10)))
        status = leader.status().snapshots
        self.assertEqual((status.taking.taken, status.problem), (2, ""))
        self.assertEqual(cluster.node(away).status().snapshots.received, 1)
        write(cluster, leader, 1)
        self.assertTrue(cluster.run_until(lambda: everybody_has(cluster, 11)))

    def test_a_leader_whose_newest_snapshot_was_deleted_takes_another_one(self) -> None:
        """S11: the older one doesn't reach to the log in memory. So nobody could be added before the next snapshot."""
        cluster = Cluster(passive=1)
        cluster.start(*cluster.founders)
        leader = cluster.elect()
        name = leader.settings.server_id
        for _ in range(2):
            write(cluster, leader, 10)
            take(cluster, name)
        disk = cluster.servers[name].disk
        disk.unlink([path for path in disk.file_names() if path.endswith(".snapshot")][-1])
        leader.snapshots.restore_files()
        cluster.start("s4")
        results: list[Any] = []
        leader.change_membership(Change(voters=("s4",))).addBoth(results.append)
        self.assertTrue(cluster.run_until(lambda: bool(results)))
        self.assertEqual(results[0].voters, ("s1", "s2", "s3", "s4"))

    def test_the_next_leader_sends_its_own_snapshot(self) -> None:
        """S06, S15."""
        cluster = Cluster()
        leader, away = behind(cluster)
        others = [server_id for server_id in cluster.ids if server_id not in (away, leader.settings.server_id)]
        take(cluster, *others)
        cluster.network.heal()
        self.assertTrue(cluster.run_until(lambda: bool(cluster.network.transfers)))
        cluster.crash(leader.settings.server_id)
        self.assertTrue(cluster.run_until(lambda: everybody_has(cluster, 10)))
        self.assertEqual(cluster.elect().settings.server_id, others[0])

    def test_proposals_of_a_deposed_leader_have_an_unknown_outcome(self) -> None:
        cluster = Cluster()
        cluster.start()
        leader = cluster.elect()
        old = leader.settings.server_id
        others = [server_id for server_id in cluster.ids if server_id != old]
        cluster.run(1)
        cluster.network.partition([old], others)
        failures: list[Any] = []
        leader.propose(b"lost").addErrback(failures.append)
        cluster.run_until(lambda: (cluster.leader() or leader) is not leader)
        write(cluster, cluster.elect(), 5)
        take(cluster, *others)
        cluster.network.heal()
        self.assertTrue(cluster.run_until(lambda: everybody_has(cluster, 5)))
        self.assertIsInstance(failures[0].value, OutcomeUnknown)

    def test_a_proposal_that_a_snapshot_overtook_has_an_unknown_outcome(self) -> None:
        """C12: the entry is committed, but the snapshot arrives before the slow machine gets there."""

        class Slow(RecordingMachine):
            seconds = 0.0

            def apply(self, first_index: int, commands: Sequence[bytes], time_ms: int) -> Sequence[int]:
                cluster.clock.now += self.seconds * len(commands)
                return super().apply(first_index, commands, time_ms)

            def snapshot(self) -> Sequence[bytes]:
                return [b" ".join(self.commands)]

            def restore(self, chunks: Sequence[bytes]) -> None:
                self.commands = chunks[0].split()

        cluster = Cluster(machine=Slow)
        cluster.start()
        leader = cluster.elect()
        old = leader.settings.server_id
        others = [server_id for server_id in cluster.ids if server_id != old]
        cluster.servers[old].machine.seconds = 0.01
        outcomes: list[Any] = []
        for _ in range(300):
            leader.propose(b"x").addBoth(outcomes.append)
        assert leader.raft is not None
        raft = leader.raft
        self.assertTrue(cluster.run_until(lambda: raft.commit_index > 300))
        cluster.network.partition([old], others)
        self.assertTrue(cluster.run_until(lambda: cluster.leader() is not leader))
        write(cluster, cluster.elect(), 1)
        take(cluster, *others)
        self.assertLess(len(outcomes), 300, "the machine is still busy")
        cluster.network.heal()
        self.assertTrue(cluster.run_until(lambda: everybody_has(cluster, 301)))
        self.assertEqual(leader.status().snapshots.received, 1)
        self.assertEqual(len(outcomes), 300)
        self.assertIsInstance(outcomes[-1].value, OutcomeUnknown)
