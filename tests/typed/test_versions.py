"""Versions of typed machines: what may change, and that all replicas change at the same entry."""

from __future__ import annotations

import dataclasses
import enum
from collections.abc import Callable
from typing import Any, Literal, NamedTuple

import msgspec
import pytest
from twisted.logger import capturedLogs, formatEvent

from txraft import Machine, command, query
from txraft.errors import UpgradePending, WrongVersion
from txraft.parts import Jobs
from txraft.typed.calls.methods import decode_outcome, encode_call
from txraft.typed.state_machine import TypedStateMachine
from txraft.typed.values.types import describe, reads
from txraft.typed.versions.advice import refusal
from txraft.typed.versions.schemas import misfits, schema_of


class Level(enum.Enum):
    LOW = 1


class Old(Machine):
    total: int
    limit: int = 10

    @command
    def add(self, amount: int, times: int = 1) -> int:
        self.total += amount * times
        return self.total

    @query
    def get(self) -> int:
        return self.total


class New(Old):
    version = 2
    limit: int = 99
    calls: int
    names: list[str] = ["ann"]

    @command
    def add(self, amount: int, times: int = 1, name: str = "") -> int:
        self.calls += 1
        self.total += amount * times if self.version < 2 else 100
        return self.total

    @command
    def reset(self) -> int:
        self.total = 0
        return self.limit


New.__name__ = Old.__name__


def require_compatible(name, own, active):
    if found := [*misfits(name, {"": own}, {"": active}, None)]:
        raise refusal(found, f"module:{name}", active.version)


def apply(replica: TypedStateMachine, method: Callable[..., Any], *args: Any) -> Any:
    return decode_outcome(method, replica.apply(5, [encode_call(method, args, {})], 0)[0])


def upgrade(leader: TypedStateMachine, *others: TypedStateMachine) -> None:
    entry = leader.upgrade
    assert entry is not None
    for replica in (leader, *others):
        replica.apply(4, [entry], 0)


def test_a_server_with_a_new_class_does_what_the_old_one_does() -> None:
    old, new = TypedStateMachine(Old), TypedStateMachine(New)
    upgrade(old, new)
    calls = [encode_call(New.add, (1,), {}), encode_call(New.add, (1, 2, "x"), {}), encode_call(New.reset, (), {})]
    assert old.apply(5, calls, 0) == new.apply(5, calls, 0)
    assert old.machine.total == new.machine.total == 1
    assert old.snapshot() == new.snapshot()
    assert new.version_in_force == 1
    with pytest.raises(UpgradePending, match=r"uses version 1 of Old, which doesn't have this Old.reset$"):
        apply(new, New.reset)


def test_all_replicas_change_at_the_same_entry() -> None:
    """Although one of them was upgraded later, and has counted fewer calls."""
    old, early, late = TypedStateMachine(Old), TypedStateMachine(New), TypedStateMachine(New)
    upgrade(old, early)
    for replica in (old, early):
        assert apply(replica, Old.add, 1) == 1
    late.restore(old.snapshot())
    upgrade(early, late)
    assert early.upgrade is None
    assert early.snapshot() == late.snapshot()
    assert (late.machine.calls, late.machine.names, late.machine.limit) == (0, ["ann"], 10)
    for replica in (early, late):
        assert apply(replica, New.add, 1, 1, "x") == 101
        assert apply(replica, Old.add, 1) == 201
        assert apply(replica, New.reset) == 10
    assert early.snapshot() == late.snapshot()


def test_the_log_says_which_version_is_active() -> None:
    with capturedLogs() as events:
        upgrade(TypedStateMachine(New))
    assert [formatEvent(event) for event in events] == ["version 2 of Old is active"]


def test_an_upgrade_that_another_leader_has_made_is_ignored() -> None:
    old, new = TypedStateMachine(Old), TypedStateMachine(New)
    founding = new.upgrade
    upgrade(old, new)
    assert founding is not None
    assert founding != new.upgrade
    new.apply(6, [founding], 0)
    assert new.version_in_force == 1


def test_an_old_class_is_refused_after_the_upgrade() -> None:
    old, new = TypedStateMachine(Old), TypedStateMachine(New)
    upgrade(old, new)
    with pytest.raises(
        WrongVersion, match=r"this server has version 1 of Old, but the cluster uses version 2\. Install"
    ):
        upgrade(new, old)
    with pytest.raises(WrongVersion, match="this server has version 1 of Old"):
        TypedStateMachine(Old).restore(new.snapshot())


def test_a_command_before_the_first_version_is_refused() -> None:
    with pytest.raises(WrongVersion, match="this log is of an earlier txraft"):
        apply(TypedStateMachine(Old), Old.add, 1)


class Removed(Machine):
    version = 2
    total: int

    @query
    def get(self) -> int:
        return 0


class Retyped(Old):
    version = 2
    total: str  # type: ignore[assignment]


class Renamed(Old):
    version = 2

    @command
    def add(self, times: int, amount: int = 1) -> int:
        return 0


class NoDefault(Old):
    version = 2

    @command
    def add(self, amount: int, times: int = 1, *, name: str) -> int:  # type: ignore[override]
        return 0


class OtherDefault(Old):
    version = 2

    @command
    def add(self, amount: int, times: int = 2) -> int:
        return 0


class NotRaised(Old):
    level: int


class Waking(Old):
    def wake(self) -> None:
        raise NotImplementedError


def with_levels(**levels: int) -> type[Machine]:
    """A machine that stores a member of the enum `Level`."""
    kind = enum.Enum("Level", levels)  # type: ignore[misc]
    return type("Lift", (Old,), {"__annotations__": {"level": kind | None}})


def test_members_of_an_enum_keep_their_values() -> None:
    """With `enum.auto`, those after a new member get other values, and old data would mean something else."""
    old = schema_of(with_levels(LOW=1, HIGH=2))
    with pytest.raises(
        WrongVersion, match=r"can't change like this: `Level\.HIGH = 2` is now `Level\.HIGH = 1`; `Level\.LOW"
    ):
        require_compatible("Lift", schema_of(with_levels(HIGH=1, LOW=2)), old)
    new = msgspec.structs.replace(schema_of(with_levels(LOW=1, MIDDLE=2, HIGH=3)), version=2)
    with pytest.raises(
        WrongVersion, match=r"can't replace version 1: `Level\.HIGH = 2` is now `Level\.HIGH = 3`\. Undo"
    ):
        require_compatible("Lift", new, old)
    require_compatible("Lift", new, msgspec.structs.replace(old, constants={}))
    new = msgspec.structs.replace(schema_of(with_levels(LOW=1, HIGH=2, HIGHEST=3)), version=2)
    require_compatible("Lift", new, old)


def with_point(default: int) -> type[Machine]:
    """A machine that stores a `Point`."""
    kind = dataclasses.make_dataclass("Point", [("x", int, dataclasses.field(default=default))])
    return type("Map", (Old,), {"__annotations__": {"point": kind | None}})


def test_fields_keep_their_defaults() -> None:
    """Commands use them, and calls of old clients leave out new fields."""
    old = schema_of(with_point(1))
    with pytest.raises(WrongVersion, match=r"can't change like this: `Point\.x = 1` is now `Point\.x = 2`\. Undo"):
        require_compatible("Map", schema_of(with_point(2)), old)


def test_a_new_wake_needs_a_new_version_and_an_old_one_must_stay() -> None:
    """Else it would never be called, or only by the servers with the old class."""
    old, waking = schema_of(Old), schema_of(Waking)
    with pytest.raises(WrongVersion, match=r"its version is still 1: `wake\(\)` is new"):
        require_compatible("Old", waking, old)
    require_compatible("Old", msgspec.structs.replace(waking, version=2), old)
    with pytest.raises(WrongVersion, match=r"can't replace version 1: `wake\(\)` is missing"):
        require_compatible("Old", msgspec.structs.replace(old, version=2), waking)


ADD = r"`@command add\(amount: int, times: int = 1\)` is "


@pytest.mark.gate
@pytest.mark.parametrize(
    ("machine", "why"),
    [
        (Removed, rf"version 2 of Removed can't replace version 1: {ADD}missing; `limit: int` is missing. Undo this"),
        (Retyped, "`total: int` is now `total: str`"),
        (Renamed, rf"{ADD}now `@command add\(times: int, amount: int = 1\)`"),
        (NoDefault, rf"{ADD}now `@command add\(amount: int, times: int = 1, name: str\)`"),
        (OtherDefault, rf"{ADD}now .*times: int = 2"),
        (NotRaised, "NotRaised has changed, but its version is still 1: `level: int` is new. Write `version = 2` in"),
    ],
)
def test_a_change_that_old_data_cannot_satisfy_is_refused(machine: type[Machine], why: str) -> None:
    old = TypedStateMachine(Old)
    entry = old.upgrade
    upgrade(old)
    with pytest.raises(WrongVersion, match=why):
        TypedStateMachine(machine).restore(old.snapshot())
    assert entry is not None
    with pytest.raises(WrongVersion, match=why):
        TypedStateMachine(machine).apply(1, [entry], 0)


class Pair(NamedTuple):
    left: int


@dataclasses.dataclass
class Tree:
    size: int
    children: list[Tree]


POINT = dataclasses.make_dataclass("Point", [("x", int)])
NAMED_POINT = dataclasses.make_dataclass("Point", [("x", int), ("name", str, dataclasses.field(default=""))])
POINT_WITHOUT_DEFAULT = dataclasses.make_dataclass("Point", [("x", int), ("name", str)])
MORE_LEVELS = enum.Enum("Level", {"LOW": 1, "HIGH": 2})


@pytest.mark.parametrize(
    ("old", "new", "expected"),
    [
        (int, int, True),
        (int, str, False),
        (int, float, False),
        (int, int | None, True),
        (int | None, int, False),
        (int | None, str | int | None, True),
        (list[int], list[int | str], True),
        (list[int], set[int], False),
        (dict[str, int], dict[str, str], False),
        (Level, MORE_LEVELS, True),
        (MORE_LEVELS, Level, False),
        (Literal["a"], Literal["a", "b"], True),
        (Tree, Tree, True),
        (POINT, NAMED_POINT, True),
        (NAMED_POINT, POINT, False),
        (POINT, POINT_WITHOUT_DEFAULT, False),
        (Pair, Pair, True),
        (Pair, tuple[int], False),
    ],
)
def test_a_type_reads_values_of_a_narrower_one(old: Any, new: Any, expected: bool) -> None:
    assert reads(describe(new), describe(old)) is expected


def test_a_snapshot_from_before_the_first_version_replaces_a_later_state():
    class Tally(Machine):
        counts: dict[str, int] = {"start": 1}
        jobs: Jobs[str]

        @command
        def count(self, name: str) -> None:
            self.counts[name] = self.jobs.put(name)

    replica = TypedStateMachine(Tally)
    empty = replica.snapshot()
    replica.apply(1, [replica.upgrade, encode_call(Tally.count, ("ann",), {})], 0)
    assert replica.machine.counts == {"start": 1, "ann": 1}
    replica.restore(empty)
    assert replica.snapshot() == empty
    assert replica.machine.jobs is replica.parts["jobs"]
