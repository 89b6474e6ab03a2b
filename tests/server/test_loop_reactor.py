"""The reactor of a server inside of a program with asyncio keeps the promises of Twisted's."""

from __future__ import annotations

import asyncio
import socket
import sys
from unittest import mock

from twisted.internet.error import ConnectionDone
from twisted.internet.protocol import Factory, Protocol
from twisted.logger import capturedLogs

from txraft.server.embedded.loop_reactor import LoopReactor


def with_reactor(test):
    async def main():
        reactor = LoopReactor(asyncio.get_running_loop())
        try:
            await asyncio.wait_for(test(reactor, asyncio.Queue()), 10)
        finally:
            await reactor.close()

    return lambda: asyncio.run(main())


@with_reactor
async def test_calls_without_a_delay_run_in_their_order_unless_they_are_cancelled(reactor, seen):
    calls = [reactor.callLater(0, seen.put_nowait, item=number) for number in range(3)]
    calls[1].cancel()
    assert (seen.empty(), reactor.getDelayedCalls()) == (True, [calls[0], calls[2]])
    assert [await seen.get(), await seen.get()] == [0, 2]
    assert (calls[0].active(), reactor.getDelayedCalls()) == (False, [])


@with_reactor
async def test_a_timer_can_be_put_off_and_brought_forward(reactor, seen):
    later, sooner = reactor.callLater(0, seen.put_nowait, "later"), reactor.callLater(60, seen.put_nowait, "sooner")
    sooner.reset(0)
    later.reset(0.05)
    due = later.getTime()
    assert [await seen.get(), await seen.get()] == ["sooner", "later"]
    assert reactor.seconds() >= due and reactor.getDelayedCalls() == []


@with_reactor
async def test_the_next_call_follows_the_event_and_precedes_the_next_turn(reactor, seen):
    def event():
        reactor.loop.call_soon(seen.put_nowait, "turn")
        reactor.call_next(lambda: seen.put_nowait("cancelled")).cancel()
        reactor.call_next(lambda: seen.put_nowait("next"))
        seen.put_nowait("event")

    reactor.callFromThread(event)
    assert [await seen.get() for _ in range(3)] == ["event", "next", "turn"]


@with_reactor
async def test_next_calls_that_cause_each_other_leave_turns_to_the_program(reactor, seen):
    def again(left=3):
        if left:
            reactor.call_next(lambda: again(left - 1))
        seen.put_nowait(left)

    reactor.callLater(0, again)
    reactor.callLater(0, seen.put_nowait, "program")
    assert [await seen.get() for _ in range(5)] == [3, 2, "program", 1, 0]


@with_reactor
async def test_system_exit_in_a_timer_or_a_read_is_logged_and_does_not_end_the_program(reactor, seen):
    class Exiting(Protocol):
        def dataReceived(self, data):
            seen.put_nowait(data)
            sys.exit()

    ours, theirs = socket.socketpair()
    with ours, theirs, capturedLogs() as events:
        reactor.adoptStreamConnection(ours.fileno(), socket.AF_UNIX, Factory.forProtocol(Exiting))
        reactor.callLater(0, sys.exit)
        theirs.send(b"data")
        assert await seen.get() == b"data"
    assert [event["log_failure"].type for event in events if "log_failure" in event] == [SystemExit] * 2


@with_reactor
async def test_a_connection_ends_when_its_peer_leaves_or_its_protocol_raises(reactor, seen):
    class Failing(Protocol):
        def dataReceived(self, data):
            raise ValueError(data)

        def connectionLost(self, reason):
            seen.put_nowait(reason.type)

    for end, expected in [(lambda peer: peer.close(), ConnectionDone), (lambda peer: peer.send(b"x"), ValueError)]:
        ours, theirs = socket.socketpair()
        with ours, theirs, capturedLogs():
            reactor.adoptStreamConnection(ours.fileno(), socket.AF_UNIX, Factory.forProtocol(Failing))
            end(theirs)
            assert await seen.get() is expected
    assert reactor.getReaders() == []


def test_the_loop_has_a_real_clock_until_its_last_reactor_closes(monkeypatch):
    monkeypatch.setitem(sys.modules, "freezegun", None)

    async def main():
        loop = asyncio.get_running_loop()
        first, second = LoopReactor(loop), LoopReactor(loop)
        with mock.patch("time.monotonic", lambda: -1.0):
            await first.close()
            assert loop.time() > 0
            await second.close()
            assert loop.time() == -1

    asyncio.run(main())
