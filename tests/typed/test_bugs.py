"""The tracebacks that a server logs."""

import pytest
from twisted.logger import capturedLogs

from tests.support.typed_log import Log
from txraft import Machine, command, query
from txraft.testing.world.cluster import Cluster
from txraft.typed import bugs
from txraft.typed.calls.methods import encode_call
from txraft.typed.state_machine import TypedStateMachine
from txraft.util import development
from txraft.util.tracebacks import traceback_of


class Shop(Machine):
    prices: dict[str, int]

    @command
    def buy(self, item: str) -> int:
        try:
            return self.prices[item]
        except KeyError:
            return 1 // len(self.prices)

    @command
    def refuse(self, item: str) -> int:
        try:
            return self.prices[item]
        except KeyError as error:
            raise ValueError("sold out") from error

    @query
    def price(self, item: str) -> int:
        return self.prices[item]


BUY, REFUSE, PRICE = (encode_call(each, ("tea\n" + "a" * 999,), {}) for each in (Shop.buy, Shop.refuse, Shop.price))


@pytest.fixture
def traced(monkeypatch):
    monkeypatch.setattr(bugs, "monotonic", lambda: 0.0)
    with capturedLogs() as events:
        yield lambda key="name": [each[key] for each in events if each.get("traceback")]


@pytest.fixture
def log():
    log = Log(Shop)
    log.replica.answer_for(lambda index: True)
    return log


def test_a_traceback_has_functions_source_and_causes_and_changes_no_outcome(log, traced):
    assert log.append(BUY) == Log(Shop).append(BUY)
    [text] = traced("traceback")
    assert ", in buy\n    return self.prices[item]\n" in text and "\nKeyError: 'tea\\naaa" in text
    assert "During handling" in text and "\nZeroDivisionError: " in text and "a" * 200 not in text


def test_each_bug_has_its_own_pause_and_refusals_are_quiet(log, traced, monkeypatch):
    for now_s in (0, bugs.PAUSE_S - 1, bugs.PAUSE_S):
        monkeypatch.setattr(bugs, "monotonic", lambda now_s=now_s: now_s)
        for entry in [REFUSE, BUY] * 20:
            log.append(entry)
        log.replica.query(PRICE)
    assert traced() == ["Shop.buy", "Shop.price"] * 2


def test_a_developer_also_sees_a_wrapped_bug(log, traced, monkeypatch):
    monkeypatch.setattr(development, "is_on", True)
    log.append(REFUSE)
    assert "the direct cause" in traced("traceback")[0]


def test_a_child_begins_a_pause_unless_it_was_forked_in_one(log, traced, monkeypatch):
    for now_s, expected in ((0, []), (bugs.PAUSE_S + 1, ["Shop.price"])):
        monkeypatch.setattr(bugs, "monotonic", lambda now_s=now_s: now_s)
        log.replica.query_ended(PRICE, Log(Shop).replica.query(PRICE), 2.0)
        log.replica.query(PRICE)
        assert traced() == expected


def test_only_the_server_that_answers_logs_the_traceback(traced):
    cluster = Cluster(0, machine_of=lambda name: TypedStateMachine(Shop))
    for name in cluster.founders:
        cluster.start(name)
    cluster.elect()
    cluster.run(2)
    for count, node in enumerate(cluster.running(), 1):
        node.propose_many([REFUSE, BUY])
        cluster.run(1)
        assert traced("log_source")[count - 1 :] == [cluster.servers[node.raft.server_id].machine.bug_log]


def test_a_circle_of_causes_and_a_group_are_shown_once():
    member = KeyError(10**5000)
    group = member.__cause__ = ExceptionGroup("all", [member])
    assert traceback_of(group) == "ExceptionGroup: all (1 sub-exception)\n  | KeyError: its text can't be shown"
