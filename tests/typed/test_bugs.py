"""The tracebacks that a server logs."""

import attrs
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

RETRYING = """
import functools

def retry(method):
    @functools.wraps(method)
    def attempt(*arguments):
        try:
            return method(*arguments)
        except Exception as error:
            raise RuntimeError("given up") from error
    return attempt
"""
exec(compile(RETRYING, "/site-packages/retrying.py", "exec"), library := {"__name__": "retrying"})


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

    @command
    @library["retry"]
    def insist(self, item: str) -> int:
        if not item:
            raise ValueError("no item")
        return self.prices[item]

    @command
    def inspect(self) -> None:
        attrs.fields(int)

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


@pytest.mark.parametrize("is_developer", [False, True])
def test_only_a_developer_sees_what_a_library_raises(log, traced, monkeypatch, is_developer):
    monkeypatch.setattr(development, "is_on", is_developer)
    log.append(encode_call(Shop.inspect, (), {}))
    assert traced("file") == ["test_bugs.py"] * is_developer


@pytest.mark.parametrize(("item", "files"), [("tea", ["test_bugs.py"]), ("", [])])
def test_an_exception_that_a_decorator_wraps_counts_as_without_the_decorator(log, traced, item, files):
    log.append(encode_call(Shop.insist, (item,), {}))
    assert traced("file") == files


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
