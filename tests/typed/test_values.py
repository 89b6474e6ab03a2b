"""Arguments and results arrive as they were sent, or the caller gets an error."""

import dataclasses
import datetime as dt
import enum
import functools
import math
import sys
from decimal import Decimal
from typing import Any, Literal, TypedDict

import msgspec
import pytest

from txraft import Machine, command
from txraft.core.levels import CURRENT, Level
from txraft.errors import UpgradePending
from txraft.typed.calls.methods import MAX_RESULT_DEPTH, decode_outcome, encode_call
from txraft.typed.calls.narrowing import narrow
from txraft.typed.state_machine import TypedStateMachine

LONG = 2**100


def founded(machine, level=CURRENT):
    replica = TypedStateMachine(machine)
    replica.apply(1, [replica.next_upgrade(level, True)], 0)
    return replica


def call(replica, method, *args):
    return decode_outcome(method, replica.apply(2, [encode_call(method, args, {})], 0)[0])


def machine_taking(*kinds, defaults=(), version=1):
    """Return a machine whose command keeps its arguments, and returns them."""
    names = "abc"[: len(kinds)]
    space = {}
    exec(f"def take(self, {', '.join(names)}): self.last = [{', '.join(names)}]; return self.last", space)
    take = space["take"]
    take.__annotations__ = dict(zip(names, kinds, strict=True)) | {"return": tuple[kinds]}
    take.__defaults__ = defaults
    return type("Store", (Machine,), {"__annotations__": {"last": Any}, "take": command(take), "version": version})


@pytest.mark.parametrize(
    ("kind", "value"),
    [
        (float | None, math.inf),
        (float, math.nan),
        (Any, b"abc"),
        (Any, {1: "a"}),
        (Any, [dt.datetime(2026, 1, 1, tzinfo=dt.UTC)]),
        (dict[tuple[int, int], bytearray], {(1, -LONG): bytearray(b"a")}),
        (dict[bool, Decimal], {True: Decimal("1.50")}),
    ],
)
def test_a_long_integer_changes_no_value_beside_it(kind, value):
    machine = machine_taking(int, kind)
    replica = founded(machine)
    assert repr(call(replica, machine.take, LONG, value)) == repr((LONG, value))
    assert repr(replica.machine.last) == repr([LONG, value])


def test_such_a_call_is_refused_in_entries_of_release_0_2_and_others_are_not():
    machine = machine_taking(int, Any)
    replica = founded(machine, Level.V0_2)
    assert call(replica, machine.take, LONG, "text") == (LONG, "text")
    with pytest.raises(UpgradePending):
        call(replica, machine.take, LONG, b"abc")
    assert replica.machine.last == [LONG, "text"]


class Odd(Machine):
    first: Any = {1: LONG, 2: b"abc"}
    calls: int

    @command
    def fail(self) -> None:
        raise ValueError(LONG, b"abc", math.inf)

    @command
    def nest(self, depth: int) -> Any:
        self.calls += 1
        return functools.reduce(lambda inner, _: [inner], range(depth), 0)

    @command
    def circle(self) -> list[int]:
        result = []
        result.append(result)
        return result


def test_a_long_integer_changes_neither_an_error_nor_an_initial_value():
    replica = founded(Odd)
    assert replica.machine.first == {1: LONG, 2: b"abc"}
    with pytest.raises(ValueError) as raised:
        call(replica, Odd.fail)
    assert raised.value.args == (LONG, b"abc", math.inf)


@pytest.mark.parametrize(("level", "kept_calls"), [(Level.V0_2, 3), (Level.V0_15, 3), (CURRENT, 1)])
def test_a_result_that_is_too_deep_is_an_error_of_the_caller(level, kept_calls):
    replica = founded(Odd, level)
    # The rules of 0.2 have only Python's limit, and from 3.12 on, a level takes one frame instead of two.
    depth = 1200 if level == Level.V0_2 and sys.version_info >= (3, 12) else 600
    for method, args in ((Odd.nest, [depth]), (Odd.nest, [50_000]), (Odd.circle, [])):
        with pytest.raises(TypeError, match="the result is nested in more than 400 levels, or contains itself"):
            call(replica, method, *args)
    assert (call(replica, Odd.nest, 2), replica.machine.calls) == ([[0]], kept_calls)


@pytest.mark.gate
def test_all_servers_refuse_the_same_results():
    def outcomes(own_calls):
        if own_calls:
            return outcomes(own_calls - 1)
        depths = [MAX_RESULT_DEPTH, *range(MAX_RESULT_DEPTH + 1, 520, 7)]
        return founded(Odd).apply(2, [encode_call(Odd.nest, (depth,), {}) for depth in depths], 0)

    assert outcomes(0) == outcomes(50)
    assert [outcome[:1] for outcome in outcomes(0)[:2]] == [b"=", b"!"]


def test_arguments_that_are_too_deep_are_refused_by_the_client():
    with pytest.raises(TypeError, match="the arguments are nested in more than 100 levels"):
        encode_call(machine_taking(Any).take, (Odd().nest(5000),), {})


# -- a client with a newer class

Size = enum.Enum("Size", ["SMALL"])
Sizes = enum.Enum("Size", ["SMALL", "LARGE"])
Cup = dataclasses.make_dataclass("Cup", [("size", Size)])
Cups = dataclasses.make_dataclass(
    "Cup", [("size", Sizes), ("tags", list[str], dataclasses.field(default_factory=list))]
)
Strict = msgspec.defstruct("Strict", [("x", int)], tag=True, forbid_unknown_fields=True)
Wider = msgspec.defstruct("Strict", [("x", int), ("y", int, 0)], tag=True, forbid_unknown_fields=True)
Form = TypedDict("Form", {"size": Size})  # noqa: UP013
Forms = TypedDict("Form", {"size": Sizes})  # noqa: UP013


def narrowed(old, new, *args):
    """Return what servers with either class make of a call of the newer client; None if it must wait."""
    replicas = [founded(old), TypedStateMachine(new)]
    replicas[1].restore(replicas[0].snapshot())
    data = narrow(new.take, encode_call(new.take, args, {}), replicas[0].active_methods())
    if not data:
        return None
    assert [replica.apply(2, [data], 0)[0][:1] for replica in replicas] == [b"=", b"="]
    return replicas[1].machine.last


@pytest.mark.gate
@pytest.mark.parametrize(
    ("old", "new", "known", "unknown"),
    [
        (Size, Sizes, Sizes.SMALL, Sizes.LARGE),
        (Literal["a"], Literal["a", "b"], "a", "b"),
        (int, int | None, LONG, None),
        (float, float | int, 1.5, 1),
        (set[Size] | None, set[Sizes] | None, {Sizes.SMALL}, {*Sizes}),
        (tuple[int, Size], tuple[int, Sizes], (1, Sizes.SMALL), (1, Sizes.LARGE)),
        (dict[Size, bytes], dict[Sizes, bytes], {Sizes.SMALL: b"a"}, {Sizes.LARGE: b"a"}),
        (list[Cup], list[Cups], [Cups(Sizes.SMALL)], [Cups(Sizes.SMALL, ["hot"])]),
        (Strict, Wider, Wider(1), Wider(1, 2)),
        (Form, Forms, {"size": Sizes.SMALL}, {"size": Sizes.LARGE}),
    ],
)
def test_a_call_is_judged_by_its_values(old, new, known, unknown):
    machines = machine_taking(old), machine_taking(new, version=2)
    assert narrowed(*machines, known) == [known]
    assert narrowed(*machines, unknown) is None


def test_a_new_parameter_may_be_passed_with_its_default():
    machines = machine_taking(int), machine_taking(int, str, defaults=("",), version=2)
    assert narrowed(*machines, 1, "") == [1, ""]
    assert narrowed(*machines, 1, "x") is None


def test_a_call_of_a_class_that_is_no_later_version_stays_refused():
    other = machine_taking(int, int)
    methods = founded(machine_taking(int, int | None)).active_methods()
    assert narrow(other.take, encode_call(other.take, (1, 2), {}), methods) == b""
