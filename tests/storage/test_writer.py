"""The writer thread: it runs one job at a time, in order, and reports on the reactor's thread."""

from __future__ import annotations

import asyncio
import threading
import time
from queue import Empty, SimpleQueue

from twisted.internet.task import Clock
from twisted.trial.unittest import SynchronousTestCase
from zope.interface.verify import verifyObject

from txraft.server.embedded.loop_reactor import LoopReactor
from txraft.storage import writer
from txraft.storage.writer import IWriter, WriterThread
from txraft.testing.world.writer import FakeWriter

DEADLINE_S = 60


class CallsFromThreads:
    """The part of a reactor that other threads may use. `run_until` plays the reactor's thread."""

    def __init__(self):
        self.calls = SimpleQueue()
        self.count = 0

    def callFromThread(self, call, *args):
        self.count += 1
        self.calls.put((call, args))

    def run_until(self, deferred):
        while not deferred.called:
            call, args = self.calls.get(timeout=DEADLINE_S)
            call(*args)
        return deferred


class WriterThreadTests(SynchronousTestCase):
    def setUp(self):
        self.reactor = CallsFromThreads()
        self.writer = WriterThread(self.reactor)
        self.addCleanup(lambda: self.reactor.run_until(self.writer.stop()))

    def result(self, deferred):
        return self.successResultOf(self.reactor.run_until(deferred))

    def test_provides_its_interface(self):
        self.assertTrue(verifyObject(IWriter, self.writer))

    def test_a_job_runs_on_another_thread_and_its_result_comes_back(self):
        self.assertNotEqual(self.result(self.writer.run(threading.get_ident)), threading.get_ident())
        self.assertEqual(self.result(self.writer.run(divmod, 7, 3)), (2, 1))

    def test_a_result_is_reported_on_the_reactors_thread(self):
        """T10: no other thread may touch the core."""
        seen = []
        self.result(self.writer.run(int).addCallback(lambda _: seen.append(threading.get_ident())))
        self.assertEqual(seen, [threading.get_ident()])

    def test_no_thread_exists_before_the_first_job(self):
        """The process may fork before the first job."""
        before = threading.active_count()
        other = WriterThread(self.reactor)
        self.assertEqual(threading.active_count(), before)
        self.assertTrue(other.stop().called)

    def test_jobs_keep_their_order_while_python_refuses_a_thread(self):
        def refuse(thread):
            raise RuntimeError("can't create new thread at interpreter shutdown")

        order, refusal = [], self.patch(threading.Thread, "start", refuse)
        jobs = [self.writer.run(order.append, number) for number in range(3)]
        self.assertEqual(order, [])
        self.result(self.writer.stop())
        self.assertEqual((order, [each.called for each in jobs]), ([0, 1, 2], [True] * 3))
        self.writer.run(order.append, 3)
        refusal.restore()
        self.result(self.writer.run(order.append, 4))
        self.assertEqual(order, [0, 1, 2, 3, 4])

    def test_jobs_run_in_order_one_at_a_time(self):
        """D16."""
        order = []
        jobs = [self.writer.run(order.append, number) for number in range(200)]
        self.result(jobs[-1])
        self.assertEqual(order, list(range(200)))

    def test_a_failure_is_reported_and_the_next_job_runs(self):
        """D16: the failure is reported."""
        failed = self.writer.run(divmod, 1, 0)
        self.assertEqual(self.result(self.writer.run(int)), 0)
        self.failureResultOf(failed, ZeroDivisionError)

    def test_afterwards_runs_when_the_result_was_reported_and_before_the_next_job(self):
        order = []
        reported = []
        self.writer.run(
            order.append, 1, afterwards=lambda: (reported.append(self.reactor.calls.qsize()), order.append(2))
        )
        self.result(self.writer.run(order.append, 3))
        self.assertEqual(order, [1, 2, 3])
        self.assertEqual(reported, [1])

    def test_afterwards_does_not_run_after_a_failure(self):
        order = []
        self.writer.run(divmod, 1, 0, afterwards=lambda: order.append("afterwards")).addErrback(lambda _: None)
        self.result(self.writer.run(int))
        self.assertEqual(order, [])

    def test_stop_finishes_all_jobs_and_ends_the_thread(self):
        before = threading.active_count()
        order = []
        for number in range(20):
            self.writer.run(order.append, number)
        self.assertIsNone(self.result(self.writer.stop()))
        self.assertEqual(order, list(range(20)))
        self.assertEqual(threading.active_count(), before)


def test_a_job_that_outlives_an_embedded_servers_loop_ends_the_thread_quietly(monkeypatch):
    uncaught = []
    monkeypatch.setattr(threading, "excepthook", uncaught.append)
    loop, threads, has_closed = asyncio.new_event_loop(), SimpleQueue(), threading.Event()
    disk = WriterThread(LoopReactor(loop))
    disk.run(lambda: (threads.put(threading.current_thread()), has_closed.wait(DEADLINE_S)))
    thread = threads.get(timeout=DEADLINE_S)
    loop.close()
    has_closed.set()
    thread.join(DEADLINE_S)
    assert not thread.is_alive() and uncaught == []


class WaitTests(SynchronousTestCase):
    """A test that took `DEADLINE_S` would have blocked where it must not. The result would then be there."""

    def start(self, max_wait_s):
        self.reactor = CallsFromThreads()
        self.writer = WriterThread(self.reactor, max_wait_s=max_wait_s)
        self.disk = threading.Event()
        self.addCleanup(lambda: self.reactor.run_until(self.writer.stop()))
        self.addCleanup(self.disk.set)
        self.reactor.run_until(self.writer.run(int))

    def when_waited_for(self, job, *args):
        while not self.writer._is_waiting:
            time.sleep(0.001)
        return job(*args)

    def test_a_quick_job_is_reported_within_the_call_and_wakes_no_reactor(self):
        self.start(DEADLINE_S)
        for _ in range(20):
            done = self.writer.run(self.when_waited_for, divmod, 7, 3)
            self.writer.wait()
            self.assertEqual(self.successResultOf(done), (2, 1))
        # The thread may lose the processor just when it has handed over a result.
        self.assertLess(self.reactor.count, 10)

    def test_so_is_a_failure(self):
        self.start(DEADLINE_S)
        done = self.writer.run(divmod, 1, 0)
        self.writer.wait()
        self.failureResultOf(done, ZeroDivisionError)

    def test_a_hanging_disk_is_waited_for_once_and_reported_later(self):
        self.start(DEADLINE_S)
        self.writer._max_wait_s = 0.001
        done = self.writer.run(self.disk.wait, DEADLINE_S / 2)
        self.writer.wait()
        self.writer._max_wait_s = DEADLINE_S
        self.writer.wait()
        self.assertNoResult(done)
        self.disk.set()
        self.assertTrue(self.successResultOf(self.reactor.run_until(done)))

    def test_after_a_slow_job_nobody_waits_until_one_was_quick_again(self):
        now = [0]
        self.patch(writer, "monotonic", lambda: now[-1])
        self.start(DEADLINE_S)
        self.reactor.run_until(self.writer.run(now.append, DEADLINE_S))
        quick = self.writer.run(self.disk.wait, DEADLINE_S / 2)
        self.writer.wait()
        self.assertNoResult(quick)
        self.disk.set()
        self.reactor.run_until(quick)
        done = self.writer.run(int)
        self.writer.wait()
        self.successResultOf(done)

    def test_nobody_waits_behind_another_job(self):
        self.start(DEADLINE_S)
        jobs = [self.writer.run(self.disk.wait, DEADLINE_S / 2), self.writer.run(int)]
        self.writer.wait()
        self.assertEqual([job.called for job in jobs], [False, False])

    def test_by_default_nobody_waits(self):
        self.start(0.0)
        done = self.writer.run(int)
        report, _ = self.reactor.calls.get(timeout=DEADLINE_S)
        self.writer.wait()
        self.assertNoResult(done)
        report()

    def test_a_result_that_arrives_as_the_wait_ends_is_not_lost(self):
        self.start(DEADLINE_S)
        results = self.writer._results

        class TooLate:
            put, empty = results.put, results.empty

            def get(self, timeout=None):
                if timeout is None:
                    return results.get()
                is_handed_over.wait(timeout)
                raise Empty

        is_handed_over, self.writer._results = threading.Event(), TooLate()
        done = self.writer.run(self.when_waited_for, int, afterwards=is_handed_over.set)
        self.writer.wait()
        self.assertEqual((self.successResultOf(done), self.reactor.count), (0, 1))


class FakeWriterTests(SynchronousTestCase):
    def test_only_a_quick_job_is_waited_for(self):
        for seconds, is_done in ((0.0005, True), (0.002, False)):
            clock, order = Clock(), []
            fake = FakeWriter(clock, lambda seconds=seconds: seconds)
            done = fake.run(order.append, "a")
            fake.wait()
            self.assertEqual(done.called, is_done)
            clock.pump([1, 1])
            self.assertEqual((done.called, order), (True, ["a"]))

    def test_a_job_touches_the_disk_at_half_time_and_is_reported_at_the_end(self):
        clock = Clock()
        other = FakeWriter(clock, lambda: 1.0)
        order = []
        done = other.run(order.append, "a", afterwards=lambda: order.append("afterwards"))
        second = other.run(order.append, "b")
        clock.advance(0.5)
        self.assertEqual(order, ["a"])
        self.assertNoResult(done)
        clock.advance(0.5)
        self.successResultOf(done)
        self.assertEqual(order, ["a", "afterwards"])
        clock.pump([0.5, 0.5])
        self.successResultOf(second)
        self.assertEqual(order, ["a", "afterwards", "b"])

    def test_a_failure_is_reported_without_afterwards(self):
        clock = Clock()
        order = []
        done = FakeWriter(clock).run(divmod, 1, 0, afterwards=lambda: order.append("afterwards"))
        clock.pump([0, 0])
        self.failureResultOf(done, ZeroDivisionError)
        self.assertEqual(order, [])

    def test_after_a_crash_nothing_more_happens(self):
        for seconds in (0.2, 0.7):
            clock = Clock()
            other = FakeWriter(clock, lambda: 1.0)
            order = []
            done = [other.run(order.append, number) for number in range(3)]
            clock.advance(seconds)
            other.crash()
            clock.pump([1.0] * 5)
            self.assertEqual(order, [0][: seconds > 0.5])
            for each in done:
                self.assertNoResult(each)
