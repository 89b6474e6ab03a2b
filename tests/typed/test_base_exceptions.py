"""What happens if a machine raises something that is no `Exception`, or that looks like a cancellation."""

import asyncio
import concurrent.futures
import datetime

import pytest
from twisted.internet import defer
from twisted.logger import capturedLogs

from tests.support.typed_log import Log
from txraft import Machine, command, on_leader, query
from txraft.errors import CommandFailed


class Abort(BaseException):
    pass


HARMLESS = [asyncio.CancelledError, defer.CancelledError, concurrent.futures.CancelledError, GeneratorExit, Abort]
KINDS = [*HARMLESS, SystemExit, KeyboardInterrupt, MemoryError, RecursionError]


class Raiser(Machine):
    kind: int

    @command
    def fail(self, kind: int) -> None:
        self.kind = kind
        raise KINDS[kind]("why")

    @query
    def look(self) -> None:
        raise KINDS[self.kind]("why")

    @command
    def tidy(self) -> None:
        pass

    @on_leader(tidy)
    def find_work(self):
        self.look()

    def wake_at(self):
        return datetime.timedelta()

    def wake(self):
        self.look()


@pytest.mark.parametrize("kind", HARMLESS)
def test_the_caller_gets_an_error_that_is_no_cancellation(kind):
    log = Log(Raiser)
    with pytest.raises(CommandFailed, match=f"{kind.__name__}: why"):
        log.call(Raiser.fail, KINDS.index(kind))
    with pytest.raises(CommandFailed, match=f"{kind.__name__}: why"):
        log.ask(Raiser.look)
    with capturedLogs() as events:
        log.replica.advance(3, 1000, 1000)
        assert log.replica.next_command(1000) is None
    assert [event["method"] for event in events] == ["Raiser.wake", "Raiser.find_work"]


@pytest.mark.parametrize("kind", KINDS[len(HARMLESS) :])
def test_what_depends_on_the_server_stops_it(kind):
    log = Log(Raiser)
    with pytest.raises(kind):
        log.call(Raiser.fail, KINDS.index(kind))
    with pytest.raises(kind):
        log.replica.advance(3, 1000, 1000)
