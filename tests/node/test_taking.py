"""When snapshots are taken, and how: by a child, in slices, or at once. Also what happens after a failure."""

from __future__ import annotations

import errno
from collections import Counter
from types import SimpleNamespace

import pytest
from twisted.internet.defer import Deferred, fail, succeed
from twisted.logger import LogLevel, globalLogPublisher
from twisted.trial.unittest import SynchronousTestCase
from zope.interface import alsoProvides, implementer

from tests.support.snapshot_cases import Server, meta
from txraft.errors import ChildFailed, SnapshotRefused, StorageError
from txraft.interfaces import ISnapshotImage, IStreamedSnapshot, SnapshotWay
from txraft.node.forking import IForker
from txraft.node.machine.state import State, chunks_of, snapshot_of
from txraft.node.settings import NodeSettings
from txraft.node.snapshots import taking
from txraft.node.snapshots.policy import LOG_SIZE
from txraft.node.snapshots.taking import RETRY_S, SLICE_BYTES, TOO_LARGE_RETRY_S, URGENT_RETRY_S, SnapshotTaker
from txraft.sessions.table import SessionTable


class Machine:
    """A machine without an image. Its state is `index`, the last index that it has applied."""

    def __init__(self, clock):
        self.clock = clock
        self.index = 7
        self.chunk_s = 0.0
        self.calls = []
        self.failure = None

    def snapshot(self):
        self.calls.append("snapshot")
        if self.failure is not None:
            raise self.failure
        return [b"state at %d" % self.index] * 20


@implementer(ISnapshotImage)
class MachineWithImage(Machine):
    snapshot_way = SnapshotWay.FORK

    def image(self):
        self.calls.append("image")
        return self._chunks(self.index)

    def _chunks(self, index):
        for _ in range(20):
            self.clock.advance(self.chunk_s)
            yield b"state at %d" % index


class Sessions(SessionTable):
    """A table whose image takes as long to begin as to make a chunk."""

    def __init__(self, clock):
        super().__init__()
        self.clock = clock
        self.content = []
        self.image_s = 0.0
        self.images = 0

    def image(self):
        self.images += 1
        self.clock.advance(self.image_s)
        return self.chunks()

    def chunks(self):
        for chunk in self.content:
            self.clock.advance(self.image_s)
            yield chunk


@implementer(IForker)
class FakeForker:
    """Runs the job at once in this process, or hangs, or fails."""

    def __init__(self):
        self.does = "its job"
        self.signs_of_life = 0
        self.hanging = None

    def run(self, job):
        if self.does == "hang":
            self.hanging = Deferred()
            return self.hanging
        if self.does == "fail":
            return fail(ChildFailed("signal 11"))
        job(self._alive)
        return succeed(None)

    def _alive(self):
        self.signs_of_life += 1


class TakerTests(SynchronousTestCase):
    def setUp(self):
        self.server = Server()
        self.clock = self.server.clock
        self.machine = MachineWithImage(self.clock)
        self.sessions = Sessions(self.clock)
        self.forker = FakeForker()
        self.make()
        self.logged = []
        globalLogPublisher.addObserver(self.logged.append)
        self.addCleanup(globalLogPublisher.removeObserver, self.logged.append)

    def make(self):
        settings = NodeSettings(server_id="", snapshot_log_bytes=1000, snapshot_ratio=4, snapshot_slice_ms=5)
        state = self.state = State(self.machine, self.sessions)
        self.taker = SnapshotTaker(
            state, self.server.store, lambda: meta(self.machine.index), self.clock, self.forker, settings
        )

    def is_due(self, log_bytes):
        """Return whether a log of this size makes the server begin a snapshot."""
        conditions = self.taker.conditions()
        return self.taker.is_due(log_bytes) and not any(conditions[each](None) for each in LOG_SIZE.obstacles_to_begin)

    def wait(self, done):
        return self.server.wait(done)

    def taken(self):
        """Take one; (its index, what it holds)."""
        snapshot = self.wait(self.taker.take())
        chunks = self.server.chunks(snapshot)
        self.assertEqual(len(chunks), 20)
        return snapshot.meta.last_index, {*chunks}

    def errors(self):
        return [event["log_format"] for event in self.logged if event["log_level"] is LogLevel.error]

    # -- a snapshot that doesn't fit

    def fail_for_size(self):
        self.server.disk.free = 50_000
        self.forker.run = lambda job: fail(ChildFailed("too large", "SnapshotTooLarge"))
        taken = self.taker.take()
        self.is_due_after(0.25)
        self.failureResultOf(taken, StorageError)

    def is_due_after(self, seconds):
        self.clock.pump([0.125] * int(8 * seconds))
        return self.is_due(1 << 20)

    def test_a_snapshot_that_did_not_fit_is_rarely_repeated_while_nothing_changes(self):
        self.fail_for_size()
        self.assertFalse(self.is_due_after(TOO_LARGE_RETRY_S - 1))
        self.assertTrue(self.is_due_after(TOO_LARGE_RETRY_S / 2))

    def test_a_snapshot_that_did_not_fit_is_repeated_as_soon_as_there_is_more_space(self):
        self.fail_for_size()
        self.assertFalse(self.is_due_after(3))
        self.server.disk.free *= 2
        self.assertTrue(self.is_due_after(2))

    def test_a_snapshot_that_did_not_fit_is_repeated_after_a_pause_if_the_state_changes(self):
        self.fail_for_size()
        self.state.changed_index += 1
        self.assertFalse(self.is_due_after(RETRY_S - 1))
        self.assertTrue(self.is_due_after(RETRY_S / 2))

    def test_a_stop_ends_the_wait_for_space(self):
        self.fail_for_size()
        self.is_due_after(3)
        self.taker.stop()
        self.is_due_after(0.5)
        self.assertEqual(self.clock.getDelayedCalls(), [])

    # -- how

    def test_a_child_writes_the_snapshot_and_reports_regularly(self):
        self.assertEqual(self.taken(), (7, {b"state at 7"}))
        self.assertEqual((self.machine.calls, self.forker.signs_of_life), (["image"], 20))

    def test_a_child_reports_regularly_while_it_writes_the_sessions(self):
        self.sessions.content = [b"ab", b"c"]
        self.taken()
        self.assertEqual((self.forker.signs_of_life, self.sessions.images), (22, 0))

    def test_a_child_that_waits_for_a_core_beside_busy_commands_costs_only_its_cpu_time(self):
        def run(job):
            answer = job(self.forker._alive)
            self.taker.replay_s += 20 * self.machine.chunk_s
            return succeed(answer)

        self.forker.run, self.machine.chunk_s = run, 0.5
        self.patch(taking, "time", SimpleNamespace(process_time=lambda: 2.0))
        self.taker.limit_s = 3
        self.taken()
        self.assertEqual((self.taker.write_s, self.taker.due_s()), (10, 2 * taking.COST_FACTOR))

    def test_a_machine_without_an_image_is_forked(self):
        self.machine = Machine(self.clock)
        self.make()
        self.assertEqual(self.taken(), (7, {b"state at 7"}))
        self.assertEqual(self.forker.signs_of_life, 20)

    def test_after_a_failed_child_the_snapshot_is_taken_in_slices(self):
        self.forker.does = "fail"
        self.assertEqual(self.taken(), (7, {b"state at 7"}))
        (warning,) = [event for event in self.logged if event["log_level"] is LogLevel.warn]
        self.assertIn("signal 11", str(warning["error"]))
        self.assertEqual(self.taker.status().failure, "")

    def test_after_a_failed_child_a_machine_without_an_image_is_written_at_once(self):
        self.machine = Machine(self.clock)
        self.make()
        self.forker.does = "fail"
        self.assertEqual(self.taken(), (7, {b"state at 7"}))

    def test_the_second_attempt_has_the_state_of_its_own_moment(self):
        """S08."""
        self.forker.does = "hang"
        done = self.taker.take()
        self.machine.index = 9
        self.forker.hanging.errback(ChildFailed("killed: silent for 10 s"))
        snapshot = self.wait(done)
        self.assertEqual(snapshot.meta.last_index, 9)
        self.assertEqual({*self.server.chunks(snapshot)}, {b"state at 9"})
        self.assertEqual(self.server.indexes(), [9])

    def test_without_a_forker_the_snapshot_is_taken_in_slices(self):
        self.forker = None
        self.make()
        self.assertEqual(self.taken(), (7, {b"state at 7"}))

    def test_slices_are_short_and_commands_between_them_do_not_show(self):
        """S08, S12."""
        self.machine.snapshot_way = SnapshotWay.INCREMENTAL
        self.machine.chunk_s = 0.002
        done = self.taker.take()
        self.machine.index = 8
        snapshot = self.wait(done)
        self.assertEqual(snapshot.meta.last_index, 7)
        self.assertEqual({*self.server.chunks(snapshot)}, {b"state at 7"})
        self.assertAlmostEqual(self.taker.status().stall_s, 0.006)

    def slices_of_large_chunks(self, log_growth):
        """Return how many chunks each slice has. A chunk takes no time, and the log grows when the snapshot begins."""
        made_at = []

        def image():
            for _ in range(20):
                made_at.append(self.clock.seconds())
                yield bytes(SLICE_BYTES // 4)

        self.machine.snapshot_way, self.machine.image = SnapshotWay.INCREMENTAL, image
        self.server.job_seconds = 1
        self.assertTrue(self.is_due(5 * SLICE_BYTES))
        done = self.taker.take()
        self.assertFalse(self.is_due(5 * SLICE_BYTES + log_growth))
        self.assertEqual(len(self.server.chunks(self.wait(done))), 20)
        return [*Counter(made_at).values()]

    def test_a_slice_holds_few_bytes_even_if_chunks_are_quick_to_make(self):
        self.assertEqual(self.slices_of_large_chunks(log_growth=0), [4] * 5)

    def test_slices_grow_with_the_log_so_that_the_snapshot_keeps_pace(self):
        self.assertEqual(self.slices_of_large_chunks(log_growth=SLICE_BYTES), [4, 8, 8])

    def test_the_sessions_are_written_in_slices_too(self):
        self.machine.snapshot_way = SnapshotWay.INCREMENTAL
        self.sessions.content, self.sessions.image_s = [b"ab"] * 10, 0.004
        self.assertEqual(self.taken()[0], 7)
        # The image and one chunk take longer than a slice.
        self.assertAlmostEqual(self.taker.status().stall_s, 0.012)

    def test_a_stop_does_not_wait_for_all_sessions(self):
        self.machine.snapshot_way = SnapshotWay.INCREMENTAL
        self.sessions.content, self.sessions.image_s = [b"ab"] * 10, 0.004
        self.server.job_seconds = 1
        failures = []
        self.taker.take().addErrback(failures.append)
        stopped = self.taker.stop()
        began = self.clock.seconds()
        self.wait(stopped)
        # Two chunks of the slice, and the removal of the file.
        self.assertLess(self.clock.seconds() - began, 3.5)
        self.assertEqual(len(failures), 1)

    def test_an_inline_snapshot_is_taken_at_once(self):
        self.machine.snapshot_way = SnapshotWay.INLINE
        self.assertEqual(self.taken(), (7, {b"state at 7"}))
        self.assertEqual(self.machine.calls, ["snapshot"])

    def taken_during_a_command(self, change=lambda: None):
        """Take a snapshot whose first slice has only sessions, apply a command after it, and return the chunks."""
        self.sessions.content, self.sessions.image_s = [b"ab"] * 3, 0.004
        self.server.job_seconds = 1
        done = self.taker.take()
        self.machine.index = 8
        change()
        return self.server.chunks(self.wait(done))

    def live_chunks(self):
        for _ in range(3):
            self.clock.advance(0.004)
            yield b"state at %d" % self.machine.index

    def test_an_inline_snapshot_from_a_generator_has_no_later_command(self):
        """S08."""
        self.machine.snapshot_way, self.machine.snapshot = SnapshotWay.INLINE, self.live_chunks
        self.assertEqual(self.taken_during_a_command(), [b"state at 7"] * 3)

    def test_without_a_forker_a_list_and_a_buffer_of_the_live_state_are_copied(self):
        self.machine, self.forker, live = Machine(self.clock), None, [bytearray(b"a")]
        self.machine.snapshot = lambda: live
        self.make()
        self.assertEqual(self.taken_during_a_command(lambda: (live[0].extend(b"b"), live.append(b"c"))), [b"a"])

    def test_an_image_that_is_a_generator_starts_before_the_next_command(self):
        def image():
            yield from [*self.live_chunks()]

        self.machine.snapshot_way, self.machine.image = SnapshotWay.INCREMENTAL, image
        self.assertEqual(self.taken_during_a_command(), [b"state at 7"] * 3)

    def test_an_image_may_reuse_one_buffer_for_its_chunks(self):
        def image():
            buffer = bytearray(1)
            for buffer[0] in b"abc":
                yield buffer

        self.machine.snapshot_way, self.machine.image = SnapshotWay.INCREMENTAL, image
        self.assertEqual(self.taken_during_a_command(), [b"a", b"b", b"c"])

    def test_a_streamed_snapshot_starts_again_if_the_state_is_replaced(self):
        self.machine, self.forker = Machine(self.clock), None
        self.machine.chunks = self.live_chunks
        alsoProvides(self.machine, IStreamedSnapshot)
        self.make()
        chunks = self.taken_during_a_command(lambda: self.state.restored(SimpleNamespace(meta=meta(8))))
        self.assertEqual((chunks, self.server.indexes()), ([b"state at 8"] * 3, [8]))

    # -- when

    def test_a_snapshot_is_due_when_the_log_is_large(self):
        self.assertFalse(self.is_due(999))
        self.assertTrue(self.is_due(1000))

    def test_a_snapshot_is_due_later_if_the_last_one_was_large(self):
        size = self.wait(self.taker.take()).size
        self.assertFalse(self.is_due(4 * size - 1))
        self.assertTrue(self.is_due(4 * size))

    def test_a_request_during_a_snapshot_gets_that_snapshot(self):
        """S13."""
        first, second = self.taker.take(), self.taker.take()
        self.assertFalse(self.is_due(10**9))
        self.assertEqual(self.wait(first), self.wait(second))
        self.assertEqual(self.machine.calls, ["image"])

    def test_an_unchanged_state_is_not_taken_twice(self):
        """S13."""
        first = self.wait(self.taker.take())
        self.assertEqual(self.successResultOf(self.taker.take()), first)
        self.assertEqual(self.machine.calls, ["image"])

    def test_a_machine_that_has_applied_nothing_has_no_snapshot(self):
        self.machine.index = 0
        self.failureResultOf(self.taker.take(), SnapshotRefused)

    # -- failures

    def test_after_a_full_disk_the_next_snapshot_is_due_later(self):
        self.machine.snapshot_way = SnapshotWay.INCREMENTAL
        self.server.disk.fail("pwrite", error=errno.ENOSPC)
        with self.assertRaises(StorageError):
            self.wait(self.taker.take())
        self.assertEqual(self.server.disk.file_names(), [])
        self.assertEqual(len(self.errors()), 1)
        self.assertIn("No space left", self.taker.status().failure)
        at_limit = self.taker.limit_bytes()
        self.assertFalse(self.is_due(at_limit))
        self.clock.advance(URGENT_RETRY_S)
        self.assertEqual([self.is_due(size) for size in (at_limit - 1, at_limit)], [False, True])
        self.clock.advance(RETRY_S - URGENT_RETRY_S)
        self.assertTrue(self.is_due(at_limit - 1))
        self.assertEqual(self.taken()[0], 7)
        self.assertEqual(self.taker.status().failure, "")

    def test_with_a_full_log_the_next_attempt_comes_soon(self):
        for seconds, wait in ((URGENT_RETRY_S / 2, URGENT_RETRY_S), (5.0, 5.0), (2 * RETRY_S, RETRY_S)):
            self.forker.does = "hang"
            done = self.taker.take()
            self.clock.advance(seconds)
            self.forker.hanging.errback(ChildFailed("StorageError: x: full", "StorageError"))
            self.assertRaises(StorageError, self.wait, done)
            self.clock.advance(wait - 0.4)
            self.assertFalse(self.is_due(self.taker.limit_bytes()), seconds)
            self.clock.advance(0.5)
            self.assertTrue(self.is_due(self.taker.limit_bytes()), seconds)

    def test_a_child_with_a_full_disk_is_not_followed_by_another_attempt(self):
        self.forker.does = "hang"
        done = self.taker.take()
        self.forker.hanging.errback(ChildFailed("StorageError: x: pwrite failed: No space left", "StorageError"))
        with self.assertRaisesRegex(StorageError, "No space left"):
            self.wait(done)
        self.assertEqual(self.machine.calls, [])
        self.assertFalse(self.is_due(10**9))

    def test_an_error_of_the_machine_in_a_child_does_not_come_again_in_the_server(self):
        """A large state would keep the server busy for so long that another one is elected."""
        self.forker.does = "hang"
        done = self.taker.take()
        self.forker.hanging.errback(ChildFailed("ValueError: Bank.total has a str", "ValueError"))
        with self.assertRaisesRegex(SnapshotRefused, "Bank.total has a str"):
            self.wait(done)
        self.assertEqual(self.machine.calls, [])

    def test_an_error_of_the_machine_ends_this_snapshot_only(self):
        self.machine = Machine(self.clock)
        self.forker = None
        self.make()
        self.machine.failure = ValueError("not now")
        with self.assertRaisesRegex(ValueError, "not now"):
            self.wait(self.taker.take())
        self.assertEqual(self.taker.status().failure, "not now")

    def test_a_stop_aborts_the_current_snapshot(self):
        self.forker.does = "hang"
        done = self.taker.take()
        stopped = self.taker.stop()
        self.wait(stopped)
        self.failureResultOf(done, SnapshotRefused)
        self.failureResultOf(self.taker.take(), SnapshotRefused)
        self.assertFalse(self.is_due(10**9))
        self.assertEqual((self.errors(), self.server.disk.file_names()), ([], []))

    def test_a_stop_between_slices_leaves_no_file(self):
        self.machine.snapshot_way = SnapshotWay.INCREMENTAL
        self.machine.chunk_s = 0.01
        done = self.taker.take()
        self.wait(self.taker.stop())
        self.failureResultOf(done, SnapshotRefused)
        self.assertEqual(self.server.disk.file_names(), [])

    def test_a_stop_without_a_current_snapshot_is_done_at_once(self):
        self.successResultOf(self.taker.stop())

    def test_the_status_describes_the_current_and_the_last_snapshot(self):
        self.assertEqual((self.taker.status().way, self.taker.status().taken), ("", 0))
        self.forker.does = "hang"
        self.taker.take()
        self.assertEqual(self.taker.status().way, "fork")
        self.clock.advance(2)
        self.forker.hanging.errback(ChildFailed("x"))
        while self.clock.getDelayedCalls():
            self.clock.advance(0)
        status = self.taker.status()
        self.assertEqual((status.way, status.taken, status.seconds, status.stall_s), ("", 1, 2, 0))


@pytest.mark.parametrize("take", [chunks_of, snapshot_of])
@pytest.mark.parametrize(
    ("result", "shown"),
    [
        (b"secret", "bytes"),
        (bytearray(b"secret"), "bytearray"),
        ("secret", "str"),
        (None, "NoneType"),
        (succeed([b"secret"]), "Deferred"),
        ([b"", "secret"], "list containing str"),
        ((5,), "tuple containing int"),
    ],
)
def test_an_error_says_what_snapshot_returned_and_what_it_must_return(take, result, shown):
    with pytest.raises(SnapshotRefused) as raised:
        [*take(SimpleNamespace(snapshot=lambda: result))]
    assert str(raised.value) == f"snapshot() returned {shown}; it must return a list of bytes, such as [data]"


@pytest.mark.parametrize(
    ("result", "chunks"),
    [(b"", []), ("", []), ((), []), ([b""], [b""]), ({1: memoryview(b"a"), 2: bytearray(b"b")}.values(), [b"a", b"b"])],
)
def test_a_snapshot_may_be_empty_or_any_iterable_of_buffers(result, chunks):
    assert snapshot_of(SimpleNamespace(snapshot=lambda: result)) == chunks
