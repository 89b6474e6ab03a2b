"""How a rehearsal compares and describes the calls of two replicas. `test_rehearsals.py` has the whole command."""

from __future__ import annotations

from decimal import Decimal

import pytest

from tests.support.json_calls import started
from txraft import Machine, command
from txraft.typed.calls.methods import encode_call
from txraft.typed.calls.packs import encode_pack
from txraft.typed.rehearsal import RehearsedClass
from txraft.util.differences import Tally

OLD_LINES = {b"self.balances[account] += amount"}


class Bank(Machine):
    balances: dict[str, Decimal]
    passwords: dict[str, str]

    @command
    def open(self, account: str, password: str) -> None:
        self.balances[account], self.passwords[account] = Decimal(0), password

    @command
    def deposit(self, account: str, amount: Decimal) -> Decimal:
        self.balances[account] += amount
        return self.balances[account]

    @command
    def greet(self, account: str) -> str:
        return account


class Changed(Bank):
    @command
    def open(self, account: str, password: str) -> None:
        if account == "bo":
            raise ValueError(password)
        self.balances[account.replace("cy", "")], self.passwords[account] = Decimal("0.50"), password

    @command
    def greet(self, account: str) -> str:
        return self.passwords[account]


def opening(account):
    return encode_call(Bank.open, (account, "hunter2"), {})


def deposit(account):
    return encode_call(Bank.deposit, (account, Decimal(2)), {})


def differences(*entries, old_lines=OLD_LINES):
    """Apply the entries, from index 10 on, with both classes. Return the differences by method."""
    replicas, tally = [started(Bank), started(Changed)], Tally()
    old, new = (RehearsedClass(each, old_lines) for each in replicas)
    for index, entry in enumerate(entries, 10):
        before, after = (each.apply(index, [entry], 0) for each in replicas)
        for change in new.changes(entry, old.outcome(before), new.outcome(after)):
            tally.add(index, change)
    return {each.method: each for each in tally.finish(new.counts()).differences}


@pytest.mark.parametrize(
    ("entries", "is_bug", "retry_index"),
    [
        ([opening("cy"), deposit("cy")], True, 0),
        ([opening("bo"), deposit("bo"), deposit("bo")], False, 11),
        ([encode_pack([opening("bo"), deposit("bo")]), deposit("bo")], False, 11),
        ([opening("cy"), encode_pack([deposit("cy"), opening("bo")])], True, 0),
    ],
    ids=["no refusal", "an earlier entry", "earlier in the pack", "later in the pack"],
)
def test_an_old_lines_exception_is_doubted_only_after_a_new_refusal(entries, is_bug, retry_index):
    found = differences(*entries)["deposit"]
    assert (found.raised, found.is_bug, found.retry_index) == ("KeyError", is_bug, retry_index)
    assert found.bug_at.startswith("test_rehearsed_calls.py:")


def test_a_new_lines_exception_is_never_doubted():
    assert differences(opening("bo"), deposit("bo"), old_lines=())["deposit"].is_bug


def test_a_class_with_a_secret_shows_amounts_but_no_texts():
    found = differences(opening("ann"), opening("bo"), deposit("ann"), encode_call(Bank.greet, ("ann",), {}))
    assert (found["deposit"].old, found["deposit"].new) == ('"2"', '"2.50"')
    assert (found["greet"].new, found["open"].new) == ("(hidden)", "ValueError")
    assert "hunter2" not in repr(found)
