"""The counts of each method, and the log of exceptions that look like bugs."""

from __future__ import annotations

import contextlib
import inspect

import pytest
from twisted.logger import capturedLogs, formatEvent

from tests.support.typed_log import Log
from txraft import Machine, command, query
from txraft.core.levels import CURRENT
from txraft.parts import Jobs
from txraft.typed import counts, state_machine
from txraft.typed.calls.methods import encode_call
from txraft.typed.calls.packs import MAX_PACK_US, encode_pack
from txraft.typed.calls.prefixes import PACK


class Bank(Machine):
    balances: dict[str, int]
    mails: Jobs[str]

    @command
    def deposit(self, account: str, amount: int = 1) -> None:
        if amount < 0:
            raise ValueError("negative")
        assert amount < 1000
        self.balances[account] = self.balances.get(account, 0) + amount
        self.mails.put(account)

    @command
    def close(self, account: str) -> None:
        del self.balances[account]

    @command
    def refuse(self, account: str) -> None:
        try:
            self.balances[account]
        except KeyError:
            raise KeyError(f"no account {account}") from None

    @command
    def lottery(self) -> str:
        return self.random.choice([*self.balances])

    @command
    def mail(self, attempts: int) -> None:
        self.mails.put("", attempts=attempts)

    @query
    def balance(self, account: str) -> int:
        return self.balances[account]


def numbers(replica):
    return {name: (each.calls, each.errors) for name, each in replica.counts.items() if each.calls}


def warnings_of(log, *calls):
    with capturedLogs() as events:
        for method, *args in calls:
            assert log.append(encode_call(method, tuple(args), {}))[:1] == b"!"
    return [*map(formatEvent, events)]


def test_each_run_counts_for_the_method_that_was_called():
    log = Log(Bank)
    log.call(Bank.deposit, "ann")
    log.call(Bank.deposit, "ann", 2)
    log.call(Bank.mails.put, "hello")
    warnings_of(log, (Bank.deposit, "ann", -1))
    log.ask(Bank.balance, "ann")
    with pytest.raises(KeyError):
        log.ask(Bank.balance, "bob")
    assert numbers(log.replica) == {"deposit": (3, 1), "mails.put": (1, 0), "balance": (2, 1)}
    assert (log.replica.counts["deposit"].kind, log.replica.counts["balance"].kind) == ("command", "query")
    assert numbers(log.replayed(Bank)) == {"deposit": (3, 1), "mails.put": (1, 0)}


def test_a_call_that_runs_no_method_counts_nowhere():
    log = Log(Bank)
    outcomes = [log.append(b"junk"), log.append(encode_call(Bank.balance, ("ann",), {}))]
    outcomes.append(log.replica.query(encode_call(Bank.lottery, (), {})))
    assert [each[:1] for each in outcomes] == [b"!"] * 3
    assert numbers(log.replica) == {}


def test_counts_are_in_no_snapshot_and_outlast_a_restore():
    log, other = Log(Bank), Log(Bank)
    with contextlib.suppress(KeyError):
        log.ask(Bank.balance, "ann")
    assert log.replica.snapshot() == other.replica.snapshot()
    log.replica.restore(other.replica.snapshot())
    assert numbers(log.replica) == {"balance": (1, 1)}


@pytest.mark.parametrize(("pause_s", "most_timed"), [(0.01, 5000), (0.00001, 1100)])
def test_a_busy_method_is_sampled_and_its_calls_stay_exact(monkeypatch, pause_s, most_timed):
    log, timed = Log(Bank), []
    log.call(Bank.deposit, "ann")
    count, request = log.replica.counts["balance"], encode_call(Bank.balance, ("ann",), {})
    monkeypatch.setattr(state_machine, "perf_counter", lambda: timed.append(count.calls * pause_s) or timed[-1])
    monkeypatch.setattr(counts, "perf_counter", lambda: timed[-1] + 2e-6)
    for calls in range(1, 5001):
        log.replica.query(request)
        assert count.calls == calls
    assert most_timed * 0.95 < len(timed) <= most_timed
    assert count.seconds == pytest.approx(5000 * 2e-6, rel=0.015)


def test_a_bug_is_logged_once_for_each_line():
    calls = [(Bank.close, "bob"), (Bank.close, "eve"), (Bank.deposit, "ann", 1000), (Bank.lottery,)]
    first, second, third = warnings_of(Log(Bank), *calls, *calls)
    line = inspect.getsourcelines(Bank.close)[1] + 2
    assert first.startswith(f"Bank.close raised KeyError: bob at test_counts.py:{line}, in entry 2. This looks like")
    assert "changed before that line stays changed" in first
    assert second.startswith("Bank.deposit raised AssertionError") and " at test_counts.py:" in second
    assert third.startswith("Bank.lottery raised IndexError") and " at test_counts.py:" in third


def test_a_bug_that_was_rolled_back_gets_no_warning_about_its_changes():
    [warning] = warnings_of(Log.of_level(CURRENT, Bank), (Bank.close, "bob"))
    assert "This looks like a bug" in warning and "stays changed" not in warning


def test_an_exception_on_purpose_is_not_logged_nor_that_of_a_query_outside_of_a_server():
    log = Log(Bank)
    assert warnings_of(log, (Bank.deposit, "ann", -1), (Bank.refuse, "bob"), (Bank.mail, -1)) == []
    with capturedLogs() as events, pytest.raises(KeyError):
        log.ask(Bank.balance, "bob")
    assert events == []


def test_a_clients_text_forges_no_line_of_the_log():
    [text] = warnings_of(Log(Bank), (Bank.close, "{x}\n\x1b[2J" + "a" * 5000))
    assert text.isprintable() and "KeyError: {x}\\n\\x1b[2Jaaa" in text and len(text) < 450


class Odd(Machine):
    @command
    def look_up(self, kind: str) -> None:
        {}[{"huge": 10**5000, "in a tuple": (10**5000,), "surrogate": "\udc80", "bytes": b"\xff", "none": None}[kind]]

    @command
    def with_notes(self) -> None:
        try:
            {}[0]
        except KeyError as error:
            error.__notes__ = [{(1, 2): 3}, {frozenset([1]): 2}]
            raise


@pytest.mark.parametrize("kind", ["huge", "in a tuple", "surrogate", "bytes", "none", None])
def test_an_exception_without_a_usable_text_is_logged_and_stops_no_server(kind):
    [text] = warnings_of(Log(Odd), (Odd.look_up, kind) if kind else (Odd.with_notes,))
    assert " raised KeyError" in text and text.isprintable()


@pytest.fixture
def timed(monkeypatch):
    """Return a replica's times, and a function that runs a call for some seconds."""
    log, clock = Log(Bank), [100.0]

    def run(method, seconds):
        monkeypatch.setattr(state_machine, "perf_counter", lambda: clock[0])
        monkeypatch.setattr(counts, "perf_counter", lambda: clock[0] + seconds)
        log.call(method, "ann")
        clock[0] += seconds

    return counts.RecentTimes(lambda: log.replica.counts), run


def test_a_call_is_estimated_by_the_recent_time_of_its_method(timed):
    times, run = timed
    deposit, close = (encode_call(method, ("ann",), {}) for method in (Bank.deposit, Bank.close))
    assert times.estimate_us(deposit) == counts.UNKNOWN_US
    run(Bank.deposit, 0.0001)
    assert times.estimate_us(deposit) == pytest.approx(100, abs=1)
    assert times.average_us([deposit, close, deposit]) == pytest.approx((200 + counts.UNKNOWN_US) / 3, abs=2)
    assert times.estimate_us(encode_pack([deposit] * 3)) == pytest.approx(300, abs=3)
    assert times.estimate_us(encode_pack([deposit] * 128)) == MAX_PACK_US


@pytest.mark.parametrize(
    "call", [b"", b"/" * 500, b"\x91" * 100_000, b"\x91\xa3a/b", encode_pack([b""]), PACK * 9], ids=range(6)
)
def test_bytes_that_are_no_call_cost_next_to_nothing(timed, call):
    assert timed[0].average_us([call, call]) == 1


def test_the_busiest_method_is_that_of_the_last_seconds(timed):
    times, run = timed
    assert times.busiest() == ""
    for _ in range(1000):
        run(Bank.deposit, 0.1)
    for _ in range(30):
        run(Bank.refuse, 0.1)
    assert times.busiest() == "refuse"
