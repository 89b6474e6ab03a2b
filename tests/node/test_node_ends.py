"""How pending requests end: when the leadership is lost, at a stop, and when a server cannot start."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any
from unittest import mock

import pytest
from twisted.internet.error import CannotListenError
from twisted.logger import Logger, eventAsText, globalLogPublisher
from twisted.trial.unittest import SynchronousTestCase

from tests.support.nodes import Outcome, started
from txraft.core.log import LogSlice
from txraft.core.messages import AppendEntries
from txraft.errors import CommandTooLarge, NotLeader, OutcomeUnknown, Stopped, StorageError
from txraft.node import RaftNode
from txraft.node import node as node_module
from txraft.node.diagnosis.status import Phase
from txraft.testing.workloads.recording import RecordingMachine
from txraft.testing.world.cluster import Cluster
from txraft.testing.world.network import SimulatedTransport


def others_than(cluster: Cluster, node: RaftNode) -> list[str]:
    return [server_id for server_id in cluster.ids if server_id != node.settings.server_id]


class LeadershipLost(SynchronousTestCase):
    def test_a_proposal_whose_entry_was_replaced_by_a_no_op_fails(self) -> None:
        """C09, C12, T02: after a pause, the old leader gets all messages of the next one in one turn."""
        cluster, old = started(size=3)
        name, others = old.settings.server_id, others_than(cluster, old)
        lost = Outcome(old.propose(b"lost"))
        cluster.network.partition([name], others)
        cluster.run(0.02)
        self.assertEqual(old.raft.log.command(3), b"lost")
        cluster.pause(name)
        cluster.run_until(lambda: cluster.leader() not in (None, old), 5)
        new = cluster.elect()
        term, log, commit_index = new.raft.term, new.raft.log, new.raft.commit_index
        entries = AppendEntries(term, 2, log.term(2), 2, 0, log.slice(3, 1000))
        heartbeat = AppendEntries(term, log.last_index, term, commit_index, 0, LogSlice(log.last_index + 1))
        old._main_loop.receive(new.settings.server_id, [entries, heartbeat])
        self.assertEqual(old.raft.commit_index, 3)
        cluster.resume(name)
        cluster.run(1)
        self.assertEqual(old.raft.log.command(3), b"", "a no-op is there now")
        self.assertIsInstance(lost.value, OutcomeUnknown)

    def test_a_leader_with_a_hanging_disk_fails_pending_requests_when_it_steps_down(self) -> None:
        """C12, D14: the other servers have committed the entry, but this one will never apply it."""
        cluster, old = started(size=3)
        cluster.servers[old.settings.server_id].disk_seconds = lambda: 1e9
        proposed = Outcome(old.propose(b"x"))
        cluster.run(0.1)
        read = Outcome(old.read(b""))
        cluster.run(0.1)
        self.assertEqual((old.raft.commit_index, proposed.fired, read.fired), (3, [], []))
        cluster.run(5)
        self.assertIsInstance(proposed.value, OutcomeUnknown)
        self.assertIsInstance(read.value, NotLeader)

    @pytest.mark.gate
    def test_committed_durable_entries_are_answered_after_the_leadership_was_lost(self) -> None:
        """C10: the outcome is known, so the client gets it."""
        clusters: list[Cluster] = []

        class Slow(RecordingMachine):
            def apply(self, first_index: int, commands: Sequence[bytes], time_ms: int) -> Sequence[int]:
                clusters[0].clock.now += 0.01 * len(commands)
                return super().apply(first_index, commands, time_ms)

        cluster, old = started(size=3, machine=Slow)
        clusters.append(cluster)
        outcomes = [Outcome(old.propose(b"%d" % number)) for number in range(300)]
        cluster.run_until(lambda: old.raft.commit_index > 300)
        cluster.network.partition([old.settings.server_id], others_than(cluster, old))
        cluster.run_until(lambda: old.raft.role.name != "leader")
        self.assertTrue(any(not outcome.fired for outcome in outcomes), "the machine is still busy")
        cluster.run_until(lambda: all(outcome.fired for outcome in outcomes))
        self.assertEqual([outcome.value for outcome in outcomes], list(range(1, 301)))


class Stop(SynchronousTestCase):
    def test_a_start_and_a_stop_in_one_turn_are_no_failure(self) -> None:
        """T13: nothing is written after the data directory was closed."""
        cluster = Cluster(seed=1, size=1)
        cluster.start()
        node = cluster.node("s1")
        failed, stopped = Outcome(node.when_failed()), Outcome(node.stopService())
        cluster.run(10)
        self.assertEqual((stopped.fired, failed.fired, node.failure), ([None], [], None))

    @pytest.mark.gate
    def test_any_callback_may_stop_the_server(self) -> None:
        """T07, T13: whichever request ends first, every request is answered and the server does not fail."""
        actions: list[Callable[[RaftNode], Any]] = [
            lambda node: node.propose(b"x"),
            lambda node: node.propose_many([b"x", b"y"]),
            lambda node: node.read(b""),
            lambda node: node.read_many([b"", b""]),
        ]
        for first in actions:
            for size in (1, 3):
                cluster, node = started(size=size)
                stopped: list[Outcome] = []
                waiting = first(node).addCallback(lambda _: stopped.append(Outcome(node.stopService())))  # noqa: B023
                rest = [Outcome(action(node)) for action in actions]
                cluster.run(10)
                self.assertEqual((stopped[0].fired, node.failure), ([None], None))
                self.assertTrue(waiting.called)
                self.assertEqual([len(outcome.fired) for outcome in rest], [1, 1, 1, 1])

    def test_a_stop_waits_for_the_outstanding_write_and_begins_no_other(self) -> None:
        """T13, D16."""
        cluster, node = started(size=3)
        follower = cluster.node(others_than(cluster, node)[0])
        disk = cluster.servers[follower.settings.server_id].disk
        cluster.servers[follower.settings.server_id].disk_seconds = lambda: 0.2
        for _ in range(3):
            node.propose(b"x").addErrback(lambda failure: failure.trap(OutcomeUnknown))
            cluster.run(0.05)
        stopped = Outcome(follower.stopService())
        cluster.run(0.05)
        self.assertEqual(stopped.fired, [], "the write is still outstanding")
        cluster.run(1)
        self.assertEqual((stopped.fired, follower.failure), ([None], None))
        calls = disk.calls.total()
        cluster.run(1)
        self.assertEqual(disk.calls.total(), calls)

    def test_a_second_stop_waits_for_the_first(self) -> None:
        """T13."""
        cluster, node = started()
        cluster.servers["s1"].disk_seconds = lambda: 0.2
        outcome = Outcome(node.propose(b"x"))
        stops = [Outcome(node.stopService())]
        cluster.run(0.1)
        stops.append(Outcome(node.stopService()))
        self.assertEqual([stop.fired for stop in stops], [[], []])
        cluster.run(2)
        self.assertEqual([stop.fired for stop in stops], [[None], [None]])
        self.assertEqual(outcome.value, 1)


class LifeCycle(SynchronousTestCase):
    def test_a_server_runs_then_drains_then_closes(self) -> None:
        cluster = Cluster(seed=1, size=1)
        cluster.start()
        node = cluster.elect()
        phases = [node.phase]
        node.stopService()
        phases.append(node.phase)
        cluster.run(1)
        self.assertEqual([*phases, node.phase], [Phase.RUNNING, Phase.DRAINING, Phase.CLOSED])

    def test_a_failed_server_stays_failed_when_it_is_stopped(self) -> None:
        cluster, node = started()
        node.fail_with(StorageError("the disk is gone"))
        stopped = Outcome(node.stopService())
        cluster.run(1)
        self.assertEqual((node.phase, stopped.fired), (Phase.FAILED, [None]))
        self.assertEqual(node.status().role, "failed")

    def test_a_stop_goes_on_if_some_requests_cannot_be_ended(self) -> None:
        cluster = Cluster(seed=1, stop_timeout=10)
        cluster.start()
        node, logged = cluster.elect(), []
        cluster.network.partition([node.settings.server_id], others_than(cluster, node))
        read = Outcome(node.read(b""))
        self.patch(node._forwarder, "end", lambda why, stopped: 1 / 0)
        self.patch(node_module, "_log", Logger(observer=logged.append))
        stopped = Outcome(node.stopService())
        cluster.run(0.1)
        self.assertEqual((node.phase, stopped.fired), (Phase.CLOSED, [None]))
        self.assertIsInstance(read.value, Stopped)
        self.assertEqual([event["log_failure"].type for event in logged], [ZeroDivisionError])


class Start(SynchronousTestCase):
    def test_a_server_that_cannot_listen_closes_its_data_directory(self) -> None:
        """T13, D12: so the start can be tried again."""
        cluster = Cluster(seed=1, size=1)
        refusal = mock.Mock(side_effect=CannotListenError("localhost", 1, OSError("in use")))
        with mock.patch.object(SimulatedTransport, "start", refusal):
            self.assertRaises(CannotListenError, cluster.start)
        node = cluster.node("s1")
        cluster.run(1)
        self.assertFalse(node.running)
        self.assertEqual(node.status().role, "stopped")
        self.assertIsInstance(Outcome(node.propose(b"x")).value, Stopped)
        self.assertEqual(Outcome(node.stopService()).fired, [None], "there is nothing to stop")
        node.startService()
        self.assertEqual(cluster.elect(), node)

    def test_an_empty_log_with_a_later_term_is_refused(self) -> None:
        """D11: the server had entries once. With an empty log it could vote for a leader that lacks them."""
        cluster = Cluster(seed=1, size=1)
        cluster.start()
        cluster.elect()
        state = cluster.servers["s1"].disk.read_file("/data/raft.state")
        segment = cluster.servers["s1"].disk.read_file("/data/raft.log.0000000000000001")
        cluster.crash("s1")
        disk = cluster.servers["s1"].disk
        disk.write_file("/data/raft.state", state)
        disk.write_file("/data/raft.log.0000000000000001", segment[:512] + bytes(len(segment) - 512))
        error = self.assertRaises(StorageError, cluster.start)
        self.assertIn("the log is empty", str(error))
        cluster.run(1)


class Commands(SynchronousTestCase):
    def test_a_command_that_is_not_bytes_is_refused(self) -> None:
        """T12, T05: such a command would stop the server later, and a bytearray could still change."""
        cluster, node = started()
        for command in ("text", bytearray(b"x"), memoryview(b"x"), None, 3):
            self.assertRaises(TypeError, node.propose, command)
            self.assertRaises(TypeError, node.propose_many, [b"x", command])
        cluster.run(0.1)
        self.assertEqual((node.raft.log.last_index, node.failure), (2, None))

    def test_neither_the_log_nor_the_status_shows_a_payload(self) -> None:
        """T14, original 32: whether it is refused, applied or lost, and when the server fails."""
        events: list[Any] = []
        globalLogPublisher.addObserver(events.append)
        self.addCleanup(globalLogPublisher.removeObserver, events.append)
        cluster, node = started(size=3, max_command_bytes=100)
        statuses = []
        for command in (b"payload", b"payload" * 100):
            node.propose(command).addErrback(lambda failure: failure.trap(CommandTooLarge))
            node.read(command).addErrback(lambda failure: failure.trap(CommandTooLarge))
            cluster.run(0.1)
            statuses += [repr(each.status()) for each in cluster.running()]
        cluster.servers[node.settings.server_id].disk.fail("fdatasync")
        node.propose(b"payload").addErrback(lambda failure: failure.trap(OutcomeUnknown))
        cluster.run(3)
        statuses += [repr(each.status()) for each in cluster.running()]
        self.assertIsInstance(node.failure, StorageError)
        shown = [eventAsText(event) for event in events] + statuses
        self.assertGreater(len(shown), 15)
        self.assertEqual([text for text in shown if "payload" in text], [])

    def test_changing_a_list_after_it_was_proposed_has_no_effect(self) -> None:
        """T05."""
        cluster, node = started(size=3)
        commands = [b"a", b"b"]
        outcome = Outcome(node.propose_many(commands))
        commands[0] = b"changed"
        commands.append(b"more")
        cluster.run(1)
        self.assertEqual(outcome.value, [1, 2])
        for server in cluster.servers.values():
            self.assertEqual(server.machine.commands, [b"a", b"b"])

    @pytest.mark.gate
    def test_a_machine_that_changes_its_argument_changes_no_log(self) -> None:
        """T05: a machine must not do that, but it only has a copy."""

        class Reversing(RecordingMachine):
            def apply(self, first_index: int, commands: Any, time_ms: int) -> Sequence[int]:
                places = super().apply(first_index, list(commands), time_ms)
                commands.reverse()
                return places

        cluster, node = started(size=3, machine=Reversing)
        node.propose_many([b"a", b"b", b"c"])
        cluster.run(1)
        for server in cluster.servers.values():
            log = server.node.raft.log
            self.assertEqual([log.command(index) for index in (3, 4, 5)], [b"a", b"b", b"c"])
