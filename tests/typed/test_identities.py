"""Which calls are repetitions of each other, by the values that the method gets."""

import dataclasses
import datetime as dt
from decimal import Decimal
from typing import Any
from uuid import UUID, uuid4

import msgspec
import pytest

from tests.support.json_calls import Cat, Colour, Dog, Options, Point, Row, Tree, echo_of
from tests.support.simulated_api import serving
from txraft import Machine, command
from txraft.typed.json.description import describe_machine
from txraft.typed.json.identities import identity_of_values
from txraft.typed.json.json_calls import values_from_json
from txraft.typed.json.json_values import loads

ID = "abcdef00-0000-0000-0000-000000000005"


class Left(msgspec.Struct, tag=True): ...


@dataclasses.dataclass
class Noted:
    note: str = dataclasses.field(compare=False)


def identity(kind, text):
    method = describe_machine(echo_of(kind)).method("echo")
    return identity_of_values(method, values_from_json(method, {"value": loads(text)}))


@pytest.mark.gate
@pytest.mark.parametrize(
    ("kind", "one", "same", "other"),
    [
        (list[Point], '[{"x": 1}]', '[{"y": 0.5, "x": 1}]', '[{"x": 1, "y": 1}]'),
        (Tree, "{}", '{"children": []}', '{"children": [{}]}'),
        (Row, '["a"]', '["a", 1]', '["a", 2]'),
        (Cat | Dog | Left, '{"type": "Cat"}', '{"type": "Cat", "livesLeft": 9}', '{"type": "Left"}'),
        (Options, '{"size": 1, "note": ""}', '{"note": "", "size": 1}', '{"size": 1}'),
        (Noted, '{"note": "a"}', '{"note": "a"}', '{"note": "b"}'),
        (dict[Point, int], '{"{\\"x\\":1}": 1}', '{"{\\"x\\":1,\\"y\\":0.5}": 1}', '{"{\\"x\\":2}": 1}'),
        (dict[str, int], '{"a": 1, "b": 2}', '{"b": 2, "a": 1}', '{"a": 2, "b": 1}'),
        (set[Point], '[{"x": 1}, {"x": 2}]', '[{"x": 2, "y": 0.5}, {"x": 1}]', '[{"x": 1}]'),
        (UUID, f'"{ID}"', f'"{ID.upper()}"', f'"{UUID(int=5)}"'),
        (Decimal, '"12.50"', "12.5", '"12.5000000000000000000000000000000001"'),
        (float, "0.1", "0.10000000000000001", "0.10000000000000002"),
        (dt.datetime, '"2030-01-01T12:00:00Z"', '"2030-01-01T13:00:00.000+01:00"', '"2030-01-01T12:00:00"'),
        (dt.time, '"12:00:00"', '"12:00:00.000"', '"12:00:00Z"'),
        (int | dt.timedelta, "90.0000001", "90.0000002", "90"),
        (Any, "[1, 1e30]", "[1.0, 1e30]", "[true, 1e30]"),
        (Any, '{"set": []}', '{"set": []}', "[]"),
    ],
)
def test_equal_values_have_one_identity(kind, one, same, other):
    assert identity(kind, one) == identity(kind, same) != identity(kind, other)


def test_a_new_field_with_a_default_changes_no_identity():
    more = ("a", int, 1), ("tags", list[str], dataclasses.field(default_factory=list))
    assert identity(dataclasses.make_dataclass("Point", [("x", int), *more]), '{"x": 1}') == identity(Point, '{"x": 1}')


def test_the_identity_of_values_never_changes():
    kind = tuple[Cat, set[Decimal], dict[Colour, bytes], dt.datetime, dt.timedelta, float, UUID, dt.date]
    text = '[{"type":"Cat","livesLeft":1},["2.0","1e30"],{"red":"YQ=="},"1970-01-01T01:00:01.5+01:00",60,0.25,'
    assert identity(kind, f'{text}"{ID}","2030-01-02"]').decode() == (
        '["echo",[["value",[{"record":["Cat","livesLeft",1]},{"set":[2,{"number":"1E+30"}]},'
        '{"dict":[["red",{"other":"YQ=="}]]},{"instant":1.5},{"other":60},{"number":"0.25"},'
        f'{{"other":"{ID}"}},{{"other":"2030-01-02"}}]]]]'
    )


@dataclasses.dataclass
class Order:
    sku: str
    count: int = 1
    id: UUID = dataclasses.field(default_factory=uuid4)


class Shop(Machine):
    orders: int

    @command
    def order(self, order: Order) -> int:
        self.orders += 1
        return self.orders


def test_a_retry_over_http_may_write_out_a_nested_default(monkeypatch):
    monkeypatch.setattr("txraft.testing.world.server.DEATHS", 0)
    ports = serving(Shop)

    def order(key, **fields):
        return ports.ask("POST", "/call/order", {"order": {"sku": "a", **fields}}, Idempotency_Key=key)

    assert [order("one", id=ID).json, order("one", id=ID.upper(), count=1).json] == [1, 1]
    assert [order("two").json, order("two").json] == [2, 2], "each has another id"
    refusal = order("one", id=ID, count=2)
    assert refusal.problem == (422, "key_reused")
    assert "a different command with this idempotency key has already run" in refusal.json["detail"]
