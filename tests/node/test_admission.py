"""The queue before the log, without a cluster. A call is the decimal text of its microseconds."""

from __future__ import annotations

import itertools
from collections import deque
from types import SimpleNamespace

import pytest
from twisted.internet.task import Clock

from txraft.errors import NotLeader
from txraft.node.requests.admission import COMMANDS, QUERIES, TICK_S, Admission, Busy, Line


class Server:
    """`admitted` has the names of requests in the order of their admission, and `refused` their errors."""

    def __init__(self):
        self.clock, self.commit_s, self.is_held, self.has_leader = Clock(), 0.0, False, True
        pace = SimpleNamespace(
            leader_wait_s=5,
            commit_s=lambda: self.commit_s,
            share_of_backlog_s=float,
            are_commands_held=lambda: self.is_held,
            is_switching=bool,
            is_leaderless=lambda: not self.has_leader,
            refusal=lambda: None if self.has_leader else NotLeader(None),
        )
        self.admission = Admission(self.clock, pace)
        self.admission.times = SimpleNamespace(estimate_us=int)
        self.admitted, self.groups, self.refused, self._running = [], [], {}, deque()

    def line(self, is_ordered=True):
        return Line(self._admit, lambda names, error: self.refused.update(dict.fromkeys(names, error)), is_ordered)

    def _admit(self, names, charge):
        self.admitted += names
        self.groups.append(names)
        self._running += [charge] * len(names)

    def ask(self, line, names, us=20_000, kind=COMMANDS):
        for name in names:
            if charge := self.admission.enter(kind, us):
                self._admit([name], charge)
            else:
                self.admission.add(line, kind, [(name, name, b"%d" % us)])
        self.clock.advance(0)

    def answer(self, count=1):
        """Answer the oldest requests, and return those that are admitted instead."""
        before = len(self.admitted)
        for _ in range(count):
            self._running.popleft().release()
            self.clock.advance(0)
        return self.admitted[before:]


@pytest.fixture
def server():
    return Server()


def test_a_group_that_fits_is_admitted_whole_and_needs_no_timer(server):
    assert server.admission.enter(COMMANDS, 100, 500)
    assert not server.admission.enter(COMMANDS, 100, 3)
    assert server.clock.getDelayedCalls() == []


@pytest.mark.parametrize(("us", "commit_s", "count"), [(20_000, 0, 3), (1000, 0, 50), (1000, 0.1, 250), (10**7, 0, 2)])
def test_the_budget_is_50_ms_and_twice_the_time_to_commit_but_two_requests_at_least(server, us, commit_s, count):
    server.commit_s = commit_s
    server.ask(server.line(), range(1000), us)
    assert server.admitted == [*range(count)]
    assert server.admission.waiting == 1000 - count


def test_the_budget_is_admitted_in_several_groups(server):
    server.admission.add(server.line(), COMMANDS, [(number, number, b"1000") for number in range(100)])
    server.clock.advance(0)
    assert [len(group) for group in server.groups] == [17, 17, 16]


def test_each_request_returns_what_it_took_and_an_empty_queue_has_no_timer(server):
    server.admission.add(server.line(), COMMANDS, [(number, number, b"%d" % (7 * number)) for number in range(300)])
    server.clock.advance(0)
    server.answer(300)
    assert (server.admission.load_us, server.admission.counts) == ([0, 0], [0, 0])
    assert server.clock.getDelayedCalls() == []


@pytest.mark.parametrize("answered", [0, 30, 70, 90])
def test_a_cheap_call_passes_a_whole_round_of_other_callers(server, answered):
    for number in range(100):
        server.ask(server.line(), [number])
    server.answer(answered)
    server.ask(server.line(), ["renewal"], 50)
    assert server.answer()[0] == "renewal"


def test_callers_share_the_time_and_not_the_count(server):
    server.ask(server.line(), [f"slow {number}" for number in range(100)], 20_000)
    server.ask(server.line(), [f"quick {number}" for number in range(400)], 5000)
    names = [name.split()[0] for name in server.answer(200)]
    assert names.count("quick") == pytest.approx(4 * names.count("slow"), rel=0.1)


def test_new_connections_do_not_starve_an_old_one(server):
    server.ask(server.line(), range(10), 20_000)
    for number in range(600):
        while server.admission.waiting < 12:
            server.ask(server.line(), [f"new {number}"], 5000)
        server.answer()
    assert {*range(10)} <= {*server.admitted}


@pytest.mark.parametrize(("others", "before", "within"), [(1, 49, 2), (40, 50, 100)])
def test_a_slow_call_waits_for_its_fair_turn_but_not_much_longer_than_two_seconds(server, others, before, within):
    for number in range(others):
        server.ask(server.line(), [(number, each) for each in range(200)])
    server.ask(server.line(), ["slow"], 10**6)
    assert "slow" not in server.answer(before)
    assert "slow" in server.answer(within)


@pytest.mark.parametrize(("waiting", "shares"), [(1, 1), (3, 3), (8, 8), (100, 8)])
def test_the_share_of_a_line_grows_with_its_waiting_requests_up_to_eight(server, waiting, shares):
    wanted = {server.line(): ("many", waiting), server.line(): ("single", 1)}
    serial = itertools.count()
    for _ in range(400):
        for line, (name, size) in wanted.items():
            while len(line.tickets) < size:
                server.ask(line, [(name, next(serial))])
        server.answer()
    names = [name for name, _ in server.admitted]
    assert names.count("many") / names.count("single") == pytest.approx(shares, abs=1.1)


@pytest.mark.parametrize("batches", [1, 4, 20])
def test_the_extra_shares_of_batches_spare_a_quiet_caller_and_delay_a_loop_by_about_seven_turns(server, batches):
    for number in range(batches):
        server.ask(server.line(), [(number, each) for each in range(300)])
    server.answer(100)
    server.ask(line := server.line(), ["quiet"])
    assert "quiet" in server.answer(batches + 1)
    server.ask(line, ["again"])
    assert "again" in server.answer(batches + 8)


def test_a_cheap_call_goes_first_right_after_the_turn_of_a_quiet_caller(server):
    server.ask(server.line(), range(100))
    server.answer(20)
    server.ask(server.line(), ["quiet"])
    assert "quiet" in server.answer(2)
    server.ask(server.line(), ["renewal"], 50)
    assert server.answer()[0] == "renewal"


def test_only_a_request_that_still_waits_is_refused(server):
    line = server.line()
    server.ask(line, range(6))
    server.admission.give_up(line, [1, 4])
    assert {name: type(error) for name, error in server.refused.items()} == {4: Busy}
    assert server.answer(2) == [3, 5]


def test_a_cheap_request_does_not_wait_for_the_turn_of_a_withdrawn_slow_one(server):
    line = server.line()
    server.ask(server.line(), range(100))
    server.ask(line, ["slow"], 10**7)
    server.ask(line, ["cheap"], 50)
    server.admission.give_up(line, ["slow"])
    assert server.answer()[0] == "cheap"


@pytest.mark.parametrize(
    ("waited_s", "is_ordered", "then"), [(0.9, True, [5, 6, 7]), (1, True, [29, 28, 5]), (0, False, [29, 28, 5])]
)
def test_each_request_that_is_given_up_gives_one_turn_to_the_newest(server, waited_s, is_ordered, then):
    line = server.line(is_ordered)
    server.ask(line, range(30))
    server.clock.advance(waited_s)
    server.admission.give_up(line, [3, 4])
    assert server.answer(3) == then


def test_a_query_that_is_given_up_gives_its_turn_only_to_a_query(server):
    line = server.line()
    server.ask(line, range(10))
    server.ask(line, "abc", kind=QUERIES)
    server.ask(line, range(10, 20))
    server.clock.advance(1)
    server.admission.give_up(line, "ab")
    assert server.answer(3) == ["c", 3, 4]


def test_one_turn_in_ten_goes_to_the_oldest(server):
    line = server.line(is_ordered=False)
    server.ask(line, range(200))
    server.admission.give_up(line, range(3, 100))
    assert sum(name < 150 for name in server.answer(30)) == 3


def test_a_line_that_was_empty_is_in_order_again(server):
    line = server.line()
    server.ask(line, range(30))
    server.clock.advance(2)
    server.admission.give_up(line, range(3, 30))
    server.ask(line, range(30, 40))
    server.admission.give_up(line, [31])
    assert server.answer(3) == [30, 32, 33]


def test_only_requests_that_have_waited_for_the_machine_count_as_given_up(server):
    line = server.line()
    server.ask(line, range(9))
    server.admission.give_up(line, [3])
    server.clock.advance(0.5)
    server.admission.give_up(line, [0, 4, 5])
    server.is_held = True
    server.clock.advance(TICK_S)
    server.admission.give_up(line, [6])
    server.is_held, server.has_leader = False, False
    server.clock.advance(TICK_S)
    server.admission.give_up(line, [7])
    assert (server.admission.given_up, server.admission.given_up_at) == (2, 0.5)


def test_queries_pass_commands_only_while_those_are_held(server):
    line = server.line()
    server.ask(line, range(6))
    server.ask(line, ["query"], kind=QUERIES)
    assert server.admitted == [0, 1, 2]
    server.is_held = True
    server.clock.advance(TICK_S)
    assert server.admitted == [0, 1, 2, "query"]
    assert server.answer(4) == []
    server.is_held = False
    server.clock.advance(TICK_S)
    assert server.admitted[4:] == [3, 4, 5]


def test_a_request_waits_for_a_leader_from_its_arrival_or_from_the_loss_of_the_leader(server):
    line = server.line()
    server.ask(line, range(4))
    server.clock.advance(20)
    server.has_leader = False
    server.clock.pump([1] * 3)
    server.ask(line, ["later"])
    assert server.answer(3) == []
    server.clock.pump([1] * 2)
    assert server.refused == {}
    server.clock.advance(1)
    assert [*server.refused] == [3]
    server.clock.pump([1] * 2)
    assert isinstance(server.refused["later"], NotLeader)


def test_withdrawals_leave_no_garbage_while_nothing_is_admitted(server):
    line = server.line()
    server.ask(line, range(5))
    for number in range(5, 1000):
        server.ask(line, [number])
        server.admission.give_up(line, [number])
    assert len(server.admission._turns) < 200
