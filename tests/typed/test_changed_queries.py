"""A higher version removes or changes queries without a migration, and no call is misread."""

import dataclasses
import enum
from typing import NamedTuple

import pytest

from tests.support.typed_log import Log
from txraft import Machine, command, query
from txraft.core.levels import CURRENT, Level
from txraft.errors import UpgradePending, WrongVersion
from txraft.typed.calls.methods import encode_call
from txraft.typed.json.description import describe_machine
from txraft.typed.replica.offline_checks import require_fit
from txraft.typed.state_machine import TypedStateMachine


class Base(Machine):
    total: int

    @command
    def add(self, amount: int) -> int:
        self.total += amount
        return self.total


def till(version, report=None, kind=query, name="report", **members):
    """Return a machine whose method `name` is a copy of the function `report`."""
    if report is not None:
        method = type(report)(report.__code__, report.__globals__, name, report.__defaults__, report.__closure__)
        method.__annotations__, method.__qualname__ = report.__annotations__, f"Till.{name}"
        members[name] = kind(method)
    return type("Till", (Base,), {"version": version, "__module__": __name__, **members})


def span(self, first: int, last: int = 9) -> str:
    return f"{first} to {last}"


def swapped(self, last: int, first: int) -> str:
    return f"{first} to {last}"


def retyped(self, first: str, last: int = 9) -> str:
    return f"{first} to {last}"


def shorter(self, first: int) -> str:
    return f"{first} on"


def resetting(self, first: int, last: int = 9) -> str:
    self.total = 0
    return "reset"


def taking(kind):
    def report(self, value: kind) -> str:
        return repr(value)

    return report


OLD = till(1, span)
CHANGED = {
    "removed": till(2),
    "renamed": till(2, span, name="summary"),
    "swapped": till(2, swapped),
    "retyped": till(2, retyped),
    "shorter": till(2, shorter),
}
each_change = pytest.mark.parametrize("new", CHANGED.values(), ids=CHANGED)


def standby(new, old=OLD, level=CURRENT):
    """Return the log of a server that has the class `new`, while `old` is active."""
    log, leader = Log(new, old), Log(old)
    log.append(leader.replica.next_upgrade(level, False))
    log.call(Base.add, 5)
    return log


def deployed(new, log):
    """Return the log of a server with the class `new`, after that class has replayed `log` and become active."""
    log.replica = log.replayed(new)
    log.replica.require_sound_edit(is_active=False, is_restore=False)
    log.append(log.replica.versions_entry(CURRENT))
    return log


def restored(machine, log):
    replica = TypedStateMachine(machine)
    replica.restore(log.replica.snapshot())
    return replica


@each_change
def test_an_old_call_is_refused_after_the_switch_and_after_each_kind_of_restart(new):
    log = deployed(new, standby(OLD))
    snapshot = log.replica.snapshot()
    for replica in (log.replica, restored(new, log), log.replayed(new)):
        log.replica = replica
        with pytest.raises(UpgradePending, match=r"uses version 2 of Till, which doesn't have this Till\.report$"):
            log.ask(OLD.report, 1, 2)
        assert (log.replica.machine.total, log.replica.snapshot()) == (5, snapshot)


def test_calls_with_the_new_parameters_work_from_the_switch_on():
    new = CHANGED["swapped"]
    log = standby(new)
    with pytest.raises(UpgradePending, match="uses version 1 of Till"):
        log.ask(new.report, 2, 1)
    assert deployed(new, log).ask(new.report, 2, 1) == "1 to 2"


def test_an_old_call_still_works_if_it_has_only_parameters_that_remain():
    assert deployed(CHANGED["shorter"], standby(OLD)).ask(OLD.report, 1) == "1 on"


@each_change
def test_a_standby_never_runs_an_old_call_and_its_snapshot_allows_a_rollback(new):
    log = standby(new)
    with pytest.raises(UpgradePending, match="this server's class, which isn't active yet, doesn't have"):
        log.ask(OLD.report, 1, 2)
    assert [*describe_machine(log.replica).methods] == ["add"]
    log.replica = restored(OLD, log)
    assert log.ask(OLD.report, 1, 2) == "1 to 2"


@each_change
def test_the_change_needs_a_higher_version(new):
    with pytest.raises(WrongVersion, match=r"still 1: `@query report\(first: int, last: int = 9\)` is .*version = 2"):
        restored(type("Till", (new,), {"version": 1}), Log(OLD))


def test_the_change_is_deployed_on_a_log_of_release_0_14():
    log = deployed(CHANGED["swapped"], standby(OLD, level=Level.V0_14))
    assert log.ask(CHANGED["swapped"].report, 2, 1) == "1 to 2"
    with pytest.raises(UpgradePending, match="uses version 2 of Till"):
        log.ask(OLD.report, 1, 2)


def test_a_part_changes_its_query_with_its_own_version_or_that_of_its_owner():
    def shop(version, part):
        return type("Shop", (Base,), {"version": version, "__annotations__": {"till": part}})

    old = shop(1, OLD)
    for new in (shop(1, till(2, swapped)), shop(2, till(1, swapped))):
        log = deployed(new, standby(old, old))
        assert log.ask(new.till.report, 2, 1) == "1 to 2"
        with pytest.raises(UpgradePending, match=r"doesn't have this Shop\.till\.report"):
            log.ask(old.till.report, 1, 2)


def test_a_class_can_replace_its_only_method():
    old, new = (
        type("Till", (Machine,), {"version": each.version, "report": each.report}) for each in (OLD, till(2, swapped))
    )
    log = Log(old)
    log.append(log.replica.next_upgrade(CURRENT, False))
    assert deployed(new, log).ask(new.report, 2, 1) == "1 to 2"


def test_a_command_never_becomes_a_query():
    with pytest.raises(WrongVersion, match=r"`@command report\(.*\)` is now `@query .* write a migration"):
        restored(till(3, span), Log(till(1, span, command)))


def periods(**values):
    return taking(enum.Enum("Period", values))


@pytest.mark.gate
@pytest.mark.parametrize(
    ("before", "after", "kind", "why"),
    [
        (span, resetting, command, r"`@query report\(.*\)` is now `@command"),
        (periods(DAY=1, WEEK=2), periods(WEEK=1, DAY=2), query, "`Period.DAY = 1` is now `Period.DAY = 2`"),
        (
            taking(NamedTuple("Span", [("first", int), ("last", int)])),
            taking(NamedTuple("Span", [("last", int), ("first", int)])),
            query,
            r"`Span\(first, last\)` is now `Span\(last, first\)`",
        ),
    ],
    ids=["command", "enum", "tuple"],
)
def test_what_an_old_client_would_misuse_needs_a_migration_or_a_version_without_the_query(before, after, kind, why):
    first = till(1, before)
    for version in (1, 2, 3):
        with pytest.raises(WrongVersion, match=f"{why}.* Undo this, or write a migration"):
            deployed(till(version, after, kind), standby(first, first))

    last, backup = till(3, after, kind), standby(first, first)
    log = deployed(last, deployed(till(2), standby(first, first)))
    assert log.replayed(last).snapshot() == log.replica.snapshot()
    require_fit(last, None, enumerate(log.entries, 1))
    replica = restored(last, backup)
    replica.require_sound_edit(is_active=False, is_restore=True)
    replica.switching.run_all()
    assert (replica.version_in_force, replica.machine.total) == (3, 5)


def test_a_query_that_was_logged_as_a_command_replays_as_the_same_error():
    last, log = till(3, resetting, command), standby(OLD)
    with pytest.raises(TypeError, match="is a query"):
        log.call(last.report, 1, 2)
    for replica in (log.replayed(till(2)), log.replayed(last)):
        assert (replica.machine.total, replica.outcomes()) == (5, log.replica.outcomes())


def test_an_old_query_never_runs_the_command_that_has_its_name():
    log = deployed(till(3, resetting, command), deployed(till(2), standby(OLD)))
    assert log.replica.query(encode_call(OLD.report, (1, 2), {}))[:1] == b"!"
    assert log.replica.machine.total == 5


def test_a_record_may_change_its_default_only_if_nothing_stores_it():
    def with_limit(version, limit, is_stored):
        kind = dataclasses.make_dataclass("Page", [("limit", int, dataclasses.field(default=limit))])
        return till(version, taking(kind), __annotations__={"pages": list[kind]} if is_stored else {})

    log = deployed(with_limit(2, 20, False), standby(with_limit(1, 10, False), with_limit(1, 10, False)))
    assert log.replica.version_in_force == 2
    with pytest.raises(WrongVersion, match=r"`Page\.limit = 10` is now `Page\.limit = 20`. Undo this"):
        restored(with_limit(2, 20, True), Log(with_limit(1, 10, True)))
