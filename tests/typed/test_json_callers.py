"""What callers in other languages send: no value is lost, their usual spellings work, and a refusal names its cause."""

import dataclasses
import datetime as dt
import json
from decimal import Decimal
from typing import Annotated, Any, Generic, TypeVar
from uuid import UUID

import pytest
from msgspec import Meta

from tests.support.json_calls import Cat, Colour, Dog, Point, Row, Square, echo_of, run, started
from tests.support.simulated_api import serving
from txraft import Machine, command
from txraft.typed.calls.methods import decode_outcome, encode_call
from txraft.typed.json.description import describe_machine
from txraft.typed.json.json_calls import MethodRaised, WrongArguments, arguments_from_body
from txraft.typed.json.json_values import dumps, loads
from txraft.typed.lint.type_warnings import surprises

ID = "abcdef00-0000-0000-0000-000000000005"
T = TypeVar("T")


def echo(kind, text):
    replica = echo_of(kind)
    arguments = arguments_from_body(describe_machine(replica).method("echo"), f'{{"value": {text}}}'.encode())
    return json.loads(run(replica, "echo", arguments))


def refusal(kind, text):
    with pytest.raises(WrongArguments) as caught:
        echo(kind, text)
    assert caught.value.argument == "value"
    return str(caught.value)


# -- duplicates


@pytest.mark.parametrize(
    ("text", "where"),
    [
        ('1, "value": 100', "value"),
        ('1, "value": true', "value"),
        ('1, "value": 2, "value": 1', "value"),
        ('[0, {"a b": {"x": [1], "\\u0078": [2]}}]', 'value[1]["a b"].x'),
        ('{"x": 1, "x": "\\u003a"}', "value.x"),
        ('{"x": 1, "x": "\\u003A"}', "value.x"),
    ],
)
def test_a_name_with_two_values_is_refused(text, where):
    assert refusal(Any, text) == f"{where}: it is given twice, with different values"


def test_a_name_may_be_repeated_with_an_equal_value():
    assert echo(Any, '{"a": 1.0, "b": ":"}, "value": {"b": "\\u003a", "a": 1, "a": 1}') == {"a": 1, "b": ":"}


@pytest.mark.gate
@pytest.mark.parametrize(
    ("kind", "one", "other"),
    [
        (UUID, ID, ID.upper()),
        (UUID | None, ID, ID.upper()),
        (int, "1", "1.0"),
        (Annotated[int, Meta(ge=0, title="n")], "10", "1e1"),
        (float, "0.1", "0.10000000000000001"),
        (Decimal, "1.5", "1.50"),
        (bytes, "YQ==", "YR=="),
        (dt.datetime, "2030-01-01T12:00:00Z", "2030-01-01T13:00:00+01:00"),
        (dt.time, "12:00:00", "12:00:00.0"),
        (dt.timedelta, "1", "1.0000001"),
        (tuple[int, Colour], '[1,"red"]', '[1, "red"]'),
        (tuple[UUID, ...], f'["{ID}"]', f'["{ID.upper()}"]'),
        (frozenset[int], "[1,2]", "[2,1]"),
        (Point, '{"x":1}', '{"x":1,"y":0.5}'),
        (Row, '["a"]', '["a",1]'),
    ],
    ids=str,
)
def test_two_spellings_of_a_key_need_equal_values(kind, one, other):
    pairs = {one: [{"x": 1}], other: [{"x": 2}]}
    assert "it is the same key as" in refusal(dict[kind, list[Point]], json.dumps(pairs))
    pairs[other] = [{"x": 1, "y": 0.5}]
    assert [*echo(dict[kind, list[Point]], json.dumps(pairs)).values()] == [pairs[other]]


@dataclasses.dataclass(frozen=True)
class Tag:
    name: str
    note: str = dataclasses.field(default="", compare=False)


@pytest.mark.parametrize(
    ("kind", "text", "words"),
    [
        (set[Any], "[1, true]", "value[1]: it differs from item 0, but a set would keep only one"),
        (frozenset[Tag], '[{"name": "a"}, {"name": "a", "note": "b"}]', "a set would keep only one"),
        (dict[int | bool, int], '{"1": 5, "true": 5}', 'it differs from the key "1"'),
        (dict[Point, int], '{"{\\"x\\":1,\\"x\\":2}": 5}', ".x: it is given twice"),
    ],
)
def test_different_items_that_python_calls_equal_are_refused(kind, text, words):
    assert words in refusal(kind, text)


def test_a_set_may_have_two_spellings_of_an_item():
    assert echo(set[UUID], f'["{ID}", "{ID.upper()}"]') == [ID]


# -- spellings and causes


@pytest.mark.parametrize(
    ("kind", "text", "meant"),
    [
        (dt.datetime, "2030-01-01 12:00:00+0100", "2030-01-01T11:00:00Z"),
        (dt.datetime, "2030-01-01T12:00Z", "2030-01-01T12:00:00Z"),
        (dt.datetime, "2030-01-01 12:00:00.5-01", "2030-01-01T13:00:00.500000Z"),
        (dt.datetime, "2030-01-01 12:00:00 +0530", "2030-01-01T06:30:00Z"),
        (dt.datetime, "2030-01-01T12:00+01:00[Europe/Paris]", "2030-01-01T11:00:00Z"),
        (dt.datetime, "2030-01-01T12:00+01:00[GMT+01:00]", "2030-01-01T11:00:00Z"),
        (dt.datetime, "2030-12-31T23:59:59,999999999999", "2030-12-31T23:59:59.999999"),
        (dt.time, "12:00", "12:00:00"),
        (dt.time, "12:00+0100", "12:00:00+01:00"),
    ],
)
def test_times_may_be_spelt_as_other_languages_do(kind, text, meant):
    assert echo(kind, json.dumps(text)) == meant


@pytest.mark.parametrize(
    ("kind", "text", "cause"),
    [
        (dt.datetime, '"2030-01-01"', "the time of day is missing"),
        (dt.datetime, '"2030-02-30T12:00:00Z"', "no such day"),
        (dt.datetime, '"2030-12-31T23:59:60Z"', "and 23:59:59"),
        (dt.datetime, '"2030-12-31T12:00:00+25:00"', "an offset lies between"),
        (dt.datetime, '"0001-01-01T00:00:00+01:00"', "write the time in UTC"),
        (dt.datetime, '"2030-01-01 12:00:00 01:00"', "%2B"),
        (Annotated[dt.datetime, Meta(tz=True)], '"2030-01-01T12:00:00"', "add an offset"),
        (Annotated[dt.time, Meta(tz=False)], '"12:00:00Z"', "leave out the offset"),
        (dt.time, '"24:00"', "and 23:59:59"),
        (dt.date, '"2030-01-01T00:00:00.000Z"', "leave out the time of day"),
        (dt.date, '"2030-02-30"', "no such day"),
        (dt.timedelta, "1e20", "at most 999,999,999 days"),
        (bytes, '"YQ"', "pad it"),
        (bytes, '"_w=="', "use + and /"),
        (bytes, '"a bc"', "%2B"),
        (bytes, '"YWJj\\nYQ=="', "line breaks"),
        (Annotated[bytes, Meta(min_length=2)], '"YQ=="', "it has 1 bytes"),
        (int | None, '"5"', "without quotes"),
        (int, "1e5000", "at most 4300 digits"),
        (bool, '"True"', "write true"),
        (float, '"NaN"', "must be finite"),
        (Colour, '"RED"', 'the member\'s value, "red"'),
        (Cat | Dog, "{}", 'it has no member "type"'),
        (Cat | Dog, '{"type": "cat"}', 'its type is "cat"'),
        (dict[Point, int], '{"{\\"x\\":[]}": 1}', ".x: expected an integer"),
        (Annotated[float, Meta(multiple_of=0.01)], "19.99", "no float is exactly 0.01"),
    ],
)
def test_a_refusal_names_its_cause(kind, text, cause):
    assert cause in refusal(kind, text)


@pytest.mark.parametrize(
    ("body", "cause"),
    [
        *(("{}".encode(encoding), "must be UTF-8") for encoding in ("utf-16", "utf-16-le", "utf-16-be")),
        (b'{"a": NaN}', "must be finite"),
        (b'{"a": -Infinity}', "must be finite"),
        (b"{'a': 1}", "double quotes"),
        (b'{"a": None}', "true, false or null"),
        (b'{"a": "\\ud800"}', "surrogate"),
        (b'{"a": "\\ud800", "b": 1}', "surrogate"),
        (b"{account: 1}", "at `account: 1}`"),
    ],
)
def test_text_that_is_no_json_gets_a_cause(body, cause):
    with pytest.raises(ValueError, match=cause):
        loads(body)


class Prices(Machine):
    quarter: Annotated[float, Meta(multiple_of=0.25)]

    @command
    def put(self, prices: list[Annotated[float, Meta(multiple_of=0.01)]]) -> None: ...


def test_a_step_that_no_float_has_gets_a_warning():
    [warning] = surprises(Prices)
    assert warning.startswith("Prices.put(prices): multiple_of=0.01 refuses most multiples")


# -- fields with init=False


@dataclasses.dataclass(frozen=True, slots=True)
class Box(Generic[T]):
    items: tuple[T, ...]
    limit: Annotated[int, Meta(ge=0)] = 9
    first: T = dataclasses.field(init=False)

    def __post_init__(self):
        if self.limit:
            object.__setattr__(self, "first", min(self.items))


def test_a_field_that_post_init_sets_may_be_left_out():
    assert echo(list[Square | None], '[{"x": 3}, {"x": 2, "z": 4}]') == [{"x": 3, "z": 9}, {"x": 2, "z": 4}]
    assert echo(set[Box[Decimal]], '[{"items": ["10", "9"]}]') == [{"items": ["10", "9"], "limit": 9, "first": "9"}]


@pytest.mark.parametrize(
    ("text", "words"),
    [
        ("{}", "value: Object missing required field items"),
        ('{"items": [1], "limit": -1}', "value.limit: expected int >= 0"),
        ('{"items": [1], "limit": 0}', "field first, which its __post_init__ doesn't set"),
        ('{"items": []}', "value: ValueError: min()"),
    ],
)
def test_a_record_without_such_a_field_is_still_checked(text, words):
    assert words in refusal(Box[int], text)


# -- exceptions


class Failing(Machine):
    @command
    def fail(self, case: str, length: int = 0) -> None:
        error = ValueError("x" * length)
        error.plain, error.value, error._own = 1, ATTRIBUTES[case], Decimal(1)
        raise error


CYCLE = []
CYCLE.append(CYCLE)
SENT = [Decimal("1.50"), UUID(ID), Colour.RED, dt.date(2030, 1, 2), dt.timedelta(0, 0.25), {1: {Point(2)}}, [10**30]]
LEFT_OUT = [object(), [print], CYCLE, [0] * 10**6, ["x" * 3000] * 2, [10**100_000], [[0] * 1000] * 1000]
ATTRIBUTES = {str(number): value for number, value in enumerate(SENT + LEFT_OUT)}


def attributes(case, length=0):
    with pytest.raises(MethodRaised) as caught:
        run(started(Failing), "fail", {"case": case, "length": length})
    assert json.loads(caught.value.attributes_json()) == caught.value.attributes
    return dumps(caught.value.attributes)


@pytest.mark.parametrize("case", ATTRIBUTES)
def test_an_exception_has_its_small_public_attributes_of_all_types(case):
    assert attributes(case) == dumps({"plain": 1} | ({"value": ATTRIBUTES[case]} if int(case) < len(SENT) else {}))


def test_further_attributes_change_nothing_for_a_python_client():
    outcome = started(Failing).apply(2, [encode_call(Failing.fail, ("0",), {})], 0)[0]
    with pytest.raises(ValueError, match="raised by") as caught:
        decode_outcome(Failing.fail, outcome)
    assert [*vars(caught.value)] == ["plain", "__notes__"]
    assert attributes("0", 65_000) == b'{"plain":1}', "the answer must still fit into a session"


def test_all_that_holds_over_http(monkeypatch):
    monkeypatch.setattr("txraft.testing.world.server.DEATHS", 0)
    ports = serving(Failing)
    for _ in range(2):
        raised = ports.ask("POST", "/call/fail", b'\xef\xbb\xbf{"case": "0"}', Idempotency_Key="one")
        assert raised.json["attributes"] == {"plain": 1, "value": "1.50"}
    twice = ports.ask("POST", "/call/fail", b'{"case": "0", "case": "1"}')
    assert (twice.problem, twice.json["argument"]) == ((400, "wrong_arguments"), "case")
