"""Jobs in real forked children, in a process with threads, sockets and a busy disk."""

from __future__ import annotations

import gc
import io
import logging
import os
import signal
import socket
import sys
import tempfile
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from twisted.internet import reactor as installed_reactor
from twisted.internet.defer import CancelledError
from twisted.internet.task import LoopingCall, deferLater
from twisted.logger import Logger, capturedLogs, formatEvent
from twisted.trial.unittest import TestCase
from zope.interface.verify import verifyObject

from tests.support.processes import children
from txraft.errors import ChildFailed
from txraft.node import child_output
from txraft.node.forking import Bounded, Forker, IForker, has_children

reactor: Any = installed_reactor


async def until(condition: Callable[[], object]) -> None:
    poll = LoopingCall(lambda: poll.stop() if condition() else None)
    await poll.start(0.01)


@pytest.mark.process
class ForkerTests(TestCase):
    timeout = 20

    async def setUp(self) -> None:
        await deferLater(reactor, 0)  # The reactor opens files when it first runs.
        self.forker = Forker(reactor, silence_s=60)
        directory = tempfile.TemporaryDirectory()
        self.addCleanup(directory.cleanup)
        self.path = Path(directory.name, "written")
        self.children = children()
        self.descriptors = len(os.listdir("/dev/fd"))

    def tearDown(self) -> None:
        self.assertEqual(children(), self.children)
        self.assertEqual(len(os.listdir("/dev/fd")), self.descriptors)

    def test_provides_its_interface(self) -> None:
        self.assertTrue(verifyObject(IForker, self.forker))

    async def test_a_job_works_on_a_copy_of_the_parents_memory(self) -> None:
        state = ["before"]

        def job(alive: Callable[[], None]) -> None:
            state.append("child")
            self.path.write_text(repr(state))

        done = self.forker.run(job)
        state.append("after")
        await done
        self.assertEqual(self.path.read_text(), "['before', 'child']")
        self.assertEqual(state, ["before", "after"])

    async def test_a_fork_leaves_the_garbage_collector_as_it_was_and_the_child_has_none(self) -> None:
        gc.freeze()
        self.addCleanup(gc.unfreeze)
        done = self.forker.run(lambda alive: b"on" if gc.isenabled() else b"off")
        self.assertEqual((gc.get_freeze_count() > 0, gc.isenabled(), has_children()), (True, True, True))
        self.assertEqual((await done, has_children()), (b"off", False))

    async def test_a_long_result_arrives_whole_even_if_it_looks_like_signs_of_life(self) -> None:
        self.assertEqual(await self.forker.run(lambda alive: b"." * 1_000_000), b"." * 1_000_000)

    async def test_the_exception_of_a_job_is_reported(self) -> None:
        def job(alive: Callable[[], None]) -> None:
            alive()
            raise ValueError("no room")

        with self.assertRaisesRegex(ChildFailed, "^ValueError: no room$") as caught:
            await self.forker.run(job)
        self.assertEqual(caught.exception.raised, "ValueError")

    @pytest.mark.full
    async def test_the_death_of_a_child_is_reported(self) -> None:
        with self.assertRaisesRegex(ChildFailed, "^signal 9$"):
            await self.forker.run(lambda alive: os.kill(os.getpid(), signal.SIGKILL))
        with self.assertRaisesRegex(ChildFailed, "^it exited without a report$") as caught:
            await self.forker.run(lambda alive: os._exit(0))
        self.assertEqual(caught.exception.raised, "")

    @pytest.mark.full
    async def test_a_silent_child_is_killed(self) -> None:
        lock = threading.Lock()
        lock.acquire()
        with self.assertRaisesRegex(ChildFailed, "^killed: silent for 0.5 s$"):
            await Forker(reactor, silence_s=0.5).run(lambda alive: lock.acquire() or None)

    async def test_a_limit_of_a_billion_open_files_does_not_delay_a_child(self) -> None:
        """Containers often have it. Without close_range(), as on Alpine, each number takes a system call."""
        self.patch(os, "sysconf", lambda name: 1 << 30)
        self.patch(os, "closerange", lambda first, stop: None if stop - first < 1 << 20 else os._exit(1))
        await self.forker.run(lambda alive: None)

    @pytest.mark.full
    async def test_a_child_that_reports_regularly_may_take_long(self) -> None:
        def job(alive: Callable[[], None]) -> None:
            for _ in range(40):
                time.sleep(0.1)
                alive()

        await Forker(reactor, silence_s=2).run(job)

    @pytest.mark.full
    async def test_a_pause_of_the_parent_is_no_silence_of_the_child(self) -> None:
        def job(alive: Callable[[], None]) -> None:
            while not self.path.exists():
                time.sleep(0.01)
                alive()

        done = Forker(reactor, silence_s=1).run(job)
        # Timers run right after such a call, before anything is read.
        reactor.callFromThread(lambda: (time.sleep(1.1), reactor.callLater(0.2, self.path.touch)))
        await done

    async def test_cancelling_kills_the_child(self) -> None:
        done = self.forker.run(lambda alive: time.sleep(1000))
        done.cancel()
        with self.assertRaises(CancelledError):
            await done
        await until(lambda: children() == self.children)
        await until(lambda: len(os.listdir("/dev/fd")) == self.descriptors)

    async def test_a_child_holds_no_socket_of_its_parent(self) -> None:
        here, there = socket.socketpair()
        done = self.forker.run(lambda alive: time.sleep(1000))
        here.close()
        there.settimeout(60)
        self.assertEqual(there.recv(1), b"")
        there.close()
        done.addErrback(lambda failure: failure.trap(CancelledError) and None)
        done.cancel()
        await until(lambda: children() == self.children)
        await until(lambda: len(os.listdir("/dev/fd")) == self.descriptors)

    @pytest.mark.full
    async def test_a_child_exits_when_its_parent_dies(self) -> None:
        def parent(alive: Callable[[], None]) -> None:
            pid = os.getpid()
            if os.fork():
                os._exit(0)
            while os.getppid() == pid:
                time.sleep(0.01)
            alive()
            self.path.write_text("still here")
            os._exit(0)

        with self.assertRaises(ChildFailed):
            await self.forker.run(parent)
        self.assertFalse(self.path.exists())

    async def test_a_child_goes_on_at_the_signals_that_stop_its_parent(self) -> None:
        def job(alive: Callable[[], None]) -> bytes:
            os.kill(os.getpid(), signal.SIGINT)
            os.kill(os.getpid(), signal.SIGTERM)
            return b"done"

        self.assertEqual(await self.forker.run(job), b"done")

    async def test_signal_handlers_of_the_parent_do_not_run_in_the_child(self) -> None:
        old = signal.signal(signal.SIGUSR2, lambda *_: self.path.write_text("ran"))
        try:
            with self.assertRaisesRegex(ChildFailed, f"^signal {int(signal.SIGUSR2)}$"):
                await self.forker.run(lambda alive: os.kill(os.getpid(), signal.SIGUSR2))
        finally:
            signal.signal(signal.SIGUSR2, old)
        self.assertFalse(self.path.exists())
        self.assertEqual(signal.pthread_sigmask(signal.SIG_BLOCK, ()), set())

    async def test_a_write_to_a_file_of_the_parent_lands_in_no_file_or_pipe_of_the_child(self) -> None:
        held = self.path.with_name("held").open("w+b", buffering=0)

        def job(alive: Callable[[], None]) -> bytes:
            for _ in range(held.fileno()):
                os.open(self.path, os.O_WRONLY | os.O_CREAT)
            held.write(b"the user's")
            self.assertRaises(OSError, held.read)
            return b"done"

        with held:
            self.assertEqual((await self.forker.run(job), self.path.read_bytes()), (b"done", b""))

    async def test_the_parent_prints_and_logs_for_a_child_even_if_that_fails(self) -> None:
        def job(alive: Callable[[], None]) -> None:
            log.warning("%s%%", 5, extra={"path": Path("p")}, exc_info=KeyError(7))
            Logger("plugin").warn("{text}", text="{x}")
            print("one\nunfinished", end="")
            raise ValueError("late")

        log, handler = logging.getLogger(self.id()), logging.FileHandler(self.path)
        handler.setFormatter(logging.Formatter("%(levelname)s %(funcName)s %(path)s %(message)s"))
        self.patch(log, "handlers", [handler])
        self.patch(sys, "stdout", printed := io.StringIO())
        with capturedLogs() as events, self.assertRaisesRegex(ChildFailed, "^ValueError: late$"):
            await self.forker.run(job)
        handler.close()
        self.assertEqual(self.path.read_text(), "WARNING job p 5%\nKeyError: 7\n")
        self.assertEqual(printed.getvalue(), "one\nunfinished\n")
        self.assertEqual([formatEvent(each) for each in events if each["log_namespace"] == "plugin"], ["{x}"])

    @pytest.mark.full
    async def test_long_output_arrives_whole_between_signs_of_life_up_to_a_limit(self) -> None:
        def work() -> bytes:
            signal.setitimer(signal.ITIMER_REAL, 0.001, 0.001)
            print(line * 5)
            return b"done"

        line = "!>?" * 300_000 + "\n"
        self.patch(child_output, "MAX_MESSAGES", 3)
        self.patch(sys, "stdout", printed := io.StringIO())
        with capturedLogs() as events:
            self.assertEqual(await self.forker.run(Bounded(work, 1 << 30)), b"done")
        self.assertTrue(printed.getvalue() == line * 3)
        self.assertEqual(sum("its further output is discarded" in formatEvent(each) for each in events), 1)

    @pytest.mark.full
    async def test_an_endless_loop_that_prints_is_killed(self) -> None:
        def job(alive: Callable[[], None]) -> None:
            while True:
                print("again")
                time.sleep(0.03)

        with self.assertRaisesRegex(ChildFailed, "^killed: silent"):
            await Forker(reactor, silence_s=0.2).run(job)
