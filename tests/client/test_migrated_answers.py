"""A command is repeated, with its key or in its session, after a migration has changed the types in its outcome."""

import pytest

from tests.support.loaded_shops import Shops, loader
from txraft.client import idempotent
from txraft.client.driver import result_of
from txraft.core.levels import CURRENT, Feature
from txraft.errors import AnswerNotKept, KeyReused
from txraft.typed.calls.methods import encode_call
from txraft.typed.model.numbering import marked
from txraft.typed.state_machine import TypedStateMachine
from txraft.typed.versions.stored_outcomes import UNDECLARED, changed_outcomes

pytestmark = pytest.mark.gate

OLD = """
import enum
from dataclasses import dataclass
from typing import Any, NamedTuple

from txraft import Machine, command, migration, query

Status = enum.Enum("Status", "NEW PAID CANCELLED")
Cause = enum.Enum("Cause", "FRAUD LIMIT")
Span = NamedTuple("Span", [("first", int), ("last", int)])


@dataclass
class Receipt:
    total: int = 0


class Declined(Exception):
    def __init__(self, cause):
        self.cause = cause


class Short(Exception):
    def __init__(self, has, needs):
        self.missing = needs - has


class Shop(Machine):
    runs: int = 0

    def _run(self, result):
        self.runs += 1
        return result

    @command
    def pay(self) -> Status:
        return self._run(Status.PAID)

    @command
    def span(self) -> list[Span]:
        return self._run([Span(first=1, last=2)])

    @command
    def bill(self) -> Receipt | None:
        return self._run(Receipt(5))

    @command
    def number(self) -> int:
        return self._run(7)

    @command
    def anything(self) -> Any:
        return self._run(Cause.LIMIT)

    @command
    def set(self, status: Status) -> str:
        return self._run(status.name)

    @command
    def decline(self) -> Status:
        raise Declined(Cause.LIMIT)

    @command
    def overdraw(self) -> Status:
        raise Short(1, 3)

    @query
    def count(self) -> int:
        return self.runs
"""
MIGRATION = """
    @migration
    def from_before(self, old: {}.Shop) -> None:
        pass
"""
STATUS = ("NEW PAID CANCELLED", "NEW CANCELLED PAID")
COMMANDS = ["pay", "span", "bill", "number", "anything", "decline", "overdraw"]


@pytest.fixture
def load(tmp_path, monkeypatch):
    """Return a function that loads a version with an edit. With `old`, it has a migration."""
    load_source = loader(tmp_path, monkeypatch)

    def load(edit=("", ""), old=None, version=2):
        source = OLD.replace(*edit) + f"\n    version = {version}\n"
        return load_source(f"import {old.__name__}\n{source}{MIGRATION.format(old.__name__)}" if old else source)

    return load


def post(shops, name, key=None):
    answer = shops.ports.ask("POST", f"/call/{name}", {}, Idempotency_Key=key or name)
    return answer.status, answer.json


def keyed(shops, module, name, key, *args):
    return shops.call(module, idempotent(getattr(module.Shop, name), key), *args)


@pytest.mark.parametrize(
    ("edit", "changed"),
    [
        (("", ""), []),
        (("CANCELLED", "CANCELLED HELD"), []),
        (("total: int = 0", "total: int = 0\n    tax: int = 0"), []),
        (("has, needs):", "has, needs, hint=''):"), []),
        (STATUS, ["decline", "overdraw", "pay", UNDECLARED]),
        (("CANCELLED", "NEW2 CANCELLED"), ["decline", "overdraw", "pay", UNDECLARED]),
        (("FRAUD LIMIT", "LIMIT FRAUD"), [UNDECLARED]),
        (('("first", int), ("last", int)', '("last", int), ("first", int)'), ["span", UNDECLARED]),
        (("total", "amount"), ["bill", UNDECLARED]),
        (("total: int = 0", "tax: int\n    total: int = 0"), ["bill"]),
        (("number(self) -> int", "number(self) -> str"), ["number"]),
        (("def number", "def digit"), ["digit"]),
        (("missing", "shortfall"), ["!Short"]),
        (("has, needs", "needs, has"), ["!Short"]),
    ],
)
def test_a_migration_names_the_outcomes_that_the_new_class_would_misread(load, edit, changed):
    assert {*changed_outcomes(load(version=1).Shop, load(edit).Shop)} == {*changed}


@pytest.mark.parametrize(
    ("edit", "lost"),
    [
        (STATUS, {"pay", "decline", "anything"}),
        pytest.param(("FRAUD LIMIT", "LIMIT FRAUD"), {"decline", "anything"}, marks=pytest.mark.full),
        pytest.param(("missing", "shortfall"), {"overdraw"}, marks=pytest.mark.full),
    ],
)
def test_a_repetition_over_http_gets_the_first_answer_or_410(load, edit, lost):
    shops = Shops(old := load(version=1), size=1)
    first = {name: post(shops, name) for name in COMMANDS}
    shops.deploy(new := load(edit, old))
    again = {name: post(shops, name) for name in COMMANDS}
    assert {name: again[name][0] for name in COMMANDS if again[name] != first[name]} == dict.fromkeys(lost, 410)
    assert shops.call(new, new.Shop.count) == 5
    later = [post(shops, name, f"later {name}") for name in COMMANDS * 2]
    assert later[:7] == later[7:]


def test_no_python_client_reads_an_answer_that_a_different_numbering_has_stored(load):
    shops = Shops(old := load(version=1), size=1)
    new, without_migration = load(STATUS, old), load(STATUS)
    assert keyed(shops, old, "pay", "before") is old.Status.PAID
    assert keyed(shops, old, "bill", "bill") == old.Receipt(5)
    for early in new, without_migration:
        with pytest.raises(AnswerNotKept, match="was executed"):
            keyed(shops, early, "pay", "before")
    shops.deploy(new)
    assert keyed(shops, new, "pay", "after") is new.Status.PAID
    assert keyed(shops, without_migration, "pay", "after") is without_migration.Status.PAID
    for module, key in [(new, "before"), (without_migration, "before"), (old, "after")]:
        with pytest.raises(AnswerNotKept, match="was executed"):
            keyed(shops, module, "pay", key)
    assert [keyed(shops, each, "bill", "bill").total for each in (old, new)] == [5, 5]
    assert shops.call(new, new.Shop.count) == 3


def test_a_retry_whose_argument_was_renumbered_isnt_called_a_different_command(load):
    shops = Shops(old := load(version=1), size=1)
    keyed(shops, old, "set", "before", old.Status.PAID)
    shops.deploy(new := load(STATUS, old))
    with pytest.raises(AnswerNotKept):
        keyed(shops, new, "set", "before", new.Status.PAID)
    keyed(shops, new, "set", "after", new.Status.PAID)
    for call in [("set", "after", new.Status.NEW), ("number", "before")]:
        with pytest.raises(KeyReused):
            keyed(shops, new, *call)


@pytest.mark.full
def test_answers_keep_their_age_through_a_snapshot(load):
    shops = Shops(first := load(version=1))
    post(shops, "pay", "one")
    shops.deploy(load(STATUS, first))
    assert post(shops, "pay", "two") == (200, 3)
    for node in shops.cluster.running():
        node.take_snapshot()
    shops.cluster.run(2)
    shops.deploy(load(STATUS))
    assert [post(shops, "pay", key)[0] for key in ("one", "two")] == [410, 200]


def test_a_second_migration_keeps_the_answers_that_the_first_has_kept_and_no_others(load):
    first = load(version=1)
    third = load(STATUS, load(STATUS, first), version=3)
    replica, call = TypedStateMachine(third.Shop), encode_call(third.Shop.pay, (), {})
    replica.apply(1, [TypedStateMachine(first.Shop).next_upgrade(CURRENT, True)], 0)
    replica.switching.run_all()
    assert replica.switching.stamp == 3
    assert replica.switching.repeated(marked(call, 2), 2, b"=\x03") == b"=\x03"
    with pytest.raises(AnswerNotKept):
        replica.switching.repeated(marked(call, 2), 0, b"=\x02")
    assert replica.switching.repeated(b"\xc1 no call", 0, b"!") == b"!"


def test_a_migration_beside_the_previous_release_records_nothing_new(load):
    shops = Shops(old := load(version=1), size=1)
    shops.restart(load(STATUS, old))
    switching = shops.cluster.servers["s1"].machine.switching
    assert shops.cluster.run_until(lambda: bool(switching.offer), 10)
    assert [b"outcomes" in switching.begin(level) for level in (Feature.MARKED_RENAMES - 1, CURRENT)] == [False, True]


def test_a_sessions_retry_gets_its_answer_in_the_numbering_of_its_own_class(load):
    shops, outcomes = Shops(old := load(version=1), size=1), []
    shops.call(old, old.Shop.number)
    shops.network.delay_s = 0.2
    shops.client(old).call(old.Shop.pay, (), {}, outcomes.append)
    assert shops.cluster.run_until(lambda: shops.cluster.servers["s1"].machine.machine.runs == 2, 5)
    shops.network.crash("s1")
    shops.network.delay_s = 20
    shops.deploy(new := load(STATUS, old))
    assert not outcomes
    shops.network.delay_s = 0.001
    assert shops.cluster.run_until(lambda: bool(outcomes), 30)
    assert result_of(old.Shop.pay, outcomes[0]) is old.Status.PAID
    assert shops.call(new, new.Shop.count) == 2
