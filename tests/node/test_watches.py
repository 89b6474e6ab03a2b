"""When a server evaluates watched queries."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

from twisted.internet.defer import CancelledError, Deferred
from twisted.internet.task import Clock

from txraft.errors import NotLeader
from txraft.machine_extras import MachineExtras
from txraft.node.local_server import Phase
from txraft.node.requests.blocking_watches import BlockingWatches
from txraft.node.requests.watches import CONFIRM_S, REST, SLICE_S, Watches
from txraft.node.settings import NodeSettings


class Server:
    """A server whose state is a number. Each query takes `each_s`. `asked` has all of them."""

    def __init__(self, each_s: float = 0.0) -> None:
        self.clock = Clock()
        self.state, self.diversion, self.diverts_reads, self.phase = 0, None, False, Phase.RUNNING
        self.each_s = each_s
        self.query_s = 0.0
        self.asked: list[bytes] = []
        self.raft = self.live = SimpleNamespace(applied_index=0)
        self.confirmations: list[Deferred[Any]] = []
        self.settings, self.raft.role = NodeSettings(server_id="1"), None
        blocking = BlockingWatches(self, MachineExtras(), None)
        self.watches = Watches(self, self.query, self.read, None, MachineExtras(), blocking)

    def read(self) -> Deferred[Any]:
        self.confirmations.append(Deferred())
        return self.confirmations[-1]

    def query(self, request: bytes) -> object:
        self.asked.append(request)
        self.clock.rightNow += self.each_s
        if request == b"broken":
            raise SystemExit
        return self.state

    def apply(self, state: int) -> None:
        self.state = state
        self.raft.applied_index += 1
        self.watches.update(self.raft.applied_index)

    def watch(self, seen: int = 0, request: bytes = b"state") -> tuple[Deferred[Any], list[Any]]:
        outcomes: list[Any] = []
        waiter = self.watches.wait(request, lambda answer: answer != seen)
        waiter.addErrback(lambda failure: failure.value).addCallback(outcomes.append)
        return waiter, outcomes


def test_a_watch_ends_when_the_answer_changes() -> None:
    server = Server()
    _, outcomes = server.watch()
    server.apply(0)
    server.clock.advance(0)
    assert outcomes == []
    server.apply(1)
    server.clock.advance(0)
    assert outcomes == [1]
    assert len(server.watches) == 0


def test_entries_of_one_turn_cost_one_evaluation() -> None:
    server = Server()
    _, outcomes = server.watch()
    for state in (1, 2, 3):
        server.apply(state)
    server.clock.advance(0)
    assert (outcomes, len(server.asked)) == ([3], 1)


def test_watches_take_a_bounded_part_of_the_time_and_all_get_their_turn() -> None:
    server = Server(each_s=SLICE_S / 4)
    requests = [b"%d" % number for number in range(100)]
    for request in requests:
        server.watch(request=request)
    for _ in range(5000):
        server.apply(0)
        server.clock.advance(SLICE_S / 10)
    share = len(server.asked) * server.each_s / server.clock.seconds()
    assert 0.8 / (1 + REST) < share <= 1 / (1 + REST) + 0.01
    assert server.asked[-100:] == (requests * 2)[requests.index(server.asked[-100]) :][:100]


def test_the_exception_of_a_query_ends_its_watch() -> None:
    server = Server()
    _, broken = server.watch(request=b"broken")
    _, outcomes = server.watch()
    server.apply(1)
    server.clock.advance(0)
    assert (str(broken[0]), outcomes) == ("the query raised SystemExit()", [1])


def test_all_watches_end_when_the_leader_is_lost() -> None:
    server = Server()
    _, outcomes = server.watch()
    server.clock.advance(CONFIRM_S)
    server.confirmations[0].callback([])
    server.clock.advance(CONFIRM_S)
    assert outcomes == []
    error = NotLeader(None)
    server.confirmations[1].errback(error)
    assert outcomes == [error]
    assert server.clock.getDelayedCalls() == []


def test_a_cancelled_watch_is_not_evaluated() -> None:
    server = Server()
    waiter, outcomes = server.watch()
    waiter.cancel()
    server.apply(1)
    server.clock.advance(CONFIRM_S)
    assert isinstance(outcomes[0], CancelledError)
    assert server.asked == []
    assert server.clock.getDelayedCalls() == []
